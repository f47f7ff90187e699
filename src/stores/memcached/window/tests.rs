use super::*;

const TEN: Quota = Quota::per_minute(10);

#[test]
fn window_admits_its_limit_and_then_refuses() {
    // Pass 0 for `uncounted`, because the counter already includes these requests.
    let last = decision(&TEN, 0, 10, 30);
    assert!(last.allowed);
    assert_eq!((last.limit, last.remaining, last.retry_after), (10, 0, None));
    assert_eq!(last.reset_after, Duration::from_millis(30_350));
    for used in [11, 1_000, u64::MAX] {
        let refused = decision(&TEN, 0, used, 30);
        assert!(!refused.allowed && !refused.is_impossible());
        assert_eq!((refused.remaining, refused.retry_after), (0, Some(last.reset_after)));
    }
}

#[test]
fn longest_wait_includes_the_lag_of_the_server_clock() {
    assert_eq!(longest_wait(1), Duration::from_millis(1_060));
    assert_eq!(longest_wait(95), Duration::from_secs(96));
    assert_eq!(longest_wait(100_000), Duration::from_secs(100_001));
    assert!(longest_wait(u64::MAX) >= Duration::from_secs(u64::MAX));
}

#[test]
fn peek_reports_whether_a_request_would_be_allowed() {
    assert!(decision(&TEN, 6, 4, 9).allowed);
    let refused = decision(&TEN, 7, 4, 9);
    assert_eq!((refused.allowed, refused.remaining, refused.retry_after), (false, 6, Some(refused.reset_after)));
    for cost in [11, 200_000_000, u64::from(u32::MAX), u64::MAX] {
        let impossible = decision(&TEN, cost, 4, 9);
        assert_eq!((impossible.is_impossible(), impossible.remaining), (true, 6));
    }
    // If no permits are used, `reset_after` is zero.
    assert_eq!(decision(&TEN, 0, 0, 9), Decision::allow(10, 10, Duration::ZERO));
}

#[test]
fn quota_that_refuses_all_requests_has_limit_0() {
    let refused = decision(&TEN.refuse_all(), 1, 3, 9);
    assert!(refused.is_impossible());
    assert_eq!((refused.limit, refused.remaining), (0, 0));
}

#[test]
fn reordering_the_server_list_moves_no_keys() {
    let limiter = |servers: &[&str]| {
        let builder = FixedWindow::builder("n", TEN);
        servers.iter().fold(builder, |builder, server| builder.server(*server)).build().unwrap()
    };
    let one_way = limiter(&["a:1", "b:1", "c:1"]);
    let other_way = limiter(&["c:1", "a:1", "b:1"]);
    let fewer = limiter(&["a:1", "b:1"]);
    let mut counts = [0; 3];
    for key in (0..3_000).map(|key| format!("p:n:={key}")) {
        let seed = one_way.link(&key).seed;
        let chosen = one_way.links.iter().position(|link| link.seed == seed).unwrap();
        counts[chosen] += 1;
        assert_eq!(other_way.link(&key).seed, seed);
        // If the third server is removed, only the keys on that server move.
        assert!(chosen == 2 || fewer.link(&key).seed == seed);
    }
    assert!(counts.iter().all(|count| (800..1_200).contains(count)), "{counts:?}");
}

/// The server's clock ticks at whole seconds. A window begins in second 0, and the next as soon as it has ended.
#[test]
fn window_is_recognized_at_any_phase_of_the_server_clock() {
    for seconds in [2, 3, 10, 100] {
        let left_at = |millis: u64| longest_wait(seconds - millis / 1_000 % seconds);
        for admitted in (0..seconds * 1_000).step_by(seconds as usize * 10 + 3) {
            for refunded in (admitted..seconds * 2_500).step_by(seconds as usize * 10 + 7) {
                let period = Duration::from_secs(seconds);
                let age = Duration::from_millis(refunded - admitted);
                let is_same = is_same_window(period, left_at(admitted), age, left_at(refunded));
                assert_eq!(is_same, refunded < seconds * 1_000, "{seconds} s: {admitted} ms, {refunded} ms");
            }
        }
    }
}
