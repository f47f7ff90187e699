//! Changes of the file with the gossip secrets, while the servers run.

use std::{
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    process::Command,
    sync::mpsc::{self, Receiver, Sender, TryRecvError},
    thread,
    time::Duration,
};

use parking_lot::RwLock;
use peerlimit_server::follow::{self, Source};

use crate::support::{Folder, PATIENCE, Server, eventually, program, yearly};

const LIMIT: u32 = 10_000_000;
const LOADED: &str = r#"credentials loaded port="gossip" kind="secrets""#;
const REJECTED: &str = r#"credentials rejected; keeping the previous ones port="gossip""#;
const STALE: &str = r#"peerlimit_server_credentials_stale{port="gossip",kind="secrets"}"#;
const DIGEST_FILE: &str = "PEERLIMIT_DIGEST_SECRET_FILE";

/// Returns the text of a file with one secret for each letter.
fn secrets(letters: &str) -> String {
    letters.chars().map(|letter| letter.to_string().repeat(64) + "\n").collect()
}

/// The files of one instance.
struct Host(Folder);

impl Host {
    fn new(letters: &str) -> Self {
        let host = Self(Folder::new());
        host.0.write("rules.yaml", yearly(LIMIT));
        // A cluster that gets its digest secret later has a copy of its first secret.
        host.0.write("digest", secrets("a"));
        host.write(secrets(letters));
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, content: impl AsRef<[u8]>) {
        fs::rename(self.0.write("next", content), self.path("keys")).unwrap();
    }

    fn replace_with_pipe(&self) {
        assert!(Command::new("mkfifo").arg(self.path("next")).status().unwrap().success());
        fs::rename(self.path("next"), self.path("keys")).unwrap();
    }

    fn command(&self, peer: Option<&Server>) -> Command {
        let mut command = program();
        command.current_dir(self.0.path()).args(["rules.yaml", "--secret-file=keys", "--cluster=test"]);
        command.env(DIGEST_FILE, "digest").args(peer.map(|peer| format!("--peers={}", peer.address("gossip"))));
        command
    }

    fn start(&self, peer: Option<&Server>) -> Server {
        start(&mut self.command(peer))
    }
}

fn start(command: &mut Command) -> Server {
    let server = Server::spawn(command).ready();
    server.wait_for_log("may replace older ones", 1);
    server
}

fn spend(server: &Server, permits: u64) {
    assert_eq!(server.ask("user", "ann", permits).0, 200);
}

fn used(server: &Server) -> u64 {
    u64::from(LIMIT) - server.ask("user", "ann", 0).1
}

fn wait_for_members(server: &Server, count: usize) {
    eventually("the number of members", || server.admin("/status")["members"].as_array().unwrap().len() == count);
}

#[track_caller]
fn assert_no_warning(server: &Server) {
    let log = server.log();
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
}

#[test]
fn counts_survive_three_steps_and_a_rollout_under_load() {
    let hosts = [(); 3].map(|()| Host::new("a"));
    let first = hosts[0].start(None);
    let [second, third] = [1, 2].map(|number| hosts[number].start(Some(&first)));
    spend(&first, 12_340);
    let servers = &RwLock::new([first, second, third]);
    let admitted = thread::scope(|scope| {
        // A panic drops the sender too, and so ends the requests.
        let (running, is_running) = mpsc::channel::<()>();
        let client = scope.spawn(move || {
            let mut admitted = 0;
            while is_running.try_recv() == Err(TryRecvError::Empty) {
                servers.read().iter().for_each(|server| spend(server, 1));
                admitted += 3;
                thread::sleep(Duration::from_millis(5));
            }
            admitted
        });
        for (step, letters) in (1..).zip(["ab", "ba", "b"]) {
            // The first instance is a step ahead of its peers for a while.
            for group in [0..1, 1..3] {
                hosts[group.clone()].iter().for_each(|host| host.write(secrets(letters)));
                servers.read()[group].iter().for_each(|server| server.wait_for_log(LOADED, step));
            }
        }
        for (number, host) in hosts.iter().enumerate() {
            let new = host.start(Some(&servers.read()[(number + 1) % 3]));
            let mut old = std::mem::replace(&mut servers.write()[number], new);
            old.signal("TERM");
            assert!(old.wait_for_exit().success());
            assert_no_warning(&old);
            assert_eq!(old.log().matches(LOADED).count(), 3);
        }
        drop(running);
        client.join().unwrap()
    });
    println!("{admitted} requests");
    for server in servers.read().iter() {
        eventually("the whole count", || used(server) == 12_340 + admitted);
        assert_no_warning(server);
    }
}

#[test]
fn a_change_in_one_step_warns_and_the_parts_add_up_their_counts() {
    let hosts = [(); 2].map(|()| Host::new("b"));
    let first = start(hosts[0].command(None).arg("--admin=:0"));
    let second = hosts[1].start(Some(&first));
    spend(&first, 100);
    wait_for_members(&first, 2);
    hosts[0].write(secrets("a"));
    first.wait_for_log("lacks the secret in use", 1);
    wait_for_members(&first, 1);
    spend(&first, 20);
    spend(&second, 3);
    hosts[1].write(secrets("ab"));
    second.wait_for_log("starts with a secret that the previous file lacked", 1);
    eventually("the sum", || [&first, &second].map(used) == [123; 2]);
}

#[test]
fn an_unusable_file_keeps_the_secrets_with_one_error() {
    let host = Host::new("a");
    let server = host.start(None);
    spend(&server, 7);
    fs::remove_file(host.path("keys")).unwrap();
    server.wait_for_log(REJECTED, 1);
    host.replace_with_pipe();
    server.wait_for_log("not a regular file", 1);
    host.write(&secrets("bc")[..100]);
    server.wait_for_log("line 2 has 35 characters", 1);
    eventually("the gauge", || server.metric(STALE) == Some(1.0));
    let other = Host::new("a");
    let peer = other.start(Some(&server));
    assert_eq!(used(&peer), 7);
    // While the peer loads two changes, the server reads its invalid file again.
    for (step, letters) in (1..).zip(["ac", "ab"]) {
        other.write(secrets(letters));
        peer.wait_for_log(LOADED, step);
    }

    // As at the start, the file may come from Windows.
    let text = format!("\u{feff}# the next step\n{}", secrets("ab")).replace('\n', "\r\n");
    host.write(text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    server.wait_for_log(LOADED, 1);
    eventually("the gauge", || server.metric(STALE) == Some(0.0));
    let log = server.log();
    assert!(log.matches("ERROR").count() == 3 && !log.contains("bbbbbbbb") && !log.contains("cccccccc"));
}

#[test]
fn a_rollout_after_a_change_of_both_secrets_ends_with_the_counts_timeout() {
    let host = Host::new("a");
    let old = host.start(None);
    spend(&old, 7);
    // For the counts of a member that is older than the timeout, a new instance would wait without a limit.
    thread::sleep(Duration::from_secs(1));
    host.0.write("digest", secrets("d"));
    host.write(secrets("b"));
    old.wait_for_log("port=\"gossip\" kind=\"secrets\"", 1);
    let new = Server::spawn(host.command(Some(&old)).env("PEERLIMIT_COUNTS_TIMEOUT", "1s"));
    eventually("the end of the wait", || new.get("/ready/counts").0 == 200);
    eventually("the gauge", || old.metric(STALE) == Some(1.0));
    let log = old.log();
    assert!(log.matches(REJECTED).count() == 1 && log.contains("digest secret has changed"), "{log}");
    assert!(!log.contains("bbbbbbbb") && !log.contains("dddddddd"), "{log}");
    assert_eq!(used(&old), 7);
}

#[test]
fn new_secrets_are_rejected_only_while_the_file_has_another_digest_secret() {
    let host = Host::new("a");
    let server = host.start(None);
    host.0.write("digest", secrets("d"));
    host.write(secrets("ab"));
    server.wait_for_log(REJECTED, 1);
    host.write(secrets("a"));
    server.wait_for_log(LOADED, 1);
    // White space around a digest secret does not count.
    host.0.write("digest", secrets("a").trim());
    host.write(secrets("ab"));
    server.wait_for_log(LOADED, 2);
    fs::remove_file(host.path("digest")).unwrap();
    host.write(secrets("ba"));
    server.wait_for_log(LOADED, 3);
    assert!(server.log().contains("cannot read the digest secret"));
}

#[test]
fn a_reload_keeps_the_stage_and_a_digest_secret_from_a_variable() {
    let host = Host::new("a");
    let mut command = host.command(None);
    command.env_remove(DIGEST_FILE).env("PEERLIMIT_DIGEST_SECRET", secrets("a"));
    let server = start(command.env("PEERLIMIT_SECRET_SEALING", "prepared"));
    spend(&server, 7);
    host.write(secrets("b"));
    server.wait_for_log(LOADED, 1);
    assert!(!server.log().contains("splits the cluster"), "no secret is in use yet");
    let other = Host::new("c");
    assert_eq!(used(&start(other.command(Some(&server)).env("PEERLIMIT_SECRET_SEALING", "prepared"))), 7);
}

#[test]
fn no_file_is_followed_whose_change_would_reset_the_counts() {
    let host = Host::new("a");
    symlink("keys", host.path("symbolic")).unwrap();
    fs::hard_link(host.path("keys"), host.path("hard")).unwrap();
    let servers = ["", "keys", "symbolic", "hard"]
        .map(|file| start(host.command(None).env(DIGEST_FILE, file).env("PEERLIMIT_DIGEST_SECRET", " ")));
    servers.iter().for_each(|server| spend(server, 7));
    let following = host.start(None);
    for (step, letters) in (1..).zip(["b", "c"]) {
        host.write(secrets(letters));
        following.wait_for_log(LOADED, step);
    }
    for server in &servers {
        assert_eq!((used(server), server.metric(STALE)), (7, None));
        assert!(server.log().contains("only at the start") && !server.log().contains(LOADED));
    }
}

#[test]
fn a_pipe_is_read_once() {
    let host = Host::new("a");
    host.replace_with_pipe();
    let pipe = host.path("keys");
    thread::spawn(move || fs::write(pipe, secrets("a")).unwrap());
    let server = host.start(None);
    assert!(server.log().contains("it is not a regular file"));
    assert_eq!(server.metric(STALE), None);
    assert_no_warning(&server);
}

#[test]
fn a_change_is_loaded_only_when_two_reads_agree() {
    struct Script {
        reads: Receiver<&'static str>,
        loaded: Sender<&'static str>,
    }

    impl Source for Script {
        const KIND: &'static str = "script";

        type Content = &'static str;

        fn read(&self) -> Result<Self::Content, String> {
            Ok(self.reads.try_recv().unwrap_or("whole"))
        }

        fn replace(&self, _in_force: &Self::Content, new: &Self::Content) -> anyhow::Result<()> {
            Ok(self.loaded.send(new)?)
        }
    }

    let (next_read, reads) = mpsc::channel();
    let (loaded, changes) = mpsc::channel();
    next_read.send("half").unwrap();
    follow::spawn("test", Script { reads, loaded }, "old").unwrap();
    assert_eq!(changes.recv_timeout(PATIENCE), Ok("whole"));
}
