//! The scopes and plans that hold the counts of limits.
//!
//! There is one scope for each unit and algorithm. The key is the descriptor. A token bucket has a plan in its scope.
//! A window names its number and its start day with each request, so there can be any number of them.
//!
//! All names follow from the limit alone, so instances agree on them whatever files they have loaded. A descriptor
//! keeps its count under any rule with the same unit, and reloads never use up scopes.
//!
//! While there is room, a plain window has a plan too. An owner of an earlier release answers only exact requests that
//! name a plan.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use peerlimit::{Exact, Limiter, Quota, Rules, Scope};

use crate::{
    limit::{Limit, Unit},
    rules::MAX_PLANS,
};

use super::{RequestError, Settings};

/// The most different limits inside descriptors that need a plan, and are in use at one time.
pub const MAX_OVERRIDES: usize = 500;

// A scope has the plans of the current rules, of the previous ones, and of descriptors. A scope of windows also has the
// plan for the limit 0.
const _: () = assert!(2 * MAX_PLANS + MAX_OVERRIDES < Rules::MAX_QUOTAS);

/// The handles that count under one limit.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) limit: Limit,
    pub(super) local: Scope,
    pub(super) exact: Exact,
}

impl Plan {
    /// Returns the most permits that a key can have.
    pub(super) fn size(&self) -> u64 {
        self.limit.burst.unwrap_or(self.limit.count).into()
    }
}

/// Limits inside descriptors, and whether a request has had each since the last expiry. The flag is only a hint, so
/// `Relaxed` is enough.
type Overrides = RwLock<HashMap<Limit, (Arc<Plan>, AtomicBool)>>;

#[derive(Debug)]
pub(super) struct Plans {
    limiter: Limiter,
    settings: Settings,
    /// Windows and token buckets, by the number of the unit.
    scopes: [[OnceLock<(Scope, Exact)>; Unit::ALL.len()]; 2],
    /// Held during every change, which may visit all keys. Taken before the overrides.
    state: Mutex<State>,
    /// The limits that need a plan.
    overrides: Overrides,
    /// A cache of other limits. If they are exact, they have a plan, for owners of an earlier release.
    windows: Overrides,
}

/// The limits that have a plan because of rule files.
#[derive(Debug, Default)]
struct State {
    current: HashSet<Limit>,
    /// Those of the replaced rules, which requests in progress may still use.
    previous: HashSet<Limit>,
}

impl Plans {
    pub(super) fn new(limiter: Limiter, settings: Settings) -> Self {
        let (scopes, state, overrides, windows) = Default::default();
        Self { limiter, settings, scopes, state, overrides, windows }
    }

    /// Returns the plans for new rules. Those of the rules in force stay valid, also after an error.
    pub(super) fn load(&self, limits: &[Limit]) -> anyhow::Result<Vec<Arc<Plan>>> {
        let mut named = HashSet::new();
        for limit in limits {
            named.extend(limit.required_plan()?);
        }
        let plain = limits.iter().filter(|limit| !limit.needs_plan() && limit.calendar.is_none());
        named.extend(plain.take(MAX_PLANS.saturating_sub(named.len())));

        let mut state = self.state.lock();
        state.previous.clear();
        self.publish(&state, named.iter().copied())?;
        let plans = limits.iter().map(|limit| self.plan(*limit, named.contains(limit))).collect::<Result<_, _>>()?;
        state.previous = std::mem::replace(&mut state.current, named);
        Ok(plans)
    }

    /// Returns the plan for a limit inside a descriptor, unless it has to be added first.
    pub(super) fn of_override(&self, limit: Limit) -> Option<Arc<Plan>> {
        let overrides = self.overrides_of(limit).read();
        if let Some((plan, is_used)) = overrides.get(&limit) {
            is_used.store(true, Relaxed);
            return Some(Arc::clone(plan));
        }
        let has_room = overrides.len() < MAX_OVERRIDES;
        drop(overrides);
        if limit.needs_plan() || (has_room && self.settings.dialect.exact) {
            return None;
        }
        // Adding the limit reports the error.
        let plan = self.plan(limit, false).ok()?;
        if let Some(mut windows) = has_room.then(|| self.windows.write()).filter(|it| it.len() < MAX_OVERRIDES) {
            windows.insert(limit, (Arc::clone(&plan), AtomicBool::new(true)));
        }
        Some(plan)
    }

    fn overrides_of(&self, limit: Limit) -> &Overrides {
        if limit.needs_plan() { &self.overrides } else { &self.windows }
    }

    /// Adds the plans for the limits inside a request's descriptors. Of those that need a plan, it adds all or none.
    /// This may visit all keys.
    pub(super) fn add_overrides(&self, limits: HashSet<Limit>) -> Result<(), RequestError> {
        let state = self.state.lock();
        let missing = limits.into_iter().filter(|limit| self.of_override(*limit).is_none());
        let (needy, mut limits): (Vec<_>, Vec<_>) = missing.partition(|limit| limit.needs_plan());
        limits.truncate(MAX_OVERRIDES.saturating_sub(self.windows.read().len()));
        let room = self.check_room(needy.len()).map(|()| limits.extend(needy));
        let add = || {
            self.publish(&state, limits.iter().copied())?;
            for limit in &limits {
                let plan = self.plan(*limit, self.settings.dialect.exact && !limit.needs_plan())?;
                self.overrides_of(*limit).write().insert(*limit, (plan, AtomicBool::new(true)));
            }
            anyhow::Ok(())
        };
        if limits.is_empty() {
            room
        } else {
            add().map_err(|error| RequestError::Internal(error.to_string())).and(room)
        }
    }

    pub(super) fn check_room(&self, new: usize) -> Result<(), RequestError> {
        if self.overrides.read().len() + new > MAX_OVERRIDES { Err(RequestError::TooManyLimits) } else { Ok(()) }
    }

    /// Frees the room of the limits that no descriptor has had since the last call. Their counts stay, and their plans
    /// are removed with the next change.
    pub(super) fn expire_overrides(&self) {
        let _state = self.state.lock();
        for overrides in [&self.overrides, &self.windows] {
            overrides.write().retain(|_, (_, is_used)| is_used.swap(false, Relaxed));
        }
    }

    /// Sets the plans of all scopes: those in use, and those of the `new` limits.
    fn publish(&self, state: &State, new: impl Iterator<Item = Limit>) -> anyhow::Result<()> {
        let mut limits: Vec<_> = new.chain(state.current.union(&state.previous).copied()).collect();
        limits.extend(self.overrides.read().keys());
        if self.settings.dialect.exact {
            limits.extend(self.windows.read().keys());
        }
        let (mut rules, mut known) = (HashMap::<_, Rules>::new(), HashSet::new());
        for limit in limits {
            let named = limit.required_plan()?.unwrap_or(limit);
            if known.insert(named) {
                let rules = rules.entry(self.scope(named)?.0.name()).or_default();
                *rules = std::mem::take(rules).plan(plan_name(named), named.quota()?);
            }
        }
        for (scope, _) in self.scopes.iter().flatten().filter_map(OnceLock::get) {
            scope.set_rules(rules.remove(scope.name()).unwrap_or_default())?;
        }
        Ok(())
    }

    /// Returns the handles for a limit. `is_named` tells whether the scope has a plan for exactly this limit.
    fn plan(&self, limit: Limit, is_named: bool) -> anyhow::Result<Arc<Plan>> {
        let (scope, exact) = self.scope(limit)?;
        let named = if is_named { Some(limit) } else { limit.required_plan()? };
        let (mut local, mut exact) = match named.map(plan_name) {
            Some(name) => (scope.plan(&name)?, exact.plan(&name)?),
            None => (scope.clone(), exact.clone()),
        };
        if named.is_none_or(|named| named.count != limit.count) {
            (local, exact) = (local.with_limit(limit.count.into())?, exact.with_limit(limit.count.into())?);
        }
        if let Some(day) = limit.start_day() {
            (local, exact) = (local.starting_on(day)?, exact.starting_on(day)?);
        }
        Ok(Arc::new(Plan { limit, local, exact }))
    }

    fn scope(&self, limit: Limit) -> anyhow::Result<&(Scope, Exact)> {
        let cell = &self.scopes[usize::from(limit.burst.is_some())][limit.unit as usize - 1];
        if let Some(handles) = cell.get() {
            return Ok(handles);
        }
        // No request has the scope's own quota. It holds the counts of removed plans, and must not lose them.
        let (algorithm, quota) = match limit.burst {
            Some(_) => ("bucket", Quota::new(1, Duration::from_secs(limit.unit.seconds()).min(Quota::MAX_INTERVAL))?),
            None => ("window", Limit::new(u32::MAX, limit.unit, 1, false).quota()?),
        };
        let scope = self.limiter.try_scope(&format!("{algorithm}-{}", limit.unit.name()), quota)?;
        let exact = scope.exact().timeout(self.settings.exact_timeout)?.on_timeout(self.settings.on_timeout);
        Ok(cell.get_or_init(|| (scope, exact)))
    }
}

fn plan_name(limit: Limit) -> String {
    let period = if limit.units == 1 { String::new() } else { format!("-in-{}", limit.units) };
    let burst = limit.burst.map(|burst| format!("-burst-{burst}")).unwrap_or_default();
    let zone = limit.time_zone().map(|zone| format!("-{}", zone.replace('/', ".").replace('+', "_")));
    format!("{}{period}{burst}{}", limit.count, zone.unwrap_or_default())
}
