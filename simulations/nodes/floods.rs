//! Floods of new keys beside paying customers and counted logins.
//!
//! Each node has 1 MiB, so a flood or a number of customers stands for 64 times as many under the default settings.

use std::time::Duration;

use peerlimit::{Builder, Configured, Limiter, Quota, Rules, Scope, Window, keys};
use peerlimit_testkit::virtual_net::{lone_node, network};
use tokio::time::sleep;

const MS: fn(u64) -> Duration = Duration::from_millis;
/// The first key of a flood. It is above those of all customers.
const FLOOD: u64 = 1 << 40;

fn builder() -> Builder {
    Limiter::builder(Quota::per_second(100)).max_memory(1 << 20).digest_secret([1; 32])
}

/// Returns a node without peers. Unlike a local limiter, it places its keys by a seed.
async fn lone() -> Limiter {
    let node = lone_node(builder()).await;
    node.ready().await;
    node
}

fn month(permits: u64) -> Quota {
    Quota::per_calendar(permits, Window::Month)
}

/// Calls `request` for 60,000 new keys, in 36 seconds.
async fn flood(mut request: impl FnMut(u64)) {
    for turn in 0..60_000 {
        request(FLOOD + turn);
        if turn % 10 == 0 {
            sleep(MS(6)).await;
        }
    }
}

/// Returns how many of the first `customers` have less than `used`.
fn reset(scope: &Scope, customers: u64, used: u64) -> usize {
    (0..customers).filter(|id| scope.usage(keys::number(*id)).used < used).count()
}

/// The limits of the guide's page on logins.
async fn fail_login(node: Limiter, name: u64, attempts: u64) {
    let limit = |name, permits| Configured::from(node.scope(name, Quota::per_hour(permits)).exact().mostly_local());
    let [networks, pairs, accounts] = [limit("networks", 100), limit("pairs", 5), limit("accounts", 50)];
    let (network, name) = (keys::number(name / 100), keys::number(name));
    let limits = [(&networks, network.clone()), (&pairs, keys::parts([&network, &name])), (&accounts, name)];
    for _ in 0..attempts {
        let _decision = Configured::check_all(&limits).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_logins_reset_no_month() {
    check_months_beside_logins(500_000 / 64, 1).await;
    check_months_beside_logins(200_000 / 64, 2).await;
}

async fn check_months_beside_logins(customers: u64, attempts: u64) {
    let (nodes, _processes) = network().settled_cluster::<3>(builder).await;
    let months = nodes.each_ref().map(|node| node.scope("months", month(1_000)));
    let used = |id| [10, 500, 10, 500, 10, 500, 10, 500, 500, 1_000][id as usize % 10];
    for id in 0..customers {
        months[id as usize % 3].charge(keys::number(id), used(id));
        sleep(MS(id % 2)).await;
    }
    sleep(MS(3_000)).await;
    for turn in 0..1_000_000 / 64 {
        tokio::spawn(fail_login(nodes[turn as usize % 3].clone(), FLOOD + turn, attempts));
        sleep(MS(6)).await;
    }
    sleep(MS(3_000)).await;
    for (node, months) in nodes.iter().zip(months) {
        assert!(node.health().short_of_memory);
        assert_eq!(
            (0..customers).filter(|id| months.usage(keys::number(*id)).used != used(*id)).count(),
            0,
            "{attempts} attempts"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn flood_under_a_free_plan_resets_no_customer_of_a_paid_one() {
    // The flood's keys have used more of their quota than the customers, or less.
    for (free, cost, used) in [(5, 4, 1_000), (1_000, 1, 50_000)] {
        for window in [Window::Day, Window::Month] {
            let (limiter, quota) = (lone().await, |permits| Quota::per_calendar(permits, window));
            let scope = limiter.scope("api", quota(10));
            scope.set_rules(Rules::new().plan("paid", quota(100_000)).plan("free", quota(free))).unwrap();
            let [paid, free] = ["paid", "free"].map(|plan| scope.plan(plan).unwrap());
            (0..1_600).for_each(|id| paid.charge(keys::number(id), used));
            flood(|id| _ = free.check_n(keys::number(id), cost)).await;
            assert_eq!(reset(&paid, 1_600, used), 0, "{window:?}, {cost} for each key of the flood");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn flood_under_the_quota_of_a_scope_resets_no_customer_of_a_plan() {
    let free = lone().await.scope("api", Quota::per_day(5));
    free.set_rules(Rules::new().plan("paid", Quota::per_day(100_000))).unwrap();
    let paid = free.plan("paid").unwrap();
    (0..1_600).for_each(|id| paid.charge(keys::number(id), 1_000));
    flood(|id| _ = free.check_n(keys::number(id), 4)).await;
    assert_eq!(reset(&paid, 1_600, 900), 0);
}

#[tokio::test(start_paused = true)]
async fn new_customers_evict_a_flood_rather_than_other_customers() {
    let limiter = lone().await;
    let (months, logins) = (limiter.scope("months", month(1_000)), limiter.scope("logins", Quota::per_hour(5)));
    (0..7_000).for_each(|id| months.charge(keys::number(id), 10));
    flood(|id| _ = logins.allow(keys::number(id))).await;
    (7_000..7_500).for_each(|id| months.charge(keys::number(id), 10));
    assert_eq!(reset(&months, 7_500, 10), 0);
}

#[tokio::test(start_paused = true)]
async fn flood_in_a_similar_scope_resets_no_customer() {
    for quota in [Quota::per_hour, month] {
        let limiter = lone().await;
        let [paid, free] = [("paid", 100_000), ("free", 10)].map(|(name, permits)| limiter.scope(name, quota(permits)));
        (0..3_000).for_each(|id| paid.charge(keys::number(id), 50_000));
        flood(|id| assert!(free.allow(keys::number(id)))).await;
        assert_eq!(reset(&paid, 3_000, 40_000), 0, "{:?}", quota(1));
    }
}

/// Months go last, but a guesser must not be able to push out their own attempts, by sign-ups or by other logins.
#[tokio::test(start_paused = true)]
async fn flood_resets_no_guesser_and_refuses_no_new_user() {
    let quarter = Duration::from_secs(900);
    let quotas = [(Quota::per_sliding(5, quarter), Rules::new().lockout(quarter)), (Quota::per_hour(5), Rules::new())];
    for (quota, rules) in quotas {
        for (percent_logins, customers) in [(0, 0), (0, 4_000), (50, 0), (50, 4_000), (100, 6_000)] {
            let limiter = lone().await;
            let (logins, signups) = (limiter.scope("logins", quota), limiter.scope("signups", month(100)));
            logins.set_rules(rules.clone()).unwrap();
            let months = limiter.scope("months", month(1_000));
            (0..customers).for_each(|id| months.charge(keys::number(id), 500));
            let passes = |id, attempts| (0..attempts).filter(|_| logins.allow(keys::number(id))).count() as u64;
            let used: Vec<_> = (0..400).map(|id| passes(id, 3 + id % 4)).collect();
            flood(|id| _ = if id * 37 % 100 < percent_logins { &logins } else { &signups }.allow(keys::number(id)))
                .await;

            let case = format!("{quota:?}, {percent_logins} % logins, {customers} customers");
            assert_eq!((1_000..1_200).filter(|id| passes(*id, 1) == 0).count(), 0, "new users under {case}");
            assert_eq!((0..).zip(used).filter(|(id, used)| used + passes(*id, 5) > 5).count(), 0, "{case}");
        }
    }
}
