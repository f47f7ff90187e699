//! Calling someone else's API from several workers: `cargo run --example client`.
//!
//! The API returns 429 above five requests a second. Four workers, each a node of one cluster, take turns below that
//! limit. Once, the API asks for a pause, and all workers keep it. In a service, each worker is a process.

use std::{
    error::Error,
    net::SocketAddr,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use axum::{Router, routing::get};
use bytes::Bytes;
use http::{StatusCode, header::RETRY_AFTER};
use http_body_util::Empty;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use peerlimit::{
    Limiter, Quota, Rules, Scope,
    http::{RateLimitLayer, key},
};
use tokio::{net::TcpListener, task::JoinSet};

type Failure = Box<dyn Error + Send + Sync>;

/// A fifth below the API's limit, and evenly spaced, because the network delays some calls more than others.
const QUOTA: Quota = Quota::per_second(4).burst(1);
const LONGEST_PAUSE: Duration = Duration::from_mins(1);

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let api = api().await?;
    let (mut nodes, mut workers) = (Vec::new(), JoinSet::new());
    for worker in 1..=4 {
        let seeds: Vec<_> = nodes.iter().filter_map(Limiter::advertised_addr).collect();
        let node = Limiter::builder(QUOTA).bind("127.0.0.1:0".parse()?).discover(seeds).start().await?;
        let partner = node.scope("partner", QUOTA);
        partner.set_rules(Rules::new().longest_ban(LONGEST_PAUSE))?;
        node.ready().await;
        workers.spawn(work(worker, partner, api));
        nodes.push(node);
    }
    let passed = workers.join_all().await.into_iter().sum::<Result<u32, _>>()?;
    println!("{passed} of 20 passed");
    for node in nodes {
        node.close().await;
    }
    Ok(())
}

/// Makes five calls, and repeats those that the API postpones. Returns how many have succeeded.
async fn work(worker: u32, partner: Scope, api: SocketAddr) -> Result<u32, Failure> {
    let (client, mut passed) = (Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>(), 0);
    for _call in 0..5 {
        for _attempt in 0..3 {
            partner.until_ready("api").await?;
            let response = client.get(format!("http://{api}/").parse()?).await?;
            println!("worker {worker}: {}", response.status());
            let Some(retry_after) = response.headers().get(RETRY_AFTER) else {
                passed += u32::from(response.status().is_success());
                break;
            };
            // The field may also be a date, which this example does not parse.
            let pause = retry_after.to_str()?.parse().map_or(LONGEST_PAUSE, Duration::from_secs);
            // A ban of 0 is an error.
            let pause = pause.clamp(Duration::from_millis(1), LONGEST_PAUSE);
            println!("worker {worker}: pausing all workers for {pause:?}");
            partner.ban("api", pause)?;
        }
    }
    Ok(passed)
}

/// Starts an API that allows five requests a second, and is unavailable for the tenth. Returns its address.
async fn api() -> Result<SocketAddr, Failure> {
    static REQUESTS: AtomicU32 = AtomicU32::new(1);
    let answer = || async {
        let is_available = REQUESTS.fetch_add(1, Relaxed) != 10;
        if is_available { Ok("hello") } else { Err((StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")])) }
    };
    let limits = RateLimitLayer::new(Limiter::local(Quota::per_second(5)), key::same());
    let router = Router::new().route("/", get(answer)).layer(limits);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr()?;
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(addr)
}
