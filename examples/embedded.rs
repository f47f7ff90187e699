//! The minimal setup in a service: `cargo run --example embedded`.

use std::error::Error;

use peerlimit::{Decision, Limiter, Quota, StaticDiscoverer};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Port 0 picks any free port. A real service would use a fixed port that its peers know, as in 0.0.0.0:7946.
    let limiter = Limiter::builder(Quota::per_second(100).burst(50))
        .bind("127.0.0.1:0".parse()?)
        .discover(StaticDiscoverer::new(["127.0.0.1:7946"]))
        .start_on_thread()?;
    // During a fault, this gives up on the cluster's counts after ten seconds. With quotas of hours or days, call
    // `wait_for_counts` instead.
    limiter.ready().await;

    let allowed = (0..60).filter(|_| limiter.allow("user:123")).count();
    println!("60 requests of user:123 at once: {allowed} allowed");

    // A scope adds a second quota to the same node, with its own buckets.
    let uploads = limiter.scope("uploads", Quota::per_minute(5));
    for attempt in 1..=6 {
        let decision = uploads.check("user:123");
        println!("upload {attempt} {}", describe(&decision));
    }
    println!("a batch of 80 {}", describe(&limiter.check_n("user:456", 80)));

    // Send a final update to the peers, and leave the cluster.
    limiter.close().await;
    Ok(())
}

fn describe(decision: &Decision) -> String {
    if decision.allowed {
        return format!("allowed, {} left", decision.remaining);
    }
    match decision.retry_after {
        Some(wait) => format!("refused, retry in {:.1} s", wait.as_secs_f64()),
        // For example, the cost is above the burst.
        None => "refused, and no wait would help".into(),
    }
}
