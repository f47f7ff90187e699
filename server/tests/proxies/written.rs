//! Rules that are written as the client sends its request, and the recipes for hosts and for Basic authentication.

use super::{
    Site,
    configs::{MAPPING, above, printed, replaced},
    programs::Kind,
};

const FORWARDING: [Kind; 3] = [Kind::Nginx, Kind::Caddy, Kind::Traefik];

fn rules(items: &[(&str, &str, u32)]) -> String {
    let item = |(key, value, count): &(&str, &str, u32)| {
        format!("- {{key: {key}, value: '{value}', rate_limit: {{unit: day, requests_per_unit: {count}}}}}\n")
    };
    format!("domain: web\ndescriptors:\n{}", items.iter().map(item).collect::<String>())
}

#[test]
#[ignore = "needs nginx, caddy and traefik"]
fn a_rule_applies_to_the_request_that_it_spells() {
    let paths = [("/api/token/*", 2), ("/blocked/*", 0), ("/accounts/login/", 2), ("/api/resetPassword", 2)];
    let mut items = Vec::from(paths.map(|(value, count)| ("path", value, count)));
    items.extend([("host", "Shop.Example", 2), ("host", "2001:DB8::1", 2)]);
    for kind in FORWARDING {
        let site = Site::start(kind, &rules(&items), |text| replaced(text, MAPPING, "web/path/host"));
        for path in ["/api/token/", "/accounts/login/", "/api/resetPassword"] {
            assert_eq!(site.statuses(path, &[]), [200, 200, 429], "{kind:?} {path}");
        }
        assert_eq!(site.statuses("/blocked/", &[]), [429], "{kind:?}");
        for host in ["Host: Shop.Example", "Host: [2001:DB8::1]:80"] {
            assert_eq!(site.statuses("/", &["--header", host]), [200, 200, 429], "{kind:?} {host}");
        }
        assert!(!site.server.log().contains("never applies"));
    }
}

#[test]
#[ignore = "needs nginx, caddy and traefik"]
fn the_first_requests_of_basic_clients_share_no_count() {
    let rules = printed("basic-rules.yaml").replace("minute", "day").replace("100", "2");
    for kind in FORWARDING {
        let site = Site::start(kind, &rules, |text| replaced(text, MAPPING, printed("basic-mapping.txt").trim()));
        for user in 10..20 {
            let (address, login) = (format!("127.0.0.{user}"), format!("user{user}:password"));
            assert_eq!(site.statuses("/", &["--interface", &address]), [200, 200, 429], "{kind:?}");
            assert_eq!(site.statuses("/", &["--interface", &address, "--user", &login]), [200, 200, 429], "{kind:?}");
        }
        assert!(!site.server.log().contains("WARN peerlimit_server"), "{}", site.server.log());
    }
}

#[test]
#[ignore = "needs envoy"]
fn all_spellings_of_a_host_share_its_count_behind_envoy() {
    let site = Site::start(Kind::Envoy, &rules(&[("host", "shop.example", 4)]), |text| {
        above(text, "- name: app\n                      domains", printed("envoy-host.yaml"))
    });
    let status = |host| site.statuses::<1>("/", &["--header", &format!("Host: {host}")])[0];
    let spellings = ["shop.example", "SHOP.example", "shop.example:8000", "Shop.Example.:1", "shop.example.", "other"];
    assert_eq!(spellings.map(status), [200, 200, 200, 200, 429, 200]);
}

#[test]
#[ignore = "needs envoy"]
fn each_cost_counts_once_behind_envoy() {
    let limits = "- {key: short, rate_limit: {unit: day, requests_per_unit: 1000, burst: 1000}}
- {key: long, rate_limit: {unit: day, requests_per_unit: 6000}}";
    let action =
        |key, more| format!("{{actions: [request_headers: {{header_name: x-user, descriptor_key: {key}}}], {more}}}");
    let early = ["short", "long"].map(|key| action(key, "hits_addend: {number: 600}"));
    let late = ["hits_addend: {number: 0}", "hits_addend: {number: 600}, apply_on_stream_done: true"]
        .map(|it| action("short", it));
    for (actions, admitted, key, count) in [(early, 1, "long", 600), (late, 2, "short", 1_200)] {
        let site = Site::start(Kind::Envoy, &format!("domain: web\ndescriptors:\n{limits}"), |text| {
            super::envoy::with_settings(text, &format!("rate_limits: [{}]", actions.join(", ")))
        });
        let used = || site.server.admin(&format!("/counts/web/{key}=a"))["usage"]["used"].as_u64().unwrap();
        for request in 1..=10 {
            assert_eq!(
                site.statuses("/", &["--header", "x-user: a"]),
                [if request <= admitted { 200 } else { 429 }],
                "request {request}"
            );
            crate::support::eventually("the cost", || used() == count.min(600 * request));
        }
    }
}
