//! The configurations for nginx inside sites that have settings of their own.

use std::{collections::HashSet, fs};

use super::{
    Site, daily,
    programs::{Kind, printed, replaced},
};
use crate::{curl::curl, support::Folder};

/// Starts a site that admits two requests of each client, and has `settings` in its `server`.
fn start(settings: &str, edit: impl Fn(&str) -> String) -> Site {
    Site::start(Kind::Nginx, &daily("remote_address", 2), |text| {
        let site = replaced(&edit(text), "listen 8000;", &format!("listen 8000; {settings}"));
        format!("proxy_cache_path cache keys_zone=site:1m; {site}")
    })
}

#[test]
#[ignore = "needs nginx"]
fn the_limit_holds_under_the_settings_of_a_site() {
    for settings in [
        "proxy_cache site; proxy_cache_valid any 10m; proxy_ignore_headers Cache-Control;",
        "proxy_intercept_errors on; error_page 403 = /sorry; location = /sorry { return 200; }",
        "satisfy any; allow 127.0.0.0/8;",
    ] {
        assert_eq!(start(settings, str::to_owned).statuses("/login", &["--data", "a"]), [200, 200, 429], "{settings}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn an_error_page_admits_nothing_while_the_server_is_down() {
    let Site { proxy, server, _rest } =
        start("error_page 502 = /sorry; location = /sorry { return 200; }", str::to_owned);
    drop(server);
    assert_eq!(curl(proxy.address(), "/", &[]).status, 500);
}

#[test]
#[ignore = "needs nginx"]
fn a_location_may_allow_large_bodies() {
    let site = start("", |text| replaced(text, "location / {", "location / { client_max_body_size 10m;"));
    let folder = Folder::new();
    let body = format!("@{}", folder.write("body", "a".repeat(1_100_000)).display());
    assert_eq!(site.statuses("/", &["--data", &body, "--header", "Expect:"]), [200, 200, 429]);
}

#[test]
#[ignore = "needs nginx"]
fn a_login_and_the_limit_apply_together() {
    let folder = Folder::new();
    let users = folder.write("users", "ann:{PLAIN}secret\n");
    let basic = format!("satisfy any; deny all; auth_basic site; auth_basic_user_file {};", users.display());
    let session = "auth_request /session; location = /session { internal; proxy_pass http://127.0.0.1:3000; }";
    for (settings, login) in [(&*basic, ["--user", "ann:secret"]), (session, ["--header", "Cookie: ann"])] {
        let site = start(settings, |text| {
            let (start, end) = (text.find("location / {").unwrap(), text.find("location = /_peerlimit").unwrap());
            [&text[..start], printed("login.conf"), &text[end..]].concat()
        });
        assert_eq!(site.statuses("/", &["--interface", "127.0.0.2"]), [401, 401, 429], "{settings}");
        let reply = curl(site.proxy.address(), "/", &login);
        assert!(reply.body == "hello" && reply.field("ratelimit").unwrap().contains(";r=1;"), "{reply:?}");
        assert_eq!(site.statuses("/", &login), [200, 429], "{settings}");
    }
    assert_eq!(start(&basic.replace("deny all;", ""), str::to_owned).statuses("/", &[]), [401], "the first recipe");
}

#[test]
#[ignore = "needs nginx"]
fn refusals_need_no_new_connections() {
    let site = start("", str::to_owned);
    let server = format!("0100007F:{:04X}", site.server.address("http").port());
    // The local ports of all sockets towards the server, including closed ones.
    let ports = || -> HashSet<String> {
        let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
        let rows = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        rows.filter(|row| row[2] == server).map(|row| row[1].to_owned()).collect()
    };
    let before = ports();
    assert_eq!(site.statuses("/", &[]), [200, 200, 429, 429, 429]);
    assert_eq!(site.statuses("/a/../b", &[]), [400; 3]);
    assert_eq!(ports().difference(&before).count(), 0);
}
