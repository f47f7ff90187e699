//! The samples of the guide's page "Costs". The folder `printed` has their text.

use axum::{Router, routing::post};
use peerlimit::http::RateLimitLayer;
use peerlimit_testkit::{
    gateway::{Client, Gateway, PACE, assert_count, by_customer},
    streams::{PIECE, yearly},
};
use tokio::io::AsyncWriteExt as _;

use super::spending::{scope, used};

mod whole {
    include!("printed/answer.rs");
    include!("printed/model.rs");

    pub(super) fn route() -> axum::routing::MethodRouter {
        axum::routing::post(answer)
    }
}

mod apart {
    include!("printed/apart.rs");

    pub(super) fn route(answer: MethodRouter, [inputs, outputs]: [Configured; 2]) -> MethodRouter {
        limited(answer, inputs, outputs).layer(axum::Extension(User(1)))
    }
}

include!("printed/answer.rs");
include!("printed/reply.rs");

/// The first word of the prompt is the length of the answer. For any other word, the provider fails.
async fn ask_model(prompt: String) -> Result<impl Stream<Item = &'static str> + Unpin, std::num::ParseIntError> {
    let length = prompt.split(' ').next().unwrap().parse()?;
    Ok(Box::pin(tokio_stream::StreamExt::throttle(stream::repeat("token").take(length), PACE)))
}

fn serve(handler: axum::routing::MethodRouter, month: &Configured) -> Gateway {
    let layer = RateLimitLayer::limits(by_customer(month.clone()).meter(|_| PIECE));
    Gateway::serve(Router::new().route("/", handler).layer(layer))
}

async fn ask(gateway: &Gateway, prompt: &str) -> Client {
    let fields = format!("connection: close\r\ncontent-length: {}", prompt.len());
    let mut client = gateway.send_with("POST /", "ann", &fields).await;
    client.connection.write_all(prompt.as_bytes()).await.unwrap();
    client
}

#[test]
fn guide_has_the_tested_samples() {
    let page = include_str!("../../../../src/guide/reservations.md");
    assert!(page.contains(concat!(include_str!("printed/answer.rs"), "\n", include_str!("printed/model.rs"))));
    assert!(page.contains(include_str!("printed/apart.rs")) && page.contains(include_str!("printed/reply.rs")));
}

#[tokio::test(start_paused = true)]
async fn streamed_answer_costs_its_prompt_and_two() {
    let month = scope(yearly(1_000));
    let text = ask(&serve(whole::route(), &month), "say hello").await.read_to_end().await.text();
    assert!(text.contains("data: an\n") && text.contains("data: answer\n"), "{text}");
    assert_count(&month, "ann", 4).await;
}

#[tokio::test(start_paused = true)]
async fn small_request_passes_near_the_end_of_the_month() {
    let month = scope(yearly(10_000));
    assert!(month.check_n("ann", 8_600).await.unwrap().allowed);
    assert_eq!(ask(&serve(post(answer), &month), "14").await.read_to_end().await.tokens(), 14);
    assert_count(&month, "ann", 8_615).await;
}

#[tokio::test(start_paused = true)]
async fn long_answer_ends_with_an_event_when_the_month_is_spent() {
    let month = scope(yearly(2_000));
    let client = ask(&serve(post(answer), &month), "3000 more words").await.read_to_end().await;
    assert_eq!(client.tokens(), 1_997);
    assert!(client.text().ends_with("event: refused\ndata: limit\n\n\r\n0\r\n\r\n"), "{}", client.text());
    assert_count(&month, "ann", 2_000).await;
}

#[tokio::test(start_paused = true)]
async fn only_one_of_twenty_long_prompts_passes() {
    let month = scope(yearly(10_000));
    let (gateway, prompt) = (serve(post(answer), &month), format!("100{}", " word".repeat(7_999)));
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(ask(&gateway, &prompt).await);
    }
    let mut refused = 0;
    for client in clients {
        let text = client.read_to_end().await.text();
        refused += u32::from(text.starts_with("HTTP/1.1 429") && text.contains("\r\nretry-after: "));
    }
    assert_eq!((refused, used(&month)), (19, 8_100));
}

#[tokio::test(start_paused = true)]
async fn failed_provider_costs_nothing_and_a_hang_up_the_tokens_so_far() {
    let month = scope(yearly(1_000));
    let gateway = serve(post(answer), &month);
    assert!(ask(&gateway, &"fails ".repeat(200)).await.read_to_end().await.text().starts_with("HTTP/1.1 502"));
    assert_count(&month, "ann", 0).await;

    let mut client = ask(&gateway, "900 more words").await;
    client.read_tokens(70).await;
    assert_count(&month, "ann", 3 + client.hang_up().await.tokens()).await;
}

#[tokio::test(start_paused = true)]
async fn second_attempt_after_a_failed_provider_costs_only_itself() {
    let month = scope(yearly(1_000));
    let with_retry = async |budget: Extension<Reservation>, prompt: String| {
        assert!(answer(budget.clone(), "fails at first".into()).await.is_err());
        answer(budget, prompt).await
    };
    assert_eq!(ask(&serve(post(with_retry), &month), "14").await.read_to_end().await.tokens(), 14);
    assert_count(&month, "ann", 15).await;
}

#[tokio::test(start_paused = true)]
async fn running_totals_count_their_last_report() {
    let month = scope(yearly(1_000));
    let (_, budget) = month.meter("ann", PIECE).await.unwrap();
    for (parts, total) in [(30, 41), (100, 150), (250, 440)] {
        budget.spend(parts).await.unwrap();
        budget.set_cost_if_dropped(total);
    }
    drop(budget);
    assert_eq!(used(&month), 440);
}

#[tokio::test(start_paused = true)]
async fn input_and_output_count_apart() {
    let months = [scope(yearly(10)), scope(yearly(1_000))];
    let output = async |budget: Extension<Reservation>, prompt: String| {
        budget.spend(prompt.split(' ').next().unwrap().parse().or(Err(StatusCode::BAD_GATEWAY))?).await?;
        Ok::<_, StatusCode>(())
    };
    let gateway = Gateway::serve(Router::new().route("/", apart::route(post(output), months.clone())));
    for (prompt, status) in [("120 a b", "200"), ("fails a", "502"), ("1 a b c d e f g", "429"), ("900", "429")] {
        assert_eq!(&ask(&gateway, prompt).await.read_to_end().await.text()[9..12], status);
        assert_eq!(months.each_ref().map(|month| month.scope().usage(peerlimit::keys::number(1)).used), [3, 120]);
    }
}

#[tokio::test(start_paused = true)]
async fn job_costs_its_parts_and_a_refused_job_nothing() {
    let month = scope(yearly(100));
    reply(&month, "ann", &["a", "short", "reply"]).await.unwrap();
    reply(&month, "ann", &[]).await.unwrap();
    assert_eq!(used(&month), 3);

    assert!(month.check_n("ann", 48).await.unwrap().allowed);
    assert!(reply(&month, "ann", &["refused"]).await.is_err());
    assert_eq!(used(&month), 51);
}
