//! Forward authentication, with the test in the role of the proxy.

use std::thread;

use crate::{
    client::{Reply, get, send},
    costs::cluster,
    support::{Folder, Server, eventually},
};

const RULES: &str = r#"
domain: web
descriptors:
  - { key: once, rate_limit: { name: once, unit: year, requests_per_unit: 1 } }
  - { key: thrice, rate_limit: { name: "a \"b\"\r\nX-Evil: 1", unit: year, requests_per_unit: 3 } }
  - { key: never, rate_limit: { unit: second, requests_per_unit: 0 } }
  - { key: free, rate_limit: { unlimited: true } }
  - { key: trial, shadow_mode: true, rate_limit: { unit: year, requests_per_unit: 1 } }
  - { key: path, value: /Accounts/Login/, rate_limit: { unit: year, requests_per_unit: 1 } }
"#;

fn start(args: &[&str]) -> (Server, Folder) {
    let folder = Folder::new();
    (Server::start(&folder.write("rules.yaml", RULES), args), folder)
}

fn ask(server: &Server, target: &str, fields: &[&str]) -> Reply {
    get(server.address("http"), target, fields)
}

#[test]
fn all_spellings_of_a_value_share_its_count() {
    let (server, _folder) = start(&[]);
    // Each row is one value: its first spelling is admitted, and the others are refused.
    let rows: &[(&str, &str, &[&str])] = &[
        ("path", "x-forwarded-uri", &["/a/b", "/A//b/", "/a/./b?c", "/%61%2fb#c", "/a;x/b;y=1", r"/a\b", "/a%5Cb"]),
        ("path", "x-forwarded-uri", &["/", "//", "/?a/b"]),
        ("path", "x-forwarded-uri", &["/a/b%3F"]),
        ("path", "x-forwarded-uri", &["/%ff%00%0d%0a%", "/%FF%00%0D%0A%25"]),
        ("host", "x-forwarded-host", &["example.com", "EXAMPLE.com:8000", "example.com.:1"]),
        ("host", "x-forwarded-host", &["[::1]", "[::1]:80"]),
        ("host", "x-forwarded-host", &["[::2]"]),
        ("method", "x-forwarded-method", &["GET", "get", "HEAD"]),
        ("method", "x-forwarded-method", &["POST"]),
        (
            "remote_address",
            "x-forwarded-for",
            &["192.0.2.1", "192.0.2.9, 192.0.2.1", "::ffff:192.0.2.1", "192.0.2.1:5"],
        ),
        ("remote_address", "x-forwarded-for", &["2001:db8::1", "2001:DB8:0:0:1::2", "[2001:db8::3]:80"]),
        ("remote_address", "x-forwarded-for", &["2001:db8:0:1::1"]),
        ("remote_address:2", "x-forwarded-for", &["192.0.2.2, 10.0.0.1", "192.0.2.9, 192.0.2.2, 10.0.0.2"]),
        ("query:k", "x-forwarded-uri", &["/?k=x+y", "/z?a=1&%6b=x%20y#f"]),
        // All requests without a value share one count.
        ("query:k", "x-forwarded-uri", &["/", "/?k", "/?k=", "/?kk=1"]),
        ("header:X-User", "x-user", &["ann"]),
        ("header:X-User", "x-user", &["Ann"]),
    ];
    for (source, field, spellings) in rows {
        for (at, spelling) in spellings.iter().enumerate() {
            let reply = ask(&server, &format!("/forward_auth/web/once={source}"), &[&format!("{field}: {spelling}")]);
            assert_eq!(reply.status, if at == 0 { 200 } else { 429 }, "{source} of {spelling}");
        }
    }
    assert_eq!(ask(&server, "/forward_auth/web/once=header:x-user", &[]).status, 429, "a missing field");
    // Caddy appends the client's query to the URL.
    assert_eq!(ask(&server, "/forward_auth/web/once=value:%61nn?x=/free=path", &[]).status, 429);
}

#[test]
fn refused_request_consumes_no_other_limit() {
    let (server, _folder) = start(&[]);
    let both = "/forward_auth/web/thrice=value:a/free=value:a/once=value:a";
    let name = r#""a \"b\"__X-Evil: 1""#;
    for status in [200, 429, 429, 429] {
        let reply = ask(&server, both, &[]);
        let state = reply.field("ratelimit").unwrap();
        assert_eq!((reply.status, reply.field("x-evil")), (status, None));
        assert!(state.starts_with(&format!("{name};r=2;t=")) && state.contains(r#", "once";r=0;t="#), "{state}");
        assert!(reply.field("ratelimit-policy").unwrap().starts_with(&format!("{name};q=3;w=")));
        assert_eq!(reply.field("retry-after"), state.rsplit('=').next().filter(|_| status == 429));
    }
    let for_nginx = ask(&server, &both.replace("forward_auth", "auth_request"), &[]);
    assert_eq!((for_nginx.status, for_nginx.field("peerlimit-status")), (403, Some("429")));
    assert!(for_nginx.retry_after() > 0 && for_nginx.body.is_empty());

    let hopeless = ask(&server, "/forward_auth/web/once=value:a/never=value:a", &[]);
    assert_eq!((hopeless.status, hopeless.field("retry-after")), (429, None));
}

#[test]
fn shadow_mode_is_invisible_to_clients() {
    for (args, key) in [(&[][..], "trial"), (&["--shadow-mode"], "once")] {
        let (server, _folder) = start(args);
        for _ in 0..2 {
            let reply = ask(&server, &format!("/forward_auth/web/{key}=value:a"), &[]);
            assert_eq!((reply.status, reply.field("ratelimit"), reply.field("retry-after")), (200, None, None));
        }
    }
}

#[test]
fn invalid_requests_get_the_cause_and_consume_nothing() {
    let (server, _folder) = start(&[]);
    let [long, wide, many] =
        ["/value:a,".to_owned() + &"a".repeat(1_024), "/path".to_owned() + &",path".repeat(8), "/path".repeat(16)];
    let cases: &[(&str, &[&str], u16, &str)] = &[
        ("/header:x-user", &["x-user: a", "x-user: b"], 400, "x-user must not be repeated"),
        ("/query:k", &["x-forwarded-uri: /?k=a&%6b=b"], 400, "\"k\" must not be repeated"),
        ("/path", &["x-forwarded-uri: /a", "x-forwarded-uri: /b"], 400, "x-forwarded-uri must not be repeated"),
        ("/path", &["x-forwarded-uri: /a/../b"], 400, "`..`"),
        ("/path", &["x-forwarded-uri: /a/%2e.;x%2fb"], 400, "`..`"),
        ("/path", &["x-forwarded-uri: /login;a=%2Fb"], 400, "encoded slash"),
        ("/path", &["x-forwarded-uri: /login;a=%5cb"], 400, "encoded slash"),
        ("/path", &["x-forwarded-uri: http://example.com/a"], 400, "must start with `/`"),
        ("/path", &[], 500, "must set the header field x-forwarded-uri"),
        ("/remote_address", &[], 500, "must set the header field x-forwarded-for"),
        ("/remote_address", &["x-forwarded-for: 192.0.2.1, unix:"], 500, "x-forwarded-for"),
        ("/remote_adress", &[], 500, "invalid entry \"remote_adress\""),
        ("/remote_address:0", &[], 500, "invalid entry"),
        ("/header:a%20b", &[], 500, "invalid entry"),
        ("/", &[], 500, "invalid entry"),
        (&long, &[], 500, "at most 1024 bytes"),
        (&wide, &[], 500, "at most 8 entries, got 9"),
        (&many, &[], 500, "1 to 16 descriptors"),
    ];
    for (rest, fields, status, cause) in cases {
        let reply = ask(&server, &format!("/forward_auth/web/once=value:a{rest}"), fields);
        assert!(reply.status == *status && reply.body.contains(cause), "{rest}: {reply:?}");
    }
    let unknown = ask(&server, "/auth_request/wbe/once=value:a", &[]);
    assert_eq!((unknown.status, unknown.body.as_str()), (500, "no rule file has the domain \"wbe\"\n"));
    assert_eq!(ask(&server, "/forward_auth/web/once=value:a", &[]).status, 200);

    let metrics = server.get("/metrics").1;
    assert!(metrics.contains("peerlimit_server_forward_auth_errors_total{status=\"400\"} 8\n"), "{metrics}");
    assert!(metrics.contains("peerlimit_server_forward_auth_errors_total{status=\"500\"} 11\n"), "{metrics}");
    eventually("the error is logged", || server.log().contains("cannot apply the proxy's mapping"));
}

#[test]
fn rules_that_cannot_match_are_logged_after_each_reload() {
    let (server, folder) = start(&[]);
    let has_logged = |text: &str| {
        assert_eq!(ask(&server, "/forward_auth/web/path/onec=value:a", &["x-forwarded-uri: /"]).status, 200);
        server.log().contains(text)
    };
    eventually("the path is logged", || has_logged("/Accounts/Login/"));
    eventually("the misspelt key is logged", || has_logged("onec"));
    folder.write("rules.yaml", RULES.replace("/Accounts/Login/", "/Sign-In"));
    eventually("the new path is logged", || has_logged("/Sign-In"));
    assert_eq!(server.log().matches("/Accounts/Login/").count(), 1);
}

#[test]
fn many_fields_pass_and_unreadable_requests_are_counted() {
    let (server, _folder) = start(&[]);
    let status = |fields: &[&str]| ask(&server, "/forward_auth/web/free=value:a", fields).status;
    assert_eq!(status(&["x: 1"; 1_000]), 200);
    assert_eq!(status(&["x: 1"; 1_025]), 431);
    assert_eq!(status(&["x: \x01"]), 400);
    eventually("both are counted", || {
        server.metric("peerlimit_server_requests_total{outcome=\"invalid\"}") == Some(2.0)
    });
}

#[test]
fn a_range_exempts_a_network_unless_it_is_smaller_than_a_client() {
    let folder = Folder::new();
    let exempt =
        ["10.0.0.0/8", "2001:db8::/48", "2001:db8:1::/96"].map(|range| format!("- {{key: ip, value: '{range}'}}\n"));
    let rules = "domain: web\ndescriptors:\n- {key: ip, rate_limit: {unit: day, requests_per_unit: 0}}\n";
    let server = Server::start(&folder.write("a.yaml", rules.to_owned() + &exempt.concat()), &[]);
    for (client, status) in [("10.1.2.3", 200), ("11.1.2.3", 429), ("2001:db8:0:7::1", 200), ("2001:db8:1::1", 429)] {
        let reply = ask(&server, "/forward_auth/web/ip=remote_address", &[&format!("x-forwarded-for: {client}")]);
        assert_eq!(reply.status, status, "{client}");
    }
    server.wait_for_log(r#"value="2001:db8:1::/96" others=0"#, 1);
}

#[test]
fn no_answer_is_cacheable() {
    let (server, _folder) = start(&[]);
    let (once, unknown) = ("/auth_request/web/once=value:a", "/forward_auth/wbe/path");
    for (target, status) in [(once, 200), (once, 403), (unknown, 500), ("/ready", 200), ("/other", 404)] {
        let reply = ask(&server, target, &[]);
        assert_eq!((reply.status, reply.field("cache-control")), (status, Some("no-store")));
    }
}

#[test]
fn preflights_can_be_exempt_from_limits_by_header_or_query() {
    let preflight = ["x-forwarded-method: OPTIONS", "origin: https://a.test", "access-control-request-method: PUT"];
    let statuses = |server: &Server, mapping: &str, fields: &[&str]| {
        let fields = [fields, &["x-forwarded-for: 192.0.2.1", "x-forwarded-uri: /"]].concat();
        [(); 4].map(|()| ask(server, &format!("/forward_auth/web/{mapping}"), &fields).status)
    };
    assert_eq!(statuses(&start(&[]).0, "once=header:key", &preflight), [200, 429, 429, 429]);

    let (server, _folder) = start(&["--exempt-preflights", "--admin=:0"]);
    assert_eq!(statuses(&server, "once=header:key/once=query:key", &preflight), [200; 4]);
    assert_eq!(statuses(&server, "once=header:key/thrice=remote_address", &preflight), [200, 200, 200, 429]);
    let behind_proxy = [&preflight[..], &["x-real-ip: 192.0.2.9"]].concat();
    assert_eq!(statuses(&server, "once=header:x-real-ip", &behind_proxy), [200, 429, 429, 429]);
    for missing in 0..preflight.len() {
        let fields = [&preflight[..missing], &preflight[missing + 1..]].concat();
        assert_eq!(statuses(&server, "never=header:key", &fields), [429; 4]);
    }
    let with = |field| [&preflight[..], &[field]].concat();
    assert_eq!(statuses(&server, "never=header:key", &with("content-length: 0")), [200; 4]);
    for field in ["authorization: Bearer ann", "content-type: text/plain"] {
        assert_eq!(statuses(&server, "never=header:key", &with(field)), [429; 4], "{field}");
    }
    for (field, body) in [("content-length: 2", "{}"), ("transfer-encoding: chunked", "0\r\n\r\n")] {
        let reply = send(server.address("http"), "GET", "/forward_auth/web/never=header:key", &with(field), body);
        assert_eq!(reply.status, 429, "{field}");
    }
    assert_eq!(send(server.address("admin"), "PUT", "/bans/web/once=ann?duration=1h", &[], "").status, 200);
    assert_eq!(statuses(&server, "once=header:key", &[&preflight[..], &["key: ann"]].concat()), [429; 4]);
}

#[test]
fn the_login_rules_of_the_manual_hold_in_a_burst() {
    let page = include_str!("../docs/rules.md").replace('\r', "");
    let printed = |title| page.split_once(&format!(" title=\"{title}\"\n")).unwrap().1.split_once("```").unwrap().0;
    // On a busy machine, a timeout could consume a permit that no request gets.
    let command = printed("login-server.sh").replace("500ms", "30s");
    let flags: Vec<_> = command.split_whitespace().skip(2).collect();
    let folder = Folder::new();
    let servers: [Server; 3] = cluster(&folder.write("rules.yaml", printed("login-rules.yaml")), &flags);

    let log_in = |server| {
        let fields = ["x-forwarded-for: 192.0.2.1", "x-forwarded-uri: /login"];
        ask(server, "/forward_auth/web/remote_address/remote_address,path", &fields).status
    };
    let statuses: Vec<_> = thread::scope(|scope| {
        let clients: Vec<_> = servers.iter().cycle().take(50).map(|it| scope.spawn(move || log_in(it))).collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    let count = |wanted| statuses.iter().filter(|status| **status == wanted).count();
    assert_eq!((count(200), count(429)), (5, 45));
}
