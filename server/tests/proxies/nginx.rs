//! The configurations for nginx inside sites that have settings of their own.

use std::{collections::HashSet, fs};

use super::{
    Site,
    configs::{below, printed, replaced},
    daily,
    programs::Kind,
};
use crate::{
    curl::curl,
    support::{Folder, eventually},
};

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
        "rewrite ^ /index.php last;",
        "if ($uri !~ ^/(login)?$) { return 200; }",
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
fn each_location_of_the_page_is_limited() {
    let site = start("", str::to_owned);
    assert_eq!(
        ["/api/login", "/", "/api/login", "/"].map(|target| site.statuses(target, &[])),
        [[200], [200], [429], [429]]
    );
}

#[test]
#[ignore = "needs nginx"]
fn the_log_reveals_a_forgotten_location() {
    let locations = "location /forgotten { proxy_pass http://127.0.0.1:3000; } location /files {}";
    let site = start(locations, |text| replaced(printed("check.conf"), "/var/log/nginx/", "") + text);
    assert_eq!(site.statuses("/api/", &[]), [200, 200, 429]);
    assert_eq!(["/files", "/forgotten"].map(|target| site.statuses(target, &[])), [[404], [200]]);
    eventually("the last line", || site.proxy.read("peerlimit.log").contains("/forgotten"));
    let log = site.proxy.read("peerlimit.log");
    let reported: Vec<_> = log.lines().filter(|line| !line.starts_with("- ")).collect();
    assert_eq!(reported, ["UNLIMITED 127.0.0.1 GET /forgotten HTTP/1.1"]);
}

#[test]
#[ignore = "needs nginx"]
fn a_refusal_after_an_error_page_needs_recursive_error_pages() {
    for (setting, refusal) in [("off", 403), ("on", 429)] {
        let files = format!("location /files {{ error_page 404 = /api/; recursive_error_pages {setting}; }}");
        assert_eq!(start(&files, str::to_owned).statuses("/files", &[]), [200, 200, refusal]);
    }
}

#[test]
#[ignore = "needs nginx"]
fn a_refusal_stands_if_an_error_page_leads_to_the_service() {
    let site = start("", |text| below(text, "location / {", "error_page 403 = /api/; recursive_error_pages on;"));
    assert_eq!(site.statuses("/", &[]), [200, 200]);
    let refused = curl(site.proxy.address(), "/", &[]);
    assert!(refused.status == 429 && refused.retry_after() <= super::DAY, "{refused:?}");
    assert_eq!(site.server.metric(r#"peerlimit_server_requests_total{outcome="refused"}"#), Some(1.0));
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
