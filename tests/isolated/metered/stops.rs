//! Reservations that are open when `run` ends.

use std::{
    convert::Infallible,
    future::pending,
    io,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{Router, body::Body, http::StatusCode, routing::get};
use peerlimit::{Configured, Limiter, RateLimiter as _};
use peerlimit_testkit::gateway::{
    Client, Gateway, Kind, MAXIMUM, PACE, QUOTA, Taken, assert_count, metering, model, panic_silently, tokens,
};
use peerlimit_testkit::http::now;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;

use super::in_virtual_time;

const SECOND: Duration = Duration::from_secs(1);

/// Calls `run` with a service that ends at once. The tasks of a [`Gateway`] outlast it, as axum's connections do.
async fn stop(node: &Limiter) {
    node.run(SECOND, async |_| Ok::<_, Infallible>(())).await.unwrap();
}

fn local() -> (Limiter, Configured) {
    let limiter = Limiter::local(QUOTA);
    let handle = Kind::Approximate.handle(&limiter);
    (limiter, handle)
}

/// Opens endless streams for enough customers that each node owns some of their keys.
async fn open_streams(gateway: &Gateway) -> Vec<(String, Client)> {
    let mut streams = Vec::new();
    for number in 0..8 {
        let customer = format!("customer {number}");
        let mut client = gateway.send("GET /spends/1000000/ends", &customer).await;
        client.read_tokens(20).await;
        streams.push((customer, client));
    }
    streams
}

/// Lets the streams run for another second, and then compares each count with the tokens that the client has got.
async fn assert_paid(streams: Vec<(String, Client)>, peer: &Configured) {
    sleep(SECOND).await;
    for (customer, client) in streams {
        assert_count(peer, &customer, client.hang_up().await.tokens()).await;
    }
}

#[test]
fn streams_that_are_open_when_run_stops_cost_their_tokens() {
    in_virtual_time(async {
        for kind in Kind::ALL {
            let (node, own, peer) = kind.cluster().await;
            let gateway = Gateway::serve(model().layer(metering(own)));
            let mut clients = Vec::new();
            for (customer, count) in [("ann", 100), ("ann", 100), ("bob", 3_000), ("bob", 3_000)] {
                clients.push(gateway.send(&format!("GET /{count}/stalls"), customer).await);
            }
            sleep(PACE * 4_000).await;
            stop(&node).await;
            assert_count(&peer, "ann", 200).await;
            assert_count(&peer, "bob", 6_000).await;
        }
    });
}

#[test]
fn streams_send_no_more_after_run_has_stopped() {
    in_virtual_time(async {
        for kind in Kind::ALL {
            let (node, own, peer) = kind.cluster().await;
            let streams = open_streams(&Gateway::serve(model().layer(metering(own)))).await;
            stop(&node).await;
            assert_paid(streams, &peer).await;
        }
    });
}

#[test]
fn streams_send_no_more_after_a_panic_of_the_service() {
    in_virtual_time(async {
        for kind in Kind::ALL {
            let (node, own, peer) = kind.cluster().await;
            let streams = open_streams(&Gateway::serve(model().layer(metering(own)))).await;
            let running = async move { node.run::<Infallible>(SECOND, async |_| panic_silently()).await };
            assert!(tokio::spawn(running).await.unwrap_err().is_panic());
            assert_paid(streams, &peer).await;
        }
    });
}

#[test]
fn stream_that_is_cut_off_does_not_look_complete() {
    in_virtual_time(async {
        let (limiter, own) = local();
        let mut client = Gateway::serve(model().layer(metering(own))).send("GET /spends/40/ends", "ann").await;
        client.read_tokens(1).await;
        stop(&limiter).await;
        let text = client.read_to_end().await.text();
        assert!(text.ends_with("token\r\n"), "the last chunk must be missing: {text}");
    });
}

/// The stream itself drops the call of `run`, as another thread can at any time.
#[test]
fn token_is_sent_only_if_it_was_spent_before_a_stop_in_the_middle_of_its_poll() {
    in_virtual_time(async {
        for (is_spent_first, expected) in [(true, 3), (false, 2)] {
            let (limiter, own) = local();
            let mut running =
                Box::pin(async move { limiter.run::<Infallible>(SECOND, async |_| pending().await).await });
            assert!(timeout(SECOND, &mut running).await.is_err());
            let running = Arc::new(Mutex::new(Some(running)));
            let answer = async move |reservation: Taken| {
                let mut number = 0;
                let spend = move |cost| now(pin!(reservation.spend(cost))).map_err(io::Error::other);
                Body::from_stream(tokens(10, "ends".into()).map(move |token| {
                    number += 1;
                    if is_spent_first {
                        spend(1)?;
                    }
                    if number == 3 {
                        *running.lock().unwrap() = None;
                    }
                    if !is_spent_first {
                        spend(1)?;
                    }
                    token
                }))
            };
            let gateway = Gateway::serve(Router::new().route("/", get(answer)).layer(metering(own.clone())));
            let client = gateway.send("GET /", "ann").await;
            sleep(SECOND).await;
            assert_eq!(client.hang_up().await.tokens(), expected);
            assert_count(&own, "ann", expected).await;
        }
    });
}

#[test]
fn whole_answer_is_sent_only_if_its_cost_was_spent_before_the_stop() {
    in_virtual_time(async {
        let (node, own, peer) = Kind::Approximate.cluster().await;
        let adds_first = async |reservation: Taken| {
            reservation.spend(1).await?;
            sleep(SECOND).await;
            Ok::<_, StatusCode>("token")
        };
        let adds_last = async |reservation: Taken| {
            sleep(SECOND).await;
            reservation.spend(1).await?;
            sleep(SECOND).await;
            Ok::<_, StatusCode>("token")
        };
        let app = Router::new().route("/first", get(adds_first)).route("/last", get(adds_last));
        let gateway = Gateway::serve(app.layer(metering(own)));
        let mut clients = Vec::new();
        for request in ["GET /first", "GET /last"] {
            clients.push((request.to_owned(), gateway.send(request, request).await));
        }
        sleep(PACE).await;
        stop(&node).await;
        // This close cannot bring the later cost to the peer either.
        sleep(SECOND + PACE).await;
        node.close().await;
        assert_paid(clients, &peer).await;
        assert_count(&peer, "GET /first", 1).await;
    });
}

#[test]
fn stream_that_begins_after_the_stop_sends_nothing_until_the_next_run() {
    in_virtual_time(async {
        let (limiter, own) = local();
        let gateway = Gateway::serve(model().layer(metering(own.clone())));
        stop(&limiter).await;
        let client = gateway.send("GET /spends/40/ends", "ann").await;
        assert_count(&own, "ann", 0).await;
        assert_eq!(client.hang_up().await.tokens(), 0);

        let serve = async |_| {
            gateway.send("GET /spends/40/ends", "ann").await.read_tokens(40).await;
            Ok::<_, Infallible>(())
        };
        timeout(SECOND, limiter.run(SECOND, serve)).await.unwrap().unwrap();
        assert_count(&own, "ann", 40).await;
    });
}

#[test]
fn stop_of_one_limiter_leaves_the_reservations_of_another_open() {
    in_virtual_time(async {
        let (limiter, busy) = local();
        let client = Gateway::serve(model().layer(metering(busy.clone()))).send("GET /40/ends", "ann").await;
        let (_, estimated) = limiter.reserve(b"bob", 500).await.unwrap();
        estimated.set_cost_if_dropped(300);
        sleep(PACE).await;

        stop(&Limiter::local(QUOTA)).await;
        assert_eq!((busy.scope().usage("ann").used, limiter.usage("bob").used), (MAXIMUM, 500));
        estimated.settle(120).await;
        assert_eq!(limiter.usage("bob").used, 120);
        assert_eq!(timeout(SECOND, client.read_to_end()).await.unwrap().tokens(), 40);
        assert_count(&busy, "ann", 40).await;
    });
}
