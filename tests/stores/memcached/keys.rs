//! Tests with keys that an attacker could choose.

use std::collections::HashSet;

use peerlimit::Quota;

use super::*;

const QUOTA: Quota = Quota::per_hour(1_000);

fn hostile_keys() -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = [
        &b""[..],
        b" ",
        b"a b",
        b"a\r\nflush_all\r\n",
        b"\r\nflush_all\r\n",
        b"x N0 J0\r\nflush_all\r\nmg x",
        b"x\nflush_all\n",
        b"\r\nset canary 0 0 1\r\n0\r\n",
        b"\r\nshutdown\r\n",
        b"\r\nquit\r\n",
        b"a\0b",
        b"\x7f",
        b"\t",
        b"\x1b[2J",
        b"{a}",
        b"\xff\xfe",
        "\u{e4}\u{20ac}".as_bytes(),
        b"#36a9e7f1c95b82ffb99743e0c5c4ce95d83c9a43",
        b"=a",
    ]
    .map(Vec::from)
    .into();
    for len in [64, 65, 249, 250, 251, 1_000, 1 << 20] {
        keys.push(vec![b'k'; len]);
        keys.push(vec![b' '; len]);
    }
    keys.extend((0..=255).map(|byte| vec![b'c', byte]));
    keys
}

#[tokio::test]
async fn keys_with_unusual_bytes_have_separate_counters() {
    let server = start();
    let limiter = builder("api", QUOTA, &server).prefix("p".repeat(64)).build().unwrap();
    let keys = hostile_keys();
    assert_eq!(keys.iter().collect::<HashSet<_>>().len(), keys.len());
    for (uses, key) in keys.iter().enumerate() {
        let cost = uses as u64 + 1;
        assert_eq!(limiter.decide(key, cost).await.unwrap().remaining, 1_000 - cost, "{key:?}");
    }
    // No request has changed the counter of another key.
    for (uses, key) in keys.iter().enumerate() {
        assert_eq!(limiter.peek(key).await.unwrap().remaining, 1_000 - (uses as u64 + 1), "{key:?}");
        assert_eq!(limiter.refund(key, 1).await.unwrap().remaining, 1_000 - uses as u64, "{key:?}");
        limiter.reset(key).await.unwrap();
        assert_eq!(limiter.peek(key).await.unwrap().remaining, 1_000, "{key:?}");
    }
}

#[tokio::test]
async fn keys_cannot_inject_commands() {
    let server = start();
    raw(&server, "set canary 0 0 3\r\nyes");
    let limiter = limiter("api", QUOTA, &server);
    let keys = hostile_keys();
    for key in &keys {
        assert!(limiter.decide(key, 1).await.unwrap().allowed);
        assert!(limiter.peek(key).await.unwrap().allowed);
        let _state = limiter.charge(key, 1).await.unwrap();
        let _state = limiter.refund(key, 1).await.unwrap();
    }
    assert_eq!(raw(&server, "mg canary v"), "VA 3\nyes\n");
    assert_eq!(stat(&server, "cmd_flush"), 0);
    assert_eq!(stat(&server, "curr_items"), keys.len() + 1);
    for key in &keys {
        limiter.reset(key).await.unwrap();
    }
    assert_eq!(raw(&server, "mg canary v"), "VA 3\nyes\n");
}

#[tokio::test]
async fn all_counters_have_an_expiry() {
    let server = start();
    let limiter = limiter("api", Quota::per_hour(10), &server);
    for key in (0..50).map(|key| format!("user:{key}").into_bytes()) {
        let _state = limiter.peek(&key).await.unwrap();
        let _state = limiter.refund(&key, 5).await.unwrap();
        let _state = limiter.charge(&key, 3).await.unwrap();
        let _state = limiter.decide(&key, 8).await.unwrap();
        let _state = limiter.refund(&key, 20).await.unwrap();
        let _state = limiter.decide(&key, 99).await.unwrap();
    }
    let dump = raw_until(&server, "lru_crawler metadump all", "END");
    let counters: Vec<&str> = dump.lines().filter(|line| line.starts_with("key=")).collect();
    assert_eq!(counters.len(), 50, "{dump}");
    assert!(counters.iter().all(|line| !line.contains("exp=-1") && !line.contains("exp=0")), "{dump}");
}
