//! The route that sells tokens: its handler delivers them part by part, and holds pieces or an estimate.

use std::{
    convert::Infallible,
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{Request, Response, StatusCode};
use peerlimit::{
    Configured, Limiter, Quota, Reservation, Rules, SpendError,
    http::{Limit, RateLimitLayer},
    keys,
};
use tokio::time::sleep;
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::http::Body;

use super::{
    Setup,
    app::{Call, Service, Stage, Told, show_reason, status_of, told_by},
    millis,
};

pub(super) const PIECE: u64 = 20;
/// The time between two parts.
pub(super) const GAP: Duration = millis(100);
/// The limits of the plans `free` and `pro`.
pub(super) const LIMITS: [u64; 2] = [700, 6_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stream {
    pub(super) plan: &'static str,
    /// `None` if the request is metered.
    pub(super) estimate: Option<u64>,
    pub(super) parts: u64,
    pub(super) tokens_per_part: u64,
}

#[derive(Clone)]
struct Sale {
    limit: Configured,
    stream: Stream,
    call: Call,
    is_stopping: Arc<AtomicBool>,
}

/// The streams of one node.
pub(super) struct Streams {
    tokens: Configured,
    plans: [Quota; 2],
    /// The number in the names of the plans, which each reload raises.
    edition: Mutex<u32>,
    /// Each open stream has a clone. The shop has one thread, so `Relaxed` is enough.
    is_stopping: Arc<AtomicBool>,
    metered: Service,
    reserved: Service,
}

impl Streams {
    pub(super) fn new(limiter: &Limiter, setup: &Setup, edition: u32) -> Self {
        let limit = || Limit::from_extension(|sale: &Sale| Ok((sale.limit.clone(), keys::number(sale.call.client))));
        let estimated = limit().reserve(|head| head.extensions().get::<Sale>().unwrap().stream.estimate.unwrap());
        let service = |limit| {
            let layer = RateLimitLayer::limits(limit).refuse_with(|_, refusal| show_reason(refusal));
            Service::new(layer.layer(service_fn(deliver)).map_response(status_of))
        };
        let streams = Self {
            tokens: setup.mode.limit(&limiter.scope("tokens", Quota::REFUSE_ALL), setup.timeout),
            plans: setup.tokens,
            edition: Mutex::default(),
            is_stopping: Arc::default(),
            metered: service(limit().meter(|_| PIECE)),
            reserved: service(estimated),
        };
        streams.reload(edition);
        streams
    }

    /// Gives the plans new names.
    pub(super) fn reload(&self, edition: u32) {
        *self.edition.lock().unwrap() = edition;
        let [free, pro] = self.plans;
        let rules = Rules::new().plan(format!("free-{edition}"), free).plan(format!("pro-{edition}"), pro);
        self.tokens.scope().set_rules(rules).unwrap();
    }

    pub(super) fn exempt(&self, client: u64) {
        self.tokens.scope().exempt(keys::number(client));
    }

    pub(super) fn are_open(&self) -> bool {
        Arc::strong_count(&self.is_stopping) > 1
    }

    /// Lets the open streams deliver nothing more. Their reservations stay open.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    /// Sends a request to each owner, so that none is quiet.
    pub(super) async fn ask_all_owners(&self) {
        let usages = (0..30_u8).map(|key| (self.under("pro"), [key])).map(async |(limit, key)| limit.usage(key).await);
        let _only_traffic = tokio::task::JoinSet::from_iter(usages).join_all().await;
    }

    pub(super) fn bill(&self, client: u64) -> u64 {
        self.under("pro").scope().usage(keys::number(client)).used
    }

    pub(super) fn serve(&self, stream: Stream, call: Call) -> impl Future<Output = Told> + use<> {
        let service = if stream.estimate.is_some() { &self.reserved } else { &self.metered };
        let sale = Sale { limit: self.under(stream.plan), stream, call, is_stopping: self.is_stopping.clone() };
        told_by(service.clone(), Request::builder().extension(sale).body(Body::default()).unwrap())
    }

    fn under(&self, plan: &str) -> Configured {
        self.tokens.plan(&format!("{plan}-{}", self.edition.lock().unwrap())).unwrap()
    }
}

async fn deliver(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let Sale { stream, call, is_stopping, .. } = request.extensions().get().expect("a sale");
    let budget = request.extensions().get::<Reservation>().expect("the layer has reserved");
    budget.set_cost_if_dropped(0);
    call.enter(Stage::Handler);
    let mut response = Response::default();
    for _ in 0..stream.parts {
        sleep(GAP).await;
        if is_stopping.load(Relaxed) {
            pending::<()>().await;
        }
        if stream.estimate.is_some() {
            budget.add_cost(stream.tokens_per_part);
        } else if let Err(error) = budget.spend(stream.tokens_per_part).await {
            let is_refused = matches!(error, SpendError::Refused(_));
            *response.status_mut() =
                if is_refused { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::SERVICE_UNAVAILABLE };
            break;
        }
        call.progress.lock().unwrap().delivered += stream.tokens_per_part;
    }
    call.enter(Stage::Settlement);
    Ok(response)
}
