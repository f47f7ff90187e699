//! Tests of the sliding log.

use std::time::Duration;

use super::support::{self, Raw};
use crate::conformance::Answers as _;
use peerlimit::{Quota, RateLimiter as _};

const KEY: &str = "peerlimit:{=k}:log:=a";

/// A log entry: the request's time in microseconds, and the running total of permits, including this request.
pub type Entry = [f64; 2];

/// The Redis type of the value that stores a log.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    String,
    List,
}

/// Returns all stored entries. The first is a sentinel, which only provides the running total at the start of the
/// window.
pub async fn entries(raw: &mut Raw) -> Vec<Entry> {
    let bytes: Vec<u8> = match form(raw).await {
        None => Vec::new(),
        Some(Form::String) => raw.ask(&format!("GET {KEY}")).await,
        Some(Form::List) => raw.ask::<Vec<Vec<u8>>>(&format!("LRANGE {KEY} 0 -1")).await.concat(),
    };
    let (numbers, []) = bytes.as_chunks::<8>() else { panic!("{bytes:?}") };
    let (entries, []) = numbers.as_chunks::<2>() else { panic!("{bytes:?}") };
    entries.iter().map(|entry| entry.map(f64::from_be_bytes)).collect()
}

/// Returns the type of the stored log, or `None` if the key does not exist.
async fn form(raw: &mut Raw) -> Option<Form> {
    match &*raw.ask::<String>(&format!("TYPE {KEY}")).await {
        "none" => None,
        "string" => Some(Form::String),
        "list" => Some(Form::List),
        other => panic!("{other}"),
    }
}

/// Replaces all entries, and leaves the log without an expiry.
pub async fn put(raw: &mut Raw, form: Form, entries: &[Entry]) {
    let _gone: u64 = raw.ask(&format!("DEL {KEY}")).await;
    let entries: Vec<Vec<u8>> = entries.iter().map(|entry| entry.map(f64::to_be_bytes).concat()).collect();
    let mut cmd = match form {
        Form::String => ::redis::cmd("SET"),
        Form::List => ::redis::cmd("RPUSH"),
    };
    cmd.arg(KEY);
    match form {
        Form::String => cmd.arg(entries.concat()),
        Form::List => cmd.arg(entries),
    };
    if cmd.args_iter().count() > 2 {
        let _done: ::redis::Value = cmd.query_async(raw.connection()).await.unwrap();
    }
}

#[tokio::test]
async fn simultaneous_requests_are_all_counted() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_hour(20_000));
    // A request's timeout includes the requests before it, so one queue of 10,000 would test the host's speed.
    for _ in 0..20 {
        let asked: Vec<_> = (0..500).map(|_| tokio::spawn(log.decide(b"k", 1))).collect();
        for decision in asked {
            assert!(decision.await.unwrap().unwrap().allowed);
        }
    }
    assert_eq!(entries(&mut raw).await.len(), 1 + 10_000);
    assert_eq!(log.peeked(b"k", 0).await.remaining, 10_000);
    // Entries with identical timestamps must still be counted separately.
    let mut entries = entries(&mut raw).await;
    let last = entries.last().unwrap()[0];
    entries.iter_mut().for_each(|entry| entry[0] = last);
    put(&mut raw, Form::List, &entries).await;
    assert_eq!(log.peeked(b"k", 0).await.remaining, 10_000);
    assert_eq!(log.refunded(b"k", 2_500).await.remaining, 12_500);
    assert_eq!(log.decided(b"k", 12_501).await.remaining, 12_500);
    assert_eq!(log.decided(b"k", 12_500).await.remaining, 0);
}

#[tokio::test]
async fn refused_requests_store_nothing() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_hour(5));
    assert_eq!(log.passes(b"k").await, 5);
    let before = entries(&mut raw).await;
    for cost in [1, 2, 5, 6, u64::MAX] {
        assert!(!log.decided(b"k", cost).await.allowed);
    }
    assert_eq!((before.len(), before), (1 + 5, entries(&mut raw).await));
    // A request that consumes no permits does not create a log.
    assert!(!log.decided(b"new", 6).await.allowed);
    assert!(log.decided(b"new", 0).await.allowed);
    assert!(log.peeked(b"new", 1).await.allowed);
    assert_eq!(log.refunded(b"new", 1).await.remaining, 5);
    assert_eq!(raw.ask::<u64>("EXISTS peerlimit:{=new}:log:=a").await, 0);
}

#[tokio::test]
async fn expired_log_entries_are_removed_and_not_counted() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_hour(10));
    for (old, young, form) in cases() {
        let what = format!("{old} old, {young} young, as a {form:?}");
        let now: (u64, u64) = raw.ask("TIME").await;
        let now = (now.0 * 1_000_000 + now.1) as f64;
        // Build a log of one sentinel, `old` expired entries, and `young` entries within the window.
        let at = |index| if index <= old { 1_000.0 + f64::from(index) } else { now };
        let all: Vec<Entry> = (0..=old + young).map(|index| [at(index), (5 + index).into()]).collect();
        put(&mut raw, form, &all).await;
        let left = u64::from(10 - young);
        assert_eq!(log.peeked(b"k", 1).await.remaining, left, "{what}");
        assert_eq!(entries(&mut raw).await, all, "a peek changed the log: {what}");
        assert_eq!(log.peeked(b"k", left).await.remaining, left);
        let refused = log.decided(b"k", left + 1).await;
        assert_eq!((refused.allowed, refused.remaining), (false, left), "{what}");
        put(&mut raw, form, &all).await;
        let decision = log.decided(b"k", left).await;
        assert_eq!((decision.allowed, decision.remaining), (true, 0), "{what}");
        let kept = entries(&mut raw).await;
        assert_eq!(kept[..kept.len() - 1], all[old as usize..], "{what}");
        assert!(raw.ask::<i64>(&format!("PTTL {KEY}")).await > 0);
    }
}

/// Returns test cases as `(expired entries, live entries, Redis type)`.
fn cases() -> impl Iterator<Item = (u32, u32, Form)> {
    let counts = [0_u32, 1, 2, 3, 29, 30, 31, 32, 33, 64, 100, 1_000]
        .into_iter()
        .flat_map(|old| [0_u32, 1, 2, 7].map(|young| (old, young)));
    counts.flat_map(|(old, young)| [Form::String, Form::List].map(|form| (old, young, form)))
}

#[tokio::test]
async fn long_sliding_log_is_stored_as_a_redis_list() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_hour(200));
    for left in (0..200).rev() {
        assert_eq!(log.decided(b"k", 1).await.remaining, left);
        let expected = if left >= 200 - 31 { Form::String } else { Form::List };
        assert_eq!(form(&mut raw).await, Some(expected), "{left} left");
        let entries = entries(&mut raw).await;
        assert!(entries.iter().map(|entry| entry[1]).eq((0..=200 - left as u32).map(f64::from)), "{entries:?}");
    }
    assert!(!log.decided(b"k", 1).await.allowed);
    // A list is not converted back to a string when refunds shrink it. Refunding all permits deletes the log.
    assert_eq!(log.refunded(b"k", 199).await.remaining, 199);
    assert_eq!(form(&mut raw).await, Some(Form::List));
    assert_eq!(log.refunded(b"k", 1).await.remaining, 200);
    assert_eq!(form(&mut raw).await, None);
}

#[tokio::test]
async fn value_written_by_another_program_is_an_error_until_reset() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_second(10));
    for (command, expected) in [
        ("SET {} hello", "not a log"),
        ("SETRANGE {} 16 x", "not a log"),
        ("LPUSH {} x", "not a log"),
        ("SADD {} x", "WRONGTYPE"),
    ] {
        let _gone: u64 = raw.ask(&format!("DEL {KEY}")).await;
        let _done: ::redis::Value = raw.ask(&command.replace("{}", KEY)).await;
        for answer in [log.decide(b"k", 1).await, log.peek(b"k").await, log.charge(b"k", 1).await] {
            let error = answer.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
        log.reset(b"k").await.unwrap();
        assert!(log.decided(b"k", 1).await.allowed);
    }
    // An entry with NaN or infinity must lead to a valid decision, or to the error "not a log".
    for number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        for form in [Form::String, Form::List] {
            for entry in [[number, 2.0], [2e15, number], [number, number]] {
                put(&mut raw, form, &[[0.0, 1.0], [0.0, 1.5], entry]).await;
                match log.decide(b"k", 1).await {
                    Ok(decision) => assert!(decision.remaining <= 9, "{decision:?}"),
                    Err(error) => assert!(error.to_string().contains("not a log"), "{error}"),
                }
            }
        }
    }
}

#[tokio::test]
async fn log_entry_takes_about_twenty_bytes() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_hour(5_000));
    assert_eq!(log.passes(b"k").await, 5_000);
    let bytes: u64 = raw.ask(&format!("MEMORY USAGE {KEY} SAMPLES 0")).await;
    assert!(bytes / 5_000 <= 28, "{bytes} bytes");
}

#[tokio::test]
async fn request_for_many_permits_is_one_log_entry() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_second(1_000_000).burst(Quota::MAX_BURST));
    assert!(log.decided(b"k", 4_000_000_000).await.allowed);
    assert!(!log.charged(b"k", u64::MAX).await.allowed);
    assert_eq!(entries(&mut raw).await.len(), 1 + 2);
    let refunded = log.refunded(b"k", 2 * Quota::MAX_BURST - 1).await;
    assert_eq!(refunded.remaining, Quota::MAX_BURST - 1);
    assert_eq!(entries(&mut raw).await.iter().map(|entry| entry[1]).collect::<Vec<_>>(), [0.0, 1.0]);
}

#[tokio::test]
async fn no_window_admits_more_than_the_limit() {
    let server = support::start();
    let redis = support::redis_at(&server);
    let quota = Quota::per_second(50).burst(10);
    let (log, window) = (redis.sliding_log("a", quota), quota.refill_time());
    let begin = std::time::Instant::now();
    // The times at which each admitted request was sent and answered.
    let mut passed = Vec::new();
    while passed.len() < 50 {
        assert!(begin.elapsed() < window * 100, "only {} requests admitted", passed.len());
        let asked = begin.elapsed();
        if log.decided(b"k", 1).await.allowed {
            passed.push((asked, begin.elapsed()));
        }
    }
    for eleven in passed.windows(11) {
        let apart = eleven[10].1.saturating_sub(eleven[0].0);
        assert!(apart >= window, "11 requests admitted within {apart:?}, the limit is 10");
    }
}

#[tokio::test]
async fn log_stays_in_order_if_the_server_clock_goes_back() {
    let server = support::start();
    let (redis, mut raw) = (support::redis_at(&server), Raw::connect(&server).await);
    let log = redis.sliding_log("a", Quota::per_hour(10));
    for form in [Form::String, Form::List] {
        log.reset(b"k").await.unwrap();
        assert!(log.decided(b"k", 2).await.allowed);
        // Simulate a server clock that has gone back by a minute: the time of the existing entry is then in the future.
        let mut all = entries(&mut raw).await;
        all[1][0] += 60e6;
        put(&mut raw, form, &all).await;
        for left in (0..8).rev() {
            assert_eq!(log.decided(b"k", 1).await.remaining, left);
        }
        let refused = log.decided(b"k", 1).await;
        let wait = refused.retry_after.unwrap();
        assert!(wait > Duration::from_secs(3_600) && wait <= Duration::from_secs(3_660), "{wait:?}");
        assert!(entries(&mut raw).await.is_sorted_by_key(|entry| entry[0]));
        assert_eq!(log.refunded(b"k", 9).await.remaining, 9);
    }
    // The sentinel is never counted, even if the clock has gone back so far that its time is within the window.
    let now: (u64, u64) = raw.ask("TIME").await;
    let now = (now.0 * 1_000_000 + now.1) as f64;
    for form in [Form::String, Form::List] {
        put(&mut raw, form, &[[now, 1_000.0], [now, 1_001.0], [now, 1_002.0]]).await;
        assert_eq!(log.peeked(b"k", 1).await.remaining, 8, "{form:?}");
        assert_eq!(log.decided(b"k", 1).await.remaining, 7, "{form:?}");
    }
}
