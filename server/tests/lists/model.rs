//! Lists of all kinds of limits, in one process.

use std::time::Duration;

use peerlimit::{Limiter, Quota};
use peerlimit_server::{
    decide::{Counting, Decider},
    proto::Descriptor,
};
use proptest::{collection::vec, prelude::*, sample::select};

use super::{file, item, long};
use crate::{
    colleagues::{admits, load},
    decisions::{Rig, SETTINGS},
    support::descriptor,
};

const KINDS: [&str; 4] =
    ["", "window: fixed, unit_multiplier: 2,", "window: sliding, unit_multiplier: 10,", "unit_multiplier: 2,"];
const UNITS: [&str; 5] = ["second", "minute", "hour", "day", "week"];
const COUNTINGS: [Counting; 3] = [Counting::Every, Counting::AdmittedOrOver, Counting::Admitted];

/// A limit and its count. While the clock stands still, each kind of limit is a plain counter.
#[derive(Clone, Debug)]
struct Counter {
    fields: String,
    size: u64,
    has_debt: bool,
    used: u64,
}

fn counter() -> impl Strategy<Value = Counter> {
    let exactness = select(vec!["false", "true", "mostly_local"]);
    (select(KINDS.to_vec()), exactness, 1..30_u64, prop::bool::weighted(0.3)).prop_map(
        |(kind, exact, size, has_debt)| {
            let fields = format!("{kind} requests_per_unit: {size}, exact: {exact}, debt: {has_debt}");
            Counter { fields, size, has_debt, used: 0 }
        },
    )
}

/// Counts a request as the manual describes it, and returns whether it fits all limits.
fn spend(counters: &mut [Counter], cost: u64, counting: Counting) -> bool {
    let fits = |counter: &Counter| counter.used + cost.max(1) <= counter.size;
    let passes = counters.iter().all(fits);
    for counter in counters {
        if passes || (counter.has_debt && counting != Counting::Admitted) {
            counter.used += cost;
        } else if !fits(counter) && counting != Counting::Admitted {
            counter.used = counter.used.max(counter.size);
        }
    }
    passes
}

async fn follows_the_model(mut counters: Vec<Counter>, steps: Vec<(u64, bool)>, counting: Counting, is_shadow: bool) {
    let limits: Vec<_> =
        counters.iter().zip(UNITS).map(|(it, unit)| format!("{{unit: {unit}, {}}}", it.fields)).collect();
    let rig = Rig { counting, ..Rig::new(&[item(&format!("key: k, shadow_mode: {is_shadow}"), &limits)]) };
    for (cost, wants_refund) in steps {
        // The model knows neither the bound of a debt, nor a surplus of refunds.
        let is_refund = wants_refund && counters.iter().all(|it| (cost..=it.size).contains(&it.used));
        let request = Descriptor { hits_addend: Some(cost), is_negative_hits: is_refund, ..descriptor("k=v") };
        let verdict = rig.try_decide(&[request], 1).await.unwrap();
        let fits = is_refund || spend(&mut counters, cost, counting);
        for counter in counters.iter_mut().filter(|_| is_refund) {
            counter.used -= cost;
        }
        let expected: Vec<_> = counters.iter().map(|it| it.size.saturating_sub(it.used)).collect();
        let mut counts = rig.decider.counts_of("d", &descriptor("k=v")).await.unwrap();
        counts.sort_by_key(|count| count.limit().unit.seconds());
        let left: Vec<_> = counts.iter().map(|count| count.local_usage().remaining).collect();
        assert_eq!((verdict.allowed, &left), (fits || is_shadow, &expected));

        let [status] = verdict.strictest().collect::<Vec<_>>()[..] else { panic!("{verdict:?}") };
        let decision = status.decision.unwrap();
        assert_eq!(decision.allowed, fits);
        assert!(!fits || Some(&decision.remaining) == expected.iter().min(), "{verdict:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_list_counts_like_the_model(
        counters in vec(counter(), 2..=5),
        steps in vec((0..8_u64, prop::bool::weighted(0.3)), 1..20),
        counting in select(COUNTINGS.to_vec()),
        is_shadow in prop::bool::weighted(0.3),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(follows_the_model(counters, steps, counting, is_shadow));
    }
}

#[tokio::test]
async fn a_client_gets_its_whole_day_whether_or_not_it_waits() {
    for kind in KINDS {
        for counting in COUNTINGS {
            let limits =
                [format!("{{{kind} unit: second, requests_per_unit: 3}}"), "{unit: day, requests_per_unit: 20}".into()];
            let rig = Rig { counting, ..Rig::new(&[item("key: k", &limits)]) };
            let mut admitted = 0;
            for _ in 0..8 {
                for _ in 0..30 {
                    admitted += u32::from(rig.decide("k=greedy", 1).await.allowed);
                }
                assert!(admitted == 20 || admitted % 3 == 0);
                rig.advance(20);
            }
            assert_eq!(admitted, 20, "{kind} {counting:?}");

            // The last wait ends with the day.
            for number in 0..21 {
                let verdict = rig.decide("k=obedient", 1).await;
                assert!(number != 20 || !verdict.allowed);
                if !verdict.allowed {
                    let wait = verdict.strictest().next().unwrap().until_reset().unwrap();
                    assert_eq!((Some(wait), wait > Duration::from_secs(20)), (verdict.retry_after(), number == 20));
                    rig.clock.advance(wait);
                    assert!(rig.decide("k=obedient", 1).await.allowed, "{kind} {counting:?} {number}");
                }
            }
        }
    }
}

/// The clock is real, so that the bucket can refill while a request is being decided.
#[tokio::test]
async fn a_bucket_that_refills_during_a_refusal_admits_nothing_uncounted() {
    let bucket = "{unit: second, requests_per_unit: 5000, burst: 1}".to_owned();
    let server = Decider::new(Limiter::local(Quota::per_second(1)), SETTINGS).unwrap();
    load(&server, &file(&[item("key: k", &[bucket, long(1_000_000, "exact: true")])]));
    let mut admitted = 0;
    for counting in COUNTINGS {
        for _ in 0..1_000 {
            admitted += u64::from(admits(&server, "k=v", counting).await);
        }
    }
    let year = server.count_of("d", &descriptor("k=v")).await.unwrap().unwrap();
    assert_eq!(year.local_usage().used, admitted);
}
