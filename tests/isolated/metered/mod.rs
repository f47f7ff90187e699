//! Metered requests that need a process of their own: for an in-flight layer, a warning, or the signals of `run`.

mod stops;

use std::{pin::pin, sync::Arc};

use axum::{Router, body::Body, http::StatusCode, routing::get};
use peerlimit::{
    Configured, Limiter, Reservation,
    http::{InFlightLayer, key},
};
use peerlimit_testkit::{
    gateway::{
        Gateway, Kind, MAXIMUM, QUOTA, Taken, assert_count, check_endings, forgetful, metered_tokens, metering, tokens,
    },
    http::now,
    log::Log,
    process::in_own_process_on,
};
use tokio_stream::StreamExt as _;
use tracing_subscriber::layer::SubscriberExt as _;

fn in_virtual_time(test: impl Future<Output = ()>) {
    in_own_process_on(crate::paused_runtime(), test);
}

fn check_endings_in(kind: Kind) {
    in_virtual_time(async {
        let (_node, own, peer) = kind.cluster().await;
        check_endings(&own, &peer).await;
    });
}

#[test]
fn each_ending_costs_what_was_delivered_in_an_approximate_scope() {
    check_endings_in(Kind::Approximate);
}

#[test]
fn each_ending_costs_what_was_delivered_in_an_exact_scope() {
    check_endings_in(Kind::Exact);
}

#[test]
fn each_ending_costs_what_was_delivered_in_a_mostly_local_scope() {
    check_endings_in(Kind::MostlyLocal);
}

#[test]
fn clients_that_leave_while_the_model_thinks_pay_their_tokens_and_end_its_streams() {
    in_virtual_time(async {
        for kind in Kind::ALL {
            let (node, own, peer) = kind.cluster().await;
            // Each open stream of the provider holds a clone.
            let provider = Arc::new(());
            let weak = Arc::downgrade(&provider);
            let answer = async move |reservation: Taken| {
                let open = weak.upgrade();
                Body::from_stream(metered_tokens(reservation.0, 1, "stalls".into()).map(move |token| {
                    let _open = &open;
                    token
                }))
            };
            let slots = InFlightLayer::new(node.in_flight("answers", 3), key::same());
            let gateway = Gateway::serve(Router::new().route("/", get(answer)).layer((metering(own), slots)));
            for delivered in [3, 6] {
                let mut clients = Vec::new();
                for _ in 0..3 {
                    clients.push_mut(gateway.send("GET /", "ann").await).read_tokens(1).await;
                }
                let fourth = gateway.send("GET /", "ann").await.read_to_end().await;
                assert!(fourth.text().starts_with("HTTP/1.1 429"), "{}", fourth.text());
                assert_eq!(Arc::strong_count(&provider) - 1, 3);
                drop(clients);
                assert_count(&peer, "ann", delivered).await;
                assert_eq!(Arc::strong_count(&provider) - 1, 0);
            }
        }
    });
}

#[test]
fn success_whose_reservation_no_handler_has_kept_is_free_and_warns_once() {
    in_virtual_time(async {
        let log = Log::default();
        let _capture = log.capture_thread_up_to(tracing::Level::WARN);
        let limit = Configured::from(Limiter::local(QUOTA).scope("month", QUOTA));
        let app = Router::new()
            .route("/whole", get(async || "a costly answer"))
            .route("/stream", get(async |taken: Taken| forgetful(taken, "ends")))
            .route("/sized_stream", get(async |taken: Taken| ([("content-length", "10")], forgetful(taken, "ends"))))
            .route("/broken_stream", get(async |taken: Taken| forgetful(taken, "breaks")))
            .route("/spends_nothing", get(async |taken: Taken| taken.spend(0).await.unwrap()))
            .route("/untaken_stream", get(async || Body::from_stream(tokens(2, "ends".into()))))
            .route("/upgrade", get(async || StatusCode::SWITCHING_PROTOCOLS));
        let cached = Gateway::serve(app.clone().layer(metering(limit.clone()).cost_if_untaken(0)));
        let gateway = Gateway::serve(app.layer(metering(limit.clone())));

        cached.send("GET /whole", "ann").await.read_to_end().await;
        for request in ["GET /stream", "GET /sized_stream", "GET /broken_stream", "GET /spends_nothing", "HEAD /whole"]
        {
            gateway.send(request, "ann").await.read_to_end().await;
        }
        assert_eq!(log.text(), "");

        for request in ["GET /upgrade", "GET /whole", "GET /untaken_stream"] {
            gateway.send(request, "ann").await.read_to_end().await;
            let log = log.text();
            assert_eq!(log.lines().count(), 1, "{log}");
            assert!(log.contains("without a cost; charging nothing") && log.contains("month"), "{log}");
        }
        assert_count(&limit, "ann", 0).await;
    });
}

fn check_warning_of_late_cost(name_cost: fn(&Reservation, u64)) {
    in_virtual_time(async {
        let log = Log::default();
        let _capture = log.capture_thread_up_to(tracing::Level::WARN);
        let limiter = Limiter::local(QUOTA);
        let limit = Configured::from(limiter.scope("month", QUOTA));
        let (_, refused) = limit.meter("ann", u64::MAX).await.unwrap();
        let (_, closed) = limit.meter("bob", MAXIMUM).await.unwrap();
        let (_, settled) = limit.meter("ann", MAXIMUM).await.unwrap();
        for reservation in [&settled, &settled, &refused] {
            reservation.settle(41).await;
        }
        limiter.close().await;
        name_cost(&refused, 440);
        name_cost(&closed, 440);
        assert_eq!(log.text(), "");

        name_cost(&settled, 150);
        name_cost(&settled, 440);
        let log = log.text();
        assert_eq!(log.lines().count(), 1, "{log}");
        assert!(log.contains("ignoring a cost that follows the settlement") && log.contains("settled=41"), "{log}");
        assert_count(&limit, "ann", 41).await;
    });
}

#[test]
fn second_settlement_warns_once() {
    check_warning_of_late_cost(|reservation, cost| drop(reservation.settle(cost)));
}

#[test]
fn cost_that_is_added_after_the_settlement_warns_once() {
    check_warning_of_late_cost(Reservation::add_cost);
}

#[test]
fn cost_that_is_set_after_the_settlement_warns_once() {
    check_warning_of_late_cost(Reservation::set_cost_if_dropped);
}

#[test]
fn log_subscriber_may_add_a_cost_during_the_warning() {
    struct Billing(Reservation);

    impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for Billing {
        fn on_event(&self, _: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
            self.0.add_cost(1);
        }
    }

    in_virtual_time(async {
        let limit = Configured::from(Limiter::local(QUOTA).scope("month", QUOTA));
        let (_, reservation) = limit.meter("ann", MAXIMUM).await.unwrap();
        reservation.settle(10).await;
        let subscriber = tracing_subscriber::registry().with(Billing(reservation.clone()));
        tracing::subscriber::with_default(subscriber, || reservation.settle(20)).await;
        assert_count(&limit, "ann", 10).await;
    });
}

/// In a shared process, the close of another limiter could free the accounts on its own thread.
#[test]
fn ended_reservations_hold_no_memory_beside_an_open_one() {
    in_virtual_time(async {
        let limit = Configured::from(Limiter::local(QUOTA).default_scope().clone());
        let open = || now(pin!(limit.meter("ann", 0))).unwrap().1;
        let mut kept = vec![open()];
        let held = allocation_counter::measure(|| {
            let burst = Vec::from_iter((0..10_000).map(|_| open()));
            kept.push(open());
            drop(burst);
        });
        assert!(held.bytes_current < 10_000, "{held:?}");
    });
}
