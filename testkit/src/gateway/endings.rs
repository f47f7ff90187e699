//! The ways in which a metered request can end.

use std::time::Duration;

use axum::{
    Router,
    extract::Request,
    middleware::{Next, from_fn},
    response::Response,
    routing::get,
};
use http::StatusCode;
use peerlimit::{
    Configured, Limiter,
    http::{InFlightLayer, RateLimitLayer, key},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tower::Layer as _;

use crate::log::Log;

use super::{Gateway, MAXIMUM, PACE, QUOTA, Taken, assert_count, metering, model, panic_silently};

/// What a client does, and what it must pay.
#[derive(Clone, Copy)]
enum Ending {
    /// The client reads until the connection closes.
    Stays { pays: u64 },
    /// The client hangs up after at least this many tokens, and pays for those that it has received.
    Leaves { after: u64 },
}

use Ending::{Leaves, Stays};

const ENDINGS: [(&str, Ending); 33] = [
    ("GET /40/ends", Stays { pays: 40 }),
    ("GET /600/ends", Stays { pays: 600 }),
    ("GET /1000000/ends", Leaves { after: 10 }),
    ("GET /0/queues", Leaves { after: 0 }),
    ("GET /0/stalls", Leaves { after: 0 }),
    ("GET /40/stalls", Leaves { after: 40 }),
    ("GET /0/is_down", Stays { pays: 0 }),
    ("GET /0/ends", Stays { pays: 0 }),
    ("GET /40/breaks", Stays { pays: 40 }),
    ("GET /0/breaks", Stays { pays: 0 }),
    ("GET /40/panics", Stays { pays: 40 }),
    ("GET /spends/0/ends", Stays { pays: 0 }),
    ("GET /spends/40/ends", Stays { pays: 40 }),
    ("GET /spends/40/stalls", Leaves { after: 40 }),
    ("GET /spends/600/ends", Stays { pays: 600 }),
    ("GET /spends/600/breaks", Stays { pays: 600 }),
    ("GET /spends/600/panics", Stays { pays: 600 }),
    ("GET /prompt_then_error", Stays { pays: 7 }),
    ("GET /prompt_then_panic", Stays { pays: 7 }),
    ("GET /reports_usage", Stays { pays: 9 }),
    ("GET /free", Stays { pays: 0 }),
    ("GET /adds_in_a_task", Stays { pays: 11 }),
    ("GET /refusing_limit/40/ends", Stays { pays: 0 }),
    ("GET /no_slot/40/ends", Stays { pays: 0 }),
    ("GET /busy_slot/40/ends", Leaves { after: 0 }),
    ("GET /free_slot/0/stalls", Leaves { after: 0 }),
    ("GET /inner_timeout/0/queues", Stays { pays: 0 }),
    ("GET /outer_timeout/0/queues", Stays { pays: 0 }),
    ("GET /outer_timeout/prompt_then_wait", Stays { pays: 7 }),
    ("PUT /40/ends", Stays { pays: 0 }),
    ("HEAD /40/ends", Stays { pays: 0 }),
    ("HEAD /around_router/40/ends", Stays { pays: 0 }),
    ("GET /absent", Stays { pays: 0 }),
];

/// Checks the count that `peer` reads after each ending, and that no ending logs a warning.
///
/// This creates an `InFlightLayer`, which affects all layers of the process. The runtime must have one thread.
pub async fn check_endings(own: &Configured, peer: &Configured) {
    let log = Log::default();
    let _capture = log.capture_thread_up_to(tracing::Level::WARN);
    let gateway = Gateway::serve(app(own));
    let mut holder = gateway.send("GET /busy_slot/1/stalls", "holder").await;
    holder.read_tokens(1).await;

    let mut clients = JoinSet::new();
    for (request, ending) in ENDINGS {
        let (gateway, peer) = (gateway.clone(), peer.clone());
        // The request is also the name of its customer.
        clients.spawn(async move {
            let mut client = gateway.send(request, request).await;
            let cost = match ending {
                Stays { pays } => {
                    client.read_to_end().await;
                    pays
                }
                Leaves { after } => {
                    client.read_tokens(after).await;
                    assert_count(&peer, request, MAXIMUM).await;
                    client.hang_up().await.tokens()
                }
            };
            assert_count(&peer, request, cost).await;
        });
    }
    clients.join_all().await;
    assert_eq!(log.text(), "");
}

fn app(limit: &Configured) -> Router {
    let inner = Limiter::local(QUOTA);
    let slots = |name, count, wait| InFlightLayer::new(inner.in_flight(name, count).max_wait(wait), key::same());
    let refusing = RateLimitLayer::new(inner.scope("refusing", QUOTA.refuse_all()), key::same());
    let metered = model()
        .route("/prompt_then_error", get(prompt_then_error))
        .route("/prompt_then_panic", get(prompt_then_panic))
        .route("/reports_usage", get(reports_usage))
        .route("/free", get(async |reservation: Taken| reservation.add_cost(0)))
        .route("/adds_in_a_task", get(adds_in_a_task))
        .nest("/refusing_limit", model().layer(refusing))
        .nest("/no_slot", model().layer(slots("none", 0, Duration::ZERO)))
        .nest("/busy_slot", model().layer(slots("busy", 1, Duration::from_secs(60))))
        .nest("/free_slot", model().layer(slots("free", 1, Duration::ZERO)))
        .nest("/inner_timeout", model().layer(from_fn(time_out)));
    let waits = model().route("/prompt_then_wait", get(prompt_then_wait));
    metered
        .layer(metering(limit.clone()))
        .nest("/outer_timeout", waits.layer(metering(limit.clone())).layer(from_fn(time_out)))
        .nest_service("/around_router", metering(limit.clone()).layer(model()))
}

async fn time_out(request: Request, next: Next) -> Result<Response, StatusCode> {
    timeout(Duration::from_secs(5), next.run(request)).await.map_err(|_| StatusCode::GATEWAY_TIMEOUT)
}

async fn prompt_then_error(reservation: Taken) -> StatusCode {
    reservation.add_cost(7);
    StatusCode::BAD_GATEWAY
}

async fn prompt_then_panic(reservation: Taken) {
    reservation.add_cost(7);
    panic_silently();
}

async fn prompt_then_wait(reservation: Taken) {
    reservation.add_cost(7);
    std::future::pending::<()>().await;
}

async fn reports_usage(reservation: Taken) -> &'static str {
    reservation.add_cost(7);
    reservation.settle(9).await;
    "an answer"
}

/// Adds the cost after the answer has succeeded.
async fn adds_in_a_task(reservation: Taken) -> &'static str {
    tokio::spawn(async move {
        sleep(PACE).await;
        reservation.add_cost(11);
    });
    "accepted"
}
