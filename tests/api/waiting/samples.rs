//! The guide's samples that wait for tokens and for bytes. The folder `printed` has their text.

#[test]
fn guide_has_the_tested_samples() {
    assert!(include_str!("../../../src/guide/waiting.md").contains(include_str!("printed/prompt.rs")));
    assert!(include_str!("../../../src/guide/testing.md").contains(include_str!("printed/bytes.rs")));
}

mod prompts {
    use std::time::Duration;

    use peerlimit_testkit::virtual_net::ready_nodes;
    use tokio::{
        sync::mpsc,
        task::JoinSet,
        time::{Instant, sleep},
    };

    include!("printed/prompt.rs");

    const MINUTE: Duration = Duration::from_secs(60);

    /// Lets 20 tasks on each of three nodes send prompts for three minutes. Returns the tokens that the provider has
    /// counted in the busiest minute, and on average in the last two minutes.
    async fn tokens_a_minute(estimate: u64, used: u64) -> (u64, u64) {
        let nodes = ready_nodes::<3>(|| Limiter::builder(Quota::per_second(1))).await;
        let (start, (provider, mut received)) = (Instant::now(), mpsc::unbounded_channel());
        let mut workers = JoinSet::new();
        for (task, node) in (0..60).zip(nodes.iter().cycle()) {
            let (node, provider) = (node.clone(), provider.clone());
            workers.spawn(async move {
                sleep(Duration::from_millis(100 * task)).await;
                loop {
                    let send = async {
                        provider.send(start.elapsed()).unwrap();
                        sleep(Duration::from_millis(2_000 + task * 3_571 % 8_000)).await;
                        used
                    };
                    prompt(&node, estimate, send).await.unwrap();
                }
            });
        }
        sleep(3 * MINUTE).await;
        assert!(workers.try_join_next().is_none(), "a wait has failed");
        let times: Vec<_> = std::iter::from_fn(|| received.try_recv().ok()).collect();
        let tokens_in = |from: Duration, length: Duration| {
            used * times.iter().filter(|time| (from..from + length).contains(*time)).count() as u64
        };
        let busiest = times.iter().map(|time| tokens_in(*time, MINUTE)).max().unwrap();
        (busiest, tokens_in(MINUTE, 2 * MINUTE) / 2)
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "takes seconds of CPU time"]
    async fn prompts_get_most_of_the_rate_and_stay_within_the_providers_limit() {
        for (estimate, used) in [(5_000, 1_000), (12_000, 8_000), (1_000, 1_000)] {
            let (busiest, average) = tokens_a_minute(estimate, used).await;
            assert!(busiest <= 90_000 && average >= 66_000, "estimates of {estimate}: {busiest}, {average}");
        }
    }
}

mod bytes {
    use std::time::Duration;

    use peerlimit::{Clock, Limiter, Quota};
    use peerlimit_testkit::virtual_net::start_date;
    use tokio::time::timeout;

    include!("printed/bytes.rs");

    #[tokio::test(start_paused = true)]
    async fn chunks_of_any_size_get_the_whole_rate() {
        for chunk in [200, 1_024, 1_500, 16_384] {
            let limiter = Limiter::local_with_clock(Quota::per_second(100), Clock::tokio(start_date()));
            let (mut paid, mut sent) = (0, 0);
            let stream = async {
                loop {
                    pay(limiter.default_scope(), "acme", &mut paid, chunk).await.unwrap();
                    sent += chunk;
                }
            };
            timeout(Duration::from_secs(9), stream).await.unwrap_err();
            // The burst, and nine seconds of the rate.
            let most = 1_000 * 1_024;
            assert!((most - 1_024 - chunk..=most).contains(&sent), "{sent} bytes in chunks of {chunk}");
        }
    }
}
