//! The settings of a file on a running limiter, and scopes that are exact or ordinary depending on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::{
    bucket::{Decision, Quota},
    crdt::DigestKey,
    rate_limiter::{Answer, Ask, Op, Policy, RateLimiter},
    table::{BanError, Owner, Rules, RulesError, ScopeSettings},
};

use super::{Exact, InFlightSettings, Limiter, OnTimeout, OwnerTimeout, Scope, ScopeError, Usage};

/// The settings of an exact scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExactSettings {
    /// Within [`Exact::TIMEOUTS`].
    pub(crate) timeout: Duration,
    pub(crate) on_timeout: OnTimeout,
}

impl Default for ExactSettings {
    fn default() -> Self {
        Self { timeout: Exact::DEFAULT_TIMEOUT, on_timeout: OnTimeout::default() }
    }
}

/// The limit and the other settings of in-flight limits, by name.
pub(crate) type InFlightEntries = BTreeMap<String, (u32, InFlightSettings)>;

/// The names that the last settings have listed.
#[derive(Debug, Default)]
struct Applied {
    scopes: Vec<&'static str>,
    in_flight: Vec<String>,
}

/// The modes of a limiter's scopes.
#[derive(Debug, Default)]
pub(super) struct Modes {
    /// Locked while settings are applied, so that two calls cannot mix theirs.
    applied: Mutex<Applied>,
    /// The scopes that have been configured, or have had a [`Configured`] handle.
    by_name: RwLock<BTreeMap<&'static str, Arc<Mode>>>,
    fingerprint: AtomicU64,
}

/// Whether one scope is exact. It holds no [`Scope`], which would keep the limiter alive for ever.
#[derive(Debug, Default)]
struct Mode {
    /// Whether `exact` is set, so that decisions in an ordinary scope take no lock. Relaxed ordering is enough: a change
    /// need not reach all threads immediately.
    is_exact: AtomicBool,
    exact: RwLock<Option<ExactSettings>>,
}

impl Modes {
    fn of(&self, scope: &Scope) -> Arc<Mode> {
        Arc::clone(self.by_name.write().entry(scope.name()).or_default())
    }

    /// Returns a 48-bit hash of the settings of exact scopes and in-flight limits; 0 if there are none.
    pub(super) fn fingerprint(&self) -> u64 {
        self.fingerprint.load(Relaxed)
    }

    /// Warns before the first decision if a scope is meant to be exact, but the program has no [`Configured`] handle.
    pub(super) fn warn_if_bypassed(&self, scope: &Scope) {
        if self.by_name.read().get(scope.name()).is_some_and(|mode| Arc::strong_count(mode) == 1) {
            scope.warn_if_configured_exact();
        }
    }
}

/// A scope that is [exact](Exact) or ordinary, depending on the setting `exact` of a [`Config`](crate::config::Config).
/// Created by [`Limiter::configured`].
///
/// It follows [`Limiter::apply`], and implements [`RateLimiter`], so it works in the middleware. Cloning is cheap.
///
/// A [`Scope`] or a [`Limiter`] never asks the owner of a key. If it decides in a scope that is configured as exact, the
/// node logs a warning, once for each scope.
///
/// ```
/// use peerlimit::{Limiter, RateLimiter as _, config::Config};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let config = Config::from_yaml("{quota: 100/s, scopes: {payments: {quota: 1000/d, exact: true}}}")?;
/// let limiter = Limiter::local(config.quota);
/// limiter.apply(&config)?;
/// let payments = limiter.configured("payments")?;
/// assert!(payments.is_exact() && payments.decide(b"acme", 1).await?.allowed);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Configured {
    pub(super) scope: Scope,
    /// The same scope, with default settings. It holds the cache of refusals. Ordinary decisions use its scope too, so
    /// that a decision during a change of the settings causes no warning.
    exact: Exact,
    mode: Arc<Mode>,
}

impl Limiter {
    /// Returns a limiter for a scope that follows the setting `exact` of a [`Config`](crate::config::Config). The empty
    /// name stands for the default scope. Call it once and clone the result, which shares a cache of refusals.
    ///
    /// # Errors
    ///
    /// Returns [`ScopeError::Unknown`], which lists the existing names, if there is no such scope.
    pub fn configured(&self, name: &str) -> Result<Configured, ScopeError> {
        let scope = Scope::existing(&self.shared, name)?;
        Ok(Configured { exact: scope.exact(), mode: self.shared.modes.of(&scope), scope })
    }

    /// Puts the settings of scopes in force, all or none. A scope that only the previous call has listed keeps its
    /// quota, and loses its other settings. The same holds for in-flight limits, for which the limiter must have room.
    pub(crate) fn configure(
        &self,
        scopes: Vec<(ScopeSettings, Option<ExactSettings>)>,
        in_flight: &InFlightEntries,
    ) -> Result<(), RulesError> {
        let modes = &self.shared.modes;
        let mut applied = modes.applied.lock();
        let (mut settings, mut exact): (Vec<_>, Vec<_>) = scopes.into_iter().unzip();
        let listed = settings.len();
        let names: BTreeSet<_> = settings.iter().map(|scope| scope.name.as_str()).collect();
        let removed = applied.scopes.iter().filter(|name| !names.contains(**name));
        let removed: Vec<_> = removed.filter_map(|name| Scope::existing(&self.shared, name).ok()).collect();
        for scope in &removed {
            let (name, quota) = (scope.name().to_owned(), scope.quota());
            settings.push(ScopeSettings { name, quota, shadow: false, rules: Rules::new() });
            exact.push(None);
        }
        let specs = self.shared.table.configure(settings, self.default.clock())?;
        let scopes: Vec<_> = specs.into_iter().map(|spec| Scope::from_spec(spec, &self.shared)).collect();
        let mut fingerprint = self.configure_in_flight(in_flight, &mut applied.in_flight);
        for (scope, exact) in scopes.iter().zip(exact) {
            let mode = modes.of(scope);
            *mode.exact.write() = exact;
            if mode.is_exact.swap(exact.is_some(), Relaxed) != exact.is_some() {
                scope.spec.controls().replace_expects(Owner::Member, exact.is_some());
            }
            if let Some(ExactSettings { timeout, on_timeout }) = exact {
                // This call starts the hand-over of keys, which would otherwise delay the first request.
                let _handle = scope.exact().on_timeout(on_timeout);
                let words = [scope.spec.id().raw(), timeout.as_nanos() as u64, on_timeout as u64];
                let hash = DigestKey::PUBLIC.digest(words.map(u64::to_le_bytes).as_flattened()).word();
                fingerprint = fingerprint.wrapping_add(hash);
            }
        }
        modes.fingerprint.store(fingerprint >> 16, Relaxed);
        applied.scopes = scopes.iter().take(listed).map(Scope::name).collect();
        for scope in removed {
            tracing::warn!(
                scope = scope.name(),
                "scope was removed from the settings; keeping its quota, without rules"
            );
        }
        Ok(())
    }

    /// Puts in-flight limits in force, and replaces the names in `applied`. Returns a hash of the settings.
    fn configure_in_flight(&self, entries: &InFlightEntries, applied: &mut Vec<String>) -> u64 {
        let removed = applied.iter().filter(|name| !entries.contains_key(*name));
        for limit in removed.filter_map(|name| self.existing_in_flight(name).ok()) {
            limit.configure(limit.limit(), InFlightSettings::default());
            tracing::warn!(name = limit.name(), "in-flight limit was removed from the settings; keeping its limit");
        }
        *applied = entries.keys().cloned().collect();
        let mut fingerprint = 0_u64;
        for (name, &(limit, settings)) in entries {
            match self.existing_in_flight(name).or_else(|_| self.try_in_flight(name, limit)) {
                Ok(handle) => handle.configure(limit, settings),
                // Another thread has used up the room since the caller checked it.
                Err(error) => tracing::error!(%error, "cannot create in-flight limit; skipping it"),
            }
            let InFlightSettings { max_wait, max_waiting, timeout, on_timeout } = settings;
            let [max_wait, timeout] = [max_wait, timeout].map(|time| time.as_nanos() as u64);
            let words = [limit.into(), max_wait, max_waiting.into(), timeout, on_timeout as u64];
            let hash = DigestKey::PUBLIC.of_scope(name).digest(words.map(u64::to_le_bytes).as_flattened()).word();
            fingerprint = fingerprint.wrapping_add(hash);
        }
        fingerprint
    }
}

impl Configured {
    /// Returns the scope, for example to [ban](Scope::ban) a key. Its own decisions never ask the owner of a key.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns a handle whose counts are in Redis; see [`Exact::stored_in`]. Needs the feature `redis`.
    ///
    /// The setting `exact` then only chooses the timeout and [`OnTimeout`]. Without it, the counts stay in Redis, with
    /// the timeout of `redis` and [`OnTimeout::Decide`].
    #[cfg(feature = "redis")]
    #[must_use = "only the returned handle uses Redis"]
    pub fn stored_in(self, redis: &crate::stores::redis::Redis) -> Self {
        Self { exact: self.exact.stored_in(redis), ..self }
    }

    /// Returns whether the scope is exact under the current settings, or this handle's counts are in Redis.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.mode.is_exact.load(Relaxed) || self.exact.is_stored()
    }

    /// Returns the exact scope with its current settings, or `None` if the scope is ordinary.
    #[inline]
    fn current_exact(&self) -> Option<Exact> {
        match self.is_exact().then(|| *self.mode.exact.read())? {
            Some(settings) => Some(self.exact.with(settings)),
            None => self.exact.is_stored().then(|| self.exact.clone()),
        }
    }

    /// Returns a handle that decides with the quota of a plan; see [`Scope::plan`].
    ///
    /// # Errors
    ///
    /// Returns [`ScopeError::UnknownPlan`] if the scope has no such plan.
    pub fn plan(&self, name: &str) -> Result<Self, ScopeError> {
        Ok(self.for_scope(self.scope.plan(name)?))
    }

    /// Returns a handle that admits `limit` permits in each window.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Scope::with_limit`].
    pub fn with_limit(&self, limit: u64) -> Result<Self, ScopeError> {
        Ok(self.for_scope(self.scope.with_limit(limit)?))
    }

    /// Returns a handle that decides with `quota`. **Two quotas on one key are one bucket, not two limits.**
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Scope::with_quota`].
    pub fn with_quota(&self, quota: Quota) -> Result<Self, ScopeError> {
        Ok(self.for_scope(self.scope.with_quota(quota)?))
    }

    /// Requests one permit for `key`; see [`check_n`](Self::check_n).
    ///
    /// # Errors
    ///
    /// Returns the errors of `check_n`.
    pub async fn check(&self, key: impl AsRef<[u8]>) -> Result<Decision, OwnerTimeout> {
        self.check_n(key, 1).await
    }

    /// Requests `cost` permits for `key`, like [`Scope::check_n`]. An exact scope asks the owner.
    ///
    /// # Errors
    ///
    /// With [`OnTimeout::Fail`], returns an error if no owner answers in time.
    pub async fn check_n(&self, key: impl AsRef<[u8]>, cost: u64) -> Result<Decision, OwnerTimeout> {
        self.decide(key.as_ref(), cost).await
    }

    /// Returns what `key` has used; see [`Scope::usage`]. An exact scope asks the owner.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Exact::usage`].
    pub async fn usage(&self, key: impl AsRef<[u8]>) -> Result<Usage, OwnerTimeout> {
        let Some(exact) = self.current_exact() else { return Ok(self.scope.usage(key)) };
        exact.usage(key).await
    }

    /// Resets the bucket of `key` to full; see [`Scope::reset`]. An exact scope asks the owner.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Exact::reset`].
    pub async fn reset(&self, key: impl AsRef<[u8]>) -> Result<(), OwnerTimeout> {
        match self.current_exact() {
            Some(exact) => exact.reset(key).await?,
            None => self.scope.reset(key),
        }
        Ok(())
    }

    /// Ends a key's ban on all members; see [`Exact::unban`].
    ///
    /// # Errors
    ///
    /// Returns the errors of `Exact::unban`.
    pub async fn unban(&self, key: impl AsRef<[u8]>) -> Result<(), BanError> {
        let Some(exact) = self.current_exact() else { return self.scope.unban(key) };
        exact.unban(key).await
    }

    pub(super) fn for_scope(&self, scope: Scope) -> Self {
        Self { exact: self.exact.for_scope(scope.clone()), scope, mode: Arc::clone(&self.mode) }
    }
}

impl RateLimiter for Configured {
    type Error = OwnerTimeout;
    type Deciding = Answer<OwnerTimeout>;

    fn call(&self, op: Op, key: &[u8], permits: u64) -> Self::Deciding {
        match self.current_exact() {
            Some(exact) => exact.call(op, key, permits),
            None => Box::pin(ready(Ok(self.exact.scope.perform(op, key, permits)))),
        }
    }

    #[inline]
    fn call_now(&self, op: Op, key: &[u8], permits: u64) -> Option<Result<Decision, OwnerTimeout>> {
        match self.current_exact() {
            Some(exact) => exact.call_now(op, key, permits),
            None => Some(Ok(self.exact.scope.perform(op, key, permits))),
        }
    }

    fn decide_all_now(asks: &mut [Ask<'_, Self>]) -> bool {
        if asks.iter().any(|ask| ask.limiter.is_exact()) {
            return false;
        }
        let asks = asks.iter_mut().map(|ask| Ask {
            is_refundable: ask.is_refundable,
            ..Ask::new(&ask.limiter.exact.scope, ask.key, ask.cost, ask.keep, ask.answer)
        });
        Scope::decide_all_now(&mut asks.collect::<SmallVec<[_; 4]>>())
    }

    fn policy(&self) -> Policy {
        self.scope.policy()
    }

    fn policy_for(&self, key: &[u8]) -> Policy {
        self.scope.policy_for(key)
    }

    fn has_lockout(&self) -> bool {
        self.scope.has_lockout()
    }

    fn decide_refundable(&self, key: &[u8], cost: u64) -> Self::Deciding {
        match self.current_exact() {
            Some(exact) => exact.decide_refundable(key, cost),
            None => Box::pin(ready(Ok(self.exact.scope.check_refundable(key, cost)))),
        }
    }

    fn decide_refundable_now(&self, key: &[u8], cost: u64) -> Option<Result<Decision, OwnerTimeout>> {
        match self.current_exact() {
            Some(exact) => exact.decide_refundable_now(key, cost),
            None => Some(Ok(self.exact.scope.check_refundable(key, cost))),
        }
    }

    fn count_peek(&self, key: &[u8], cost: u64, decision: &Decision) {
        self.scope.count_peek(key, cost, decision);
    }

    fn apply_quota(&self, key: &[u8]) {
        match self.current_exact() {
            Some(exact) => exact.apply_quota(key),
            None => self.scope.apply_quota(key),
        }
    }

    fn confirm(&self, key: &[u8], permits: u64) {
        self.scope.confirm(key, permits);
    }

    fn refund_after(&self, key: &[u8], permits: u64, admission: Decision, age: Duration) -> Self::Deciding {
        match self.current_exact() {
            Some(exact) => exact.refund_after(key, permits, admission, age),
            None => Box::pin(ready(Ok(self.scope.take_back(key, permits, admission, age)))),
        }
    }

    fn refund_after_now(
        &self,
        key: &[u8],
        permits: u64,
        admission: Decision,
        age: Duration,
    ) -> Option<Result<Decision, OwnerTimeout>> {
        match self.current_exact() {
            Some(exact) => exact.refund_after_now(key, permits, admission, age),
            None => Some(Ok(self.scope.take_back(key, permits, admission, age))),
        }
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.scope.refund_clock()
    }
}
