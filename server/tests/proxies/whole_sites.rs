//! Sites with many features, each without the limit and with it.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
};

use super::{
    DAY,
    configs::{below, file, printed, read, replaced, standard, with_site},
    daily,
    programs::{Kind, Port, Proxy},
    recorder::{CLIENT_FRAME, Recorder},
};
use crate::{
    client::Reply,
    curl::curl,
    support::{Folder, PATIENCE, Server, avoid_the_end_of},
};

/// Opens a WebSocket. If that succeeds, the body of the reply is the echo of a message.
fn open_socket(proxy: &Proxy) -> Reply {
    let mut stream = TcpStream::connect(proxy.address()).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let request = "GET /socket HTTP/1.1\r\nHost: test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(reader.read_line(&mut head).unwrap(), 0, "{head}");
    }
    let mut reply = Reply::parse(head.as_bytes());
    if reply.status == 101 {
        reader.get_mut().write_all(CLIENT_FRAME).unwrap();
        let mut frame = [0; 4];
        reader.read_exact(&mut frame).unwrap();
        reply.body = frame[2..].escape_ascii().to_string();
    }
    reply
}

fn send(proxy: &Proxy, target: &str, options: &[&str]) -> Reply {
    if target == "/socket" {
        return open_socket(proxy);
    }
    curl(proxy.address(), target, &[&["--header", "Host: test", "--header", "Expect:"], options].concat())
}

/// Returns what a client sees, except our fields and those that depend on the time.
fn visible(reply: &Reply) -> (u16, Vec<(&str, &str)>, &str) {
    let ignored = ["date", "etag", "ratelimit", "ratelimit-policy"];
    let mut fields: Vec<_> = reply.fields().filter(|(name, _)| !ignored.contains(&&*name.to_lowercase())).collect();
    fields.sort_unstable();
    (reply.status, fields, &reply.body)
}

/// Compares two configurations of a site below the limit, and then sends the same requests above it.
fn only_the_limit_differs(kind: Kind, before: &str, after: &str) {
    avoid_the_end_of(DAY);
    let folder = Folder::new();
    let upload = format!("@{}", folder.write("upload", "a".repeat(1_100_000)).display());
    // Only the FastCGI service accepts a `>`, and Traefik has no FastCGI.
    let script = if kind == Kind::Traefik { "/index.php" } else { "/index.php?where=price>5" };
    let requests: [(&str, &[&str], u16, &str); 13] = [
        ("/", &[], 200, "received"),
        ("/a%20b/c%2Fd?a=%26", &[], 200, "received"),
        ("/login", &["--data", "password=a"], 200, "received 10 bytes"),
        ("/api/orders?page=2", &["--request", "DELETE"], 200, "received"),
        ("/old/orders", &[], 200, "received"),
        ("/api/files", &["--data", &upload], 200, "received 1100000 bytes"),
        (script, &[], 200, "received"),
        ("/blog/post?a=1", &["--data", "text=a"], 200, "received"),
        ("/admin/", &[], 401, ""),
        ("/admin/", &["--user", "ann:wrong"], 401, ""),
        ("/admin/", &["--user", "ann:secret"], 200, "received"),
        ("/gone", &[], 404, ""),
        ("/socket", &[], 101, "Hi"),
    ];
    let (port, recorder) = (Port::reserve(), Recorder::start());
    let rules = folder.write("rules.yaml", daily("remote_address", requests.len().try_into().unwrap()));
    let server = Server::start(&rules, &["--port", &port.number(), "--admin=:0"]);
    let [before, after] = [before, after].map(|config| {
        Proxy::start_edited(kind, &port, &recorder.service, |_| {
            config.replace("127.0.0.1:9000", &recorder.fastcgi.to_string())
                + &file("www/index.php", "<?php $secret = 1;")
                + &file("www/missing.html", "the site's own page")
        })
    });
    recorder.take();

    for (count, (target, options, status, body)) in (1..).zip(requests) {
        let (expected, received) = (send(&before, target, options), recorder.take());
        assert!(expected.status == status && expected.body.starts_with(body), "{target}: {expected:?}");
        assert!(!received.is_empty(), "{target}");
        let reply = send(&after, target, options);
        assert_eq!(visible(&reply), visible(&expected), "{target}");
        assert_eq!(recorder.take(), received, "{target}");
        assert_eq!(server.admin("/counts/web/remote_address=127.0.0.1")["usage"]["used"], count, "{target}");
        if status == 200 {
            assert_eq!(reply.field("x-content-type-options"), Some("nosniff"), "{target}");
            assert_eq!(reply.field("ratelimit").is_some(), kind != Kind::Traefik, "{target}");
        }
    }
    for (target, options, ..) in requests {
        let reply = send(&after, target, options);
        assert_eq!((reply.status, reply.field("x-content-type-options")), (429, Some("nosniff")), "{target}");
        assert!(reply.retry_after() > 0);
    }
    for proxy in [&before, &after] {
        assert_eq!(send(proxy, "/hidden/a", &["--interface", "127.0.0.2"]).status, 404);
    }
    assert_eq!(recorder.take(), [""; 0]);
}

/// Compares both sides of a file in which `+` and `-` mark the changes that the page asks for.
fn compare_nginx(name: &str) {
    let diff = read(&format!("tests/proxies/sites/{name}"));
    let [before, after] = ['+', '-'].map(|omitted| {
        let lines = diff.lines().filter(|line| !line.starts_with(omitted));
        let site: Vec<_> = lines.map(|line| line.trim_start_matches(['+', '-'])).collect();
        with_site(&standard(Kind::Nginx), &site.join("\n"))
            + &file("fields.conf", printed("fields.conf"))
            + &file("peerlimit/refusal-security.conf", printed("refusal-security.conf"))
    });
    only_the_limit_differs(Kind::Nginx, &before, &after);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_site_stays_as_it_was() {
    compare_nginx("nginx.diff");
}

#[test]
#[ignore = "needs nginx"]
fn nginx_site_with_a_login_stays_as_it_was() {
    compare_nginx("nginx-login.diff");
}

#[test]
#[ignore = "needs caddy"]
fn caddy_site_stays_as_it_was() {
    let (config, handlers) = (standard(Kind::Caddy), read("tests/proxies/sites/handlers.caddy"));
    let security = "header X-Content-Type-Options nosniff";
    let before = with_site(&config, &format!(":8000 {{\n{security}\n{handlers}}}\n"));
    let after = replaced(&below(&config, "route {", security), "reverse_proxy 127.0.0.1:3000", &handlers);
    only_the_limit_differs(Kind::Caddy, &before, &after);
}

#[test]
#[ignore = "needs traefik"]
fn traefik_site_stays_as_it_was() {
    let config = with_site(&standard(Kind::Traefik), &read("tests/proxies/sites/traefik.yaml"));
    let [before, after] =
        ["[security@file]", "[security@file, peerlimit@file]"].map(|list| replaced(&config, "[peerlimit@file]", list));
    only_the_limit_differs(Kind::Traefik, &before, &after);
}
