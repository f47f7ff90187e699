//! Tests of the numbers on the page.

use std::time::{Duration, Instant};

use serde_json::json;

use super::{page::Page, process::DEADLINE};

/// The default quota of the playground, in permits per second.
const QUOTA: f64 = 100.0;

#[tokio::test]
async fn page_shows_when_the_quota_is_exceeded() {
    let page = Page::open(&[]).await;
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;
    assert!(page.text("#story").await.starts_with("5 nodes together admit one quota"));
    assert_eq!(page.text("#rows tr:nth-child(5) .sees .count").await, "5");

    page.browser.click("#cut").await;
    page.settles("#sum", 1.7 * QUOTA, 2.2 * QUOTA).await;
    page.shows("#cut", "the action to heal", |text| text == "Heal the network").await;
    // Each node sees only the members of its half.
    page.shows("#rows tr:nth-child(1) .sees .count", "3", |text| text == "3").await;
    page.shows("#rows tr:nth-child(5) .sees .count", "2", |text| text == "2").await;
    page.shows("#verdict .ratio", "twice", |text| text.starts_with('2') || text.starts_with("1.9")).await;

    page.browser.click("#cut").await;
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;
    page.shows("#rows tr:nth-child(5) .sees .count", "5", |text| text == "5").await;

    page.browser.click("label:has(input[value=separate])").await;
    page.settles("#sum", 4.5 * QUOTA, 5.3 * QUOTA).await;
    page.shows("#story", "the sum of separate limits", |text| text.contains("up to 5 × the quota")).await;
    page.browser.click("label:has(input[value=shared])").await;
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;
    page.has_no_warnings().await;
}

#[tokio::test]
async fn page_shows_nodes_that_are_killed_restarted_and_added() {
    let page = Page::open(&["--nodes", "3"]).await;
    page.shows("#rows tr:nth-child(1) .sees .count", "3", |text| text == "3").await;

    page.browser.click("#rows tr:nth-child(3) button").await;
    page.shows("#rows tr:nth-child(3) .level", "that the node is down", |text| text.trim() == "down").await;
    page.shows("#message", "that node 3 was killed", |text| text.contains("ode-3 killed")).await;
    page.shows("#rows tr:nth-child(1) .sees .count", "2", |text| text == "2").await;
    // The remaining nodes admit the whole quota.
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;

    page.browser.click("#rows tr:nth-child(3) button").await;
    page.shows("#rows tr:nth-child(1) .sees .count", "3", |text| text == "3").await;
    page.browser.click("#add").await;
    page.shows("#rows tr:nth-child(4) .sees .count", "4", |text| text == "4").await;
    page.shows("#rows tr:nth-child(1) .sees .count", "4", |text| text == "4").await;
    page.settles("#asked", 560.0, 640.0).await;
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;
    page.has_no_warnings().await;
}

#[tokio::test]
async fn limit_holds_when_half_of_all_datagrams_are_lost() {
    let page = Page::open(&["--nodes", "3"]).await;
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;
    page.slide("#loss", 10).await;
    page.shows("#loss-value", "50 %", |text| text == "50 %").await;
    page.shows("#datagrams-now", "dropped datagrams", |text| !text.contains(" 0 dropped")).await;
    page.settles("#sum", 0.85 * QUOTA, 1.3 * QUOTA).await;
    page.has_no_warnings().await;
}

#[cfg(unix)]
#[tokio::test]
async fn page_shows_while_the_playground_lacks_cpu_time() {
    let page = Page::open(&["--nodes", "2"]).await;
    let throttle = async {
        loop {
            for (signal, millis) in [("STOP", 200), ("CONT", 50)] {
                page.playground.signal(signal);
                tokio::time::sleep(Duration::from_millis(millis)).await;
            }
        }
    };
    tokio::select! {
        () = page.shows("#slow", "the cause", |text| text.contains("cannot keep up")) => {}
        () = throttle => {}
    }
    page.playground.signal("CONT");
    page.shows("#slow", "nothing", str::is_empty).await;
}

/// Numbers of requests since the start, for all nodes together.
struct Requests {
    offered: f64,
    admitted: f64,
    /// Number of requests that a single bucket would have admitted.
    central: f64,
    /// Whether a flash crowd is in progress.
    is_crowded: bool,
}

impl Page {
    async fn requests(&self) -> Requests {
        let script = "return new Promise((resolve) => {
            const source = new EventSource('/states');
            source.addEventListener('message', ({ data }) => { source.close(); resolve(JSON.parse(data)); });
        });";
        let state = self.browser.run(script, json!([])).await;
        let sum =
            |field: &str| state["nodes"].as_array().unwrap().iter().map(|node| node[field].as_f64().unwrap()).sum();
        let central = state["central"].as_f64().unwrap();
        Requests { offered: sum("offered"), admitted: sum("admitted"), central, is_crowded: sum("load") >= 5_000.0 }
    }

    /// Triggers a flash crowd, and measures how many more requests the nodes admit than a single bucket would. Retries
    /// until that number satisfies `condition`, because a busy machine can skew a measurement.
    async fn flash_crowd_exceeds_by(&self, expected: &str, condition: impl Fn(f64) -> bool) {
        let begin = Instant::now();
        loop {
            let before = self.requests().await;
            self.browser.click("#crowd").await;
            let mut after = self.requests().await;
            while after.offered < before.offered + 5_000.0 {
                assert!(begin.elapsed() < DEADLINE, "{} requests within {DEADLINE:?}", after.offered - before.offered);
                tokio::time::sleep(Duration::from_millis(100)).await;
                after = self.requests().await;
            }
            let excess = (after.admitted - after.central) - (before.admitted - before.central);
            // Wait for the end of the flash crowd. Until then, the page ignores clicks on the button.
            while self.requests().await.is_crowded {
                assert!(begin.elapsed() < DEADLINE, "the flash crowd did not end within {DEADLINE:?}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            if condition(excess) {
                return;
            }
            assert!(begin.elapsed() < DEADLINE, "a flash crowd exceeds the limit by {excess}, expected {expected}");
        }
    }
}

#[tokio::test]
async fn flash_crowd_exceeds_a_shared_limit_but_not_an_exact_one() {
    let page = Page::open(&["--burst", "20"]).await;
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;
    page.slide("#delay", 6).await;
    page.shows("#delay-value", "20 ms", |text| text == "20 ms").await;
    // Each of the five nodes admits most of a burst before it learns what the other nodes have admitted.
    page.flash_crowd_exceeds_by("more than a burst", |excess| excess > 20.0).await;

    page.browser.click("label:has(input[value=mostly_local])").await;
    page.shows("#story", "the shares", |text| text.contains("a small share by itself")).await;
    page.flash_crowd_exceeds_by("nothing with shares", |excess| excess < 5.0).await;

    page.browser.click("label:has(input[value=exact])").await;
    page.shows("#story", "that one node decides", |text| text.contains("one node decides on all requests")).await;
    page.flash_crowd_exceeds_by("nothing", |excess| excess < 5.0).await;
    page.settles("#sum", 0.85 * QUOTA, 1.15 * QUOTA).await;
    page.has_no_warnings().await;
}
