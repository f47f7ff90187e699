//! The manual's sizing rule, under the requests and the reloads that need the most memory.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
    thread,
};

use peerlimit_server::proto;
use serde_json::json;
use tonic::Code;

use crate::{
    customers::customers,
    grpc::{Client, PREFACE, code, frame, framed},
    support::{Folder, PATIENCE, Server, program, program_after, sidecar_manifest, yearly},
};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const THREADS: usize = 16;
const RULES: usize = 49_000;
const UPLOADS: usize = 150;

/// The allowance for a series of a rule, from the help of `--max-memory`.
const SERIES: usize = 512;

/// Returns the bytes that `docs/operation.md` demands, without the series of rules.
fn sizing_rule(max_memory: usize, threads: usize, items: usize, connections: usize) -> usize {
    max_memory + 80 * MIB + threads * MIB + items * 4 * KIB + 8 * rules(items, 1).len() + connections * 64 * KIB
}

fn rules(count: usize, limit: u32) -> String {
    let item = |n| {
        let limit = format!("    rate_limit:\n      unit: year\n      requests_per_unit: {limit}\n");
        format!("  - key: user\n    value: 10.0.{}.{}\n{limit}", n / 256, n % 256)
    };
    format!("domain: d\ndescriptors:\n{}", (0..count).map(item).collect::<String>())
}

/// Runs a server with `items` rules through all inputs, and returns its peak of resident memory.
async fn peak(mut command: Command, items: usize) -> usize {
    let folder = Folder::new();
    command.arg(folder.write("a.yaml", rules(items, 1))).arg("--max-memory=8MiB");
    let server = Server::spawn(command.env("TOKIO_WORKER_THREADS", THREADS.to_string())).ready();
    let (http, grpc) = (server.address("http"), server.address("grpc"));
    for limit in 2..=4 {
        fs::rename(folder.write(".new", rules(items, limit)), folder.path().join("a.yaml")).unwrap();
        let body = format!(r#"{{"domain": "d", "descriptors": [{}{{}}]}}"#, "{},".repeat(MIB / 3 - 20));
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| assert_eq!(server.post("/json", &body).0, 400));
            }
        });
        // The domain is followed by empty descriptors, or by one with a long value.
        let empty = [&b"\x0a\x01d"[..], &b"\x12\0".repeat(2 * MIB - 2)].concat();
        let long = [&b"\x0a\x01d\x12\x8a\x80\xfc\x01\x0a\x85\x80\xfc\x01\x12\x80\x80\xfc\x01"[..], &vec![0; 63 << 16]];
        for (message, expected) in [(framed(&empty), Code::InvalidArgument), (framed(&long.concat()), Code::Ok)] {
            let mut calls = Vec::new();
            for _ in 0..THREADS {
                calls.push(Client::connect(grpc).await.send(&[], message.clone(), true).await.0);
            }
            for call in calls {
                // On a busy machine, the last ones wait too long for room.
                assert!([expected, Code::DeadlineExceeded].contains(&code(call).await));
            }
        }
        let head = format!("POST /json HTTP/1.1\r\ncontent-length: {MIB}\r\n\r\n{}", " ".repeat(MIB - 1));
        let stall = || {
            let mut stream = TcpStream::connect(http).unwrap();
            // The server closes the connection after its timeout.
            let _closed = stream.write_all(head.as_bytes());
            stream
        };
        let _stalled = thread::scope(|scope| [(); UPLOADS].map(|()| scope.spawn(stall)).map(|it| it.join().unwrap()));
        server.wait_for_log("rule files loaded", limit as usize);
        assert_eq!(server.ask("user", "10.0.0.0", 0), (200, limit.into()));
    }
    peak_of(&server)
}

/// Returns the most resident memory that a server has had, in bytes.
fn peak_of(server: &Server) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", server.id())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse().ok());
    kib.map(|kib: usize| kib * KIB).unwrap()
}

#[tokio::test]
#[ignore = "takes a minute"]
async fn weekly_the_sizing_rule_holds() {
    for items in [1, RULES] {
        let bound = sizing_rule(8 * MIB, THREADS, items, UPLOADS);
        let resident = peak(program(), items).await;
        println!("{items} rules: {} MiB resident; the rule gives {} MiB", resident / MIB, bound / MIB);
        assert!(resident <= bound);

        let mut limited = program_after(&format!("ulimit -v {}", (bound + 64 * MIB + THREADS * 2 * MIB) / KIB));
        limited.env("MALLOC_ARENA_MAX", "1");
        peak(limited, items).await;
    }
}

/// Returns the first size in a row of the manual's sizing rule, in bytes.
fn allowance(row: &str) -> usize {
    let (_, rest) = include_str!("../docs/operation.md").split_once(&format!("{row} | ")).unwrap();
    rest.split_once(" KiB").unwrap().0.parse::<usize>().unwrap() * KIB
}

/// Returns a server that has answered a request, and its peak of resident memory.
fn warm_server(folder: &Folder) -> (Server, usize) {
    let server = Server::start_with(&folder.write("a.yaml", yearly(1)), &[], &[("TOKIO_WORKER_THREADS", "2")]);
    assert_eq!(server.ask("user", "first", 1).0, 200);
    let peak = peak_of(&server);
    (server, peak)
}

#[test]
#[ignore = "measures memory"]
fn connections_follow_the_sizing_rule() {
    const CONNECTIONS: usize = 100;
    for (row, field, body) in
        [("up to 8 KiB", 1, 8_000), ("up to 64 KiB", 1, 65_000), ("larger requests", 390_000, 64 * KIB)]
    {
        let folder = Folder::new();
        let (server, before) = warm_server(&folder);
        let (field, spaces) = ("a".repeat(field), " ".repeat(body));
        let request = format!("POST /json HTTP/1.1\r\nx: {field}\r\ncontent-length: {body}\r\n\r\n{spaces}");
        // The first request enlarges the connection's buffer. The second one lacks its last byte, so its body stays too.
        let _open = [(); CONNECTIONS].map(|()| {
            let mut stream = TcpStream::connect(server.address("http")).unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream.write_all(&request.as_bytes()[..request.len() - 1]).unwrap();
            stream
        });
        assert_eq!(server.ask("user", "last", 1).0, 200);
        let each = (peak_of(&server) - before) / CONNECTIONS;
        assert!(each <= allowance(row), "{row}: {each} bytes for each connection");
    }
}

#[tokio::test]
#[ignore = "measures memory"]
async fn open_calls_follow_the_sizing_rule() {
    const CALLS: usize = 1_000;
    for size in [1_000, 20_000] {
        let folder = Folder::new();
        let (server, before) = warm_server(&folder);
        let (mut client, mut open) = (Client::connect(server.address("grpc")).await, Vec::new());
        let message = framed(&vec![0; size]);
        for _ in 0..CALLS {
            open.push(client.send(&[], message.slice(..size), false).await);
        }
        // This call is as long as the others, so it ends after they have arrived. Zeros are not valid protobuf.
        assert_eq!(code(client.send(&[], message, true).await.0).await, Code::Internal);
        let each = (peak_of(&server) - before) / CALLS;
        assert!(each <= allowance("each open gRPC call") + 2 * size, "{each} bytes for each call of {size}");
    }
}

#[test]
#[ignore = "measures memory"]
fn series_follow_the_sizing_rule() {
    const CUSTOMERS: usize = 10_000;
    let folder = Folder::new();
    let server = Server::start(
        &folder.write("a.yaml", customers(0..CUSTOMERS)),
        &["--hide-rule-values=false", "--stop-increment=false"],
    );
    // Parsing has left a higher peak.
    fs::write(format!("/proc/{}/clear_refs", server.id()), "5").unwrap();
    let before = peak_of(&server);
    for first in (0..CUSTOMERS).step_by(50) {
        let entry = |n| json!({ "entries": [{ "key": "api_key", "value": format!("sk-live-{n:032}") }] });
        let twice: Vec<_> = (first..first + 50).flat_map(|n| [entry(n), entry(n)]).collect();
        assert_eq!(server.post("/json", &json!({ "domain": "d", "descriptors": twice }).to_string()).0, 429);
    }
    let scrape = || server.get("/metrics").1.matches("sk-live").count();
    let series = thread::scope(|scope| [(); 2].map(|()| scope.spawn(scrape)).map(|it| it.join().unwrap()));
    assert_eq!(series, [4 * CUSTOMERS; 2]);
    let each = (peak_of(&server) - before) / series[0];
    println!("{each} bytes for each series");
    assert!(each <= SERIES);
}

/// Returns the frames that start a call with 63 KiB of header fields. Without `ends`, the last frame is missing.
fn large_head(stream: u32, ends: bool) -> Vec<u8> {
    // In HPACK: POST, http, the path, and the name and the length of a field.
    let path = [&[0x83, 0x86, 0x04, proto::METHOD.len() as u8], proto::METHOD.as_bytes()].concat();
    let start = frame(1, 0, stream, &[&path[..], b"\0\x01x\x7f\x81\xf7\x03"].concat());
    let end = if ends { frame(9, 4, stream, &[b'a'; 3]) } else { Vec::new() };
    [start, frame(9, 0, stream, &[b'a'; 16_127]).repeat(4), frame(9, 0, stream, b"a"), end].concat()
}

#[test]
#[ignore = "measures memory"]
fn large_header_fields_follow_the_sizing_rule() {
    const CONNECTIONS: usize = 200;
    const CALLS: u32 = 20;
    const PING: u8 = 6;
    let each = allowance("up to 64 KiB") + CALLS as usize * allowance("each open gRPC call");
    let bound = sizing_rule(8 * MIB, 2, 1, 0) + CONNECTIONS * each;
    let mut command = program_after(&format!("ulimit -v {}", (bound + 64 * MIB + 2 * 2 * MIB) / KIB));
    let folder = Folder::new();
    command.arg(folder.write("a.yaml", yearly(1))).arg("--max-memory=8MiB");
    let server = Server::spawn(command.envs([("TOKIO_WORKER_THREADS", "2"), ("MALLOC_ARENA_MAX", "1")])).ready();
    let before = peak_of(&server);

    // The calls wait for their messages.
    let calls = (0..CALLS).map(|number| large_head(2 * number + 1, true)).collect::<Vec<_>>().concat();
    let bytes = [PREFACE, &calls, &frame(PING, 0, 0, &[0; 8]), &large_head(2 * CALLS + 1, false)].concat();
    let load = || {
        let mut stream = TcpStream::connect(server.address("grpc")).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(&bytes).unwrap();
        let mut head = [0; 9];
        while head[3] != PING {
            stream.read_exact(&mut head).unwrap();
            stream.read_exact(&mut vec![0; head[2].into()]).unwrap();
        }
        stream
    };
    let _open = thread::scope(|scope| [(); CONNECTIONS].map(|()| scope.spawn(load)).map(|it| it.join().unwrap()));
    assert_eq!(server.ask("user", "last", 1).0, 200);
    assert!(!server.log().contains("header fields"));
    let used = (peak_of(&server) - before) / CONNECTIONS;
    println!("{} KiB for each connection with its calls; the rule gives {} KiB", used / KIB, each / KIB);
    assert!(used <= each);
}

#[test]
fn the_sidecar_follows_the_sizing_rule() {
    let documents = sidecar_manifest();
    let sidecar = &documents[1]["spec"]["template"]["spec"]["initContainers"][0];
    let mib = |text: &str| text.trim_end_matches(['M', 'i', 'B']).parse::<usize>().unwrap() * MIB;
    let mut arguments = sidecar["args"].as_array().unwrap().iter();
    let max_memory = arguments.find_map(|it| it.as_str()?.strip_prefix("--max-memory=")).unwrap();
    let mut variables = sidecar["env"].as_array().unwrap().iter();
    let threads = variables.find(|it| it["name"].as_str() == Some("TOKIO_WORKER_THREADS")).unwrap()["value"].as_str();
    let needed = sizing_rule(mib(max_memory), threads.unwrap().parse().unwrap(), 5_000, 200) + 4 * 5_000 * SERIES;
    assert!(mib(sidecar["resources"]["limits"]["memory"].as_str().unwrap()) >= needed);
}
