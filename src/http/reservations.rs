//! The reservations of a request, from its admission to the head of its response.

use std::sync::{Arc, Once};

use bytes::Bytes;
use http::{
    Method, Request, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER},
};
use smallvec::SmallVec;

use crate::{
    bucket::Decision,
    rate_limiter::{DynRateLimiter, Policy, RateLimiter, Refill},
    reservation::{Account, Admitted, Hold, Reservation, Reserved, SpendError},
};

use super::{
    admission::{Check, Checks},
    future::refuse,
    head::ResponseHead,
    headers::Described as _,
    options::{OnError, Options},
    refusal::Refusal,
};

/// What the layer keeps of the reservation that it has given to the handler.
pub(super) struct Reservations {
    /// At most one for each kind of [`Reserved`].
    accounts: SmallVec<Arc<Account>, 1>,
    /// Whether the request is a `HEAD`, whose answer has no body to pay for.
    is_head: bool,
    /// A copy of the request's head, if the layer has a custom refusal. A copy takes time.
    request: Option<Box<Request<()>>>,
}

impl From<SpendError> for StatusCode {
    fn from(error: SpendError) -> Self {
        refusal_of(&error).status()
    }
}

impl Reservations {
    /// Gives the handler one reservation for all limits that reserve permits.
    #[inline(never)]
    pub(super) fn insert<B, L>(request: &mut Request<B>, checks: &Checks<'_, L>, options: &Options) -> Self
    where
        L: RateLimiter + Clone + Send + Sync + 'static,
    {
        let mut accounts = SmallVec::new();
        for reserved in [Reserved::Estimate, Reserved::Piece] {
            let limits = checks.0.iter().filter(|check| check.reserved == Some(reserved));
            if limits.clone().next().is_some() {
                let holds = limits.map(|check| check.to_hold(options.on_error));
                accounts.push(Account::new(reserved, |all| holds.for_each(|hold| all.push(hold))));
            }
        }
        let copy = options.refusal.is_some().then(|| Box::new(copy_head(request)));
        // An outer layer may have reserved permits too.
        request.extensions_mut().get_or_insert_with(|| Reservation::new(Reserved::Piece, None)).extend(&accounts);
        Self { accounts, is_head: request.method() == Method::HEAD, request: copy }
    }

    /// Settles the reservations that no handler has kept, and updates the answers of their limits. Returns the refusal
    /// that replaces `response`, if the handler has passed on the error of a `spend`.
    #[inline]
    pub(super) fn end<B, L: RateLimiter + Clone + Send + Sync + 'static>(
        self,
        response: Option<&mut Response<B>>,
        checks: &mut Checks<'_, L>,
        options: &Options,
    ) -> Option<Response<Bytes>> {
        let head = response.as_deref().map(ResponseHead::of);
        let mut failure = None;
        for account in &self.accounts {
            let is_own = |check: &&mut Check<'_, L>| check.reserved == Some(account.reserved);
            if self.price_untaken(account, head, options) {
                warn_of_free_success(account.reserved, checks.0.iter_mut().find(is_own).map(|own| own.policy().name));
            }
            let (cost, error) = account.outcome(|at, admission, held| {
                if let (Some(check), false) = (checks.0.iter_mut().filter(is_own).nth(at), admission.shadowed) {
                    (check.answer, check.cost) = (Some(admission), held);
                }
            });
            let passed_on = error.filter(|error| head.map(|head| head.status()) == Some(error.1.into()));
            for (at, check) in checks.0.iter_mut().filter(is_own).enumerate() {
                match passed_on.as_deref() {
                    Some((cause, SpendError::Refused(refusal))) if *cause == at => check.answer = Some(*refusal),
                    _ => cost.into_iter().for_each(|cost| check.anticipate(cost)),
                }
            }
            failure = failure.or(passed_on);
        }
        let ((_, failure), response) = (*failure?, response?);
        let refusal = refuse(&self.request.unwrap_or_default(), checks, refusal_of(&failure), options);
        if !response.headers().contains_key(CONTENT_TYPE) {
            return Some(refusal);
        }
        // The handler has written a body of its own.
        for name in [RETRY_AFTER, CACHE_CONTROL] {
            if let Some(value) = refusal.headers().get(&name) {
                response.headers_mut().entry(name).or_insert_with(|| value.clone());
            }
        }
        None
    }

    /// Prices an account that no handler has taken. Returns whether a successful handler may have forgotten it.
    #[inline]
    fn price_untaken(&self, account: &Arc<Account>, head: Option<ResponseHead<'_>>, options: &Options) -> bool {
        let is_preflight = options.is_for_preflight && head.is_some_and(|head| head.answers_preflight());
        let cost = if is_preflight { Some(0) } else { options.cost_if_untaken };
        // `cost_if_untaken(0)` makes an estimate free, but declares that a metered request may be.
        let is_suspect = match account.reserved {
            Reserved::Estimate => cost == Some(0) && !is_preflight,
            Reserved::Piece => cost != Some(0) && !self.is_head,
        };
        let has_succeeded = |head: ResponseHead<'_>| head.is_success() || head.status().is_informational();
        account.price_if_untaken(cost) && is_suspect && head.is_some_and(has_succeeded)
    }
}

impl<L: RateLimiter + Clone + Send + Sync + 'static> Check<'_, L> {
    /// Copies what an admitted request holds, so that it can be corrected after this `Check` is dropped.
    #[inline(always)]
    pub(super) fn to_hold(&self, on_error: Option<OnError>) -> Hold {
        let limiter = DynRateLimiter::new(L::clone(&self.limiter));
        let at = self.answered_at.or_else(|| self.limiter.refund_clock());
        let first = Admitted { admission: self.answer.unwrap_or(Decision::UNLIMITED), at };
        let mut hold = Hold::new(limiter, self.key.as_bytes().into(), self.cost, first);
        // A limiter that has failed may have charged the first piece or not. So no correction reaches that piece.
        hold.windows[0].0 = if self.answer.is_some() { 0 } else { self.cost };
        (hold.keep, hold.fails_closed) = (self.keep, on_error.map(|chosen| chosen == OnError::Refuse));
        hold
    }

    /// Changes the admission to what it would be at the final cost, so that the response need not wait for the limiter.
    #[inline]
    fn anticipate(&mut self, cost: u64) {
        let policy = self.answer.as_ref().is_some_and(|answer| answer.window == 0).then(|| self.policy());
        // An exempt request consumes nothing, and the answer in shadow mode does not show its debt.
        let Some(answer) = self.answer.as_mut().filter(|answer| !answer.exempt && !answer.shadowed) else { return };
        let before = answer.remaining.saturating_add(self.cost);
        answer.remaining = before.saturating_sub(cost).min(answer.limit);
        if let Some(Policy { quota, refill: Refill::Steady, .. }) = policy {
            let held = quota.time_to_refill(self.cost);
            // A bucket owes at most its burst.
            let used = quota.time_to_refill(cost.min(before.saturating_add(answer.limit)));
            answer.reset_after = used.saturating_add(answer.reset_after).saturating_sub(held);
        }
    }
}

fn refusal_of(error: &SpendError) -> Refusal<'_> {
    match error {
        SpendError::Refused(decision) => Refusal::Limited { decision: *decision },
        SpendError::Unavailable | SpendError::Ended => Refusal::Unavailable { error },
    }
}

fn copy_head<B>(request: &Request<B>) -> Request<()> {
    let (mut head, ()) = Request::new(()).into_parts();
    (head.method, head.uri, head.version) = (request.method().clone(), request.uri().clone(), request.version());
    (head.headers, head.extensions) = (request.headers().clone(), request.extensions().clone());
    Request::from_parts(head, ())
}

/// Warns only once for each kind, because an inner cache may answer such requests on purpose.
#[cold]
fn warn_of_free_success(reserved: Reserved, limit: Option<&str>) {
    static LOGGED: [Once; 2] = [const { Once::new() }; 2];
    let remedy = match reserved {
        Reserved::Estimate => "call `set_cost_if_dropped` before the handler's work, and `settle` after it",
        Reserved::Piece => "call `spend` for each part of the answer; behind a cache, set `cost_if_untaken(0)`",
    };
    let warn = || tracing::warn!(limit, remedy, "a request has succeeded without a cost; charging nothing");
    LOGGED[reserved as usize].call_once(warn);
}
