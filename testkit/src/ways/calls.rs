//! The ways in by a method.

use std::{pin::Pin, rc::Rc, time::Duration};

use peerlimit::{Clock, Configured, Decision, Limiter, Op, RateLimiter, Reservation, WaitError};
use tokio::time::timeout;

use super::{
    handles::Handles,
    history::Step,
    layers,
    outcome::Seen,
    settings::AMPLE,
    way::{Costs, Entry, Handle, Place, Play, Way},
};

type Request = Pin<Box<dyn Future<Output = Seen>>>;

/// Makes the requests of one way on one node.
pub struct Caller(Box<dyn Fn(Step) -> Request>);

impl Caller {
    pub fn new(call: impl AsyncFn(Step) -> Seen + 'static) -> Self {
        let call = Rc::new(call);
        Self(Box::new(move |step| {
            let call = Rc::clone(&call);
            Box::pin(async move { call(step).await })
        }))
    }

    pub fn request(&self, step: &Step) -> Request {
        self.0(step.clone())
    }
}

/// Returns the caller that uses the way's handle and entry.
pub fn caller(way: Way, node: Limiter, both: [Handles; 2], clock: &Clock) -> Caller {
    let [limit, ample] = both.clone();
    match way.entry {
        Entry::Check => Caller::new(async move |step| check(way, &node, &limit, &step).await),
        Entry::CheckAll if way.handle == Handle::Configured => Caller::new(async move |step| {
            let limits = in_place(way.place, &limit.configured, &ample.configured, &step);
            Seen::of(Configured::check_all_n(&limits).await)
        }),
        Entry::CheckAll => Caller::new(async move |step| {
            Seen::decided(node.check_all_n(&in_place(way.place, &limit.scope, &ample.scope, &step)))
        }),
        Entry::UntilReady => Caller::new(async move |step| {
            let waiting = until_ready(way.handle, &node, &limit, &step.key);
            Seen::waited(timeout(longest_call(way.play), waiting).await.is_ok_and(|result| result.is_ok()))
        }),
        Entry::UntilReadyN => {
            Caller::new(async move |step| Seen::waited(until_ready_n(way.handle, &node, &limit, &step).await.is_ok()))
        }
        Entry::UntilReadyBlocking => {
            Caller::new(async move |step| Seen::waited(passes_blocking(way.handle, &node, &limit, &step.key)))
        }
        Entry::UntilAllReady => Caller::new(async move |step| {
            let limits = in_place(way.place, &limit.scope, &ample.scope, &step);
            Seen::waited(node.until_all_ready(&limits, Duration::ZERO).await.is_ok())
        }),
        Entry::OwnPeekAndCharge => Caller::new(async move |step| {
            let limit = &limit.configured;
            Seen::of(limit.peek(&step.key).await).charged_if_admitted(async || limit.charge(&step.key, 1).await).await
        }),
        Entry::OwnReserve => Caller::new(async move |step| {
            settle(limit.configured.reserve(&step.key, step.cost).await, step.real_cost).await
        }),
        Entry::OwnMeter | Entry::OwnSpend => Caller::new(async move |step| {
            let Ok((decision, reservation)) = limit.configured.meter(&step.key, step.cost).await else {
                return Seen::FAILED;
            };
            deliver(way, reservation, &step).await;
            Seen::decided(decision)
        }),
        _ => match way.handle {
            // The ample limit must be a `Limiter` too.
            Handle::Limiter => by_trait(way, [node, Limiter::local(AMPLE)]),
            Handle::Scope => by_trait(way, both.map(|handles| handles.scope)),
            Handle::Exact => by_trait(way, both.map(|handles| handles.exact)),
            Handle::Configured => by_trait(way, both.map(|handles| handles.configured)),
            wrapper => by_trait(way, both.map(|handles| handles.wrapped(wrapper, &node, clock))),
        },
    }
}

/// Returns the caller for an entry that each `RateLimiter` has.
fn by_trait<L: RateLimiter + Clone + Send + Sync + 'static>(way: Way, [limit, ample]: [L; 2]) -> Caller {
    match way.entry {
        Entry::Decide => Caller::new(async move |step| Seen::of(limit.decide(&step.key, step.cost).await)),
        Entry::CallNow => Caller::new(async move |step| {
            Seen::of(match limit.call_now(Op::Decide { keep: 0 }, &step.key, step.cost) {
                Some(answer) => answer,
                None => limit.decide(&step.key, step.cost).await,
            })
        }),
        Entry::PeekAndCharge => Caller::new(async move |step| {
            let peek = Seen::of(limit.call(Op::Peek, &step.key, step.cost).await);
            peek.charged_if_admitted(async || limit.charge(&step.key, step.cost).await).await
        }),
        Entry::Reserve => {
            Caller::new(async move |step| settle(limit.reserve(&step.key, step.cost).await, step.real_cost).await)
        }
        _ => layers::caller(way, limit, ample),
    }
}

async fn check(way: Way, node: &Limiter, limit: &Handles, step: &Step) -> Seen {
    match way.handle {
        Handle::Limiter => Seen::decided(node.check_n(&step.key, step.cost)),
        Handle::Scope => Seen::decided(limit.scope.check_n(&step.key, step.cost)),
        Handle::Exact => Seen::of(limit.exact.check_n(&step.key, step.cost).await),
        _ => check_and_correct(way, &limit.configured, step).await,
    }
}

/// The call of each reference. Where its way settles a reservation, it charges or refunds the difference.
async fn check_and_correct(way: Way, limit: &Configured, step: &Step) -> Seen {
    let Step { key, cost, real_cost, .. } = step;
    let seen = Seen::of(if *cost == 1 { limit.check(key).await } else { limit.check_n(key, *cost).await });
    if !seen.is_admitted || real_cost == cost {
        return seen;
    }
    let corrected = if real_cost < cost {
        limit.refund(key, cost - real_cost).await
    } else if way.costs == Costs::Estimated || limit.call(Op::Peek, key, real_cost - cost).await.unwrap().allowed {
        limit.charge(key, real_cost - cost).await
    } else {
        return seen;
    };
    let remaining = Seen::decided(corrected.unwrap()).remaining;
    let is_shadowed = seen.cause.is_some_and(|cause| cause.is_shadowed);
    if way.shows_real_cost && !is_shadowed { Seen { remaining, ..seen } } else { seen }
}

async fn until_ready(handle: Handle, node: &Limiter, limit: &Handles, key: &[u8]) -> Result<(), WaitError> {
    match handle {
        Handle::Limiter => node.until_ready(key).await,
        Handle::Scope => limit.scope.until_ready(key).await,
        Handle::Exact => limit.exact.until_ready(key).await,
        _ => limit.configured.until_ready(key).await,
    }
}

/// Returns how long a call can take if it does not wait for permits. No permit returns within this time.
fn longest_call(play: Play) -> Duration {
    Duration::from_millis(match play {
        Play::Cluster => 40,
        Play::Burst => 1_500,
        Play::Outage => 900,
        _ => 0,
    })
}

async fn until_ready_n(handle: Handle, node: &Limiter, limit: &Handles, step: &Step) -> Result<(), WaitError> {
    let Step { key, cost, .. } = step;
    match handle {
        Handle::Limiter => node.until_ready_n(key, *cost, Duration::ZERO).await,
        Handle::Scope => limit.scope.until_ready_n(key, *cost, Duration::ZERO).await,
        Handle::Exact => limit.exact.until_ready_n(key, *cost, Duration::ZERO).await,
        _ => limit.configured.until_ready_n(key, *cost, Duration::ZERO).await,
    }
}

/// A blocking wait has no timeout, so the call is left out if it would wait.
fn passes_blocking(handle: Handle, node: &Limiter, limit: &Handles, key: &[u8]) -> bool {
    let peek = limit.scope.peek(key);
    if !peek.allowed && !peek.is_impossible() {
        return false;
    }
    match handle {
        Handle::Limiter => node.until_ready_blocking(key).is_ok(),
        _ => limit.scope.until_ready_blocking(key).is_ok(),
    }
}

async fn settle<E>(answer: Result<(Decision, Reservation), E>, cost: u64) -> Seen {
    let Ok((decision, reservation)) = answer else { return Seen::FAILED };
    reservation.settle(cost).await;
    Seen::decided(decision)
}

/// Names the cost of a metered request in two parts, and drops the reservation. The second part is the excess over the
/// first piece, if there is one.
pub async fn deliver(way: Way, reservation: Reservation, step: &Step) {
    let first = if step.real_cost > step.cost { step.cost } else { step.real_cost / 2 };
    let mut cost = 0;
    for part in [first, step.real_cost - first] {
        if !way.entry.spends() {
            reservation.add_cost(part);
        } else if reservation.spend(part).await.is_err() {
            break;
        }
        cost += part;
    }
    // A drop settles in a task, and only virtual time ensures that this task ends before the next request.
    if way.play.is_in_real_time() {
        reservation.settle(cost).await;
    }
}

/// Returns the list of limits for a call that takes several.
fn in_place<'a, T>(place: Place, limit: &'a T, ample: &'a T, step: &'a Step) -> Vec<(&'a T, &'a [u8], u64)> {
    let limits = match place {
        Place::Alone => vec![limit],
        Place::First => vec![limit, ample],
        Place::Last | Place::AfterExact => vec![ample, limit],
    };
    limits.into_iter().map(|limit| (limit, &step.key[..], step.cost)).collect()
}
