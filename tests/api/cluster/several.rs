//! `Configured::check_all`: one request under several limits.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use peerlimit::{Configured, Decision, Limiter, ManualClock, OnTimeout, Quota, Reason, Rules, Scope};
use peerlimit_testkit::{
    http::now,
    several::{PATIENT, assert_refunds_outlast_a_drop, cluster, virtual_cluster, wait_for_count},
};

fn exact(scope: &Scope) -> Configured {
    scope.exact().timeout(PATIENT).unwrap().into()
}

fn poll_once<T>(call: &mut (impl Future<Output = T> + Unpin)) -> Poll<T> {
    pin!(call).poll(&mut Context::from_waker(Waker::noop()))
}

/// Decides on a local limiter, which needs no runtime.
fn check_all(limits: &[(&Configured, &str, u64)]) -> Decision {
    now(pin!(Configured::check_all_n(limits))).unwrap()
}

#[tokio::test(start_paused = true)]
async fn request_that_fits_into_its_shares_does_not_wait() {
    let nodes = virtual_cluster().await;
    let [minute, month] = [("minute", 60), ("month", 1_000)]
        .map(|(name, count)| Configured::from(nodes[0].scope(name, Quota::per_day(count)).exact().mostly_local()));
    let ordinary = Configured::from(nodes[0].scope("ordinary", Quota::per_day(100)));
    for key in (0..20_u8).map(|number| [number]) {
        let decision = now(pin!(Configured::check_all(&[(&month, key), (&minute, key), (&ordinary, key)]))).unwrap();
        assert_eq!((decision.allowed, decision.policy, decision.remaining), (true, "minute", 59));
    }
}

#[test]
fn ordinary_scopes_of_one_limiter_report_the_longest_wait_and_others_the_first_refusal() {
    let limiter = Limiter::local_with_clock(Quota::per_second(1), ManualClock::new());
    let scopes = [limiter.scope("minute", Quota::per_minute(1)), limiter.scope("day", Quota::per_day(1))];
    let [minute, day] = scopes.clone().map(Configured::from);
    assert!(check_all(&[(&minute, "ann", 1), (&day, "ann", 1)]).allowed);
    let together = check_all(&[(&minute, "ann", 1), (&day, "ann", 1)]);
    assert_eq!((together.policy, together), ("day", limiter.check_all(&[(&scopes[0], "ann"), (&scopes[1], "ann")])));
    assert_eq!(check_all(&[(&minute, "ann", 1), (&exact(&scopes[1]), "ann", 1)]).policy, "minute");

    let of_other_limiter = Configured::from(Limiter::local(Quota::per_day(5)).default_scope().clone());
    assert_eq!(check_all(&[(&of_other_limiter, "ann", 2), (&day, "ann", 1)]).policy, "day");
    assert_eq!(of_other_limiter.scope().usage("ann").used, 0);
    assert!(check_all(&[]).allowed);
}

#[test]
fn each_kind_of_limit_charges_its_cost_and_reports_its_wait() {
    let limiter = Limiter::local_with_clock(Quota::per_hour(10), ManualClock::new());
    let scope = limiter.default_scope();
    let other = Configured::from(limiter.scope("other", Quota::per_hour(100)));
    for (key, limit) in [("ordinary", scope.clone().into()), ("exact", exact(scope))] {
        assert_eq!(check_all(&[(&other, key, 2), (&limit, key, 7)]).remaining, 3, "{key}");
        let refusal = check_all(&[(&other, key, 2), (&limit, key, 10)]);
        assert_eq!(refusal.retry_after, Some(Duration::from_secs(7 * 360)), "{key}");
        assert_eq!(other.scope().usage(key).used, 2, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn refund_frees_no_permits_of_the_next_window() {
    let nodes = virtual_cluster().await;
    let [slow, ..] = nodes.each_ref().map(|node| exact(node.default_scope()));
    let clock = ManualClock::new();
    let limiter = Limiter::local_with_clock("60 per calendar minute".parse().unwrap(), clock.clone());
    let minute = exact(limiter.default_scope());
    for ending in ["refusal", "drop"] {
        let limits = [(&minute, ending, 5), (&slow, ending, 2)];
        let mut call = Box::pin(Configured::check_all_n(&limits));
        assert!(poll_once(&mut call).is_pending());
        assert_eq!(limiter.usage(ending).used, 5);
        clock.advance(Duration::from_secs(60));
        limiter.charge(ending, 9);
        match ending {
            "refusal" => assert!(!call.await.unwrap().allowed),
            _ => drop(call),
        }
        assert_eq!(limiter.usage(ending).used, 9, "{ending}");
    }
}

#[test]
fn shadow_limit_refuses_nothing_and_counts_only_requests_that_pass() {
    let limiter = Limiter::local_with_clock(Quota::per_day(3), ManualClock::new());
    let trial = limiter.scope("trial", Quota::per_day(2));
    trial.set_shadow(true);
    let limits = [(&exact(&trial), "ann", 1), (&exact(limiter.default_scope()), "ann", 1)];
    let decisions = [(); 4].map(|()| check_all(&limits)).map(|it| (it.allowed, it.shadowed, it.policy));
    assert_eq!(decisions, [(true, false, ""), (true, false, ""), (true, true, "trial"), (false, false, "")]);
    assert_eq!(trial.usage("ann").used, 3);
}

#[test]
fn exempt_key_gets_no_refund_and_blocked_key_pays_nothing() {
    let limiter = Limiter::local_with_clock(Quota::per_day(9), ManualClock::new());
    let [small, blocking] = ["small", "blocking"].map(|name| limiter.scope(name, Quota::per_day(3)));
    small.charge("ann", 2);
    small.exempt("ann");
    blocking.block("ann");
    let limits = [&small, limiter.default_scope(), &blocking].map(exact);
    let limits = limits.each_ref().map(|limit| (limit, "ann", 1));
    assert_eq!(check_all(&limits).reason(), Some(Reason::Blocked));
    assert_eq!((small.usage("ann").used, limiter.usage("ann").used), (2, 0));
    let admission = check_all(&limits[..2]);
    assert_eq!((admission.exempt, admission.remaining), (false, 8));
}

#[tokio::test(start_paused = true)]
async fn only_requests_that_pass_all_limits_start_a_lockout() {
    let nodes = virtual_cluster().await;
    // A strict request waits for its owner, or for the hand-over on this node.
    let slow = Configured::from(nodes[0].scope("slow", Quota::per_day(9)).exact().on_timeout(OnTimeout::Fail));
    let local = Limiter::local_with_clock(Quota::per_day(9), ManualClock::new());
    let other = exact(local.default_scope());
    for quota in ["2 per 30d", "2 per calendar month", "2 per fixed 30d", "2 per sliding 30d"] {
        let scope = local.scope(quota, quota.parse().unwrap());
        scope.set_rules(Rules::new().lockout(PATIENT)).unwrap();
        let guarded = exact(&scope);
        let limits = [(&guarded, quota, 2), (&slow, quota, 1)];
        let mut in_progress = Box::pin(Configured::check_all_n(&limits));
        assert!(poll_once(&mut in_progress).is_pending());
        let request = || check_all(&[(&other, quota, 1), (&guarded, quota, 1)]).reason();
        assert_eq!(request(), Some(Reason::OverQuota), "{quota}");
        drop(in_progress);
        assert_eq!([(); 3].map(|()| request()), [None, None, Some(Reason::Banned)], "{quota}");
    }
}

#[tokio::test]
async fn future_that_is_dropped_outside_of_its_runtime_refunds() {
    let nodes = cluster().await;
    let [first, second] =
        ["first", "second"].map(|name| nodes.each_ref().map(|node| exact(&node.scope(name, Quota::per_day(9)))));
    let limits = [(&first[0], "ann"), (&second[0], "ann")];
    let mut call = Box::pin(Configured::check_all(&limits));
    while poll_once(&mut call).is_pending() && first[0].stats().allowed == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!((first[0].stats().allowed, second[0].stats().allowed), (1, 0));
    std::thread::scope(|scope| _ = scope.spawn(move || drop(call)));
    wait_for_count(&first[0], "ann", 0).await;
}

#[tokio::test(start_paused = true)]
async fn future_that_is_dropped_during_its_refunds_completes_them() {
    let nodes = virtual_cluster().await;
    for quota in peerlimit_testkit::several::lasting_quotas(9) {
        let [limits, ..] =
            nodes.each_ref().map(|node| [0, 1].map(|at| exact(&node.scope(&format!("{quota} {at}"), quota))));
        assert_refunds_outlast_a_drop(&limits).await;
    }
}
