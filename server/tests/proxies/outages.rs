//! The proxies while the server hangs or is down.

use std::{
    panic::resume_unwind,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    thread,
};

use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    routing::get,
};

use super::{
    Site,
    configs::{printed, replaced, standard, with_site},
    daily,
    programs::{Kind, Port, Proxy, Service},
};
use crate::{
    curl::curl,
    support::{Folder, eventually},
};

/// A client that leaves before the default timeouts of nginx and Caddy end.
const IMPATIENT: [&str; 2] = ["--max-time", "50"];

fn status_while_the_server_hangs(kind: Kind) -> u16 {
    let site = Site::start(kind, &daily(kind.address_key(), 1), str::to_owned);
    site.server.signal("STOP");
    site.statuses::<1>("/", &IMPATIENT)[0]
}

#[test]
#[ignore = "needs nginx, caddy, traefik and envoy"]
fn each_proxy_gives_up_on_a_server_that_hangs() {
    let statuses = thread::scope(|scope| {
        Kind::ALL.map(|kind| scope.spawn(move || status_while_the_server_hangs(kind))).map(|run| run.join().unwrap())
    });
    assert_eq!(statuses, [500, 504, 500, 500]);
}

#[test]
#[ignore = "needs caddy"]
fn caddy_uses_a_backup_for_the_service_but_not_for_the_server() {
    let closed = Port::reserve();
    let site = Site::start(Kind::Caddy, &daily("remote_address", 1), |text| {
        let config = replaced(printed("backup.Caddyfile"), "127.0.0.1:3000", &closed.address().to_string());
        with_site(text, &replaced(&config, "127.0.0.1:3001", "127.0.0.1:3000"))
    });
    assert_eq!(curl(site.proxy.address(), "/", &[]).body, "hello");
    assert_eq!(site.statuses("/", &[]), [429]);
    drop(site.server);
    assert_eq!(curl(site.proxy.address(), "/", &[]).status, 502);
}

#[test]
#[ignore = "needs caddy"]
fn caddy_serves_no_fallback_file_while_the_server_is_down() {
    let (closed, folder) = (Port::reserve(), Folder::new());
    folder.write("private.txt", "private");
    let site = Site::start(Kind::Caddy, &daily("remote_address", 5), |text| {
        let services = format!("reverse_proxy /private.txt {}\nreverse_proxy 127.0.0.1:3000", closed.address());
        let config = replaced(printed("backup.Caddyfile"), "reverse_proxy 127.0.0.1:3000", &services);
        let files = format!("root * {}\nfile_server", folder.path().display());
        with_site(text, &replaced(&config, "reverse_proxy 127.0.0.1:3001", &files))
    });
    assert_eq!(curl(site.proxy.address(), "/private.txt", &[]).body, "private");
    drop(site.server);
    let reply = curl(site.proxy.address(), "/private.txt", &[]);
    assert_eq!((reply.status, reply.body.as_str()), (502, ""));
}

fn open_caddy(text: &str, stand_in: &Port) -> String {
    let text = printed("open.Caddyfile").to_owned() + &replaced(text, "#open ", "");
    replaced(&text, ":8089", &format!(":{}", stand_in.number()))
}

fn fails_open(kind: Kind) {
    let stand_in = Port::reserve();
    let site = Site::start(kind, &daily(kind.address_key(), 1), |text| match kind {
        Kind::Envoy => replaced(text, "failure_mode_deny: true", "failure_mode_deny: false"),
        Kind::Caddy => open_caddy(text, &stand_in),
        _ => replaced(text, "#open ", ""),
    });
    assert_eq!(site.statuses("/", &[]), [200, 429]);

    // A request that the server cannot read is no outage.
    let folder = Folder::new();
    for (count, len) in [(1_100, 1), (10, 90_000)] {
        let fields: String = (0..count).map(|number| format!("x{number}: {}\n", "a".repeat(len))).collect();
        let fields = format!("@{}", folder.write("fields", fields).display());
        assert!(!site.statuses::<10>("/", &["--header", &fields]).contains(&200), "{count} fields");
        assert_eq!(site.statuses("/", &[]), [429], "after {count} fields");
    }

    let post = |address| curl(address, "/", &[&IMPATIENT[..], &["--data", " ann"]].concat()).body;
    site.server.signal("STOP");
    assert_eq!(post(site.proxy.address()), "hello ann");
    site.server.signal("CONT");
    eventually("the limit applies again", || site.statuses("/", &[]) == [429]);
    drop(site.server);
    assert_eq!(post(site.proxy.address()), "hello ann");
}

#[test]
#[ignore = "needs nginx"]
fn nginx_can_fail_open() {
    fails_open(Kind::Nginx);
}

#[test]
#[ignore = "needs caddy"]
fn caddy_can_fail_open() {
    fails_open(Kind::Caddy);
}

/// If a request has thousands of fields, the server sometimes closes the connection while Caddy is still sending.
/// Here, a mock closes it for certain.
#[test]
#[ignore = "needs caddy"]
fn a_broken_call_does_not_make_caddy_fail_open() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let decide = async |fields: HeaderMap| {
        if fields["x-forwarded-uri"] == "/" {
            return StatusCode::OK;
        }
        // Caddy repeats a call at once if it has failed on a reused connection.
        if CALLS.fetch_add(1, Relaxed) < 4 {
            resume_unwind(Box::new("closes the connection"));
        }
        StatusCode::TOO_MANY_REQUESTS
    };
    let server = Service::with_routes(Router::new().route("/ready", get("OK")).fallback(decide));
    let stand_in = Port::reserve();
    let proxy = Proxy::start_with(Kind::Caddy, |listen| {
        let text = replaced(&open_caddy(&standard(Kind::Caddy), &stand_in), ":8000", &format!(":{}", listen.port()));
        let text = replaced(&text, "reverse_proxy 127.0.0.1:3000", "respond 200");
        replaced(&text, "127.0.0.1:8080", &server.address.to_string())
    });
    assert_eq!([(); 2].map(|()| curl(proxy.address(), "/spent", &[]).status), [429; 2]);
}

#[test]
#[ignore = "needs envoy"]
fn envoy_can_fail_open() {
    fails_open(Kind::Envoy);
}
