//! A service with three paid plans. The page `paid_plan` of the guide explains it.
//!
//! ```sh
//! cargo run --example paid_plan
//! curl -H 'Authorization: Bearer ann' 'localhost:8080/answer?tokens=400'  # pays for 400 tokens
//! curl -H 'Authorization: Bearer ann' localhost:8080/usage
//! curl -H 'Authorization: Bearer ann' -X POST localhost:8080/upgrade      # from free to pro
//! ```
//!
//! Ann is on the free plan. Bob and Eve are on the plan pro, and share the tokens of their team.
//!
//! With `--redis redis://127.0.0.1/`, the monthly counts are in Redis, so they outlive the process.

use std::{
    collections::HashMap,
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use axum::{
    Router,
    extract::{RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use clap::Parser;
use parking_lot::RwLock;
use peerlimit::{
    Decision, Exact, InFlight, Limiter, OnTimeout, OwnerTimeout, Quota, RateLimiter as _, Reason, Rules, Scope, Usage,
    stores::redis::Redis,
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// The name of each plan, its requests a minute, and its tokens a month.
const PLANS: [(&str, u64, u64); 3] = [("free", 10, 2_000), ("pro", 600, 1_000_000), ("max", 6_000, 20_000_000)];
/// The tokens that a request reserves.
const ESTIMATE: u64 = 500;

/// What the service's database knows about a user.
#[derive(Clone, Copy)]
struct Account {
    plan: &'static str,
    subscribed: SystemTime,
    team: Option<Team>,
}

/// Each team has a contract of its own.
#[derive(Clone, Copy)]
struct Team {
    name: &'static str,
    tokens: u64,
    subscribed: SystemTime,
}

struct Service {
    requests: Scope,
    tokens: Exact,
    team_tokens: Exact,
    answers: InFlight,
    accounts: RwLock<HashMap<&'static str, Account>>,
}

#[derive(Parser)]
struct Settings {
    /// Address at which clients connect.
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// URL of a Redis server for the monthly counts.
    #[arg(long)]
    redis: Option<String>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let settings = Settings::parse();
    let redis = settings.redis.map(|url| Redis::builder(url).timeout(Duration::from_secs(2)).build()).transpose()?;
    // This limiter applies to one process. For replicas, create it with `Limiter::builder`, and add a snapshot.
    let service = Service::new(&Limiter::local(Quota::per_second(100)), redis.as_ref())?;
    let router = Router::new()
        .route("/answer", get(answer))
        .route("/usage", get(usage))
        .route("/upgrade", post(upgrade))
        .with_state(Arc::new(service));
    let listener = TcpListener::bind(settings.listen).await?;
    println!("listening on {}", listener.local_addr()?);
    Ok(axum::serve(listener, router).await?)
}

impl Service {
    fn new(limiter: &Limiter, redis: Option<&Redis>) -> Result<Self, Box<dyn Error>> {
        let monthly = |tokens| Quota::per_fixed_months(tokens, 1);
        let (mut request_rules, mut token_rules) = (Rules::new(), Rules::new());
        for (name, requests, tokens) in PLANS {
            request_rules = request_rules.plan(name, Quota::per_minute(requests));
            token_rules = token_rules.plan(name, monthly(tokens));
        }
        // A request that names no plan is refused.
        let requests = limiter.scope("requests", Quota::per_minute(1).refuse_all());
        let tokens = limiter.scope("tokens", monthly(1).refuse_all());
        requests.set_rules(request_rules)?;
        tokens.set_rules(token_rules)?;
        // 17 March 2026 at 15:00, and 31 January 2026 at 09:30, in UTC.
        let [march, january] = [1_773_759_600, 1_769_851_800].map(|second| UNIX_EPOCH + Duration::from_secs(second));
        let acme = Some(Team { name: "acme", tokens: 1_500_000, subscribed: january });
        let accounts = HashMap::from([
            ("ann", Account { plan: "free", subscribed: march, team: None }),
            ("bob", Account { plan: "pro", subscribed: january, team: acme }),
            ("eve", Account { plan: "pro", subscribed: january, team: acme }),
        ]);
        // Tokens cost money, so a request that cannot be counted is refused.
        let paid = |scope: Scope| match redis {
            Some(redis) => scope.exact().stored_in(redis).on_timeout(OnTimeout::Refuse),
            None => scope.exact().on_timeout(OnTimeout::Refuse),
        };
        Ok(Self {
            requests,
            tokens: paid(tokens),
            team_tokens: paid(limiter.scope("team_tokens", monthly(1))),
            answers: limiter.in_flight("answers", 2),
            accounts: RwLock::new(accounts),
        })
    }

    /// Stands for authentication: the bearer token is the user's name.
    fn account(&self, headers: &HeaderMap) -> Result<(&'static str, Account), Rejection> {
        let user = headers.get(header::AUTHORIZATION).and_then(|field| field.to_str().ok()?.strip_prefix("Bearer "));
        let accounts = self.accounts.read();
        let (user, account) = user.and_then(|user| accounts.get_key_value(user)).ok_or(Rejection::UnknownUser)?;
        Ok((*user, *account))
    }

    /// Returns the monthly quotas of a user, each with its key: the user's own, and that of the team.
    fn token_quotas(&self, user: &'static str, account: Account) -> Result<Vec<(Exact, &'static str)>, Rejection> {
        let mut quotas = vec![(self.tokens.plan(account.plan)?.starting_at(account.subscribed)?, user)];
        if let Some(team) = account.team {
            quotas.push((self.team_tokens.with_limit(team.tokens)?.starting_at(team.subscribed)?, team.name));
        }
        Ok(quotas)
    }
}

/// Generates an answer of `n` tokens for the query `tokens=n`.
async fn answer(service: State<Arc<Service>>, headers: HeaderMap, query: RawQuery) -> Result<String, Rejection> {
    let (user, account) = service.account(&headers)?;
    admit(service.requests.plan(account.plan)?.check(user))?;
    let _slot = service.answers.acquire(user).await.map_err(|_| Rejection::TooManyAtATime)?;
    let mut reservations = Vec::new();
    for (quota, key) in service.token_quotas(user, account)? {
        let (decision, reservation) = quota.reserve(key.as_bytes(), ESTIMATE).await?;
        // If the team's quota refuses the request, the user's reservation is dropped, and costs nothing.
        reservation.set_cost_if_dropped(0);
        admit(decision)?;
        reservations.push(reservation);
    }
    // From here on, a client that disconnects pays the estimate.
    reservations.iter().for_each(|reservation| reservation.set_cost_if_dropped(ESTIMATE));

    let length = query.0.and_then(|query| query.strip_prefix("tokens=")?.parse().ok()).unwrap_or(100_u64);
    // Stands for the work of a language model.
    tokio::time::sleep(Duration::from_micros(length)).await;
    for reservation in reservations {
        reservation.settle(length).await;
    }
    Ok(format!("an answer of {length} tokens\n"))
}

async fn usage(service: State<Arc<Service>>, headers: HeaderMap) -> Result<String, Rejection> {
    let (user, account) = service.account(&headers)?;
    let mut shown = json!({ "requests": describe(&service.requests.plan(account.plan)?.usage(user)) });
    for (name, (quota, key)) in ["tokens", "team_tokens"].into_iter().zip(service.token_quotas(user, account)?) {
        shown[name] = describe(&quota.usage(key).await?);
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
    let (user, account) = service.account(&headers)?;
    let plan = if account.plan == "free" { "pro" } else { "max" };
    service.accounts.write().insert(user, Account { plan, ..account });
    Ok(format!("{user} is on the plan {plan}\n"))
}

#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("unknown user")]
    UnknownUser,
    #[error("over the limit {policy}")]
    OverQuota { policy: &'static str, retry_after: Option<Duration> },
    #[error("too many requests at a time")]
    TooManyAtATime,
    #[error("invalid account: {0}")]
    InvalidAccount(#[from] peerlimit::ScopeError),
    #[error("the counts are unavailable")]
    Unavailable,
}

impl From<OwnerTimeout> for Rejection {
    fn from(_: OwnerTimeout) -> Self {
        Self::Unavailable
    }
}

fn admit(decision: Decision) -> Result<(), Rejection> {
    match decision.reason() {
        None => Ok(()),
        Some(Reason::OwnerTimeout) => Err(Rejection::Unavailable),
        Some(_) => Err(Rejection::OverQuota { policy: decision.policy, retry_after: decision.retry_after }),
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let (status, wait) = match self {
            Self::UnknownUser => (StatusCode::UNAUTHORIZED, None),
            Self::OverQuota { retry_after, .. } => (StatusCode::TOO_MANY_REQUESTS, retry_after),
            Self::TooManyAtATime => (StatusCode::TOO_MANY_REQUESTS, None),
            Self::InvalidAccount(_) => (StatusCode::INTERNAL_SERVER_ERROR, None),
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, None),
        };
        let wait = wait.map(|wait| [(header::RETRY_AFTER, wait.as_secs_f64().ceil().to_string())]);
        (status, wait, format!("{self}\n")).into_response()
    }
}
