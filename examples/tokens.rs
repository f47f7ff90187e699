//! A streaming service that charges users for each generated token, as language model services do.
//!
//! ```sh
//! cargo run --example tokens
//! curl -N -H 'Authorization: Bearer ann' 'localhost:8080/answer?tokens=40'  # one event for each token
//! curl -H 'Authorization: Bearer ann' localhost:8080/left                   # tokens left of 10,000
//! ```
//!
//! Each request first reserves 500 tokens. At the end of the stream, or when the client disconnects, the user is
//! charged only for the tokens that were sent. A user can receive two answers at a time; a third request gets status
//! 429, and costs nothing.

use std::{convert::Infallible, error::Error, net::SocketAddr, time::Duration};

use axum::{
    Extension, Router,
    extract::RawQuery,
    response::sse::{Event, Sse},
    routing::get,
};
use clap::Parser;
use peerlimit::{
    Decision, Limiter, Quota, Reservation,
    http::{InFlightLayer, Limit, RateLimitLayer, key},
};
use tokio::{io::AsyncReadExt as _, net::TcpListener};
use tokio_stream::{Stream, StreamExt as _};

/// The estimated number of tokens of an answer.
const ESTIMATE: u64 = 500;
/// The number of answers that a user can receive at the same time.
const ANSWERS_AT_A_TIME: u32 = 2;
/// The time between two tokens of an answer. It imitates the speed of a language model.
const PACE: Duration = Duration::from_millis(10);

#[derive(Parser)]
struct Settings {
    /// Address at which clients connect.
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // This limiter applies to one process. To share a limiter between replicas, create it with `Limiter::builder`.
    let tokens = Limiter::local(Quota::per_day(1_000).burst(10_000));
    let reserve = Limit::new(tokens.clone(), key::bearer_token()).reserve(|_| ESTIMATE);
    // A request holds its slot until its stream ends.
    let in_flight = InFlightLayer::new(tokens.in_flight("answers", ANSWERS_AT_A_TIME), key::bearer_token());
    // A request with a cost of 0 reads the bucket, but consumes nothing.
    let read = Limit::new(tokens, key::bearer_token()).cost(|_| 0);
    let router = Router::new()
        // A request that never reaches the handler, such as a `POST`, costs nothing.
        .route("/answer", get(answer).layer((RateLimitLayer::limits(reserve).cost_if_untaken(0), in_flight)))
        .route("/left", get(left).layer(RateLimitLayer::limits(read).insert_decisions()));

    let listener = TcpListener::bind(Settings::parse().listen).await?;
    println!("listening on {}", listener.local_addr()?);
    axum::serve(listener, router).with_graceful_shutdown(end_of_input()).await?;
    println!("closed");
    Ok(())
}

/// Streams an answer of `n` tokens for the query `tokens=n`.
async fn answer(
    Extension(reservation): Extension<Reservation>,
    RawQuery(query): RawQuery,
) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let length = query.and_then(|query| query.strip_prefix("tokens=")?.parse().ok()).unwrap_or(100);
    let tokens = tokio_stream::iter(1..=length).throttle(PACE);
    reservation.set_cost_if_dropped(0);
    // Move the reservation into the stream, so that it lives until the last token or until the client disconnects.
    Sse::new(tokens.map(move |sent: u64| {
        if sent == length {
            // `settle` takes effect even if its future is never awaited.
            drop(reservation.settle(length));
        } else {
            reservation.set_cost_if_dropped(sent);
        }
        Ok(Event::default().data(format!("token {sent}")))
    }))
}

async fn left(Extension(decisions): Extension<Vec<Decision>>) -> String {
    decisions.iter().map(|decision| format!("{}\n", decision.remaining)).collect()
}

/// Waits for the end of standard input.
async fn end_of_input() {
    let mut input = tokio::io::stdin();
    let mut ignored = [0; 64];
    while input.read(&mut ignored).await.is_ok_and(|read| read > 0) {}
}
