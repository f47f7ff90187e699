//! A service with three paid plans. The guide's page `paid_plan` builds a smaller one.
//!
//! Start it with `cargo run --example paid_plan`. In another terminal, pay for 400 tokens, read the usage, upgrade from
//! free to pro, and begin a fresh month:
//!
//! ```sh
//! curl -H 'Authorization: Bearer ann' 'localhost:8080/answer?tokens=400'
//! curl -H 'Authorization: Bearer ann' localhost:8080/usage
//! curl -H 'Authorization: Bearer ann' -X POST localhost:8080/upgrade
//! curl -H 'Authorization: Bearer support' -X POST localhost:8080/reset/ann
//! ```
//!
//! Ann is on the free plan. Bob and Eve are on the plan pro, and share the tokens of their team.
//!
//! Only `main` and `Settings` depend on where the monthly counts are:
//!
//! | options | the monthly counts are |
//! |---|---|
//! | none | in this process |
//! | `--gossip 127.0.0.1:7947 --peer 127.0.0.1:7946 --secret-file FILE` | on each replica; the first replica needs no `--peer` |
//! | `--gossip`, `--peer`, `--secret-file` and `--exact` | on each replica, but the owner of a key decides |
//! | `--redis redis://127.0.0.1/` | in Redis, so they outlive all processes |
//!
//! The accounts stand for a database, but each process has a copy. So send an upgrade to each replica.

use std::{
    collections::HashMap,
    error::Error,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use axum::{
    Extension, Router,
    extract::{Path, RawQuery, Request, State},
    http::{HeaderMap, StatusCode, header},
    middleware::map_request_with_state,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use clap::Parser;
use parking_lot::RwLock;
use peerlimit::{
    Configured, InFlight, InvalidSetting, Limiter, OnTimeout, OwnerTimeout, Quota, Reservation, Rules, Scope,
    ScopeError, Secrets, StaticDiscoverer, Usage,
    http::{InFlightLayer, Limit, MissingKey, RateLimitLayer},
    keys,
    stores::redis::Redis,
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// How long open requests may take after a signal. It must cover the longest request.
const DRAIN: Duration = Duration::from_secs(5);
/// The name of each plan, its requests a minute, and its tokens a month.
const PLANS: [(&str, u64, u64); 3] = [("free", 10, 2_000), ("pro", 600, 1_000_000), ("max", 6_000, 20_000_000)];
/// The tokens that a request holds before its handler runs.
const PIECE: u64 = 50;
/// How long a request waits for the owner of its key, or for Redis.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Parser)]
struct Settings {
    /// Address at which clients connect.
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// Address at which peers reach this replica.
    #[arg(long, requires = "secret_file")]
    gossip: Option<SocketAddr>,
    /// File with the secret of all replicas, such as the output of `openssl rand -hex 32`.
    #[arg(long, requires = "gossip")]
    secret_file: Option<PathBuf>,
    /// Gossip address of another replica. Repeat the option for each replica.
    #[arg(long = "peer", requires = "gossip")]
    peers: Vec<String>,
    /// Lets the owner of each key decide on its monthly count.
    #[arg(long)]
    exact: bool,
    /// URL of a Redis server for the monthly counts.
    #[arg(long)]
    redis: Option<String>,
}

impl Settings {
    /// Starts the limiter. In production, a node also needs a digest secret and a snapshot file.
    fn limiter(&self) -> Result<Limiter, Box<dyn Error>> {
        let quota = Quota::per_second(100);
        let (Some(gossip), Some(secret_file)) = (self.gossip, &self.secret_file) else {
            return Ok(Limiter::local(quota));
        };
        let builder = Limiter::builder(quota).bind(gossip).secret(Secrets::from_file(secret_file)?);
        Ok(builder.discover(StaticDiscoverer::new(self.peers.clone())).start_on_thread()?)
    }

    /// Chooses where a monthly scope counts.
    fn place(&self, scope: Scope, redis: Option<&Redis>) -> Result<Configured, InvalidSetting> {
        let exact = match redis {
            Some(redis) => scope.exact().stored_in(redis),
            None if self.exact => scope.exact(),
            None => return Ok(scope.into()),
        };
        // Tokens cost money, so a request that cannot be counted must fail. `Configured::stored_in` alone has the
        // policy `Decide`, with which each replica admits by itself during an outage.
        Ok(exact.timeout(TIMEOUT)?.on_timeout(OnTimeout::Fail).into())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let settings = Settings::parse();
    let redis = settings.redis.clone().map(|url| Redis::builder(url).timeout(TIMEOUT).build()).transpose()?;
    let limiter = settings.limiter()?;
    let service = Service::new(&limiter, |scope| settings.place(scope, redis.as_ref()))?;
    let serve = async |stop| {
        let listener = TcpListener::bind(settings.listen).await?;
        println!("listening on {}", listener.local_addr()?);
        axum::serve(listener, router(Arc::new(service))).with_graceful_shutdown(stop).await
    };
    limiter.run(DRAIN, serve).await?;
    Ok(())
}

/// A user's row in the database.
#[derive(Clone, Copy)]
struct Account {
    id: u64,
    plan: &'static str,
    subscribed: SystemTime,
    team: Option<Team>,
}

/// A team's row in the database. Its contract may have any number of tokens.
#[derive(Clone, Copy)]
struct Team {
    id: u64,
    tokens: u64,
    subscribed: SystemTime,
}

/// A handle and a key. Together they name one count, for the middleware, `usage` and `reset` alike.
type Count = (Configured, Vec<u8>);

/// The count that a user shares with a team.
#[derive(Clone)]
struct TeamTokens(Count);

/// The counts of one user.
#[derive(Clone)]
struct Customer {
    requests: Count,
    tokens: Count,
    team_tokens: Option<Count>,
}

struct Service {
    requests: Configured,
    tokens: Configured,
    team_tokens: Configured,
    answers: InFlight,
    accounts: RwLock<HashMap<&'static str, Account>>,
}

impl Service {
    fn new(
        limiter: &Limiter,
        place: impl Fn(Scope) -> Result<Configured, InvalidSetting>,
    ) -> Result<Self, Box<dyn Error>> {
        let monthly = |tokens| Quota::per_fixed_months(tokens, 1);
        let mut request_rules = Rules::new();
        let mut token_rules = Rules::new();
        for (name, requests, tokens) in PLANS {
            request_rules = request_rules.plan(name, Quota::per_minute(requests));
            token_rules = token_rules.plan(name, monthly(tokens));
        }
        // A request that names no plan is refused.
        let requests = limiter.scope("requests", Quota::REFUSE_ALL);
        let tokens = limiter.scope("tokens", Quota::REFUSE_ALL);
        requests.set_rules(request_rules)?;
        tokens.set_rules(token_rules)?;
        // 17 March 2026 at 15:00, and 31 January 2026 at 09:30, in UTC.
        let [march, january] = [1_773_759_600, 1_769_851_800].map(|second| UNIX_EPOCH + Duration::from_secs(second));
        let acme = Some(Team { id: 1, tokens: 1_500_000, subscribed: january });
        let accounts = HashMap::from([
            ("ann", Account { id: 1, plan: "free", subscribed: march, team: None }),
            ("bob", Account { id: 2, plan: "pro", subscribed: january, team: acme }),
            ("eve", Account { id: 3, plan: "pro", subscribed: january, team: acme }),
        ]);
        Ok(Self {
            requests: requests.into(),
            tokens: place(tokens)?,
            team_tokens: place(limiter.scope("team_tokens", monthly(1)))?,
            answers: limiter.in_flight("answers", 2).timeout(TIMEOUT)?,
            accounts: RwLock::new(accounts),
        })
    }

    /// Reads a user's row. No other function names a plan, a limit, a start or a key, so no call can forget them.
    fn customer(&self, user: &str) -> Result<Customer, Rejection> {
        let account = *self.accounts.read().get(user).ok_or(Rejection::UnknownUser)?;
        let count = |handle, id: u64| (handle, keys::number(id));
        Ok(Customer {
            requests: count(self.requests.plan(account.plan)?, account.id),
            tokens: count(self.tokens.plan(account.plan)?.starting_at(account.subscribed)?, account.id),
            team_tokens: match account.team {
                Some(team) => {
                    Some(count(self.team_tokens.with_limit(team.tokens)?.starting_at(team.subscribed)?, team.id))
                }
                None => None,
            },
        })
    }
}

fn router(service: Arc<Service>) -> Router {
    // If one limit refuses a request, the others charge nothing.
    let requests = Limit::from_extension(|customer: &Customer| Ok(customer.requests.clone()));
    let tokens = Limit::from_extension(|customer: &Customer| Ok(customer.tokens.clone()));
    // Only the members of a team have this extension.
    let team_tokens = Limit::from_extension(|TeamTokens(count)| Ok(count.clone())).missing_key(MissingKey::Exempt);
    let quotas = RateLimitLayer::limits(requests.and(tokens.meter(|_| PIECE)).and(team_tokens.meter(|_| PIECE)));
    let answers = service.answers.clone();
    let in_flight =
        InFlightLayer::from_extension(move |customer: &Customer| Ok((answers.clone(), customer.requests.1.clone())));
    Router::new()
        // The slots come first, so that a request without a slot is never charged.
        .route("/answer", get(answer).layer((in_flight, quotas)))
        .route("/usage", get(usage))
        .route_layer(map_request_with_state(Arc::clone(&service), authenticate))
        .route("/upgrade", post(upgrade))
        .route("/reset/{user}", post(reset))
        .with_state(service)
}

/// Stands for the verification of a token: here, the bearer token is the user's name.
fn user_of(headers: &HeaderMap) -> Result<&str, Rejection> {
    let field = headers.get(header::AUTHORIZATION);
    field.and_then(|field| field.to_str().ok()?.strip_prefix("Bearer ")).ok_or(Rejection::UnknownUser)
}

async fn authenticate(service: State<Arc<Service>>, mut request: Request) -> Result<Request, Rejection> {
    let customer = service.customer(user_of(request.headers())?)?;
    if let Some(count) = customer.team_tokens.clone() {
        request.extensions_mut().insert(TeamTokens(count));
    }
    request.extensions_mut().insert(customer);
    Ok(request)
}

/// Generates an answer of `n` tokens for the query `tokens=n`. If they exceed a month, the layer sends its refusal.
async fn answer(budget: Extension<Reservation>, query: RawQuery) -> Result<String, StatusCode> {
    let length = query.0.and_then(|query| query.strip_prefix("tokens=")?.parse().ok()).unwrap_or(100_u64);
    budget.spend(length).await?;
    // Stands for the work of a language model.
    tokio::time::sleep(Duration::from_micros(length)).await;
    Ok(format!("an answer of {length} tokens\n"))
}

async fn usage(Extension(customer): Extension<Customer>) -> Result<String, Rejection> {
    let team = customer.team_tokens.map(|count| ("team_tokens", count));
    let mut shown = json!({});
    for (name, (handle, key)) in [("requests", customer.requests), ("tokens", customer.tokens)].into_iter().chain(team)
    {
        shown[name] = describe(&handle.usage(key).await?);
    }
    Ok(format!("{shown:#}\n"))
}

fn describe(usage: &Usage) -> Value {
    json!({
        "plan": usage.plan,
        "quota": usage.quota.to_string(),
        "used": usage.used,
        "remaining": usage.remaining,
        "resets_in_seconds": usage.reset_after.as_secs_f64().ceil() as u64,
    })
}

/// Moves a user to the next plan. Only the account changes: what the user has consumed stays consumed.
async fn upgrade(service: State<Arc<Service>>, headers: HeaderMap) -> Result<String, Rejection> {
    let user = user_of(&headers)?;
    let mut accounts = service.accounts.write();
    let account = accounts.get_mut(user).ok_or(Rejection::UnknownUser)?;
    account.plan = if account.plan == "free" { "pro" } else { "max" };
    Ok(format!("{user} is on the plan {}\n", account.plan))
}

/// Lets the support give a user a fresh month. The count of the user's team stays.
async fn reset(
    service: State<Arc<Service>>,
    Path(user): Path<String>,
    headers: HeaderMap,
) -> Result<String, Rejection> {
    if user_of(&headers)? != "support" {
        return Err(Rejection::Forbidden);
    }
    let (handle, key) = service.customer(&user)?.tokens;
    handle.reset(key).await?;
    Ok(format!("{user} has a fresh month\n"))
}

#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("unknown user")]
    UnknownUser,
    #[error("only the support may do this")]
    Forbidden,
    #[error("invalid account: {0}")]
    InvalidAccount(#[from] ScopeError),
    #[error("the counts are unavailable")]
    Unavailable(#[from] OwnerTimeout),
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let status = match self {
            Self::UnknownUser => StatusCode::UNAUTHORIZED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::InvalidAccount(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, format!("{self}\n")).into_response()
    }
}
