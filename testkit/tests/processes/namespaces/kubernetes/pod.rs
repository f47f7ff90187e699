//! Pods that run the example `kubernetes`, and a minimal HTTP client.

use std::{
    env::temp_dir,
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    sync::{Arc, Mutex},
    thread,
};

use peerlimit_testkit::{
    dns_server::DnsServer,
    examples::example,
    wait::{DEADLINE, eventually},
};
use tokio::runtime::{self, Runtime};

use super::{
    super::{
        host::{Host, new_name, required},
        switch::{Families, Switch},
    },
    volume::{Volume, remove},
};

const NAME: &str = "hello-peers.default.svc.cluster.local";
/// The pods know this many customers whose names are numbers.
const NUMBERED_CUSTOMERS: u32 = 5_000;
/// A shell command that starts a program with the manifest's `securityContext`: on a read-only file system, as a user
/// without capabilities.
const RESTRICTED: &str = "mount -o remount,ro,bind / && exec setpriv --reuid=65532 --regid=65532 --clear-groups \
                          --no-new-privs --bounding-set=-all --inh-caps=-all \"$0\"";

/// The network of the pods. `dns` is declared before `switch`, so that the DNS server stops first.
pub(crate) struct Network {
    dns: DnsServer,
    published: Vec<String>,
    switch: Arc<Switch>,
    image: Image,
    /// The file with the limits, for pods that start from now on.
    pub(crate) limits: Option<PathBuf>,
    _runtime: Runtime,
}

/// Stands in for the container image: a folder with a copy of the program that unprivileged users can run.
struct Image(PathBuf);

impl Image {
    fn new() -> Self {
        let folder = temp_dir().join(new_name());
        fs::create_dir(&folder).unwrap();
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();
        fs::copy(example("kubernetes"), folder.join("hello")).unwrap();
        Self(folder)
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        remove(&self.0);
    }
}

impl Network {
    /// Starts a network without pods.
    pub(crate) fn start() -> Self {
        let switch = Arc::new(required(Switch::start()));
        let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let dns = switch.dns(&runtime, Families::V4);
        Self { dns, published: Vec::new(), switch, image: Image::new(), limits: None, _runtime: runtime }
    }

    /// Publishes the address of a new pod, starts the pod, and waits until it serves requests.
    pub(crate) fn pod(&mut self, number: u8, volume: &Volume) -> Pod {
        let pod = self.waiting_pod(number, volume);
        eventually("the pod serves requests", || pod.has_logged("serving requests"));
        pod
    }

    /// Like [`Self::pod`], but waits only until the pod answers probes.
    pub(crate) fn waiting_pod(&mut self, number: u8, volume: &Volume) -> Pod {
        let host = self.switch.plug(number, Families::V4).unwrap();
        self.published.push(host.addr().to_owned());
        self.dns.addresses(NAME, &self.published.iter().map(String::as_str).collect::<Vec<_>>());
        let name = format!("pod-{number}");
        let command = self.command(&host, &name, volume);
        let pod = self.spawn(command, name, host);
        eventually("the pod answers probes", || pod.has_logged("serving probes"));
        pod
    }

    fn spawn(&self, mut command: Command, name: String, host: Host) -> Pod {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let log = Arc::<Mutex<Vec<String>>>::default();
        let (kept, stdout) = (Arc::clone(&log), BufReader::new(child.stdout.take().unwrap()));
        thread::spawn(move || stdout.lines().map_while(Result::ok).for_each(|line| kept.lock().unwrap().push(line)));
        let addr = host.addr().parse().unwrap();
        Pod { child, name, log, addr, switch: Arc::clone(&self.switch), _host: host }
    }

    /// Starts a pod with an invalid environment variable. Checks that the pod fails, and that its output contains
    /// `reason`.
    pub(crate) fn fails(&mut self, volume: &Volume, variable: &str, value: &str, reason: &str) {
        let host = self.switch.plug(9, Families::V4).unwrap();
        let name = format!("pod with {variable}={value}");
        let mut command = self.command(&host, "pod-9", volume);
        command.env(variable, value);
        let mut pod = self.spawn(command, name, host);
        assert!(!pod.wait().success(), "{} ended without an error", pod.name);
        eventually(reason, || pod.has_logged(reason));
    }

    /// Returns the command that starts a pod. Compared with the manifest, it sets a lower quota and memory limit.
    fn command(&self, host: &Host, name: &str, volume: &Volume) -> Command {
        let mut command = host.command("sh");
        command.args(["-c", RESTRICTED]).arg(self.image.0.join("hello")).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("POD_IP", host.addr()).env("POD_NAME", name).env("PEERS", format!("{NAME}."));
        command.env("CLUSTER", "default/hello").env("KEY_RING", volume.file());
        command.env("RATE_PER_SECOND", "1").env("BURST", "5").env("MEMORY_MIB", "8");
        // Each customer's API key is the customer's name.
        let names = ["ann", "bob", "eve", "Acme.io"].map(String::from).into_iter();
        let customers = names.chain((0..NUMBERED_CUSTOMERS).map(|number| number.to_string()));
        command.env("API_KEYS", customers.map(|name| format!("{name}={name}")).collect::<Vec<_>>().join(","));
        command.envs(self.limits.iter().map(|file| ("LIMITS", file)));
        command
    }
}

/// A pod. Dropping this value kills the process.
pub(crate) struct Pod {
    child: Child,
    pub(crate) name: String,
    log: Arc<Mutex<Vec<String>>>,
    addr: IpAddr,
    switch: Arc<Switch>,
    _host: Host,
}

impl Pod {
    /// Returns whether the process has the restrictions of the manifest: an unprivileged user, no capabilities, and a
    /// read-only file system.
    pub(crate) fn is_restricted(&self) -> bool {
        let file = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", self.child.id())).unwrap();
        let (status, mounts) = (file("status"), file("mountinfo"));
        let has = |words: &str| status.lines().any(|line| line.split_whitespace().eq(words.split(' ')));
        has("Uid: 65532 65532 65532 65532")
            && has("CapEff: 0000000000000000")
            && has("CapBnd: 0000000000000000")
            && has("NoNewPrivs: 1")
            && mounts.lines().any(|line| line.contains(" / ro,"))
    }

    /// Sends a request with `key` as its API key. Returns the status of the response.
    pub(crate) fn ask(&self, key: &str) -> u16 {
        self.connect(8080).get("/", key).0
    }

    /// Sends a request to the health-check port. Returns the status and the body of the response.
    pub(crate) fn probe(&self, path: &str) -> (u16, String) {
        self.connect(9090).get(path, "")
    }

    pub(crate) fn connect(&self, port: u16) -> Connection {
        let addr = SocketAddr::new(self.addr, port);
        let stream = self.switch.inside(|| TcpStream::connect_timeout(&addr, DEADLINE)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        Connection(BufReader::new(stream))
    }

    /// Returns whether a line of the log contains `words`.
    pub(crate) fn has_logged(&self, words: &str) -> bool {
        self.count(words) > 0
    }

    /// Returns the number of lines in the log that contain `words`.
    pub(crate) fn count(&self, words: &str) -> usize {
        self.log.lock().unwrap().iter().filter(|line| line.contains(words)).count()
    }

    /// Sends a signal by its name, such as `TERM`.
    pub(crate) fn signal(&self, name: &str) {
        let status = Command::new("kill").args(["-s", name, &self.child.id().to_string()]).status().unwrap();
        assert!(status.success());
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        eventually("the process has ended", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap()
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        // `kill` fails if the process has already ended.
        let _ended = self.child.kill();
        let _status = self.child.wait();
        if let (true, Ok(log)) = (thread::panicking(), self.log.lock()) {
            log.iter().for_each(|line| eprintln!("{} logged: {line}", self.name));
        }
    }
}

/// A connection of a minimal HTTP/1.1 client.
pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Sends a request. Returns the status and the body of the response.
    pub(crate) fn get(&mut self, path: &str, key: &str) -> (u16, String) {
        let key = if key.is_empty() { String::new() } else { format!("x-api-key: {key}\r\n") };
        self.send(&format!("GET {path} HTTP/1.1\r\nhost: hello\r\n{key}\r\n"));
        self.answer()
    }

    pub(crate) fn send(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    pub(crate) fn answer(&mut self) -> (u16, String) {
        let mut line = || {
            let mut line = String::new();
            self.0.read_line(&mut line).unwrap();
            line.trim_end().to_ascii_lowercase()
        };
        let first = line();
        let status = first.split(' ').nth(1).and_then(|status| status.parse().ok());
        let status = status.unwrap_or_else(|| panic!("no status in {first:?}"));
        let mut length = 0;
        loop {
            let field = line();
            if field.is_empty() {
                break;
            }
            if let Some(value) = field.strip_prefix("content-length: ") {
                length = value.parse().unwrap();
            }
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).unwrap();
        (status, String::from_utf8(body).unwrap())
    }
}
