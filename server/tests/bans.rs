//! The admin port.

use crate::{
    curl::{Reply, curl},
    support::{Folder, Server, eventually},
};

const RULES: &str = "
domain: web
descriptors:
  - { key: user, rate_limit: { unit: year, requests_per_unit: 1000000 } }
";
const ADMIN: [&str; 2] = ["--admin", ":0"];

fn admin(server: &Server, method: &str, descriptor: &str) -> (u16, String) {
    let reply = curl(server.address("admin"), &format!("/bans/{descriptor}"), &["-X", method]);
    (reply.status, reply.body)
}

fn ask(server: &Server, user: &str) -> Reply {
    curl(server.address("http"), "/forward_auth/web/user=header:x-user", &["-H", &format!("x-user: {user}")])
}

#[test]
fn admin_port_is_off_by_default() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("rules.yaml", RULES), &[]);
    assert!(!server.log().contains("admin"), "{}", server.log());
    assert_eq!(curl(server.address("http"), "/bans/web/user=ann?duration=1h", &["-X", "PUT"]).status, 404);
    assert_eq!(ask(&server, "ann").status, 200);
}

#[test]
fn ban_reaches_all_instances_and_survives_a_deploy() {
    let folder = Folder::new();
    let rules = folder.write("rules.yaml", RULES);
    let join = |seed: &Server, args: &[&str]| {
        Server::start(&rules, &[&["--peers", &seed.address("gossip").to_string()], args].concat())
    };
    let first = Server::start(&rules, &ADMIN);
    let without_admin = join(&first, &[]);
    assert_eq!(admin(&first, "PUT", "web/user=secret-ann?duration=1h").0, 200);
    assert!((3_000..=3_600).contains(&ask(&first, "secret-ann").retry_after()));
    eventually("the ban arrives", || ask(&without_admin, "secret-ann").status == 429);
    assert_eq!(ask(&without_admin, "bob").status, 200);
    eventually("the ban is logged", || first.log().contains("descriptor banned"));
    assert!(!first.log().contains("secret-ann"));

    let replacement = join(&without_admin, &ADMIN);
    drop(first);
    eventually("the new instance has the ban", || admin(&replacement, "GET", "web/user=secret-ann").0 == 200);
    assert_eq!(admin(&replacement, "DELETE", "web/user=secret-ann"), (200, "ban lifted\n".into()));
    assert_eq!(admin(&replacement, "GET", "web/user=secret-ann").0, 404);
    eventually("the ban is lifted", || ask(&without_admin, "secret-ann").status == 200);
}

#[test]
fn ban_names_any_descriptor_and_ends() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("rules.yaml", RULES), &ADMIN);
    assert!(server.address("admin").ip().is_loopback());
    // No rule has these keys.
    let ask = || {
        let fields = ["-H", "x-forwarded-for: 2001:db8::7", "-H", "x-forwarded-uri: /a,b"];
        curl(server.address("http"), "/forward_auth/web/remote_address,path", &fields).status
    };
    let descriptor = "web/remote_address=2001:db8::/64,path=/a%2Cb";
    assert_eq!(admin(&server, "PUT", &format!("{descriptor}?duration=30d")).0, 200);
    assert_eq!(ask(), 429);
    assert_eq!(admin(&server, "DELETE", descriptor).0, 200);
    assert_eq!(admin(&server, "PUT", &format!("{descriptor}?duration=200ms")).0, 200);
    eventually("the ban ends", || ask() == 200);
}

#[test]
fn invalid_bans_change_nothing() {
    let folder = Folder::new();
    let server = Server::start(&folder.write("rules.yaml", RULES), &ADMIN);
    let long = format!("web/user={}?duration=1h", "a".repeat(8_192));
    for (method, descriptor, status, cause) in [
        ("PUT", "web/user=ann", 400, "duration=1h"),
        ("PUT", "web/user=ann?duration=1h&duration=2h", 400, "one query parameter"),
        ("PUT", "web/user=ann?duration=soon", 400, "invalid duration \"soon\""),
        ("PUT", "web/user=ann?duration=0s", 400, "must be from 1ms"),
        ("PUT", "web/user=ann?duration=31d", 400, "must be from 1ms"),
        ("PUT", "wbe/user=ann?duration=1h", 400, "no rule file has the domain \"wbe\""),
        ("PUT", "web/ann?duration=1h", 400, "KEY=VALUE"),
        ("PUT", "web/user=ann,?duration=1h", 400, "KEY=VALUE"),
        ("PUT", "web?duration=1h", 400, "KEY=VALUE"),
        ("PUT", &long, 414, "at most 8192 bytes"),
        ("POST", "web/user=ann?duration=1h", 405, ""),
        ("DELETE", "web/user=ann", 404, "not banned"),
    ] {
        let reply = admin(&server, method, descriptor);
        assert!(reply.0 == status && reply.1.contains(cause), "{method} {descriptor}: {reply:?}");
    }
    assert_eq!(ask(&server, "ann").status, 200);
}
