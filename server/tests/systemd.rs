//! The protocols of systemd, with the test in its role, and stops beside new connections. `.ci/systemd` runs the units.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream, UdpSocket},
    os::{fd::OwnedFd, unix::net::UnixDatagram},
    process::Command,
    time::{Duration, Instant},
};

use crate::{
    client::Reply,
    support::{Folder, PATIENCE, Server, eventually, program, program_after, wait_for, yearly},
};

const REQUEST: &[u8] = b"GET /forward_auth/d/user=value:ann HTTP/1.1\r\nconnection: close\r\n\r\n";
/// How long a stop spares a new connection.
const SPARED: Duration = Duration::from_millis(500);

/// Returns the command for a server that inherits `socket` as its file 3.
fn activated(folder: &Folder, socket: impl Into<OwnedFd>) -> Command {
    let mut command = program_after("exec 3<&0 4<&0 </dev/null && export LISTEN_PID=${LISTEN_PID-$$}");
    command.arg(folder.write("rules.yaml", yearly(2))).stdin(socket.into()).env("LISTEN_FDS", "1");
    command
}

fn connect(address: std::net::SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

/// Returns the status of the response, or 0 if the server closes the connection without one.
fn status(mut stream: impl Read) -> u16 {
    let mut response = Vec::new();
    let _reset = stream.read_to_end(&mut response);
    Reply::parse(&response).status
}

#[test]
fn requests_wait_in_an_inherited_socket_for_the_next_process() {
    let folder = Folder::new();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let notifications = UnixDatagram::bind(folder.path().join("notify")).unwrap();
    notifications.set_read_timeout(Some(PATIENCE)).unwrap();
    for expected in [200, 200, 429] {
        let mut waiting = connect(address);
        waiting.write_all(REQUEST).unwrap();
        let mut command = activated(&folder, socket.try_clone().unwrap());
        // The socket takes the place of the port, so the server must not bind it.
        command.env("PORT", address.port().to_string()).env("NOTIFY_SOCKET", folder.path().join("notify"));
        let mut server = Server::spawn(command.arg("--snapshot").arg(folder.path().join("counts"))).ready();

        let mut message = [0; 64];
        let length = notifications.recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1\n");
        assert_eq!((server.address("http"), status(waiting)), (address, expected));
        server.signal("TERM");
        assert!(server.wait_for_exit().success());
    }
}

#[test]
fn a_host_or_port_that_the_socket_overrides_causes_a_warning() {
    let folder = Folder::new();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let same_port = format!("--port={}", socket.local_addr().unwrap().port());
    for (flags, warns) in [
        (&[][..], false),
        (&[&*same_port, "--host=127.0.0.1"], false),
        (&["--host=localhost"], false),
        (&["--port=1"], true),
        (&["--host=0.0.0.0"], true),
    ] {
        let server =
            Server::spawn(activated(&folder, socket.try_clone().unwrap()).env_remove("PORT").args(flags)).ready();
        assert_eq!(server.log().contains("ignoring --host and --port"), warns, "{flags:?}");
    }
}

/// Runs the command with which our unit reloads, with these words in `FLAGS`.
fn reload(folder: &Folder, flags: &str) -> (bool, String) {
    let unit = include_str!("../examples/systemd/peerlimit.service");
    let line = unit.lines().find(|line| line.starts_with("ExecReload=")).unwrap().replace("$FLAGS", flags);
    let output = program().args(line.split_whitespace().skip(1)).current_dir(folder.path()).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn a_reload_checks_each_file_of_the_next_start() {
    let folder = Folder::new();
    folder.write("rules.yaml", yearly(2));
    let second = yearly(2).replace("domain: d", "domain: accounts");
    folder.write("right.yaml", &second);
    folder.write("typo.yaml", second.replace("unit:", "unti:"));
    for flags in ["FILE --stop-increment", "--stop-increment FILE", "FILE", "--cluster status FILE"] {
        let (is_valid, text) = reload(&folder, &flags.replace("FILE", "typo.yaml"));
        assert!(!is_valid && text.contains("typo.yaml:"), "{flags}: {text}");
        let (is_valid, text) = reload(&folder, &flags.replace("FILE", "right.yaml"));
        assert!(is_valid && text.contains("valid; domains: 2"), "{flags}: {text}");
    }
}

#[test]
fn a_reload_rejects_the_flags_that_would_stop_the_next_start() {
    let folder = Folder::new();
    folder.write("rules.yaml", yearly(2));
    for (flags, cause) in [
        ("--mostly-local --refuse-on-timeout", "cannot be combined"),
        ("--admin-token-file token", "need --admin"),
        ("--http-tls-cert cert.pem", "needs both"),
        ("--exact-timeout 0s", "exact timeout"),
        ("--max-memory 1KiB", "max_memory is 1024"),
        ("--peers 127.0.0.1", "the port is missing"),
        ("--gossip 0.0.0.0:7946 --peers 10.0.0.2:7946", "secret"),
    ] {
        let (is_valid, text) = reload(&folder, flags);
        assert!(!is_valid && text.contains(cause), "{flags}: {text}");
    }
}

#[test]
fn a_reload_opens_no_port_and_no_snapshot() {
    let folder = Folder::new();
    folder.write("rules.yaml", yearly(2));
    let snapshot = folder.write("counts", "not a snapshot");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, port) = taken.local_addr().map(|address| (address, address.port())).unwrap();
    let flags = format!("--snapshot counts --port {port} --grpc-port {port} --gossip {address} --admin {address}");
    let (is_valid, text) = reload(&folder, &flags);
    assert!(is_valid, "{text}");
    assert_eq!(std::fs::read(snapshot).unwrap(), b"not a snapshot");
}

#[test]
fn a_request_whose_proxy_has_given_up_does_not_count() {
    let folder = Folder::new();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let [abandoned, waiting] = [(); 2].map(|()| {
        let mut stream = connect(socket.local_addr().unwrap());
        stream.write_all(REQUEST).unwrap();
        stream
    });
    // The server cannot tell this from a close, but the test can still see when the server is done.
    abandoned.shutdown(Shutdown::Write).unwrap();
    let server = Server::spawn(&mut activated(&folder, socket)).ready();
    assert_eq!([abandoned, waiting].map(status), [0, 200]);
    assert_eq!(server.ask("user", "ann", 1), (200, 0));
}

#[test]
#[cfg(target_os = "linux")]
fn readiness_reaches_an_abstract_socket() {
    use std::os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr};

    let folder = Folder::new();
    let name = format!("peerlimit-test-{}", std::process::id());
    let notifications = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    notifications.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut command = program();
    command.arg(folder.write("rules.yaml", yearly(2))).env("NOTIFY_SOCKET", format!("@{name}"));
    let _server = Server::spawn(&mut command).ready();
    let mut message = [0; 64];
    let length = notifications.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1\n");
}

#[test]
fn a_server_that_cannot_start_reports_no_readiness() {
    let folder = Folder::new();
    let notifications = UnixDatagram::bind(folder.path().join("notify")).unwrap();
    notifications.set_nonblocking(true).unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = program();
    command.arg(folder.write("rules.yaml", yearly(2))).env("NOTIFY_SOCKET", folder.path().join("notify"));
    let mut server = Server::spawn(command.env("PORT", taken.local_addr().unwrap().port().to_string()));
    assert!(!server.wait_for_exit().success() && server.log().contains("cannot bind the http port"));
    assert_eq!(notifications.recv(&mut [0; 64]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn unusable_sockets_stop_the_start() {
    let folder = Folder::new();
    let mut two = activated(&folder, TcpListener::bind("127.0.0.1:0").unwrap());
    two.env("LISTEN_FDS", "2");
    let datagrams = activated(&folder, UdpSocket::bind("127.0.0.1:0").unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let connected = activated(&folder, connect(listener.local_addr().unwrap()));
    let mut cases = vec![(two, "passed 2 sockets, must pass at most 1"), (datagrams, "not a valid tcp socket")];
    if cfg!(target_os = "linux") {
        cases.push((connected, "does not listen"));
    }
    for (mut command, cause) in cases {
        let mut server = Server::spawn(&mut command);
        eventually("the error or the start", || server.log().contains("error: ") || server.log().contains(": ready"));
        assert!(server.log().contains(cause) && !server.wait_for_exit().success());
    }
}

#[test]
fn the_sockets_of_another_process_are_ignored() {
    let folder = Folder::new();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = activated(&folder, socket.try_clone().unwrap());
    command.env("LISTEN_PID", "1").env("NOTIFY_SOCKET", folder.path().join("missing"));
    let server = Server::spawn(&mut command).ready();
    assert_ne!(server.address("http"), socket.local_addr().unwrap());
    assert_eq!(server.ask("user", "ann", 1), (200, 1));
    server.wait_for_log("cannot report readiness to systemd", 1);
}

#[test]
fn a_number_of_sockets_without_a_process_is_ignored() {
    let folder = Folder::new();
    for process in [None, Some(("LISTEN_PID", ""))] {
        let mut command = program();
        command.arg(folder.write("rules.yaml", yearly(2))).env("LISTEN_FDS", "1").envs(process);
        assert_eq!(Server::spawn(&mut command).ready().ask("user", "ann", 1), (200, 1));
    }
}

/// Stops a server just after it has accepted a connection, and only then sends a request. `wrap` may add TLS.
pub(crate) fn first_request_after_a_stop<S: Read + Write>(
    start: impl Fn() -> Server,
    wrap: impl Fn(TcpStream) -> S,
) -> u16 {
    wait_for("a run without a stall", || {
        let mut server = start();
        let address = server.address("http");
        let opened = Instant::now();
        let stream = connect(address);
        // The server accepts in order, so it has the first connection once it closes a later one.
        let mut later = connect(address);
        later.write_all(b"not a request\r\n\r\n").unwrap();
        status(later);
        server.signal("TERM");
        eventually("the port to close", || TcpStream::connect(address).is_err());
        let mut stream = wrap(stream);
        let is_sent = stream.write_all(REQUEST).is_ok();
        let is_in_time = opened.elapsed() < SPARED;
        let status = if is_sent { status(stream) } else { 0 };
        assert!(server.wait_for_exit().success());
        is_in_time.then_some(status)
    })
}

#[test]
fn a_stop_answers_the_first_request_of_a_new_connection() {
    let folder = Folder::new();
    let rules = folder.write("rules.yaml", yearly(2));
    assert_eq!(first_request_after_a_stop(|| Server::start(&rules, &[]), |stream| stream), 200);
}

#[test]
fn silent_connections_do_not_hold_a_stop_until_its_timeout() {
    let folder = Folder::new();
    let mut server = Server::start(&folder.write("rules.yaml", yearly(2)), &["--admin=:0"]);
    let silent = ["http", "grpc", "admin"].map(|port| connect(server.address(port)));
    assert_eq!(server.ask("user", "ann", 1), (200, 1));
    server.signal("TERM");
    assert!(server.wait_for_exit().success() && !server.log().contains("connections are still open"));
    drop(silent);
}
