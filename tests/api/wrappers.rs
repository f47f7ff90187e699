//! A wrapper around a limiter counts like the limiter itself.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, UNIX_EPOCH},
};

use peerlimit::{
    Answer, Call, Decider, Decision, DynRateLimiter, Limiter, ManualClock, OnTimeout, Policy, Quota, RateLimiter,
    Reason, Reservation, Rules, Scope, Window,
    http::{ByResponse, HeaderStyle, Limit, RateLimitLayer, key},
    stores::failover::Failover,
};
use peerlimit_testkit::{
    http::{Store, behind, request, send},
    virtual_net::network,
};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// A wrapper that changes each call in place.
#[derive(Clone)]
struct Forwarding<L>(L);

impl<L: Decider> Decider for Forwarding<L> {
    type Error = L::Error;
    type Deciding = L::Deciding;

    fn answer(&self, key: &[u8], call: Call) -> L::Deciding {
        self.0.answer(key, call.with_permits(call.permits))
    }

    fn answer_now(&self, key: &[u8], call: Call) -> Option<Result<Decision, L::Error>> {
        self.0.answer_now(key, call.with_permits(call.permits))
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

/// A wrapper that never answers immediately, and calls its limiter only when its future is polled.
#[derive(Clone)]
struct Awaiting<L>(L);

impl<L: Decider + Clone + Send + 'static> Decider for Awaiting<L> {
    type Error = L::Error;
    type Deciding = Answer<L::Error>;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        let (limiter, key) = (self.0.clone(), key.to_vec());
        Box::pin(async move { limiter.answer(&key, call).await })
    }

    fn answer_now(&self, _: &[u8], _: Call) -> Option<Result<Decision, L::Error>> {
        None
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

#[derive(Clone, Copy, Debug)]
enum Wrapper {
    None,
    Forwarding,
    Awaiting,
    Failover,
}

impl Wrapper {
    const ALL: [Self; 4] = [Self::None, Self::Forwarding, Self::Awaiting, Self::Failover];

    fn around<L: RateLimiter + Clone + Send + Sync + 'static>(self, limiter: L) -> DynRateLimiter {
        match self {
            Self::None => DynRateLimiter::new(limiter),
            Self::Forwarding => DynRateLimiter::new(Forwarding(limiter)),
            Self::Awaiting => DynRateLimiter::new(Awaiting(limiter)),
            Self::Failover => {
                let fallback = Limiter::local(Quota::per_day(1_000_000));
                DynRateLimiter::new(Failover::builder(limiter, fallback).timeout(5 * SECOND).build().unwrap())
            }
        }
    }
}

/// Returns a scope whose clock stands ten seconds before February 2027.
fn scope(quota: Quota, rules: Rules) -> (Scope, ManualClock) {
    let clock = ManualClock::new();
    clock.set_date(UNIX_EPOCH + Duration::from_secs(1_801_440_000 - 10));
    let scope = Limiter::local_with_clock(quota, clock.clone()).scope("api", quota);
    scope.set_rules(rules).unwrap();
    (scope, clock)
}

/// Sends a wrong password each second for ten minutes. Returns the guesses that passed, and the requests in the stats.
async fn guess(wrapper: Wrapper, rules: Rules) -> (usize, u64) {
    let (logins, clock) = scope(Quota::per_minute(5), rules);
    let layer = RateLimitLayer::new(wrapper.around(logins.clone()), key::same());
    let (service, handler) = behind(&layer.by_response(ByResponse::count_failures()));
    for _ in 0..600 {
        send(&service, request(&[("x-status", "401")])).await;
        clock.advance(SECOND);
    }
    let stats = logins.stats();
    (handler.calls(), stats.allowed + stats.refused)
}

#[tokio::test(start_paused = true)]
async fn wrong_passwords_start_a_lockout_and_count_once_in_the_stats() {
    for wrapper in Wrapper::ALL {
        assert_eq!(guess(wrapper, Rules::new().lockout(900 * SECOND)).await.0, 5, "{wrapper:?}");
        assert_eq!(guess(wrapper, Rules::new()).await, (54, 600), "{wrapper:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_settlement_refunds_nothing_of_the_next_month() {
    for wrapper in Wrapper::ALL {
        let (month, clock) = scope(Quota::per_calendar(1_000, Window::Month), Rules::new());
        let (_, of_january) = wrapper.around(month.clone()).reserve(b"ann", 500).await.unwrap();
        clock.advance(20 * SECOND);
        assert!(month.check_n("ann", 300).allowed);
        of_january.settle(100).await;
        assert_eq!(month.usage("ann").used, 300, "{wrapper:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_beside_an_open_reservation_starts_no_ban() {
    for wrapper in Wrapper::ALL {
        let (tokens, _clock) = scope(Quota::per_day(500), Rules::new().lockout(900 * SECOND));
        let limiter = wrapper.around(tokens.clone());
        let (_, open) = limiter.reserve(b"ann", 500).await.unwrap();
        assert_eq!(limiter.reserve(b"ann", 500).await.unwrap().0.reason(), Some(Reason::OverQuota), "{wrapper:?}");
        open.settle(1).await;
        assert_eq!(tokens.peek("ann").remaining, 499, "{wrapper:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn header_describes_the_enforced_limit_beside_a_shadow_limit() {
    for wrapper in Wrapper::ALL {
        let [enforced, soft] = [100, 2].map(|count| scope(Quota::per_day(count), Rules::new()).0);
        soft.set_shadow(true);
        let [enforced, soft] = [enforced, soft].map(|scope| Limit::new(wrapper.around(scope), key::same()));
        let (service, _) = behind(&RateLimitLayer::limits(enforced.and(soft)).headers([HeaderStyle::XRateLimit]));
        assert_eq!(send(&service, request(&[])).await.field("x-ratelimit-remaining"), "99", "{wrapper:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn settlement_counts_while_the_owner_is_cut_off() {
    for wrapper in Wrapper::ALL {
        let net = network();
        let (nodes, hosts) = net.cluster::<2>(|| Limiter::builder(Quota::REFUSE_ALL)).await;
        let year = Quota::per_calendar(1_000, Window::Year);
        let limits = nodes.each_ref().map(|node| node.scope("tokens", year).exact().on_timeout(OnTimeout::Fail));
        sleep(5 * SECOND).await;
        // Only a key of the other node takes time.
        let mut key = [0];
        loop {
            let began = Instant::now();
            assert!(limits[0].peek(&key).await.unwrap().allowed);
            if !began.elapsed().is_zero() {
                break;
            }
            key[0] += 1;
        }
        let (_, reservation) = wrapper.around(limits[0].clone()).reserve(&key, 100).await.unwrap();
        net.partition(&[&hosts[1]]);
        reservation.settle(500).await;
        sleep(SECOND * 3 / 2).await;
        net.heal();
        sleep(30 * SECOND).await;
        assert_eq!(limits[1].usage(key).await.unwrap().used, 500, "{wrapper:?}");
    }
}

/// The first limit is a store, whose calls show whether the layer has asked it.
#[tokio::test]
async fn limit_that_would_refuse_overtakes_no_limiter_without_an_immediate_answer() {
    let store = Store::new(Limiter::local(Quota::per_day(10)));
    let spent = Limiter::local(Quota::REFUSE_ALL);
    let limit = |limiter| Limit::new(limiter, key::same());
    let limits = limit(DynRateLimiter::new(store.clone())).and(limit(Wrapper::Forwarding.around(spent)));
    let (service, _) = behind(&RateLimitLayer::limits(limits));
    assert_eq!(send(&service, request(&[])).await.status, 429);
    assert_eq!(store.asked.lock().unwrap().iter().map(|op| op.name()).collect::<Vec<_>>(), ["decide", "refund"]);
}

/// A wrapper that adds a cost to a reservation in each immediate call.
#[derive(Clone)]
struct Meddling(Limiter, Arc<OnceLock<Reservation>>);

impl Decider for Meddling {
    type Error = <Limiter as Decider>::Error;
    type Deciding = <Limiter as Decider>::Deciding;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        self.0.answer(key, call)
    }

    fn answer_now(&self, key: &[u8], call: Call) -> Option<Result<Decision, Self::Error>> {
        self.1.get().expect("the reservation exists").add_cost(1);
        self.0.answer_now(key, call)
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        self.0.describe(key)
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.0.refund_clock()
    }
}

#[tokio::test]
async fn wrapper_may_use_a_reservation_during_its_settlement() {
    let wrapper = Meddling(Limiter::local(Quota::per_day(100)), Arc::default());
    let Ok((_, reservation)) = wrapper.reserve(b"ann", 50).await;
    wrapper.1.get_or_init(|| reservation).settle(20).await;
    assert_eq!(wrapper.0.usage("ann").used, 20);
}

#[tokio::test]
async fn wrapper_may_add_a_cost_while_its_limiter_closes() {
    let wrapper = Meddling(Limiter::local(Quota::per_day(100)), Arc::default());
    let Ok((_, reservation)) = wrapper.reserve(b"ann", 50).await;
    wrapper.1.get_or_init(|| reservation).add_cost(20);
    wrapper.0.close().await;
    assert_eq!(wrapper.0.usage("ann").used, 20);
}
