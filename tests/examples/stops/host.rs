//! Network namespaces, in which programs run with the fixed ports that their documents name.

use std::{
    fs::{self, File},
    process::{Child, Command, ExitStatus, Stdio},
};

use peerlimit_testkit::{examples::example, scratch::Scratch, wait::eventually};

/// A running shell script without an input. Dropping it kills the process.
pub(super) struct Process {
    child: Child,
    folder: Scratch,
}

impl Process {
    fn start(launcher: &mut Command, script: &str) -> Self {
        let folder = Scratch::new();
        let output = File::create(folder.0.join("output")).unwrap();
        launcher.args(["bash", "-ec", script]).stdin(Stdio::null()).stderr(output.try_clone().unwrap()).stdout(output);
        Self { child: launcher.spawn().unwrap(), folder }
    }

    pub(super) fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.0.join("output")).unwrap()).into_owned()
    }

    pub(super) fn wait_for_output(&self, text: &str) {
        eventually(text, || self.output().contains(text));
    }

    pub(super) fn wait(&mut self) -> ExitStatus {
        eventually("the process ends", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap()
    }

    /// Sends a signal such as `TERM`. Asserts that the process has run until then.
    pub(super) fn signal(&mut self, signal: &str) {
        assert_eq!(self.child.try_wait().unwrap(), None, "ended without a signal: {}", self.output());
        assert!(Command::new("kill").args(["-s", signal, &self.child.id().to_string()]).status().unwrap().success());
    }

    /// Sends a signal, and asserts that the process exits with 0.
    pub(super) fn stop(&mut self, signal: &str) {
        self.signal(signal);
        let status = self.wait();
        assert!(status.success(), "{status} after SIG{signal}: {}", self.output());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore an error of `kill`: the process may already have exited.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }
}

/// A network namespace without a link to any other, and a working folder.
pub(super) struct Host {
    keeper: Process,
}

impl Host {
    pub(super) fn new() -> Self {
        let script = "ip link set lo up; ip addr add 10.0.0.1/32 dev lo; ip route add default dev lo src 10.0.0.1
            echo namespace exists; exec sleep 600";
        let keeper = Process::start(Command::new("unshare").arg("--net"), script);
        keeper.wait_for_output("namespace exists");
        Self { keeper }
    }

    /// Starts a script, whose mounts are private. It finds the examples in the folder `$EXAMPLES`.
    pub(super) fn start(&self, script: &str) -> Process {
        let mut launcher = Command::new("nsenter");
        launcher.args(["--net", "--target", &self.keeper.child.id().to_string(), "unshare", "--mount"]);
        launcher.env("EXAMPLES", example("axum").parent().unwrap()).env("no_proxy", "*");
        Process::start(launcher.current_dir(&self.keeper.folder.0), script)
    }

    /// Starts a script, and waits until it listens on `port`.
    pub(super) fn serve(&self, script: &str, port: u16) -> Process {
        let mut server = self.start(script);
        let sockets = format!("/proc/{}/net/tcp", self.keeper.child.id());
        eventually("the port is open", || {
            assert_eq!(server.child.try_wait().unwrap(), None, "{script} has ended: {}", server.output());
            fs::read_to_string(&sockets).unwrap().contains(&format!(":{port:04X} 00000000:0000 0A"))
        });
        server
    }

    /// Runs a script that must succeed, and returns its output.
    pub(super) fn run(&self, script: &str) -> String {
        let mut process = self.start(script);
        assert!(process.wait().success(), "{script}: {}", process.output());
        process.output()
    }
}
