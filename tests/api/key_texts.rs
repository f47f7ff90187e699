//! Rules and calls that name an address or a token by its text, and requests whose key has several values.

use std::time::Duration;

use http::{HeaderName, Request};
use peerlimit::{
    Configured, Limiter, Quota, Reason, Rules, Scope,
    config::Config,
    http::{InFlightLayer, Limit, Limits, MissingKey, RateLimitLayer, key},
    keys::{self, KeyKind},
};
use peerlimit_testkit::{
    http::{Body, Handler, behind, request, send},
    log::Log,
};
use tower::Layer as _;

const QUOTA: Quota = Quota::per_day(10);
const PRO: Quota = Quota::per_day(50);
/// The hash of the token `test`.
const HASH: &str = "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

fn scope(rules: Rules) -> Scope {
    let scope = Limiter::local(QUOTA).default_scope().clone();
    scope.set_rules(rules.plan("pro", PRO).longest_ban(Duration::from_hours(1))).unwrap();
    scope
}

fn scope_of_file(rules: &str) -> Scope {
    let limiter = Limiter::local(QUOTA);
    limiter.apply(&Config::from_toml(&format!("quota = '10/d'\nplans.pro = '50/d'\n{rules}")).unwrap()).unwrap();
    limiter.default_scope().clone()
}

/// Returns how many of 100 requests with the token `test`, from `client`, pass a layer with this key.
async fn passed(scope: Scope, key: impl key::KeyExtractor, client: &str) -> usize {
    let (service, handler) = behind(&RateLimitLayer::new(scope, key));
    for _ in 0..100 {
        let mut request = request(&[("authorization", "Bearer test")]);
        request.extensions_mut().insert(key::PeerAddr((client.parse::<std::net::IpAddr>().unwrap(), 1).into()));
        send(&service, request).await;
    }
    handler.calls()
}

#[tokio::test]
async fn token_gets_each_of_its_rules_in_a_file_and_in_code() {
    let rules = Rules::new;
    for (file, code, expected) in [
        ("block = ['test']".to_owned(), rules().block("test"), 0),
        ("assign.test = 'pro'".to_owned(), rules().assign("test", "pro"), 50),
        ("assign.test = 'pro'\nblock = ['test']".to_owned(), rules().assign("test", "pro").block("test"), 0),
        ("assign.test = 'pro'\nexempt = ['test']".to_owned(), rules().assign("test", "pro").exempt("test"), 100),
        (format!("quotas.test = '50/d'\nblock = ['{HASH}']"), rules().quota_for("test", PRO).block(HASH), 0),
        (format!("exempt = ['test']\nblock = ['{HASH}']"), rules().exempt("test").block(HASH), 0),
        (format!("exempt = ['{HASH}']\nblock = ['Bearer test']"), rules().exempt(HASH).block("Bearer test"), 0),
    ] {
        for (source, scope) in [("file", scope_of_file(&file)), ("code", scope(code))] {
            assert_eq!(passed(scope, key::bearer_token(), "192.0.2.1").await, expected, "{source}: {file}");
        }
    }
}

#[tokio::test]
async fn address_is_blocked_by_its_text_in_code_and_in_a_file() {
    for (text, client, expected) in [
        ("203.0.113.7", "203.0.113.7", 0),
        ("203.0.113.7", "::ffff:203.0.113.7", 0),
        ("203.0.113.7", "203.0.113.8", 10),
        ("2001:DB8::1", "2001:db8::2", 0),
        ("2001:db8::/64", "2001:db8:0:1::2", 10),
    ] {
        assert_eq!(passed(scope(Rules::new().block(text)), key::peer_addr(), client).await, expected, "{text}");
        let of_file = scope_of_file(&format!("block = ['{text}']"));
        assert!(!of_file.allow(text));
        assert_eq!(passed(of_file, key::peer_addr(), client).await, expected, "{text} in a file");
    }
}

#[test]
fn rule_with_a_kind_applies_only_to_the_key_of_that_kind() {
    let [token, address] = [keys::bearer_token("192.0.2.7"), keys::addr([192, 0, 2, 7].into())];
    for (kind, expected) in [
        (KeyKind::Text, [false, true, true]),
        (KeyKind::BearerToken, [true, false, true]),
        (KeyKind::Address, [true, true, false]),
    ] {
        let api = scope(Rules::new().keys(kind).block("192.0.2.7"));
        assert_eq!([api.allow("192.0.2.7"), api.allow(&token), api.allow(&address)], expected, "{kind:?}");
    }
    let error = Rules::new().keys(KeyKind::Address).block("10.0.0.0/8").validate().unwrap_err().to_string();
    assert!(error.contains("block no. 1: a key is one IPv4 address") && !error.contains("10.0"), "{error}");
}

#[tokio::test]
async fn calls_find_a_key_by_its_text_and_by_its_bytes_if_the_scope_knows_its_kind() {
    let address = |text: &str| keys::addr(text.parse().unwrap());
    for (kind, setting, text, key) in [
        (KeyKind::BearerToken, "bearer_token", "test", keys::bearer_token("test")),
        (KeyKind::BearerToken, "bearer_token", HASH, keys::bearer_token("test")),
        // The bytes of this address spell `anna`.
        (KeyKind::Address, "address", "97.110.110.97", address("97.110.110.97")),
        (KeyKind::Address, "address", "::1", address("::1")),
    ] {
        for name in [text.as_bytes(), &key] {
            let of_file = scope_of_file(&format!("keys = '{setting}'\nlongest_ban = '1h'"));
            for api in [scope(Rules::new().keys(kind)), of_file] {
                for handle in [Configured::from(api.clone()), api.exact().into()] {
                    assert!(api.check_n(&key, 3).allowed);
                    assert_eq!((api.usage(name).used, handle.usage(name).await.unwrap().used), (3, 3), "{text}");
                    handle.reset(name).await.unwrap();
                    assert_eq!(api.peek(&key).remaining, 10, "{text}");
                    handle.ban(name, Duration::from_mins(1)).unwrap();
                    assert!(api.ban_left(name).is_some() && api.peek(&key).reason() == Some(Reason::Banned), "{text}");
                    handle.unban(name).await.unwrap();
                }
                api.block(name);
                assert_eq!(api.peek(&key).reason(), Some(Reason::Blocked), "{text}");
                api.exempt(name);
                assert!(api.peek(&key).exempt, "{text}");
                api.release(name);
                assert!(api.peek(&key).allowed && !api.peek(&key).exempt, "{text}");
            }
        }
    }
}

/// Returns the status of a request that has this query, and a line of `x-key` and of `authorization` for each value.
async fn status(limits: impl Limits, values: &[&str]) -> u16 {
    let query: Vec<_> = values.iter().map(|value| format!("key={value}")).collect();
    let request = values.iter().fold(Request::get(format!("/?{}", query.join("&"))), |request, value| {
        request.header("x-key", *value).header("authorization", format!("Bearer {value}")).header("cookie", *value)
    });
    send(&behind(&RateLimitLayer::limits(limits)).0, request.body(Body::default()).unwrap()).await.status
}

#[tokio::test]
async fn key_with_different_values_is_refused_whatever_a_missing_key_means() {
    async fn assert_refused(by: impl key::KeyExtractor + Clone) {
        let limit = |missing| Limit::new(Limiter::local(QUOTA), by.clone()).missing_key(missing);
        for (values, expected) in [(["junk", "ann"], 400), (["ann", "ann"], 200)] {
            for missing in [MissingKey::Refuse, MissingKey::Exempt, MissingKey::Share] {
                assert_eq!(status(limit(missing), &values).await, expected, "{missing:?}");
            }
            let guests = Limit::new(Limiter::local(QUOTA), key::same());
            assert_eq!(status(limit(MissingKey::Refuse).or(guests), &values).await, expected);
        }
    }
    assert_refused(key::query("key")).await;
    assert_refused(key::header(HeaderName::from_static("x-key"))).await;
    assert_refused(key::bearer_token()).await;

    let slots = InFlightLayer::new(Limiter::local(QUOTA).in_flight("slots", 1), key::query("key"));
    let repeated = Request::get("/?key=junk&key=ann").body(Body::default()).unwrap();
    assert_eq!(send(&slots.missing_key(MissingKey::Exempt).layer(Handler::default()), repeated).await.status, 400);
    let by_cookie = Limit::new(Limiter::local(QUOTA), key::header(http::header::COOKIE));
    assert_eq!(status(by_cookie, &["a=1", "b=2"]).await, 200);
}

#[test]
fn call_whose_text_is_no_key_of_the_scope_warns_once() {
    let (log, api) = (Log::default(), scope(Rules::new().keys(KeyKind::Address)));
    let _capture = log.capture_thread_up_to(tracing::Level::WARN);
    api.block("192.0.2.1");
    api.block(keys::addr("2001:db8::1".parse().unwrap()));
    assert_eq!(log.take(), "");
    for text in ["10.0.0.0/8", "10.0.0.7:443"] {
        api.ban(text, Duration::from_mins(1)).unwrap();
    }
    let text = log.take();
    assert!(text.lines().count() == 1 && text.contains("other networks") && !text.contains("10.0.0"), "{text}");
}
