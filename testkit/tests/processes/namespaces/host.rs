//! Hosts: network namespaces that a test creates and removes. `switch.rs` can connect any number of them.

#![allow(dead_code, reason = "each test target uses only some of these items")]

use std::{
    ffi::OsStr,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    process::{self, Command},
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use nix::sched::{CloneFlags, setns};

/// The name of each host's network interface, which is one end of a veth pair.
pub(crate) const CABLE: &str = "cable";

/// A network namespace. Dropping this value removes the namespace and its virtual cable (a veth pair).
pub(crate) struct Host {
    namespace: String,
    addr: String,
    /// A directory of per-host overrides for `/etc`, which `ip netns exec` mounts. Removed on drop.
    etc: Option<PathBuf>,
}

impl Host {
    /// Creates two hosts, and connects them by a cable. They have no other connection.
    ///
    /// # Errors
    ///
    /// Returns an error, and leaves nothing behind, if this machine does not support network namespaces.
    pub(crate) fn pair() -> Result<[Self; 2], String> {
        let name = new_name();
        let left = Self::create(format!("{name}-a"), "10.77.0.1")?;
        let right = Self::create(format!("{name}-b"), "10.77.0.2")?;
        let ends =
            [["link", "add", CABLE, "netns", &left.namespace], ["peer", "name", CABLE, "netns", &right.namespace]];
        run(Command::new("ip").args(ends[0]).args(["type", "veth"]).args(ends[1]))?;
        for host in [&left, &right] {
            host.run(["ip", "addr", "add", &format!("{}/24", host.addr), "dev", CABLE])?;
            host.run(["ip", "link", "set", CABLE, "up"])?;
            host.run(["ip", "link", "set", "lo", "up"])?;
            host.run(["iptables", "-w", "-L", "INPUT", "-n"])?;
        }
        Ok([left, right])
    }

    /// Creates a namespace without any connection.
    ///
    /// # Errors
    ///
    /// As [`Host::pair`].
    pub(crate) fn create(namespace: String, addr: &str) -> Result<Self, String> {
        if let Err(problem) = run(Command::new("ip").args(["netns", "add", &namespace])) {
            // Clean up a half-created namespace. "File exists" means that another process owns it, so leave it alone.
            if !problem.contains("File exists") {
                let _absent = run(Command::new("ip").args(["netns", "del", &namespace]));
            }
            return Err(problem);
        }
        Ok(Self { namespace, addr: addr.to_owned(), etc: None })
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    pub(crate) fn addr(&self) -> &str {
        &self.addr
    }

    /// Returns a command that runs `program` in this namespace. There is no wrapper process, so signals reach the
    /// program directly.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]).arg(program);
        command
    }

    /// Returns a command that runs the program `node` on this host. All nodes have the same secret.
    pub(crate) fn node(&self) -> Command {
        let mut command = self.command(crate::node_process::NODE);
        command.args(["--secrets", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/namespaces/test.secret")]);
        command
    }

    /// Sets the DNS server of this host. Writes an `/etc/resolv.conf` like that of a Kubernetes pod.
    pub(crate) fn set_dns_server(&mut self, server: IpAddr) -> Result<(), String> {
        let etc = Path::new("/etc/netns").join(&self.namespace);
        let domains = "default.svc.cluster.local svc.cluster.local cluster.local";
        let text = format!("search {domains}\nnameserver {server}\noptions ndots:5\n");
        let written = fs::create_dir_all(&etc).and_then(|()| fs::write(etc.join("resolv.conf"), text));
        let problem = written.map_err(|error| format!("{}: {error}", etc.display()));
        self.etc = Some(etc);
        problem
    }

    /// Runs `action` on a new thread inside this namespace. Any sockets that it opens stay in the namespace, and can be
    /// used from any thread.
    pub(crate) fn inside<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        let namespace = fs::File::open(Path::new("/run/netns").join(&self.namespace)).unwrap();
        let moved = || {
            setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
            action()
        };
        thread::scope(|scope| scope.spawn(moved).join().unwrap())
    }

    /// From now on, drops all packets that arrive over the cable.
    pub(crate) fn cut(&self) {
        self.run(["iptables", "-w", "-A", "INPUT", "-i", CABLE, "-j", "DROP"]).unwrap();
    }

    /// Reverts [`Host::cut`].
    pub(crate) fn heal(&self) {
        self.run(["iptables", "-w", "-D", "INPUT", "-i", CABLE, "-j", "DROP"]).unwrap();
    }

    /// From now on, drops each arriving TCP or UDP packet with the given probability. This includes packets that the
    /// host sends to itself.
    pub(crate) fn lose(&self, probability: f64) {
        let probability = probability.to_string();
        for protocol in ["udp", "tcp"] {
            let rule = ["iptables", "-w", "-A", "INPUT", "-p", protocol];
            let chance = ["-m", "statistic", "--mode", "random", "--probability", &probability, "-j", "DROP"];
            self.run(rule.into_iter().chain(chance)).unwrap();
        }
    }

    /// Returns the number of packets that firewall rules have dropped.
    pub(crate) fn lost(&self) -> u64 {
        let rules = self.run(["iptables", "-w", "-L", "INPUT", "-n", "-v", "-x"]).unwrap();
        let packets = |line: &str| line.split_whitespace().next()?.parse::<u64>().ok();
        rules.lines().filter(|line| line.contains("DROP")).filter_map(packets).sum()
    }

    /// Runs a program in this namespace, and returns its output.
    ///
    /// # Errors
    ///
    /// Returns the program's standard error output if the program fails.
    pub(crate) fn run<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> Result<String, String> {
        let mut words = words.into_iter();
        let program = words.next().expect("a program");
        run(self.command(program).args(words))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Delete the interface first: a deleted namespace lingers, and could answer at an address that a new host has
        // taken over. Ignore errors, since the interface may have been deleted along with its veth peer.
        let _unplugged = self.run(["ip", "link", "del", CABLE]);
        if let Err(problem) = run(Command::new("ip").args(["netns", "del", &self.namespace])) {
            eprintln!("network namespace not removed: {problem}");
        }
        if let Some(Err(problem)) = self.etc.as_ref().map(fs::remove_dir_all) {
            eprintln!("directory not removed: {:?}: {problem}", self.etc);
        }
    }
}

/// Returns the hosts of a test, or fails the test with a hint if they could not be set up.
pub(crate) fn required<T>(made: Result<T, String>) -> T {
    made.unwrap_or_else(|reason| panic!("no network namespaces; this test needs root, `ip` and `iptables`: {reason}"))
}

/// Returns a name that is unique on this machine.
pub(crate) fn new_name() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("peerlimit-{}-{}", process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Runs a command and returns its output, or its standard error if it fails.
pub(crate) fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
