//! The limits and layers of the example `paid_plan`, with a queue for slots, and a handler that does as it is ordered.

use std::{
    convert::Infallible,
    panic::resume_unwind,
    time::{Duration, SystemTime},
};

use axum::{Extension, Router, body::Body, extract::Request, middleware::map_request, routing::get};
use peerlimit::{
    Configured, InFlight, Limiter, OnTimeout, Quota, Reservation, Rules, Scope,
    http::{
        InFlightLayer, Limit, OnError, RateLimitLayer, RequestHead,
        key::{self, KeyExtractor},
    },
    keys,
    stores::redis::Redis,
};
use tokio::time::sleep;
use tokio_stream::StreamExt as _;

use super::{Entry, Place, Run, Stage};

pub const ESTIMATE: u64 = 500;
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// The number of parts in a stream.
const PARTS: u64 = 5;
/// No customer reaches this limit.
const TOKENS: u64 = 20_000_000;

/// What a handler does.
#[derive(Clone, Copy)]
pub enum Work {
    Settle(u64),
    SettleUnawaited(u64),
    Stream { cost_of_part: u64 },
    Panic,
}

#[derive(Clone)]
pub struct Customer {
    key: Vec<u8>,
    requests: Configured,
    tokens: Configured,
    team_tokens: Option<Configured>,
}

impl Customer {
    /// Returns the count of the customer, and that of the team. A team has only one customer.
    pub async fn counts(&self) -> Vec<u64> {
        let mut counts = Vec::new();
        for handle in [&self.tokens].into_iter().chain(&self.team_tokens) {
            counts.push(handle.usage(&self.key).await.unwrap().used);
        }
        counts
    }
}

pub struct Service {
    requests: Configured,
    tokens: Configured,
    team_tokens: Configured,
    answers: InFlight,
    subscribed: SystemTime,
}

impl Service {
    pub fn new(run: &Run, limiter: &Limiter) -> Self {
        let redis =
            Redis::builder(run.redis_url.clone()).prefix(run.seed.to_string()).timeout(TIMEOUT).build().unwrap();
        let place = |scope: Scope| -> Configured {
            let exact = match run.place {
                Place::Gossip => return scope.into(),
                Place::Exact => scope.exact(),
                Place::Redis => scope.exact().stored_in(&redis),
            };
            exact.timeout(TIMEOUT).unwrap().on_timeout(OnTimeout::Fail).into()
        };
        let monthly = |tokens| Quota::per_fixed_months(tokens, 1);
        let tokens = limiter.scope("tokens", monthly(1).refuse_all());
        tokens.set_rules(Rules::new().plan("max", monthly(TOKENS))).unwrap();
        Self {
            requests: limiter.scope("requests", Quota::per_minute(6_000)).into(),
            tokens: place(tokens),
            team_tokens: place(limiter.scope("team_tokens", monthly(1))),
            answers: limiter.in_flight("answers", 2).timeout(TIMEOUT).unwrap().max_wait(Duration::from_millis(100)),
            subscribed: run.subscribed,
        }
    }

    pub fn customer(&self, id: u64) -> Customer {
        let team_tokens = || self.team_tokens.with_limit(TOKENS).unwrap().starting_at(self.subscribed).unwrap();
        Customer {
            key: keys::number(id),
            requests: self.requests.clone(),
            tokens: self.tokens.plan("max").unwrap().starting_at(self.subscribed).unwrap(),
            team_tokens: (id % 2 == 1).then(team_tokens),
        }
    }

    /// Returns a router for requests that have a [`Customer`], an [`Entry`] and [`Work`] as extensions.
    pub fn router(&self) -> Router {
        let limits = limit(|customer| Some(&customer.requests))
            .and(limit(|customer| Some(&customer.tokens)).reserve(|_| ESTIMATE))
            .and(limit(|customer| customer.team_tokens.as_ref()).reserve(|_| ESTIMATE));
        let quotas = RateLimitLayer::limits(limits).on_error(OnError::Refuse).cost_if_untaken(0);
        let in_flight = InFlightLayer::new(self.answers.clone(), by_customer());
        let enter = |stage: Stage| {
            map_request(move |request: Request| async move {
                *request.extensions().get::<Entry>().unwrap().lock() = stage;
                request
            })
        };
        Router::new().route("/", get(answer).layer((enter(Stage::Deciding), quotas, enter(Stage::Queued), in_flight)))
    }
}

fn limit(select: fn(&Customer) -> Option<&Configured>) -> Limit<Configured, impl KeyExtractor> {
    let choose = move |head: &RequestHead<'_>| Some((select(head.extensions().get().unwrap())?.clone(), 1));
    Limit::resolve(choose, by_customer())
}

fn by_customer() -> impl KeyExtractor {
    key::from_fn(|head, key| {
        key.write(&head.extensions().get::<Customer>().unwrap().key);
        Ok(())
    })
}

async fn answer(reservation: Extension<Reservation>, entry: Extension<Entry>, work: Extension<Work>) -> Body {
    let book = move |cost| {
        *entry.lock() = Stage::Served(cost);
        cost
    };
    book(ESTIMATE);
    sleep(Duration::from_millis(20)).await;
    match *work {
        Work::Settle(cost) => reservation.settle(book(cost)).await,
        Work::SettleUnawaited(cost) => drop(reservation.settle(book(cost))),
        // This panic prints no message.
        Work::Panic => resume_unwind(Box::new(Work::Panic)),
        Work::Stream { cost_of_part } => {
            reservation.set_cost_if_dropped(book(0));
            return Body::from_stream(tokio_stream::iter(1..=PARTS).map(move |parts| {
                reservation.set_cost_if_dropped(book(parts * cost_of_part));
                Ok::<_, Infallible>("part")
            }));
        }
    }
    Body::from("answer")
}
