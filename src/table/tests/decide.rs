//! Tests of decisions on several buckets together.

use std::thread;

use super::{super::Request, *};

fn tables() -> (Table, Arc<ScopeSpec>, Arc<ScopeSpec>) {
    let (table, user) = table_of(1 << 14, true, Quota::per_hour(100));
    let all = table.scopes().get_or_add("all", Quota::per_hour(1_000));
    (table, user, all)
}

const NOW: Timestamp = Timestamp::from_nanos(1_000_000_000);

fn request(spec: &ScopeSpec, key: u64, cost: u64) -> Request {
    Request { meter: spec.meter(), digest: digest(spec, key), cost }
}

fn remaining(table: &Table, spec: &ScopeSpec, key: u64) -> u64 {
    table.peek(&spec.meter(), digest(spec, key), 1, NOW).remaining
}

#[test]
fn no_bucket_is_charged_if_one_of_them_refuses() {
    let (table, user, all) = tables();
    let both = |cost| {
        table
            .decide_each(&mut [request(&all, 0, cost), request(&user, 7, cost)], || NOW)
            .overall()
            .expect("two requests")
    };
    let passed = both(60);
    assert!(passed.allowed);
    assert_eq!((passed.policy, passed.remaining), ("default", 40), "the tightest decision is returned");
    let refused = both(60);
    assert!(!refused.allowed);
    assert_eq!((refused.policy, refused.remaining), ("default", 40));
    assert_eq!(refused.retry_after, Some(Duration::from_secs(20 * 36)));
    assert_eq!((remaining(&table, &all, 0), remaining(&table, &user, 7)), (940, 40));
    let mut published = Vec::new();
    table.drain_dirty(NOW, &mut published);
    assert_eq!(published.iter().map(|unpublished| unpublished.permits).sum::<u64>(), 120);
}

#[test]
fn decide_all_returns_the_refusal_with_the_longest_wait() {
    let (table, user, all) = tables();
    assert!(
        table
            .decide_each(&mut [request(&all, 0, 1_000), request(&user, 7, 100)], || NOW)
            .overall()
            .is_some_and(|d| d.allowed)
    );
    // The default scope refills ten times more slowly than the scope named `all`.
    let refused =
        table.decide_each(&mut [request(&all, 0, 5), request(&user, 7, 5)], || NOW).overall().expect("two requests");
    assert_eq!((refused.policy, refused.retry_after), ("default", Some(Duration::from_secs(5 * 36))));
    let refused = table
        .decide_each(&mut [request(&user, 7, 5), request(&all, 0, 1_001)], || NOW)
        .overall()
        .expect("two requests");
    assert_eq!(refused.policy, "all");
    assert!(refused.is_impossible());
}

#[test]
fn repeated_key_is_charged_for_both_requests() {
    let (table, user, _) = tables();
    let twice = |cost| {
        table
            .decide_each(&mut [request(&user, 7, cost), request(&user, 7, cost)], || NOW)
            .overall()
            .expect("two requests")
    };
    assert!(!twice(51).allowed);
    assert_eq!(remaining(&table, &user, 7), 100);
    assert_eq!(twice(50).remaining, 0);
    assert_eq!(table.stats().keys, 1);
}

#[test]
fn empty_list_of_requests_returns_no_decision() {
    let (table, _, _) = tables();
    assert_eq!(table.decide_each(&mut [], || NOW).overall(), None);
}

#[test]
#[ignore = "takes seconds"]
fn all_buckets_or_none_are_charged_while_the_table_grows() {
    const KEYS: u64 = 3_000;
    let (table, user, all) = tables();
    // Each user may use at most 100 permits, and each group of 100 users at most 1,000 permits.
    let passed: u64 = thread::scope(|scope| {
        let workers: Vec<_> = (0..4)
            .map(|worker: u64| {
                let table = &table;
                let user = &user;
                let all = &all;
                scope.spawn(move || {
                    let mut rng = TestRng(worker);
                    let mut passed = 0;
                    for _ in 0..40_000 {
                        let key = rng.next_u64() % KEYS;
                        // The order of the requests is random.
                        let mut requests =
                            [request(user, key, 3), request(all, key % 30, 3), request(user, key / 2, 1)];
                        let turn = rng.next_u64() % 3;
                        requests.rotate_left(turn as usize);
                        passed += u64::from(
                            table
                                .decide_each(&mut requests.to_vec(), || NOW)
                                .overall()
                                .is_some_and(|decision| decision.allowed),
                        );
                    }
                    passed
                })
            })
            .collect();
        workers.into_iter().map(|worker| worker.join().expect("a worker panicked")).sum()
    });
    let charged: u64 = (0..30).map(|key| 1_000 - remaining(&table, &all, key)).sum();
    assert_eq!(charged, 3 * passed);
    let charged: u64 = (0..KEYS).map(|key| 100 - remaining(&table, &user, key)).sum();
    assert_eq!(charged, 4 * passed);
}

#[test]
fn costs_of_several_requests_for_one_key_add_up() {
    let (table, spec) = table_of(1000, false, Quota::per_hour(10));
    let now = Timestamp::from_millis(1_000);
    let request = |cost| Request { meter: spec.meter(), digest: digest(&spec, 1), cost };
    let impossible = table.decide_each(&mut [request(6), request(6)], || now).overall().expect("two requests");
    assert!(impossible.is_impossible());
    assert!(
        table.decide_each(&mut [request(4), request(4)], || now).overall().is_some_and(|decision| decision.allowed)
    );
    let refused = table.decide_each(&mut [request(2), request(3)], || now).overall().expect("two requests");
    assert_eq!((refused.remaining, refused.retry_after), (2, Some(Duration::from_secs(3 * 360))));
}

#[test]
fn repeated_keys_get_their_decisions_in_order() {
    let (table, user, _) = tables();
    let requests = [1, 1, 2, 1, 5, 2, 9].map(|key| request(&user, key, key));
    let decisions = table.decide_each(&mut requests.to_vec(), || NOW).0;
    assert_eq!(decisions.iter().map(|of| 100 - of.remaining).collect::<Vec<_>>(), [3, 3, 4, 3, 5, 4, 9]);
}

#[test]
fn new_key_may_take_the_seat_of_a_later_key_of_its_call() {
    let (table, user) = table_of(1, false, Quota::per_hour(100));
    for requests in [&[request(&user, 1, 1)][..], &[request(&user, 2, 100), request(&user, 1, 1)]] {
        assert!(table.decide_each(&mut requests.to_vec(), || NOW).0.iter().all(|decision| decision.allowed));
    }
    assert_eq!(table.stats().recycled, 1);
    assert_eq!([1, 2].map(|key| remaining(&table, &user, key)), [98, 0]);
}

#[test]
fn known_keys_are_published_and_become_urgent() {
    let (table, user, all) = tables();
    table.scopes().set_peers(1, 0);
    for (cost, is_urgent) in [(1, false), (2, false), (90, true)] {
        table.decide_each(&mut [request(&all, 0, cost), request(&user, 7, cost)], || NOW);
        assert_eq!(table.is_urgent(), is_urgent);
        let mut unpublished = Vec::new();
        table.drain_dirty(NOW, &mut unpublished);
        assert_eq!(unpublished.iter().map(|of| of.permits).collect::<Vec<_>>(), [cost; 2]);
    }
}
