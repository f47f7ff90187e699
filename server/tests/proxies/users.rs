//! A limit by address before a login service, and a limit by user after it.

use super::{
    Site,
    configs::{above, below, printed, replaced, with_site},
    daily,
    programs::Kind,
};
use crate::curl::curl;

pub(super) fn with_limit_by_user(kind: Kind, text: &str) -> String {
    match kind {
        Kind::Nginx => with_site(text, printed("user.conf")),
        Kind::Caddy => with_site(text, printed("user.Caddyfile")),
        Kind::Traefik => {
            let text = below(text, "middlewares:", printed("traefik-user.yaml"));
            above(&text, "service: app", "middlewares: [login, peerlimit-user]\n")
        }
        Kind::Envoy => above(text, "- name: envoy.filters.http.router", printed("envoy-user.yaml")),
    }
}

fn rules(kind: Kind) -> String {
    daily(kind.address_key(), 42) + &replaced(printed("user-rule.yaml"), "1000", "2")
}

#[test]
#[ignore = "needs nginx, caddy, traefik and envoy"]
fn each_user_gets_one_quota() {
    for kind in Kind::ALL {
        let site = Site::start(kind, &rules(kind), |text| with_limit_by_user(kind, text));
        for user in 0..10 {
            let options = ["--header", &format!("Cookie: user{user}"), "--data", "a"];
            assert_eq!(site.statuses("/", &options), [200, 200, 429, 429], "{kind:?}, user {user}");
        }
        assert_eq!(site.statuses("/", &[]), [401, 401, 429], "{kind:?} counts each request once for its address");

        let forging = |cookie| ["--interface", "127.0.0.2", "--header", cookie, "--header", "X-User: bob"];
        let refused = curl(site.proxy.address(), "/", &forging("Cookie: user0"));
        assert!(refused.status == 429 && refused.retry_after() > 0, "{kind:?}: {refused:?}");
        let last = if kind == Kind::Envoy { 200 } else { 429 };
        assert_eq!(site.statuses("/", &forging("Cookie: guest")), [200, 200, last], "{kind:?}");
        assert_eq!(site.server.admin("/counts/web/user=bob")["usage"]["used"], 0, "{kind:?}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn a_user_counts_once_after_an_internal_redirect() {
    let settings = "listen 8000; rewrite ^/_ /other; add_header RateLimit $peerlimit_user_state always;";
    let site = Site::start(Kind::Nginx, &rules(Kind::Nginx), |text| {
        let text = replaced(&with_limit_by_user(Kind::Nginx, text), "listen 8000;", settings);
        below(&text, "location @site {", "proxy_intercept_errors on; error_page 404 = /other;")
    });
    let ann = ["--header", "Cookie: ann"];
    let reply = curl(site.proxy.address(), "/gone", &ann);
    assert!(reply.field("ratelimit").unwrap().starts_with(r#""user";r=1;"#), "{reply:?}");
    assert_eq!(site.statuses("/gone", &ann), [200, 429]);
}
