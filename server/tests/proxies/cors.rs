//! Requests from pages of other origins, and their preflights.

use super::{
    Site,
    configs::{below, file, printed, replaced, with_site},
    daily,
    programs::Kind,
};
use crate::curl::curl;

const PAGE: &str = "https://shop.example";
const ORIGIN: [&str; 2] = ["--header", "Origin: https://shop.example"];
const PREFLIGHT: [&str; 6] =
    [ORIGIN[0], ORIGIN[1], "--request", "OPTIONS", "--header", "Access-Control-Request-Method: PUT"];

/// Adds the guide's lines for CORS to a configuration.
fn with_cors(kind: Kind, text: &str) -> String {
    match kind {
        Kind::Nginx => {
            let include = "include peerlimit/refusal-cors.conf;";
            below(text, "location / {", include).replace("location @site {", &format!("location @site {{ {include}"))
                + &file("peerlimit/refusal-cors.conf", printed("cors.conf"))
        }
        Kind::Caddy => below(text, "route {", printed("cors.Caddyfile")),
        Kind::Traefik => replaced(
            &below(text, "middlewares:", printed("traefik-cors.yaml")),
            "[peerlimit@file]",
            "[cors@file, peerlimit@file]",
        ),
        Kind::Envoy => {
            let text = below(text, "http_filters:", printed("envoy-cors-filter.yaml"));
            below(&text, r#"domains: ["*"]"#, printed("envoy-cors.yaml"))
        }
    }
}

fn page_gets_its_quota_and_reads_the_refusal(kind: Kind) {
    assert_page_reads_each_answer(&Site::start(kind, &daily(kind.address_key(), 2), |text| with_cors(kind, text)));
}

fn assert_page_reads_each_answer(site: &Site) {
    for status in [200, 200, 429, 429] {
        let preflight = curl(site.proxy.address(), "/", &PREFLIGHT);
        assert!(matches!(preflight.status, 200 | 204) && preflight.body.is_empty(), "{preflight:?}");
        assert_eq!(preflight.field("access-control-allow-origin"), Some(PAGE));
        assert!(preflight.field("access-control-allow-methods").unwrap().contains("PUT"));
        assert!(preflight.field("access-control-allow-headers").unwrap().contains("Authorization"));

        let reply = curl(site.proxy.address(), "/", &ORIGIN);
        assert_eq!((reply.status, reply.field("access-control-allow-origin")), (status, Some(PAGE)));
        assert!(reply.field("access-control-expose-headers").unwrap().contains("Retry-After"));
    }
    let other_page = curl(site.proxy.address(), "/", &[&["--header", "Origin: null"], &PREFLIGHT[2..]].concat());
    assert!(!other_page.body.contains("hello"), "the preflight of a spent client must not reach the service");
}

#[test]
#[ignore = "needs nginx"]
fn nginx_answers_preflights() {
    page_gets_its_quota_and_reads_the_refusal(Kind::Nginx);
    assert_page_reads_each_answer(&Site::start(Kind::Nginx, &daily("remote_address", 2), |text| {
        with_cors(Kind::Nginx, &with_site(text, printed("login.conf")))
    }));
}

#[test]
#[ignore = "needs caddy"]
fn caddy_answers_preflights() {
    page_gets_its_quota_and_reads_the_refusal(Kind::Caddy);
}

#[test]
#[ignore = "needs traefik"]
fn traefik_answers_preflights() {
    page_gets_its_quota_and_reads_the_refusal(Kind::Traefik);
}

#[test]
#[ignore = "needs envoy"]
fn envoy_answers_preflights() {
    page_gets_its_quota_and_reads_the_refusal(Kind::Envoy);
}

#[test]
#[ignore = "needs nginx, caddy and traefik"]
fn proxies_pass_the_fields_that_end_the_exemption_of_a_preflight() {
    let rules = "domain: web\ndescriptors:\n- {key: user, value: ann, rate_limit: {unit: day, requests_per_unit: 0}}";
    for kind in [Kind::Nginx, Kind::Caddy, Kind::Traefik] {
        let site = Site::start_with(kind, rules, &["--exempt-preflights"], |text| {
            replaced(text, "remote_address/remote_address,path", "user=query:user")
        });
        let status =
            |options: &[&str]| curl(site.proxy.address(), "/?user=ann", &[&PREFLIGHT, options].concat()).status;
        assert_eq!(status(&[]), 200, "{kind:?}");
        assert_eq!(status(&["--header", "Authorization: Bearer ann"]), 429, "{kind:?}");
        assert_eq!(status(&["--data", "a"]), 429, "{kind:?}");
        assert_eq!(status(&["--data", "a", "--header", "Content-Type:"]), 200, "the guide says that {kind:?} hides it");
    }
}
