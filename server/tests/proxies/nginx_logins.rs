//! Sites whose login is in nginx. Each must stay closed, and wrong passwords must count.

use super::{
    Site,
    configs::{below, file, printed, replaced, standard, with_site},
    daily,
    programs::{Kind, shell_with_nginx},
};
use crate::curl::curl;

const BASIC: &str = "auth_basic admin; auth_basic_user_file users;";
const SESSION: &str = "location = /session { internal; proxy_pass http://127.0.0.1:3000; }";
const PASSWORD: [&str; 2] = ["--user", "ann:secret"];
const COOKIE: [&str; 2] = ["--header", "Cookie: ann"];

/// Starts the page's site with a login, with `settings` in its `server`. It admits two requests of each client.
fn start(settings: &str) -> Site {
    let settings = format!("listen 8000; {SESSION} {} {settings}", printed("fields.conf"));
    Site::start(Kind::Nginx, &daily("remote_address", 2), |text| {
        with_site(text, &replaced(printed("login.conf"), "listen 8000;", &settings))
            + &file("users", "ann:{PLAIN}secret\n")
    })
}

/// Returns the lines of each kind of login, with valid credentials.
fn logins() -> [(String, [&'static str; 2]); 4] {
    [
        (BASIC.into(), PASSWORD),
        (format!("satisfy any; deny all; {BASIC}"), PASSWORD),
        ("auth_request /session;".into(), COOKIE),
        ("satisfy any; deny all; auth_request /session;".into(), COOKIE),
    ]
}

#[track_caller]
fn assert_closed_and_limited(settings: &str, target: &str, credentials: &[&str]) {
    let site = start(settings);
    let guess = ["--interface", "127.0.0.2", "--user", "ann:wrong"];
    assert_eq!(site.statuses(target, &guess), [401, 401, 429], "{settings}");
    assert_eq!(site.statuses(target, &["--interface", "127.0.0.3"]), [401, 401, 429], "{settings}");
    let reply = curl(site.proxy.address(), target, credentials);
    assert!(reply.body == "hello" && reply.field("ratelimit").unwrap().contains(";r=1;"), "{reply:?}");
    assert_eq!(site.statuses(target, credentials), [200, 429], "{settings}");
}

#[test]
#[ignore = "needs nginx"]
fn a_login_and_the_limit_apply_together() {
    for (login, credentials) in logins() {
        assert_closed_and_limited(&login, "/", &credentials);
    }
}

#[test]
#[ignore = "needs nginx"]
fn the_login_of_an_enclosing_location_stays() {
    for (login, credentials) in logins() {
        let lines = "auth_basic admin;\n    auth_basic_user_file users;";
        for target in ["/admin/", "/admin/reports/a"] {
            assert_closed_and_limited(&replaced(printed("nested-login.conf"), lines, &login), target, &credentials);
        }
    }
}

#[test]
#[ignore = "needs nginx"]
fn the_limit_is_no_login_for_a_nested_location() {
    let nested = replaced(printed("nested-login.conf"), "location @reports {", "location @reports { satisfy any;");
    assert_closed_and_limited(&nested, "/admin/reports/a", &PASSWORD);

    // A location that has no gate keeps the login that it inherits.
    let reports = "location /admin/reports/";
    let site = start(&replaced(&nested, reports, &format!("location /admin/files/ {{ satisfy any; }} {reports}")));
    assert_eq!((site.statuses("/admin/files/a", &[]), site.statuses("/admin/files/a", &PASSWORD)), ([401], [404]));
    assert_eq!(site.statuses("/admin", &[]), [301]);
}

/// Starts the page's site with a limit by user, whose login service is at the public locations `session`.
fn start_with_public_login(session: &str) -> Site {
    let rules = daily("remote_address", 3) + printed("user-rule.yaml");
    Site::start(Kind::Nginx, &rules, |text| {
        let (site, _internal) = printed("user.conf").split_once("location = /session").unwrap();
        with_site(text, &format!("{site}{session}}}")) + &file("cors.conf", printed("cors.conf"))
    })
}

#[test]
#[ignore = "needs nginx"]
fn guesses_at_a_public_login_service_count() {
    let unsplit = start_with_public_login(&replaced(SESSION, "internal;", ""));
    assert_eq!(unsplit.statuses("/session", &[]), [401; 5]);

    let site = start_with_public_login(printed("public-login.conf"));
    assert_eq!(site.statuses("/session", &[]), [401, 401, 401, 429, 429]);
    assert_eq!(site.statuses("/", &["--interface", "127.0.0.2"]), [401, 401, 401, 429]);
    let ann = ["--interface", "127.0.0.3", COOKIE[0], COOKIE[1]];
    assert_eq!(site.statuses("/", &ann), [200, 200, 200, 429], "a call of auth_request does not count");
    assert_eq!(site.server.admin("/counts/web/user=ann")["usage"]["used"], 3);
}

#[test]
#[ignore = "needs nginx"]
fn a_login_of_the_server_block_works_with_a_public_login_service() {
    let settings = format!("listen 8000; auth_request /session; {}", printed("public-login.conf"));
    let site = Site::start(Kind::Nginx, &daily("remote_address", 4), |text| {
        with_site(text, &replaced(printed("login.conf"), "listen 8000;", &settings))
    });
    assert_eq!(["/", "/session"].map(|target| site.statuses(target, &[])), [[401]; 2]);
    assert_eq!(site.statuses("/", &COOKIE), [200, 200, 429]);
}

#[test]
#[ignore = "needs nginx"]
fn the_lines_for_cors_must_stay_out_of_the_login_service() {
    for (line, status) in [("", 401), ("include cors.conf;", 200)] {
        let site = start_with_public_login(&below(printed("public-login.conf"), "location = /session {", line));
        assert_eq!(site.statuses("/", &["--request", "OPTIONS"]), [status], "{line}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn a_check_of_a_token_stays_above_a_rewrite() {
    let settings = "location /api/ { include peerlimit/nginx-login-location.conf; try_files /.no-such-file @api; }
        location @api {
            if ($http_cookie != ann) { return 401; }
            rewrite ^/api/(.*) /$1 break;
            proxy_pass http://127.0.0.1:3000;
        }";
    assert_closed_and_limited(settings, "/api/a", &COOKIE);
}

#[test]
#[ignore = "needs nginx"]
fn the_limit_holds_for_addresses_that_need_no_login() {
    assert_eq!(start("satisfy any; allow 127.0.0.0/8;").statuses("/login", &["--data", "a"]), [200, 200, 429]);
}

#[test]
#[ignore = "needs nginx"]
fn a_named_location_keeps_the_page_for_403() {
    let site = start("deny 127.0.0.1; error_page 403 /sorry; location = /sorry { return 200 sorry; }");
    let reply = curl(site.proxy.address(), "/", &[]);
    assert_eq!((reply.status, &*reply.body), (403, "sorry"));
    assert_eq!(site.statuses("/", &[]), [403, 429]);
}

#[test]
#[ignore = "needs nginx"]
fn the_search_finds_each_login_and_each_interception() {
    let search = |config: &str| {
        let output = shell_with_nginx(config, printed("find-login.sh"));
        assert!(String::from_utf8_lossy(&output.stderr).contains("test is successful"), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(search(&standard(Kind::Nginx)), "", "our own files are no login");
    let logins = ["auth_request /session;", "auth_basic admin;", "satisfy any;", "if ($arg_key != a) { return 401; }"];
    for line in logins.into_iter().chain(["fastcgi_intercept_errors on;", "proxy_intercept_errors  on;"]) {
        let site = "server { listen 8000; location / { location /a { include snippet.conf; } } }";
        let found = search(&(site.to_owned() + &file("snippet.conf", line)));
        assert!(found.ends_with(&format!("/snippet.conf: {line}\n")), "{found}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn nginx_rejects_the_plain_files_under_a_login() {
    for line in ["auth_request /session;", "auth_basic admin;", "satisfy any;"] {
        for place in ["include peerlimit/nginx-http.conf;", "listen 8000;"] {
            let config = replaced(&standard(Kind::Nginx), place, &format!("{place} {line}"));
            let output = shell_with_nginx(&config, "nginx -t");
            assert!(String::from_utf8_lossy(&output.stderr).contains("is duplicate"), "{line} {place} {output:?}");
        }
    }
}
