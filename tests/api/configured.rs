//! The handle for limits that may move.

use std::{
    pin::pin,
    time::{Duration, UNIX_EPOCH},
};

use allocation_counter::measure;
use peerlimit::{
    Clock, Configured, Limiter, ManualClock, OnTimeout, OwnerTimeout, Quota, Reason, Rules, WaitError, config::Config,
};
use peerlimit_testkit::{
    http::now,
    virtual_net::{DELIVERY_TIME, ready_nodes},
};

const QUOTAS: [&str; 4] = ["10/h", "10 per calendar hour", "10 per fixed 1h", "10 per sliding 1h"];

#[test]
fn ordinary_check_of_a_known_key_allocates_nothing() {
    for quota in QUOTAS.map(|text| text.parse::<Quota>().unwrap()) {
        let limiter = Limiter::local_with_clock(quota, ManualClock::new());
        let plain = limiter.configured("").unwrap();
        let paid = Configured::from(limiter.scope("paid", quota.refuse_all()));
        paid.scope().set_rules(Rules::new().plan("pro", quota)).unwrap();
        let check = || {
            let customer = paid.plan("pro").unwrap().starting_at(UNIX_EPOCH).unwrap();
            assert!(now(pin!(plain.check("ann"))).unwrap().allowed);
            assert!(now(pin!(customer.check_n("ann", 2))).unwrap().allowed);
        };
        check();
        assert_eq!(measure(check).count_total, 0, "{quota}");
    }
}

#[tokio::test(start_paused = true)]
async fn converted_handle_keeps_its_plan_and_waits_for_permits() {
    for quota in QUOTAS.map(|text| text.parse::<Quota>().unwrap()) {
        for is_exact in [false, true] {
            let api = Limiter::local_with_clock(quota, Clock::tokio(UNIX_EPOCH)).scope("api", quota.refuse_all());
            api.set_rules(Rules::new().plan("pro", quota)).unwrap();
            let pro = api.plan("pro").unwrap();
            let pro: Configured = if is_exact { pro.exact().into() } else { pro.into() };
            assert_eq!((pro.is_exact(), pro.scope().quota()), (is_exact, quota));
            pro.until_ready_n("ann", 10, Duration::ZERO).await.unwrap();
            let impatient = pro.until_ready_n("ann", 1, Duration::from_secs(1)).await;
            assert!(matches!(impatient, Err(WaitError::TooLong { .. })), "{quota}: {impatient:?}");
            pro.until_ready("ann").await.unwrap();
            assert_eq!((pro.stats().allowed, pro.stats().refused), (2, 1), "{quota}");
        }
    }
}

#[tokio::test]
async fn file_applies_to_a_converted_scope_but_not_to_a_converted_exact() {
    let quota = Quota::per_day(10);
    let node = Limiter::builder(quota).bind(([127, 0, 0, 1], 0).into()).start().await.unwrap();
    let timeout = Duration::from_millis(70);
    let from_scope = Configured::from(node.default_scope().clone());
    let from_exact =
        Configured::from(node.default_scope().exact().timeout(timeout).unwrap().on_timeout(OnTimeout::Fail));
    // A closed node has no owners, so each answer shows the policy.
    node.close().await;
    for (setting, is_allowed) in [("", true), ("exact = { on_timeout = 'refuse' }", false), ("", true)] {
        node.apply(&Config::from_toml(&format!("quota = '10/d'\n{setting}")).unwrap()).unwrap();
        assert_eq!(from_scope.check("ann").await.unwrap().allowed, is_allowed, "{setting}");
        let derived = from_exact.starting_at(UNIX_EPOCH).unwrap();
        assert_eq!(derived.check_n("ann", 2).await, Err(OwnerTimeout { timeout }), "{setting}");
        assert!(matches!(derived.until_ready("ann").await, Err(WaitError::OwnerTimeout { .. })), "{setting}");
    }
}

/// The futures outlive their keys, and the ignored ones cause no warning.
#[tokio::test(start_paused = true)]
#[deny(unused_must_use)]
async fn one_handle_charges_refunds_reserves_and_bans() {
    let nodes = ready_nodes::<3>(|| Limiter::builder(Quota::REFUSE_ALL)).await;
    for kind in ["approximate", "exact", "mostly local"] {
        let limits = nodes.each_ref().map(|node| {
            let scope = node.scope(kind, Quota::per_day(1_000));
            scope.set_rules(Rules::new().longest_ban(Duration::from_hours(1))).unwrap();
            match kind {
                "approximate" => Configured::from(scope),
                "exact" => scope.exact().into(),
                _ => scope.exact().mostly_local().into(),
            }
        });
        // Some of these keys belong to another node.
        for id in 0..6 {
            let key = || format!("user-{id}");
            let left = async || {
                tokio::time::sleep(DELIVERY_TIME).await;
                let peeking = limits[1].peek(key().as_str());
                peeking.await.unwrap().remaining
            };
            limits[0].charge(key(), 300);
            assert_eq!(left().await, 700, "{kind}");
            limits[0].refund(key(), 100);
            assert_eq!(left().await, 800, "{kind}");
            let charging = limits[0].charge(key().as_str(), 50);
            assert_eq!(charging.await.unwrap().remaining, 750, "{kind}");
            let reserving = limits[0].reserve(key().as_str(), 500);
            let (decision, reservation) = tokio::spawn(reserving).await.unwrap().unwrap();
            assert!(decision.allowed, "{kind}");
            reservation.settle(20).await;
            assert_eq!(left().await, 730, "{kind}");
            limits[0].ban(key(), Duration::from_hours(1)).unwrap();
            assert_eq!(left().await, 0, "{kind}");
            assert_eq!(limits[2].check(key()).await.unwrap().reason(), Some(Reason::Banned), "{kind}");
        }
    }
}
