use std::{error::Error, net::SocketAddr, time::Duration};

use axum::extract::{ConnectInfo, State};
use axum::http::{StatusCode, request::Parts};
use axum::{Router, response::Result, routing::post};
use logins::{Logins, Outcome};
use peerlimit::{Limiter, Quota, Secrets, StaticDiscoverer, keys};
use tokio::net::TcpListener;

async fn login(
    State((logins, hops)): State<(Logins, usize)>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    head: Parts,
    body: String,
) -> Result<StatusCode> {
    let (name, password) = body.split_once(':').ok_or(StatusCode::BAD_REQUEST)?;
    let forwarded = keys::forwarded_for(head.headers.get_all("x-forwarded-for"), hops);
    let client = forwarded.unwrap_or(peer.ip());
    match logins.attempt(client, head.extensions.get(), name, password).await {
        Outcome::LoggedIn => Ok(StatusCode::NO_CONTENT),
        Outcome::Wrong => Ok(StatusCode::UNAUTHORIZED),
        Outcome::Unavailable => Ok(StatusCode::SERVICE_UNAVAILABLE),
        Outcome::Refused { seconds } => {
            Err((StatusCode::TOO_MANY_REQUESTS, [("retry-after", seconds)]).into())
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init(); // the node's warnings
    let var = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));
    let limiter = Limiter::builder(Quota::REFUSE_ALL) // each limit is a scope
        .cluster("api-production")
        .bind(var("GOSSIP").unwrap_or("0.0.0.0:7946".into()).parse()?)
        .discover(StaticDiscoverer::new(var("PEERS")?.split(',')))
        .secret(Secrets::parse(&var("SECRET")?)?)
        .start_on_thread()?;
    let app = Router::new()
        .route("/login", post(login))
        .with_state((Logins::new(&limiter), var("HOPS")?.parse()?))
        .into_make_service_with_connect_info::<SocketAddr>();
    let http = var("HTTP")?;
    limiter.run(Duration::from_secs(5), async |stop| {
        axum::serve(TcpListener::bind(http).await?, app).with_graceful_shutdown(stop).await
    }).await?;
    Ok(())
}
