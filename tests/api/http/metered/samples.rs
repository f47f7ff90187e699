//! The guide's samples for a stream and for a job. The folder `printed` has their text.

use peerlimit_testkit::gateway::{Gateway, QUOTA, assert_count, metering};

use super::local;

include!("printed/answer.rs");
include!("printed/model.rs");
include!("printed/reply.rs");

#[test]
fn guide_has_the_tested_samples() {
    let page = include_str!("../../../../src/guide/reservations.md");
    assert!(page.contains(concat!(include_str!("printed/answer.rs"), "\n", include_str!("printed/model.rs"))));
    assert!(page.contains(include_str!("printed/reply.rs")));
}

#[tokio::test(start_paused = true)]
async fn streamed_answer_costs_two() {
    let limit = local();
    let app = axum::Router::new().route("/", axum::routing::get(answer)).layer(metering(limit.clone()));
    let text = Gateway::serve(app).send("GET /", "ann").await.read_to_end().await.text();
    assert!(text.contains("data: an\n") && text.contains("data: answer\n"), "{text}");
    assert_count(&limit, "ann", 2).await;
}

#[tokio::test(start_paused = true)]
async fn job_costs_its_parts_and_a_refused_job_nothing() {
    let limit = local();
    assert!(reply(&limit, "ann", &["a", "short", "reply"]).await.unwrap());
    assert!(reply(&limit, "ann", &[]).await.unwrap());
    assert_count(&limit, "ann", 3).await;

    let nearly_all = QUOTA.burst_size() - 499;
    assert!(limit.check_n("bob", nearly_all).await.unwrap().allowed);
    assert!(!reply(&limit, "bob", &["refused"]).await.unwrap());
    assert_count(&limit, "bob", nearly_all).await;
}
