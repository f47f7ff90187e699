//! Tests of what starts a lockout, and of what lifting a ban does to the key's count.

use std::time::Duration;

use peerlimit::{Limiter, ManualClock, Quota, Reason, Rules, Scope, StaticDiscoverer};

use crate::{ports::free_port, wait_async::eventually};

const HOUR: Duration = Duration::from_secs(60 * 60);
/// A quota too slow to refill a permit during a test.
const QUOTA: Quota = Quota::per_day(5);

fn logins(limiter: &Limiter) -> Scope {
    let scope = limiter.scope("logins", QUOTA);
    scope.set_rules(Rules::new().lockout(HOUR).longest_ban(Rules::MAX_BAN)).unwrap();
    scope
}

fn local() -> Scope {
    logins(&Limiter::local_with_clock(QUOTA, ManualClock::new()))
}

/// Starts three nodes, and waits until they form a cluster.
async fn cluster() -> [Limiter; 3] {
    let start = async |seed: Option<&Limiter>| {
        let seeds = StaticDiscoverer::new(seed.and_then(Limiter::local_addr).map(|addr| addr.to_string()));
        Limiter::builder(QUOTA).bind(([127, 0, 0, 1], free_port()).into()).discover(seeds).start().await.unwrap()
    };
    let first = start(None).await;
    let nodes = [start(Some(&first)).await, start(Some(&first)).await, first];
    eventually("all nodes see each other", || nodes.iter().all(|node| node.members().len() == 3)).await;
    for node in &nodes {
        node.ready().await;
    }
    nodes
}

fn lock_out(scope: &Scope, key: &str) {
    assert!(scope.check_n(key, 5).allowed);
    assert_eq!(scope.check(key).reason(), Some(Reason::Banned));
}

#[test]
fn lifting_a_manual_ban_keeps_the_count() {
    let millis = Duration::from_millis;
    for length in [millis(1), millis(2), HOUR - millis(1), HOUR, Rules::MAX_BAN] {
        for used in [3, 5] {
            let scope = local();
            assert!(scope.check_n("ann", used).allowed);
            scope.ban("ann", length).unwrap();
            assert_eq!(scope.peek("ann").retry_after, Some(length));
            scope.unban("ann").unwrap();
            assert_eq!(scope.peek("ann").remaining, 5 - used, "a ban of {length:?}");
        }
    }
}

#[test]
fn lifting_a_lockout_resets_the_key_after_a_change_of_rules() {
    for lockout in [HOUR, HOUR + Duration::from_millis(1), Rules::MAX_BAN] {
        let scope = local();
        scope.set_rules(Rules::new().lockout(lockout)).unwrap();
        lock_out(&scope, "ann");
        scope.set_rules(Rules::new().lockout(HOUR / 2).longest_ban(Rules::MAX_BAN)).unwrap();
        scope.unban("ann").unwrap();
        assert_eq!(scope.peek("ann").remaining, 5, "a lockout of {lockout:?}");
    }
}

#[test]
fn ban_that_ends_last_decides_whether_unban_resets() {
    for (length, remaining) in [(HOUR / 2, 5), (HOUR * 2, 0)] {
        let scope = local();
        lock_out(&scope, "ann");
        scope.ban("ann", length).unwrap();
        scope.unban("ann").unwrap();
        assert_eq!(scope.peek("ann").remaining, remaining, "a ban of {length:?}");
    }
}

#[test]
fn cause_of_a_ban_survives_a_snapshot() {
    let limiter = Limiter::local(QUOTA);
    let scope = logins(&limiter);
    lock_out(&scope, "locked");
    assert!(scope.check_n("banned", 4).allowed);
    scope.ban("banned", HOUR).unwrap();
    let restored = logins(&Limiter::builder(QUOTA).restore(limiter.snapshot()).start_local().unwrap());
    for (key, remaining) in [("locked", 5), ("banned", 1)] {
        assert_eq!(restored.peek(key).reason(), Some(Reason::Banned));
        restored.unban(key).unwrap();
        assert_eq!(restored.peek(key).remaining, remaining, "{key}");
    }
}

#[tokio::test]
async fn another_node_lifts_each_ban_according_to_its_cause() {
    let scopes = cluster().await.each_ref().map(logins);
    let all_have = |key, remaining| {
        let has = |scope: &Scope| scope.peek(key).remaining == remaining && scope.peek_n(key, 0).allowed;
        scopes.iter().all(has)
    };
    for key in ["locked", "banned"] {
        assert!(scopes[0].check_n(key, 4).allowed);
        eventually("all nodes have the count", || all_have(key, 1)).await;
    }
    assert_eq!(scopes[0].check_n("locked", 2).reason(), Some(Reason::Banned));
    scopes[1].ban("banned", HOUR).unwrap();
    for (key, remaining) in [("locked", 5), ("banned", 1)] {
        let is_banned = |scope: &Scope| scope.peek(key).reason() == Some(Reason::Banned);
        eventually("all nodes have the ban", || scopes.iter().all(is_banned)).await;
        scopes[2].unban(key).unwrap();
        assert_eq!(scopes[2].peek(key).remaining, remaining, "{key}");
        eventually("all nodes have lifted the ban", || all_have(key, remaining)).await;
    }
}
