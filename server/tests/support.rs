//! Temporary folders and server processes.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{self, Child, Command, ExitStatus},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    thread,
    time::{Duration, Instant, SystemTime},
};

use peerlimit_server::proto::{Descriptor, Entry};
use serde_json::{Value, json};

const PROGRAM: &str = env!("CARGO_BIN_EXE_peerlimit-server");
/// How long a test waits for anything. It is long, because the machine may be busy.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Returns rules for the domain `d`, with a limit for the key `user`. Its window is a year, so that no test sees it end.
pub(crate) fn yearly(count: u32) -> String {
    format!("domain: d\ndescriptors:\n- key: user\n  rate_limit: {{unit: year, requests_per_unit: {count}}}\n")
}

pub(crate) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap()
}

/// Waits for the next window of so many seconds if this one is about to end, because counts would reset in the test.
pub(crate) fn avoid_the_end_of(window: u64) {
    let left = window - unix_time().as_secs() % window;
    if left < (window / 120).min(120) {
        thread::sleep(Duration::from_secs(left + 2));
    }
}

/// Polls until `probe` returns a value.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(start.elapsed() < PATIENCE, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Polls until a condition holds.
#[track_caller]
pub(crate) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

/// Parses a descriptor such as `plan=free,user=ann`.
pub(crate) fn descriptor(text: &str) -> Descriptor {
    Descriptor::new(
        text.split(',').map(|entry| entry.split_once('=').unwrap()).map(|(k, v)| Entry::new(k, v)).collect(),
    )
}

/// A folder that is removed on drop.
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let path =
            std::env::temp_dir().join(format!("peerlimit-server-{}-{}", process::id(), NEXT.fetch_add(1, Relaxed)));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a file, and creates the folders in its name.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _removed = fs::remove_dir_all(&self.0);
    }
}

/// Returns the command for the program, with free ports, and without the caller's environment.
pub(crate) fn program() -> Command {
    isolated(Command::new(PROGRAM))
}

/// Like [`program`], but runs a shell command first, such as `ulimit`.
#[cfg(target_os = "linux")]
pub(crate) fn program_after(script: &str) -> Command {
    let mut command = isolated(Command::new("/bin/sh"));
    command.args(["-c", &format!("{script} && exec \"$@\""), "-", PROGRAM]);
    command
}

/// Like [`program_after`], but what the shell command mounts is visible only to the program.
#[cfg(unix)]
pub(crate) fn program_with_mounts(script: &str) -> Command {
    let mut command = isolated(Command::new("unshare"));
    command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.args(["--mount", "/bin/sh", "-c", &format!("{script} && exec \"$@\""), "-", PROGRAM]);
    command
}

fn isolated(mut command: Command) -> Command {
    // Windows needs this variable for sockets.
    command.env_clear().envs(std::env::var_os("SystemRoot").map(|root| ("SystemRoot", root)));
    command.envs([("PORT", "0"), ("GRPC_PORT", "0"), ("PEERLIMIT_BIND", "127.0.0.1:0")]);
    command
}

/// A server process. It is killed on drop.
pub(crate) struct Server {
    process: Child,
    folder: Folder,
}

impl Server {
    /// Starts a server, and waits until it is ready.
    pub(crate) fn start(rules: &Path, args: &[&str]) -> Self {
        Self::start_with(rules, args, &[])
    }

    pub(crate) fn start_with(rules: &Path, args: &[&str], env: &[(&str, &str)]) -> Self {
        Self::spawn(program().arg(rules).args(args).envs(env.iter().copied())).ready()
    }

    pub(crate) fn spawn(command: &mut Command) -> Self {
        let folder = Folder::new();
        let process = command.stderr(File::create(folder.path().join("log")).unwrap()).spawn().unwrap();
        Self { process, folder }
    }

    /// Starts a server whose log is a pipe, and reads that until the server is ready. Returns the pipe too.
    #[cfg(target_os = "linux")]
    pub(crate) fn with_piped_log(command: &mut Command) -> (Self, impl std::io::BufRead + use<>) {
        use std::io::{BufRead as _, BufReader};

        let mut server =
            Self { process: command.stderr(process::Stdio::piped()).spawn().unwrap(), folder: Folder::new() };
        let (mut pipe, mut log) = (BufReader::new(server.process.stderr.take().unwrap()), String::new());
        while !log.contains("serve: ready") && pipe.read_line(&mut log).unwrap() != 0 {}
        server.folder.write("log", log);
        (server.ready(), pipe)
    }

    pub(crate) fn ready(mut self) -> Self {
        wait_for("the server to be ready", || {
            assert!(self.process.try_wait().unwrap().is_none(), "the server has exited");
            self.log().contains("serve: ready").then_some(())
        });
        self
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap()
    }

    /// Waits until the log has `count` lines that contain `text`.
    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str, count: usize) {
        wait_for(text, || (self.log().matches(text).count() >= count).then_some(()));
    }

    /// Returns the address of a port, such as `http`, `grpc` or `gossip`.
    pub(crate) fn address(&self, port: &str) -> SocketAddr {
        let start = format!("listening port=\"{port}\" address=");
        wait_for(&start, || self.log().split_once(&start)?.1.split_once('\n')?.0.parse().ok())
    }

    pub(crate) fn get(&self, path: &str) -> (u16, String) {
        http(self.address("http"), "GET", path, "")
    }

    pub(crate) fn post(&self, path: &str, body: &str) -> (u16, String) {
        http(self.address("http"), "POST", path, body)
    }

    /// Returns the JSON at a path of the admin port.
    pub(crate) fn admin(&self, path: &str) -> Value {
        let (_, body) = http(self.address("admin"), "GET", path, "");
        serde_json::from_str(&body).expect(&body)
    }

    /// Runs a subcommand against the admin port, and returns its output.
    #[track_caller]
    pub(crate) fn command(&self, args: &[&str]) -> String {
        let output = program().args(args).arg(format!("--admin={}", self.address("admin"))).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Decides on one descriptor of the domain `d`, and returns the status and the remaining count.
    pub(crate) fn ask(&self, key: &str, value: &str, hits: u64) -> (u16, u64) {
        let descriptor = json!({ "entries": [{ "key": key, "value": value }], "hitsAddend": hits });
        let (status, body) = self.post("/json", &json!({ "domain": "d", "descriptors": [descriptor] }).to_string());
        let answer: Value = serde_json::from_str(&body).expect(&body);
        (status, answer["statuses"][0]["limitRemaining"].as_u64().unwrap_or(0))
    }

    /// Returns the value of a series, which is written as in `/metrics`.
    pub(crate) fn metric(&self, series: &str) -> Option<f64> {
        self.metric_at("http", series)
    }

    pub(crate) fn metric_at(&self, port: &str, series: &str) -> Option<f64> {
        http(self.address(port), "GET", "/metrics", "")
            .1
            .lines()
            .find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
    }

    #[cfg(target_os = "linux")]
    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    #[cfg(unix)]
    pub(crate) fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.process.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
        // Each thread stops only once it gets a core. Until then, the others go on reading their sockets.
        if name == "STOP" && cfg!(target_os = "linux") {
            eventually("all threads to stop", || {
                let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id())).unwrap();
                let mut states = threads.filter_map(|of| std::fs::read_to_string(of.ok()?.path().join("stat")).ok());
                states.all(|state| state.contains(") T "))
            });
        }
    }

    pub(crate) fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for("the server to exit", || self.process.try_wait().unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _killed = self.process.kill();
        let _status = self.process.wait();
        if thread::panicking() {
            eprintln!("log of the server:\n{}", self.log());
        }
    }
}

/// Sends one request, and returns the status and the body.
pub(crate) fn http(address: SocketAddr, method: &str, path: &str, body: &str) -> (u16, String) {
    let reply = crate::client::send(address, method, path, &[&format!("content-length: {}", body.len())], body);
    (reply.status, reply.body)
}

/// Returns the documents of the example for a sidecar in Kubernetes.
pub(crate) fn sidecar_manifest() -> Vec<serde_json::Value> {
    serde_saphyr::from_multiple(include_str!("../../examples/kubernetes/sidecar/manifest.yaml")).unwrap()
}
