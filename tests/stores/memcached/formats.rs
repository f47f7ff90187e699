//! Tests that the counters of released commits stay readable.

use super::*;
use crate::conformance::Answers as _;

/// Counters that 0.1.0 wrote for the limiter `daily`, with a quota of 100 per day: the caller's key, the name on the
/// server, and the value. Never change an entry; add entries for a new format.
const STORED: [(&str, &str, &str); 4] = [
    ("used", "peerlimit:daily:=used", "30"),
    ("Ann Smith", "peerlimit:daily:#716955afb1f7aa2e8cda1de316979eddc9664a1e", "30"),
    // After 100 permits and a refund of 70. The server pads a number that has become shorter.
    ("refunded", "peerlimit:daily:=refunded", "30 "),
    // After 100 permits and a refused request for 20.
    ("refused", "peerlimit:daily:=refused", "120"),
];

#[tokio::test]
async fn released_counters_keep_their_count_and_window() {
    let server = start();
    let limiter = limiter("daily", Quota::per_day(100), &server);
    for (key, name, value) in STORED {
        // One hour of the window is left.
        assert_eq!(raw(&server, &format!("set {name} 0 3600 {}\r\n{value}", value.len())), "STORED\n");
        let consumed: u64 = value.trim_end().parse().unwrap();
        let decision = limiter.decided(key.as_bytes(), 5).await;
        assert_eq!((decision.allowed, decision.remaining), (consumed < 100, 95_u64.saturating_sub(consumed)), "{key}");
        assert!((3_000..=3_601).contains(&decision.reset_after.as_secs()), "{key}: {decision:?}");
        assert_eq!(limiter.refunded(key.as_bytes(), 30).await.remaining, 125 - consumed, "{key}");
        // The value is still a plain counter, which the released commit can read after a rollback.
        assert_eq!(counter(&server, name), Some(consumed - 25), "{key}");
    }
}
