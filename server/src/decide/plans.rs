//! The scopes and plans that hold the counts of limits.
//!
//! There is one scope for each unit and algorithm, and in it one plan for each limit. The key is the descriptor. All of
//! these names follow from the limit alone, so instances agree on them whatever files they have loaded. A descriptor
//! keeps its count under any rule with the same unit, and reloads never use up scopes.

use std::{
    collections::{BTreeMap, HashMap, HashSet, btree_map},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use peerlimit::{Exact, Limiter, OnTimeout, Quota, Rules, Scope};

use crate::{limit::Limit, rules::MAX_LIMITS};

use super::RequestError;

/// The most different limits inside descriptors that are in use at one time.
pub const MAX_OVERRIDES: usize = 500;

// A scope has the plans of the current rules, of the previous ones, and of descriptors.
const _: () = assert!(2 * MAX_LIMITS + MAX_OVERRIDES <= Rules::MAX_QUOTAS);

/// The handles that count under one limit.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) limit: Limit,
    pub(super) local: Scope,
    pub(super) exact: Exact,
    /// For a window, the same counts under the highest limit. It shows the size of a debt.
    pub(super) widest: Option<Box<Plan>>,
}

impl Plan {
    /// Returns the most permits that a key can have.
    pub(super) fn size(&self) -> u64 {
        self.limit.burst.unwrap_or(self.limit.count).into()
    }
}

#[derive(Debug)]
pub(super) struct Plans {
    limiter: Limiter,
    exact_timeout: Duration,
    on_timeout: OnTimeout,
    /// Held during every change, which may visit all keys. Taken before `overrides`.
    state: Mutex<State>,
    /// The limits inside descriptors, and whether a request has had each since the last expiry. The flag is only a
    /// hint, so `Relaxed` is enough.
    overrides: RwLock<HashMap<Limit, (Arc<Plan>, AtomicBool)>>,
}

#[derive(Debug, Default)]
struct State {
    scopes: BTreeMap<String, (Scope, Exact)>,
    current: Vec<Limit>,
    /// The limits of the replaced rules, which requests in progress may still use.
    previous: Vec<Limit>,
}

impl Plans {
    pub(super) fn new(limiter: Limiter, exact_timeout: Duration, on_timeout: OnTimeout) -> Self {
        Self { limiter, exact_timeout, on_timeout, state: Mutex::default(), overrides: RwLock::default() }
    }

    /// Returns the plans for new rules. Those of the rules in force stay valid, also after an error.
    pub(super) fn load(&self, limits: &[Limit]) -> anyhow::Result<Vec<Arc<Plan>>> {
        let mut state = self.state.lock();
        state.previous.clear();
        self.publish(&mut state, limits)?;
        let plans = limits.iter().map(|limit| self.plan(&mut state, *limit)).collect::<Result<_, _>>()?;
        state.previous = std::mem::replace(&mut state.current, limits.to_vec());
        Ok(plans)
    }

    /// Returns the plan for a limit inside a descriptor, if it exists.
    pub(super) fn of_override(&self, limit: Limit) -> Option<Arc<Plan>> {
        let overrides = self.overrides.read();
        let (plan, is_used) = overrides.get(&limit)?;
        is_used.store(true, Relaxed);
        Some(Arc::clone(plan))
    }

    /// Adds the plans for the limits inside a request's descriptors, all or none. This may visit all keys.
    pub(super) fn add_overrides(&self, mut limits: Vec<Limit>) -> Result<(), RequestError> {
        let mut state = self.state.lock();
        limits.retain(|limit| self.of_override(*limit).is_none());
        self.check_room(limits.len())?;
        let mut add = || {
            self.publish(&mut state, &limits)?;
            for limit in &limits {
                let plan = self.plan(&mut state, *limit)?;
                self.overrides.write().insert(*limit, (plan, AtomicBool::new(true)));
            }
            anyhow::Ok(())
        };
        if limits.is_empty() { Ok(()) } else { add().map_err(|error| RequestError::Internal(error.to_string())) }
    }

    pub(super) fn check_room(&self, new: usize) -> Result<(), RequestError> {
        if self.overrides.read().len() + new > MAX_OVERRIDES { Err(RequestError::TooManyLimits) } else { Ok(()) }
    }

    /// Frees the room of the limits that no descriptor has had since the last call. Their counts stay, and their plans
    /// are removed with the next change.
    pub(super) fn expire_overrides(&self) {
        let _state = self.state.lock();
        self.overrides.write().retain(|_, (_, is_used)| is_used.swap(false, Relaxed));
    }

    /// Sets the plans of all scopes: the limits in use, and the `new` ones.
    fn publish(&self, state: &mut State, new: &[Limit]) -> anyhow::Result<()> {
        let mut limits: HashSet<Limit> = self.overrides.read().keys().copied().collect();
        limits.extend(state.current.iter().chain(&state.previous).chain(new));
        let mut rules = BTreeMap::<_, Rules>::new();
        for limit in limits {
            let rules = rules.entry(self.scope(state, limit)?.0.name()).or_default();
            *rules = std::mem::take(rules).plan(plan_name(limit), limit.quota()?);
        }
        for (scope, _) in state.scopes.values() {
            scope.set_rules(rules.remove(scope.name()).unwrap_or_default())?;
        }
        Ok(())
    }

    fn plan(&self, state: &mut State, limit: Limit) -> anyhow::Result<Arc<Plan>> {
        let ((scope, exact), name) = (self.scope(state, limit)?, plan_name(limit));
        let widest = Plan { limit: widest_window(limit), local: scope.clone(), exact: exact.clone(), widest: None };
        let widest = limit.burst.is_none().then(|| Box::new(widest));
        Ok(Arc::new(Plan { limit, local: scope.plan(&name)?, exact: exact.plan(&name)?, widest }))
    }

    fn scope<'a>(&self, state: &'a mut State, limit: Limit) -> anyhow::Result<&'a (Scope, Exact)> {
        let algorithm = if limit.burst.is_some() { "bucket" } else { "window" };
        let entry = match state.scopes.entry(format!("{algorithm}-{}", limit.unit.name())) {
            btree_map::Entry::Occupied(entry) => return Ok(entry.into_mut()),
            btree_map::Entry::Vacant(entry) => entry,
        };
        // No request has the scope's own quota. It holds the counts of removed plans, and must not lose them.
        let quota = match limit.burst {
            Some(_) => Quota::new(1, Duration::from_secs(limit.unit.seconds()).min(Quota::MAX_INTERVAL))?,
            None => widest_window(limit).quota()?,
        };
        let scope = self.limiter.try_scope(entry.key(), quota)?;
        let exact = scope.exact().timeout(self.exact_timeout)?.on_timeout(self.on_timeout);
        Ok(entry.insert((scope, exact)))
    }
}

fn widest_window(limit: Limit) -> Limit {
    Limit::new(u32::MAX, limit.unit, 1, false)
}

fn plan_name(limit: Limit) -> String {
    let period = if limit.units == 1 { String::new() } else { format!("-in-{}", limit.units) };
    let burst = limit.burst.map(|burst| format!("-burst-{burst}")).unwrap_or_default();
    let zone =
        limit.time_zone().map(|zone| format!("-{}", zone.replace('/', ".").replace('+', "_"))).unwrap_or_default();
    format!("{}{period}{burst}{zone}", limit.count)
}
