use std::{error::Error, time::Duration};

use axum::{Router, http::StatusCode, routing::get};
use peerlimit::{Limiter, Quota, Secrets, StaticDiscoverer};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init(); // without a subscriber, you see no warnings
    let var = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));

    // 1. Start the node on its own thread, where busy handlers cannot delay it.
    let limiter = Limiter::builder(Quota::REFUSE_ALL) // each limit is a scope
        .cluster("api-production")
        .bind(var("GOSSIP").unwrap_or("0.0.0.0:7946".into()).parse()?)
        .discover(StaticDiscoverer::new(var("PEERS")?.split(',')))
        .secret(Secrets::parse(&var("SECRET")?)?)
        .digest_secret(var("DIGEST_SECRET")?) // a second secret, which never changes
        .snapshot_file(var("SNAPSHOT")?) // such as /var/lib/api/counts
        .start_on_thread()?;

    // 2. Create your scopes (named limits). This one admits three requests at once, and
    // regains three a day.
    let demo = limiter.scope("demo", Quota::per_day(3));
    let hello = async move || match demo.allow("everyone") {
        true => StatusCode::OK,
        false => StatusCode::TOO_MANY_REQUESTS,
    };
    let app = event_stream().route("/", get(hello));

    // 3. Serve until SIGTERM or SIGINT. Open requests then get five seconds.
    let http = var("HTTP")?;
    limiter.run(Duration::from_secs(5), async |stop| {
        axum::serve(TcpListener::bind(http).await?, app).with_graceful_shutdown(stop).await
    }).await?;
    Ok(())
}
