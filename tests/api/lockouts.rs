//! Tests of what starts a lockout, and of what lifting a ban does to the key's count.

use std::time::Duration;

use peerlimit::{
    DynRateLimiter, Limiter, ManualClock, OnTimeout, Quota, RateLimiter, Reason, Reservation, Rules, Scope, Window,
};
use peerlimit_testkit::virtual_net::{DELIVERY_TIME, TIMEOUT, delivered, lone_node, ready_nodes};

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
    ready_nodes(|| Limiter::builder(QUOTA)).await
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

#[tokio::test(start_paused = true)]
async fn another_node_lifts_each_ban_according_to_its_cause() {
    let scopes = cluster().await.each_ref().map(logins);
    let all_have = |key, remaining| {
        let has = |scope: &Scope| scope.peek(key).remaining == remaining && scope.peek_n(key, 0).allowed;
        scopes.iter().all(has)
    };
    for key in ["locked", "banned"] {
        assert!(scopes[0].check_n(key, 4).allowed);
        delivered("all nodes have the count", || all_have(key, 1)).await;
    }
    assert_eq!(scopes[0].check_n("locked", 2).reason(), Some(Reason::Banned));
    scopes[1].ban("banned", HOUR).unwrap();
    for (key, remaining) in [("locked", 5), ("banned", 1)] {
        let is_banned = |scope: &Scope| scope.peek(key).reason() == Some(Reason::Banned);
        delivered("all nodes have the ban", || scopes.iter().all(is_banned)).await;
        scopes[2].unban(key).unwrap();
        assert_eq!(scopes[2].peek(key).remaining, remaining, "{key}");
        delivered("all nodes have lifted the ban", || all_have(key, remaining)).await;
    }
}

/// Reserves one permit, and returns why that was refused.
async fn refusal(limiter: &(impl RateLimiter + Clone + Send + Sync + 'static)) -> Option<Reason> {
    limiter.reserve(b"ann", 1).await.unwrap().0.reason()
}

/// Reserves all five permits, in turn from each limiter.
async fn reserve_all<L: RateLimiter + Clone + Send + Sync + 'static>(limiters: &[L]) -> Vec<Reservation> {
    let mut open = Vec::new();
    for limiter in limiters.iter().cycle().take(5) {
        let (decision, reservation) = limiter.reserve(b"ann", 1).await.unwrap();
        assert!(decision.allowed);
        open.push(reservation);
    }
    open
}

async fn assert_only_settled_permits_ban<L: RateLimiter + Clone + Send + Sync + 'static>(scope: &Scope, limiter: L) {
    let limiters = [limiter];
    // The second round shows that lifting the lockout has forgotten the settled permits.
    for _round in 0..2 {
        let open = reserve_all(&limiters).await;
        assert_eq!(refusal(&limiters[0]).await, Some(Reason::OverQuota));
        for reservation in open {
            reservation.settle(0).await;
        }
        // A dropped reservation costs its estimate.
        for reservation in reserve_all(&limiters).await {
            assert_eq!(refusal(&limiters[0]).await, Some(Reason::OverQuota));
            drop(reservation);
        }
        assert_eq!(refusal(&limiters[0]).await, Some(Reason::Banned));
        scope.unban("ann").unwrap();
    }
}

#[tokio::test]
async fn open_reservations_start_no_ban_and_settled_ones_do() {
    for quota in [QUOTA, Quota::per_calendar(5, Window::Month)] {
        let scopes = [(); 5].map(|()| local());
        scopes[..4].iter().for_each(|scope| scope.set_quota(quota));
        assert_only_settled_permits_ban(&scopes[0], scopes[0].clone()).await;
        assert_only_settled_permits_ban(&scopes[1], scopes[1].exact()).await;
        assert_only_settled_permits_ban(&scopes[2], DynRateLimiter::new(scopes[2].clone())).await;
        {
            let both =
                peerlimit::stores::failover::Failover::new(scopes[3].clone(), Limiter::local(Quota::per_day(99)));
            assert_only_settled_permits_ban(&scopes[3], both).await;
        }
        scopes[4].set_quota(Quota::per_day(1));
        scopes[4].set_rules(Rules::new().lockout(HOUR).quota_for("ann", quota)).unwrap();
        assert_only_settled_permits_ban(&scopes[4], scopes[4].clone()).await;
    }
}

#[tokio::test]
async fn final_cost_counts_towards_a_lockout_until_a_reset() {
    let scope = local();
    scope.reserve(b"ann", 1).await.unwrap().1.settle(5).await;
    scope.reset("ann");
    let (_, reservation) = scope.reserve(b"ann", 5).await.unwrap();
    assert_eq!(refusal(&scope).await, Some(Reason::OverQuota));
    reservation.settle(1).await;
    scope.reserve(b"ann", 1).await.unwrap().1.settle(4).await;
    assert_eq!(refusal(&scope).await, Some(Reason::Banned));
}

/// The last limiter has none of the open reservations.
async fn assert_cluster_bans_by_settled_permits<L>(scopes: &[Scope; 3], limiters: [L; 3])
where
    L: RateLimiter + Clone + Send + Sync + 'static,
{
    let open = reserve_all(&limiters[..2]).await;
    delivered("all nodes have the count", || scopes.iter().all(|scope| !scope.peek("ann").allowed)).await;
    assert_eq!(refusal(&limiters[2]).await, Some(Reason::OverQuota));
    drop(open);
    let ban = async {
        while refusal(&limiters[2]).await != Some(Reason::Banned) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DELIVERY_TIME, ban).await.expect("the settled permits reach the third node");
}

#[tokio::test(start_paused = true)]
async fn reservations_on_other_nodes_ban_only_once_settled() {
    let scopes = cluster().await.each_ref().map(logins);
    assert_cluster_bans_by_settled_permits(&scopes, scopes.clone()).await;
    let scopes = cluster().await.each_ref().map(logins);
    let exact = |scope: &Scope| scope.exact().timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Fail);
    assert_cluster_bans_by_settled_permits(&scopes, scopes.each_ref().map(exact)).await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_the_quota_has_a_margin_in_a_cluster() {
    let nodes = cluster().await;
    let scope = logins(&nodes[0]);
    scope.set_quota(Quota::per_sliding(5, HOUR * 24));
    lock_out(&scope, "ann");
    let reported = scope.check("ann").retry_after.unwrap();
    assert!(reported > scope.usage("ann").reset_after + Duration::from_millis(900), "{reported:?}");
}

#[test]
fn admissions_beside_a_lockout_obey_the_other_controls() {
    let scope = local();
    scope.block("blocked");
    scope.ban("banned", HOUR).unwrap();
    assert!(!scope.allow("blocked") && !scope.allow("banned"));
    scope.track_top_keys(4);
    assert!(scope.allow("ann"));
    assert_eq!(scope.top_keys(4).len(), 1);
}

const SECOND: Duration = Duration::from_secs(1);
/// With five permits, none of which returns within hours after 1 January, 00:00.
const KINDS: [&str; 4] = ["5 per 30d", "5 per calendar month", "5 per fixed 365d", "5 per sliding 30d"];

/// Returns a scope without rules, and its clock.
fn of_kind(quota: &str) -> (Scope, ManualClock) {
    let clock = ManualClock::new();
    clock.set_date(std::time::UNIX_EPOCH + Duration::from_secs(1_798_761_600));
    (Limiter::local_with_clock(QUOTA, clock.clone()).scope("logins", quota.parse().unwrap()), clock)
}

/// Returns the wait of a reservation that the quota refuses.
async fn wait_of(limiter: &(impl RateLimiter + Clone + Send + Sync + 'static), key: &str) -> Duration {
    let (refusal, _) = limiter.reserve(key.as_bytes(), 1).await.unwrap();
    assert_eq!(refusal.reason(), Some(Reason::OverQuota));
    refusal.retry_after.unwrap()
}

#[tokio::test]
async fn request_that_only_open_reservations_keep_out_waits_a_second() {
    for quota in KINDS {
        let (scope, clock) = of_kind(quota);
        scope.set_rules(Rules::new().lockout(HOUR)).unwrap();
        // Another key's count does not matter.
        assert!(scope.check_n("bob", 5).allowed);
        let open = reserve_all(std::slice::from_ref(&scope)).await;
        assert_eq!(wait_of(&scope, "ann").await, SECOND, "{quota}");
        for (reservation, cost) in open.into_iter().zip([1, 1, 0, 0, 0]) {
            reservation.settle(cost).await;
        }
        clock.advance(SECOND);
        let (admission, open) = scope.exact().reserve(b"ann", 3).await.unwrap();
        assert!(admission.allowed, "{quota}");
        assert_eq!(wait_of(&scope.exact(), "ann").await, SECOND, "{quota}");
        drop(open);
        assert_eq!(refusal(&scope).await, Some(Reason::Banned), "{quota}");
    }
}

#[tokio::test]
async fn key_that_other_calls_have_spent_keeps_its_wait() {
    for (quota, is_spent_before_the_rule) in KINDS.into_iter().flat_map(|quota| [(quota, false), (quota, true)]) {
        let (scope, _) = of_kind(quota);
        let lockout = || Rules::new().lockout(HOUR);
        scope.set_rules(if is_spent_before_the_rule { Rules::new() } else { lockout() }).unwrap();
        scope.reserve(b"refunded", 5).await.unwrap().1.settle(0).await;
        scope.reserve(b"settled", 3).await.unwrap().1.settle(3).await;
        assert!(scope.check_n("checked", 5).allowed && scope.check_n("refunded", 5).allowed);
        scope.charge("charged", 5);
        scope.charge("settled", 2);
        scope.set_rules(lockout()).unwrap();
        // The refund of this reservation would not pay the debt.
        let _open = scope.reserve(b"in debt", 5).await.unwrap();
        scope.charge("in debt", 5);
        for key in ["checked", "charged", "refunded", "settled", "in debt"] {
            assert_eq!(Some(wait_of(&scope, key).await), scope.peek(key).retry_after, "{quota}, {key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_cluster_only_open_reservations_shorten_the_wait() {
    let scopes = cluster().await.each_ref().map(logins);
    let exact = |scope: &Scope| scope.exact().timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Fail);
    let limiters = scopes.each_ref().map(exact);
    let _open = reserve_all(&limiters[..2]).await;
    assert_eq!(wait_of(&limiters[2], "ann").await, SECOND);

    assert!(limiters[2].check_n("checked", 5).await.unwrap().allowed);
    let _state = limiters[2].charge(b"charged", 5).await.unwrap();
    assert!(scopes[2].check_n("checked here", 5).allowed);
    scopes[2].charge("charged here", 5);
    for key in ["checked", "charged"] {
        assert!(wait_of(&limiters[2], key).await > HOUR, "{key}");
        assert!(wait_of(&scopes[2], &format!("{key} here")).await > HOUR, "{key}");
    }
}

/// Makes a request that turns out to be a failure, and returns the reason for its refusal.
async fn fail(scope: &Scope, key: &[u8], cost: u64, is_refundable: bool) -> Option<Reason> {
    if !is_refundable {
        return scope.check_n(key, cost).reason();
    }
    let (decision, reservation) = scope.reserve(key, cost).await.unwrap();
    reservation.settle(cost).await;
    decision.reason()
}

#[tokio::test(start_paused = true)]
#[ignore = "a flood"]
async fn flood_of_other_keys_bans_no_key_that_has_never_failed() {
    for quota in ["5 per 1h", "5 per fixed 1h", "5 per sliding 1h"] {
        for is_refundable in [false, true] {
            let limiter = lone_node(Limiter::builder(QUOTA).max_memory(1 << 20)).await;
            let scope = logins(&limiter);
            scope.set_quota(quota.parse().unwrap());
            assert_eq!(fail(&scope, b"guesser", 5, is_refundable).await, None);
            let mut refused = 0;
            // Each key comes only once, so only the permits of other keys can keep it out.
            for key in 0..30_000_u32 {
                let reason = fail(&scope, &key.to_le_bytes(), 5, is_refundable).await;
                assert_ne!(reason, Some(Reason::Banned), "{quota}, key {key}");
                refused += u32::from(reason.is_some());
            }
            assert!(refused > 1_000, "{quota}: the flood has not spent the shared buckets");
            assert_eq!(fail(&scope, b"guesser", 1, is_refundable).await, Some(Reason::Banned), "{quota}");
        }
    }
}
