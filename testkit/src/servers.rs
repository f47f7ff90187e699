//! Starts real servers on free loopback ports, with their data in temporary directories.

use std::{
    env,
    ffi::OsStr,
    fs,
    net::{Ipv4Addr, TcpStream},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

/// How long a server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether `program` is installed, and prints a hint if it is not.
pub fn is_installed(program: &str) -> bool {
    let paths = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&paths).any(|dir| dir.join(program).is_file());
    if !found {
        eprintln!("{program} is not installed; `apt-get install redis-server memcached nutcracker`");
    }
    found
}

/// A server process. Dropping it kills the process and removes its directory.
pub struct Server {
    command: Command,
    child: Child,
    dir: PathBuf,
    pub port: u16,
}

impl Server {
    /// Starts `program` in its own directory, and waits until it accepts connections at `port`.
    pub fn start<S: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = S>, port: u16) -> Self {
        Self::start_with_files(program, args, port, &[])
    }

    /// Like [`start`](Self::start), but first writes files into the directory, given as name and content.
    pub fn start_with_files<S: AsRef<OsStr>>(
        program: &str,
        args: impl IntoIterator<Item = S>,
        port: u16,
        files: &[(&str, &str)],
    ) -> Self {
        assert!(is_installed(program), "{program} is not installed");
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("peerlimit-{program}-{}-{}", std::process::id(), COUNT.fetch_add(1, Relaxed));
        let dir = env::temp_dir().join(name);
        fs::create_dir_all(&dir).unwrap();
        for (name, content) in files {
            fs::write(dir.join(name), content).unwrap();
        }
        let mut command = Command::new(program);
        command.args(args).current_dir(&dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().unwrap();
        let mut server = Self { command, child, dir, port };
        server.wait_until_up();
        server
    }

    fn wait_until_up(&mut self) {
        let begin = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_err() {
            assert_eq!(self.child.try_wait().unwrap(), None, "the server exited at startup: {:?}", self.command);
            assert!(begin.elapsed() < START_TIMEOUT, "no server at port {} within {START_TIMEOUT:?}", self.port);
            thread::sleep(Duration::from_millis(5));
        }
    }

    pub fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Suspends the process with `SIGSTOP`: its connections remain open, but it does not answer.
    pub fn stop(&self) {
        self.signal("STOP");
        // The signal takes effect asynchronously, so wait until the server has really stopped.
        let stat = format!("/proc/{}/stat", self.child.id());
        while fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") T ")) {
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Resumes a suspended process.
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Kills the process immediately.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Starts a killed process again, on the same port and in the same directory.
    pub fn restart(&mut self) {
        self.child = self.command.spawn().unwrap();
        self.wait_until_up();
    }

    fn signal(&self, name: &str) {
        let sent = Command::new("kill").args([format!("-{name}"), self.child.id().to_string()]).status().unwrap();
        assert!(sent.success(), "kill -{name}");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors: the process or its directory may no longer exist, and a panic here would hide the test's
        // failure.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.dir);
    }
}
