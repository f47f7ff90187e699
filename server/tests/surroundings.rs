//! The process under the limits and faults of its host.

use std::{
    fs,
    io::{BufRead as _, Read as _},
    net::TcpStream,
};

use rlimit::Resource;

use crate::support::{Folder, PATIENCE, Server, eventually, http, program, program_after, yearly};

const DROPPED: &str = "peerlimit_server_log_lines_dropped_total";

fn idle_connections(server: &Server, count: usize) -> Vec<TcpStream> {
    let address = server.address("grpc");
    (0..count).map(|_| TcpStream::connect(address).unwrap()).collect()
}

#[test]
fn the_soft_limit_of_open_files_is_raised() {
    let folder = Folder::new();
    let server = Server::spawn(program_after("ulimit -Sn 64").arg(folder.write("a.yaml", yearly(5)))).ready();
    let _idle = idle_connections(&server, 100);
    eventually("all are accepted", || fs::read_dir(format!("/proc/{}/fd", server.id())).unwrap().count() > 100);
    assert_eq!(server.ask("user", "ann", 1), (200, 4));
}

#[test]
fn a_failed_accept_is_logged_counted_and_repeated() {
    let folder = Folder::new();
    let server = Server::spawn(program_after("ulimit -n 64").arg(folder.write("a.yaml", yearly(5)))).ready();
    let idle = idle_connections(&server, 100);
    server.wait_for_log("cannot accept connections; retrying port=\"grpc\"", 1);
    drop(idle);
    let mut next = TcpStream::connect(server.address("grpc")).unwrap();
    next.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_ne!(next.read(&mut [0; 64]).unwrap(), 0, "the server sends its HTTP/2 settings");
    assert!(server.metric(r#"peerlimit_server_accept_errors_total{port="grpc"}"#).unwrap() >= 1.0);
}

#[test]
fn connections_beyond_the_bound_are_closed_and_counted() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", yearly(5)), &["--max-connections=8"]);
    // The server starts each connection that it keeps with its HTTP/2 settings.
    let is_kept = |mut stream: &TcpStream| {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.read(&mut [0; 64]).unwrap() != 0
    };
    let connect = || Some(TcpStream::connect(server.address("grpc")).unwrap()).filter(is_kept);
    let open: Vec<_> = (0..11).map(|_| connect()).collect();
    assert_eq!(open.iter().map(Option::is_some).collect::<Vec<_>>(), [&[true; 8][..], &[false; 3]].concat());
    assert_eq!(server.metric(r#"peerlimit_server_accept_errors_total{port="grpc"}"#), Some(3.0));
    drop(open);
    eventually("the port has room", || connect().is_some());
    assert_eq!(server.log().matches("too many connections").count(), 1);
}

#[test]
fn connections_have_tcp_keep_alive() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", yearly(5)), &[]);
    for address in ["grpc", "http"].map(|port| server.address(port)) {
        let _idle = TcpStream::connect(address).unwrap();
        let local = format!("0100007F:{:04X}", address.port());
        eventually("the socket has the timer of keep-alive", || {
            let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
            let mut rows = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            rows.any(|row| row[1] == local && row[5].starts_with("02:"))
        });
    }
}

#[test]
fn all_interfaces_include_both_ip_families() {
    let folder = Folder::new();
    let env = [("HOST", "::"), ("USE_PROMETHEUS", "true"), ("PROMETHEUS_ADDR", ":0")];
    let server = Server::start_with(&folder.write("a.yaml", yearly(5)), &["--debug-host=", "--debug-port=0"], &env);
    for port in ["http", "prometheus", "debug"].map(|name| server.address(name).port()) {
        for host in ["127.0.0.1", "[::1]"] {
            assert_eq!(http(format!("{host}:{port}").parse().unwrap(), "GET", "/metrics", "").0, 200);
        }
    }
}

#[test]
fn gossip_reloads_and_snapshots_outlive_the_reader_of_the_log() {
    let folder = Folder::new();
    let (rules, snapshot) = (folder.write("a.yaml", yearly(5)), folder.path().join("counts"));
    let (mut server, pipe) = Server::with_piped_log(program().arg(&rules).arg("--snapshot").arg(&snapshot));
    drop(pipe);
    let peer = Server::start(&rules, &["--peers", &server.address("gossip").to_string()]);
    assert_eq!(peer.ask("user", "ann", 2), (200, 3));
    folder.write("a.yaml", yearly(9));
    eventually("the admission and the new rules", || server.ask("user", "ann", 0) == (200, 7));
    eventually("the lines are counted", || server.metric(DROPPED).unwrap() >= 2.0);
    server.signal("TERM");
    assert!(server.wait_for_exit().success());
    assert_eq!(Server::start(&rules, &["--snapshot", snapshot.to_str().unwrap()]).ask("user", "ann", 0), (200, 7));
}

#[test]
fn a_stalled_reader_of_the_log_delays_no_request() {
    let folder = Folder::new();
    let (server, pipe) = Server::with_piped_log(program().arg(folder.write("a.yaml", yearly(5))).arg("--admin=:0"));
    // Each ban logs its key. Together, they are longer than the pipe and the queue.
    let ban = format!("/bans/d/{}=v?duration=1h", "k".repeat(8_000));
    for _ in 0..150 {
        assert_eq!(http(server.address("admin"), "PUT", &ban, "").0, 200);
    }
    assert_eq!((server.get("/live").0, server.ask("user", "ann", 1)), (200, (200, 4)));
    assert!(server.metric(DROPPED).unwrap() > 0.0);
    assert!(pipe.lines().any(|line| line.unwrap().contains("lines of the log were dropped")));
}

#[test]
fn new_limits_in_descriptors_apply_while_no_thread_can_start() {
    const STACK: u64 = 256 << 20;
    let folder = Folder::new();
    let mut command = program();
    command.arg(folder.write("a.yaml", yearly(5))).arg("--admin=:0").env("RUST_MIN_STACK", STACK.to_string());
    let server = Server::spawn(command.envs([("TOKIO_WORKER_THREADS", "2"), ("MALLOC_ARENA_MAX", "1")])).ready();
    // A limit of processes does not apply to root. Without room for its stack, a thread fails with the same error.
    let status = fs::read_to_string(format!("/proc/{}/status", server.id())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmSize:")?.trim().strip_suffix(" kB")).unwrap();
    let bound = kib.parse::<u64>().unwrap() * 1_024 + STACK / 2;
    rlimit::prlimit(server.id().try_into().unwrap(), rlimit::Resource::AS, Some((bound, bound)), None).unwrap();

    let bucket = r#"{"requestsPerUnit": 1, "unit": "DAY", "unitMultiplier": 2}"#;
    let body = format!(
        r#"{{"domain": "d", "descriptors": [{{"entries": [{{"key": "k", "value": "v"}}], "limit": {bucket}}}]}}"#
    );
    assert_eq!([(); 2].map(|()| server.post("/json", &body).0), [200, 429]);
    assert_eq!(server.admin("/counts/d/k=v?limit=7/3days")["usage"]["limit"], 7);
}

/// The server's threads get large stacks, so that a limit of its address space forbids only further threads.
#[test]
fn metrics_need_no_further_thread() {
    const STACK: u64 = 256 << 20;
    let folder = Folder::new();
    let env = [("RUST_MIN_STACK", &*STACK.to_string()), ("TOKIO_WORKER_THREADS", "2"), ("MALLOC_ARENA_MAX", "1")];
    let server = Server::start_with(&folder.write("a.yaml", yearly(5)), &[], &env);
    let status = fs::read_to_string(format!("/proc/{}/status", server.id())).unwrap();
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmSize:")?.strip_suffix("kB")).unwrap();
    let most = kilobytes.trim().parse::<u64>().unwrap() * 1_024 + STACK / 2;
    rlimit::prlimit(server.id().cast_signed(), Resource::AS, Some((most, most)), None).unwrap();
    assert_eq!(server.metric("peerlimit_server_rules_stale"), Some(0.0));
}

#[test]
fn a_command_needs_a_thread_only_for_a_host_name() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", yearly(5)), &["--admin=127.0.0.1:0"]);
    let port = server.address("admin").port();
    let run = |command: &str, host: &str, stack: u64| {
        let mut program = program();
        program.args([command, &format!("--admin={host}:{port}")]).env("RUST_MIN_STACK", stack.to_string());
        let output = program.output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    // No system has room for such a stack.
    let too_large = 1 << 60;
    assert_eq!(run("ready", "localhost", 2 << 20), (Some(0), String::new()));
    assert_eq!(run("ready", "127.0.0.1", too_large), (Some(0), String::new()));
    let (code, error) = run("ready", "localhost", too_large);
    assert!(code == Some(1) && error.contains("cannot start threads"), "{code:?}: {error}");
}

/// Lets other processes hang when they open the file, until the result is dropped or the kernel's 45 seconds are over.
#[cfg(target_env = "gnu")]
#[allow(unsafe_code, reason = "leases have no safe form")]
fn lease(path: &std::path::Path) -> fs::File {
    use std::os::fd::AsRawFd as _;

    const F_SETSIG: libc::c_int = 10;
    let file = fs::File::open(path).unwrap();
    // SAFETY: the file is open, and both commands take an integer.
    let control = |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;
    // The kernel notifies the holder of a lease. Processes ignore this signal by default.
    assert!(control(F_SETSIG, libc::SIGURG));
    eventually("the server has closed the file", || control(libc::F_SETLEASE, libc::F_WRLCK));
    file
}

#[cfg(target_env = "gnu")]
#[test]
fn files_on_a_hanging_disk_are_reported_as_stale() {
    let folder = Folder::new();
    let files = [folder.write("a.yaml", yearly(5)), folder.write("token", "0123456789abcdef".repeat(4))];
    let server = Server::start(&files[0], &["--admin=127.0.0.1:0", "--admin-token-file", files[1].to_str().unwrap()]);
    let gauges = ["peerlimit_server_rules_stale", r#"peerlimit_server_credentials_stale{port="admin",kind="token"}"#];
    let are_all = |value| gauges.iter().all(|gauge| server.metric(gauge) == Some(value));

    let leases = files.each_ref().map(|path| lease(path));
    server.wait_for_log("reading files hangs", 2);
    eventually("both gauges are 1", || are_all(1.0));
    assert_eq!(server.ask("user", "ann", 1), (200, 4));

    drop(leases);
    server.wait_for_log("reading files works again", 2);
    eventually("both gauges are 0", || are_all(0.0));
    assert_eq!(server.log().matches("reading files hangs").count(), 2);
}

#[cfg(target_env = "gnu")]
#[test]
fn status_names_the_hanging_disk_of_the_rules() {
    let folder = Folder::new();
    let file = folder.write("a.yaml", yearly(5));
    let server = Server::start(&file, &["--admin=127.0.0.1:0"]);
    let hang = lease(&file);
    server.wait_for_log("reading files hangs", 1);
    let status = server.command(&["status"]);
    assert!(status.contains("reading the files hangs") && status.contains("stale rules"), "{status}");

    drop(hang);
    eventually("the status is normal again", || !server.command(&["status"]).contains("stale"));
}
