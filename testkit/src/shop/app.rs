//! The routes of one node, as the guide builds them.

use std::{
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use peerlimit::{
    Configured, Decision, InFlight, Limiter, OnTimeout, OwnerTimeout, Quota, Reason, Reservation, Rules, SlotError,
    Window,
    http::{ByResponse, Limit, OnError, RateLimitLayer, Refusal, key},
    keys,
};
use tokio::time::{Instant, sleep};
use tower::{Layer as _, ServiceExt as _, service_fn, util::BoxCloneSyncService};

use crate::http::Body;

use super::{
    Mode, Setup, millis,
    streams::{Stream, Streams},
};

/// The tokens that an answer reserves.
pub(super) const ESTIMATE: u64 = 10;
pub(super) const GUEST_ANSWERS: u64 = 10;
pub(super) const TEAM_JOBS: u64 = 4;
pub(super) const MEMBER_JOBS: u64 = TEAM_JOBS - 1;
pub(super) const WRONG_PASSWORDS: u64 = 5;
pub(super) const REPORT_SLOTS: u32 = 2;
pub(super) const LOGIN_TIMEOUT: Duration = millis(500);
/// The time of a handler.
pub(super) const WORK: Duration = millis(40);
const LOCKOUT: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// The paid plan, through the layer. A guest has no plan.
    Answer {
        plan: Option<&'static str>,
        tokens: u64,
    },
    Stream(Stream),
    /// An operator resets a customer's month.
    Reset {
        plan: &'static str,
    },
    /// `check_all` for a team and one of its members.
    Job {
        member: u8,
    },
    /// `check_all` for an approximate limit, which is billed, and for one that asks an owner.
    Export,
    Login {
        is_right: bool,
    },
    /// A peek at the limit for logins.
    LoginForm,
    /// A limit of one, which fails closed.
    Voucher,
    /// An operation under an in-flight limit, which fails closed.
    Report {
        length: Duration,
    },
}

/// The answer that a client has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Told {
    Served,
    OverQuota,
    Banned,
    Unavailable,
    /// The client has disconnected, or the node was killed.
    Nothing,
}

/// How far a request has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Admission,
    Handler,
    Settlement,
}

#[derive(Clone)]
pub(super) struct Call {
    pub(super) client: u64,
    pub(super) route: Route,
    pub(super) progress: Arc<Mutex<Progress>>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    pub(super) stage: Stage,
    /// When the request has left the admission, and when it has entered its present stage.
    pub(super) times: Option<[Instant; 2]>,
    pub(super) got_slot: Option<Instant>,
    /// The tokens that a stream has sent.
    pub(super) delivered: u64,
}

impl Call {
    pub(super) fn enter(&self, stage: Stage) {
        let (progress, now) = (&mut *self.progress.lock().unwrap(), Instant::now());
        progress.stage = stage;
        progress.times = Some([progress.times.map_or(now, |[admitted, _]| admitted), now]);
    }
}

#[derive(Clone)]
struct Customer {
    id: u64,
    plan: &'static str,
}

#[derive(Clone)]
struct FreeAttempt;

pub(super) type Service = BoxCloneSyncService<Request<Body>, StatusCode, Infallible>;

pub(super) struct App {
    pub(super) limiter: Limiter,
    pub(super) streams: Streams,
    months: Configured,
    guests: Configured,
    teams: Configured,
    members: Configured,
    exports: Configured,
    printers: Configured,
    logins: Configured,
    vouchers: Configured,
    reports: InFlight,
    answer: Service,
    login: Service,
}

impl Customer {
    fn month(&self, months: &Configured) -> (Configured, Vec<u8>) {
        let subscribed = UNIX_EPOCH + Duration::from_secs(self.id % 7 * 86_400);
        (months.plan(self.plan).unwrap().starting_at(subscribed).unwrap(), keys::number(self.id))
    }
}

impl App {
    pub(super) fn new(limiter: Limiter, setup: &Setup, edition: u32) -> Self {
        let limit = |name, quota| setup.mode.limit(&limiter.scope(name, quota), setup.timeout);
        let sell = |name, [free, pro]: [Quota; 2]| {
            let sold = limit(name, free.refuse_all());
            sold.scope().set_rules(Rules::new().plan("free", free).plan("pro", pro)).unwrap();
            sold
        };
        let minutes = sell("minute", [setup.minute; 2]);
        let months = sell("month", [5_000, 100_000].map(|tokens| Quota::per_fixed_months(tokens, 1)));
        let guests = limit("guests", Quota::per_day(GUEST_ANSWERS * ESTIMATE));

        let sold = months.clone();
        let minute = Limit::from_extension(move |c: &Customer| Ok((minutes.plan(c.plan)?, keys::number(c.id))));
        let month = Limit::from_extension(move |c: &Customer| Ok(c.month(&sold))).reserve(|_| ESTIMATE);
        let guest = Limit::new(guests.clone(), key::peer_addr()).reserve(|_| ESTIMATE);
        let answer = RateLimitLayer::limits(minute.and(month).or(guest)).on_error(OnError::Refuse).cost_if_untaken(0);

        let logins = limiter.scope("logins", Quota::per_sliding(WRONG_PASSWORDS, LOCKOUT));
        logins.set_rules(Rules::new().lockout(LOCKOUT)).unwrap();
        let logins = Configured::from(logins.exact().on_timeout(OnTimeout::Refuse).timeout(LOGIN_TIMEOUT).unwrap());
        let login = RateLimitLayer::new(logins.clone(), key::peer_addr())
            .by_response(ByResponse::refund_if(|head| head.extensions().get::<FreeAttempt>().is_some()))
            .refuse_with(|_, refusal| show_reason(refusal));

        Self {
            streams: Streams::new(&limiter, setup, edition),
            months,
            guests,
            teams: limit("teams", Quota::per_calendar(TEAM_JOBS, Window::Day)),
            members: limit("members", Quota::per_day(MEMBER_JOBS)),
            exports: limiter.scope("exports", Quota::per_day(100)).into(),
            printers: Mode::Exact.limit(&limiter.scope("printers", Quota::per_day(100)), setup.timeout),
            logins,
            vouchers: Mode::FailClosed.limit(&limiter.scope("vouchers", setup.voucher), setup.timeout),
            reports: limiter
                .in_flight("reports", REPORT_SLOTS)
                .on_timeout(OnTimeout::Refuse)
                .timeout(setup.timeout)
                .unwrap(),
            answer: Service::new(answer.layer(service_fn(handle)).map_response(status_of)),
            login: Service::new(login.layer(service_fn(handle)).map_response(status_of)),
            limiter,
        }
    }

    pub(super) async fn serve(self: Arc<Self>, call: Call) -> Told {
        let key = keys::number(call.client);
        match call.route {
            Route::Answer { .. } => send(self.answer.clone(), call).await,
            Route::Stream(stream) => {
                let streaming = self.streams.serve(stream, call);
                // A node that waits for its open requests does not see the stream.
                drop(self);
                streaming.await
            }
            Route::Reset { plan } => {
                let (month, key) = Customer { id: call.client, plan }.month(&self.months);
                month.reset(key).await.map_or(Told::Unavailable, |()| Told::Served)
            }
            Route::Login { .. } => send(self.login.clone(), call).await,
            Route::LoginForm => told(self.logins.peek(address_key(call.client)).await),
            Route::Job { member } => {
                let member = [&key[..], &[member]].concat();
                told(Configured::check_all(&[(&self.teams, key), (&self.members, member)]).await)
            }
            Route::Export => told(Configured::check_all(&[(&self.exports, &key), (&self.printers, &key)]).await),
            Route::Voucher => told(self.vouchers.check(key).await),
            Route::Report { length } => match self.reports.acquire(key).await {
                Ok(_slot) => {
                    call.progress.lock().unwrap().got_slot = Some(Instant::now());
                    sleep(length).await;
                    Told::Served
                }
                Err(SlotError::Busy { .. }) => Told::OverQuota,
                Err(_) => Told::Unavailable,
            },
        }
    }

    /// Returns whether a client can start as many reports as the limit allows.
    pub(super) async fn has_all_slots(&self, client: u64) -> bool {
        let mut slots = Vec::new();
        for _ in 0..REPORT_SLOTS {
            slots.push(self.reports.acquire(keys::number(client)).await);
        }
        slots.iter().all(Result::is_ok)
    }

    /// Returns this node's copy of the count that a client pays for a route.
    pub(super) fn bill(&self, client: u64, route: Route) -> u64 {
        let (limit, key) = match route {
            Route::Answer { plan: Some(plan), .. } => Customer { id: client, plan }.month(&self.months),
            Route::Answer { plan: None, .. } => (self.guests.clone(), address_key(client)),
            Route::Job { .. } => (self.teams.clone(), keys::number(client)),
            Route::Export => (self.exports.clone(), keys::number(client)),
            Route::Login { .. } | Route::LoginForm => (self.logins.clone(), address_key(client)),
            Route::Voucher => (self.vouchers.clone(), keys::number(client)),
            Route::Stream(_) => return self.streams.bill(client),
            Route::Report { .. } | Route::Reset { .. } => return 0,
        };
        limit.scope().usage(key).used
    }
}

async fn handle(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    let call = request.extensions().get::<Call>().cloned().expect("a call");
    let reservation = request.extensions().get::<Reservation>().cloned();
    reservation.iter().for_each(|reservation| reservation.set_cost_if_dropped(ESTIMATE));
    call.enter(Stage::Handler);
    sleep(WORK).await;
    call.enter(Stage::Settlement);
    let mut response = Response::default();
    match call.route {
        Route::Answer { tokens, .. } => reservation.expect("the layer has reserved").settle(tokens).await,
        Route::Login { is_right: true } => _ = response.extensions_mut().insert(FreeAttempt),
        _ => {}
    }
    Ok(response)
}

pub(super) fn status_of<B>(response: Response<B>) -> StatusCode {
    response.status()
}

pub(super) fn show_reason(refusal: &Refusal<'_>) -> Response<Bytes> {
    let status = match refusal {
        Refusal::Limited { decision, .. } if decision.reason() == Some(Reason::Banned) => 403,
        Refusal::Limited { decision, .. } if decision.reason() != Some(Reason::OwnerTimeout) => 429,
        _ => 503,
    };
    Response::builder().status(status).body(Bytes::new()).unwrap()
}

async fn send(service: Service, call: Call) -> Told {
    let mut request = Request::builder().extension(key::PeerAddr(address(call.client)));
    if let Route::Answer { plan: Some(plan), .. } = call.route {
        request = request.extension(Customer { id: call.client, plan });
    }
    told_by(service, request.extension(call).body(Body::default()).unwrap()).await
}

pub(super) async fn told_by(service: Service, request: Request<Body>) -> Told {
    let Ok(status) = service.oneshot(request).await;
    match status.as_u16() {
        200 => Told::Served,
        403 => Told::Banned,
        429 => Told::OverQuota,
        503 => Told::Unavailable,
        _ => panic!("the layer answers with status {status}"),
    }
}

fn told(answer: Result<Decision, OwnerTimeout>) -> Told {
    match answer.map(|decision| decision.reason()) {
        Ok(None) => Told::Served,
        Ok(Some(Reason::Banned)) => Told::Banned,
        Ok(Some(Reason::OwnerTimeout)) | Err(_) => Told::Unavailable,
        Ok(Some(_)) => Told::OverQuota,
    }
}

fn address(client: u64) -> SocketAddr {
    (Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + client as u32), 443).into()
}

fn address_key(client: u64) -> Vec<u8> {
    key::peer_addr().key_of(address(client).ip())
}
