//! Tests of the fixed-window limiter, with real memcached servers and with faulty ones.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use peerlimit::{
    Quota, RateLimiter as _,
    stores::memcached::{Builder, FixedWindow},
};
use peerlimit_testkit::{ports::free_port, servers::Server};

use crate::redis::support::eventually;

mod faults;
mod formats;
mod hostile;
mod keys;
mod races;
mod runtimes;
mod time;
mod window;

/// A timeout that is long enough for a busy machine. Tests of timeouts use shorter ones.
const TIMEOUT: Duration = Duration::from_secs(20);

pub fn start() -> Server {
    start_at(free_port())
}

fn start_at(port: u16) -> Server {
    let port_text = port.to_string();
    // `-t 1` starts only one thread. With several threads, the server may answer `stats` before it has counted all
    // earlier connections.
    Server::start("memcached", ["-l", "127.0.0.1", "-p", &port_text, "-U", "0", "-u", "nobody", "-t", "1"], port)
}

fn builder(name: &str, quota: Quota, server: &Server) -> Builder {
    FixedWindow::builder(name, quota).server(server.addr()).timeout(TIMEOUT)
}

pub fn limiter(name: &str, quota: Quota, server: &Server) -> FixedWindow {
    builder(name, quota, server).build().unwrap()
}

/// Sends lines to the server on a separate connection, and returns its answers.
fn raw(server: &Server, lines: &str) -> String {
    // Append the no-op command `mn`, whose answer `MN` marks the end of the output.
    raw_until(server, &format!("{lines}\r\nmn"), "MN")
}

/// Sends lines to the server, and reads the answer up to a terminator line (`last`), which is not returned.
fn raw_until(server: &Server, lines: &str, last: &str) -> String {
    let mut stream = TcpStream::connect(server.addr()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "{lines}\r\n").unwrap();
    let answers = BufReader::new(stream).lines().map(|line| line.unwrap() + "\n");
    answers.take_while(|line| line.trim_end() != last).collect()
}

/// Returns the value of a counter on the server.
fn counter(server: &Server, key: &str) -> Option<u64> {
    let answer = raw(server, &format!("mg {key} v"));
    let value = answer.strip_prefix("VA ")?.lines().nth(1)?;
    Some(value.trim_end().parse().unwrap())
}

/// Returns one of the server's statistics.
fn stat(server: &Server, name: &str) -> usize {
    let stats = raw(server, "stats");
    let value = stats.lines().find_map(|line| line.strip_prefix(&format!("STAT {name} ")));
    value.unwrap_or_else(|| panic!("no {name} in {stats}")).parse().unwrap()
}

/// Sleeps until `time` has passed for the server too. A thread advances its clock once a second, and does so late if it
/// has to wait for a core.
async fn sleep_with(server: &Server, time: Duration) {
    let end = stat(server, "uptime") + time.as_secs() as usize;
    tokio::time::sleep(time).await;
    let begin = Instant::now();
    while stat(server, "uptime") < end {
        assert!(begin.elapsed() < TIMEOUT, "the server's clock stands still");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the number of open connections, including the one used for this query.
fn open_connections(server: &Server) -> usize {
    // Take the minimum of 20 samples, because the server may still count a connection that was just closed.
    (0..20).map(|_| stat(server, "curr_connections")).min().unwrap()
}
