//! The programs that the guide teaches.

use std::{convert::Infallible, time::Duration};

use axum::http::{Request, Response, StatusCode, header::RETRY_AFTER};
use peerlimit::{
    Configured, Decision, Op, RateLimiter as _, Reason, WaitError,
    http::{ByResponse, Limit, RateLimitLayer, key},
};
use tokio::time::sleep;
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::millis;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Check,
    Layer,
    Reserve,
    /// `until_ready_n`, with a short timeout.
    Wait,
    /// `apply_quota`, a peek, and a charge.
    Peek,
    /// The layer with `count_failures`, before a handler that always fails.
    CountFailures,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Served,
    /// The customer is to wait for this time.
    Refused(Duration),
    /// The owner has not answered, or the node has crashed.
    Unknown,
}

impl Answer {
    fn of(decision: Decision) -> Self {
        match decision.reason() {
            None => Self::Served,
            Some(Reason::OwnerTimeout) => Self::Unknown,
            Some(_) => Self::Refused(decision.retry_after.unwrap_or(Duration::MAX)),
        }
    }
}

impl Program {
    pub const ALL: [Self; 6] = [Self::Check, Self::Layer, Self::Reserve, Self::Wait, Self::Peek, Self::CountFailures];
    /// The largest error of an estimate.
    pub const MISESTIMATE: u64 = 2;

    /// Returns how long a request takes apart from its calls to the owner.
    pub fn work(self) -> Duration {
        if self == Self::Reserve { millis(150) } else { Duration::ZERO }
    }

    pub async fn request(self, limit: Configured, key: &str, cost: u64) -> Answer {
        match self {
            Self::Check => limit.check_n(key, cost).await.map_or(Answer::Unknown, Answer::of),
            Self::Reserve => {
                // Odd costs are underestimated, and the others overestimated.
                let estimate = if cost % 2 == 1 { cost.div_ceil(2) } else { cost + Self::MISESTIMATE };
                let Ok((decision, reservation)) = limit.reserve(key.as_bytes(), estimate).await else {
                    return Answer::Unknown;
                };
                if decision.allowed {
                    sleep(self.work()).await;
                    reservation.settle(cost).await;
                }
                Answer::of(decision)
            }
            Self::Wait => match limit.until_ready_n(key, cost, millis(100)).await {
                Ok(()) => Answer::Served,
                Err(WaitError::TooLong { retry_after, .. }) => Answer::Refused(retry_after.unwrap_or_default()),
                Err(WaitError::Impossible { .. }) => Answer::Refused(Duration::MAX),
                Err(_) => Answer::Unknown,
            },
            Self::Peek => {
                limit.apply_quota(key.as_bytes());
                let Ok(decision) = limit.call(Op::Peek, key.as_bytes(), cost).await else { return Answer::Unknown };
                if decision.allowed && limit.charge(key.as_bytes(), cost).await.is_err() {
                    return Answer::Unknown;
                }
                Answer::of(decision)
            }
            Self::Layer | Self::CountFailures => self.send(limit, key, cost).await,
        }
    }

    async fn send(self, limit: Configured, user: &str, cost: u64) -> Answer {
        let mut layer =
            RateLimitLayer::limits(Limit::new(limit, key::header("user".parse().unwrap())).cost(move |_| cost));
        if self == Self::CountFailures {
            layer = layer.by_response(ByResponse::count_failures());
        }
        let fail = async |_| Ok::<_, Infallible>(Response::builder().status(401).body(String::new()).unwrap());
        let request = Request::builder().header("user", user).body(()).unwrap();
        let response = layer.layer(service_fn(fail)).oneshot(request).await.unwrap();
        let seconds = response.headers().get(RETRY_AFTER).map(|value| value.to_str().unwrap().parse().unwrap());
        match response.status() {
            StatusCode::UNAUTHORIZED => Answer::Served,
            StatusCode::TOO_MANY_REQUESTS => Answer::Refused(seconds.map_or(Duration::MAX, Duration::from_secs)),
            _ => Answer::Unknown,
        }
    }
}
