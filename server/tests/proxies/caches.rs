//! A shared cache, such as a CDN, in front of the proxy.

use super::{
    Site,
    configs::{printed, replaced},
    daily,
    programs::{Kind, Proxy},
    users::with_limit_by_user,
};
use crate::curl::curl;

/// Starts a cache that stores each response which does not forbid that. It connects from the address of its client.
fn cache_before(site: &Site) -> Proxy {
    let origin = site.proxy.address();
    let settings = "proxy_cache cdn; proxy_cache_valid any 10m; proxy_bind $remote_addr; proxy_http_version 1.1;";
    Proxy::start_with(Kind::Nginx, |listen| {
        let server = format!("listen {listen}; location / {{ proxy_pass http://{origin}; {settings} }}");
        format!("proxy_cache_path cache keys_zone=cdn:1m; server {{ {server} }}")
    })
}

/// One client exceeds its limit of one request on several pages, which other clients then ask for.
fn assert_keeps_refusals_private(kind: Kind, site: &Site) {
    let cache = cache_before(site);
    let ask = |client: u8, page: u8| {
        let options = ["--interface", &format!("127.0.0.{client}"), "--header", &format!("Cookie: user{client}")];
        curl(cache.address(), &format!("/?page={page}"), &options)
    };
    assert_eq!(ask(2, 0).status, 200, "{kind:?}");
    for page in 1..=4 {
        let refused = ask(2, page);
        assert_eq!([refused.status, ask(20 + page, page).status], [429, 200], "{kind:?}");
        assert_eq!(refused.field("cache-control"), Some("no-store"), "{kind:?}");
    }
}

#[test]
#[ignore = "needs nginx, caddy, traefik and envoy"]
fn a_cache_gives_the_refusal_of_an_address_to_no_other_client() {
    for kind in Kind::ALL {
        // The proxy and the cache each send a request at their start.
        let probes = format!("- {{key: {}, value: 127.0.0.9, rate_limit: {{unlimited: true}}}}\n", kind.address_key());
        assert_keeps_refusals_private(
            kind,
            &Site::start(kind, &(daily(kind.address_key(), 1) + &probes), str::to_owned),
        );
    }
}

#[test]
#[ignore = "needs nginx, caddy, traefik and envoy"]
fn a_cache_gives_the_refusal_of_a_user_to_no_other_client() {
    for kind in Kind::ALL {
        let rules = daily(kind.address_key(), 99) + &replaced(printed("user-rule.yaml"), "1000", "1");
        assert_keeps_refusals_private(kind, &Site::start(kind, &rules, |text| with_limit_by_user(kind, text)));
    }
}
