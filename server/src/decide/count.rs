//! Counting a request under the limits of its descriptors.

use peerlimit::{Ask, Decision, Exact, Op, RateLimiter as _, Reason, Reservation, Scope, advanced::asking_order};
use smallvec::SmallVec;

use super::{FEW, plans::Plan, quota_mode};

/// Which requests count under a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counting {
    /// Each descriptor counts the request, whatever the others decide. A cost that does not fit uses up the rest,
    /// because Envoy may report a cost after the response has been sent. Among the limits of one descriptor,
    /// [`Self::AdmittedOrOver`] applies.
    Every,
    /// Only an admitted request counts.
    Admitted,
    /// A refused request counts only under the limits that refuse it, as in [`Self::Every`].
    AdmittedOrOver,
}

/// Indices into the checks of a request.
type Indices = SmallVec<[usize; FEW]>;

/// One limit of a descriptor.
pub(super) struct Check<'a> {
    /// The descriptor's position in the request. The checks of one descriptor are adjacent.
    pub(super) position: usize,
    /// The index of the check's status.
    pub(super) index: usize,
    pub(super) plan: &'a Plan,
    pub(super) key: &'a [u8],
    pub(super) cost: u64,
    pub(super) is_refund: bool,
    pub(super) is_shadow: bool,
    /// `None` for an ordinary limit.
    pub(super) exact: Option<&'a Exact>,
    pub(super) allows_debt: bool,
    /// The descriptor's group, if it is in quota mode.
    pub(super) group: Option<u8>,
    /// Set by [`count`].
    pub(super) decision: Option<Decision>,
    /// The permits that [`count`] has charged or refunded.
    pub(super) counted: u64,
}

/// Decides on all checks. `is_banned` tells whether a ban already refuses the request.
pub(super) async fn count(checks: &mut [Check<'_>], counting: Counting, is_banned: bool) {
    if counting == Counting::Every {
        for limits in checks.chunk_by_mut(Check::has_same_descriptor) {
            match limits {
                [_single] => count_jointly(limits, Counting::Every, false).await,
                [Check { is_shadow: true, .. }, ..] => {
                    Box::pin(count_shadow_list(limits, Counting::AdmittedOrOver, false)).await;
                }
                _ => count_jointly(limits, Counting::AdmittedOrOver, false).await,
            }
        }
    } else if checks.windows(2).any(|pair| pair[0].is_shadow && pair[0].has_same_descriptor(&pair[1])) {
        Box::pin(count_beside_shadow_lists(checks, counting, is_banned)).await;
    } else {
        count_jointly(checks, counting, is_banned).await;
    }
}

/// Decides on the checks that can refuse the request, and then on each descriptor in shadow mode.
async fn count_beside_shadow_lists(checks: &mut [Check<'_>], counting: Counting, is_banned: bool) {
    checks.sort_by_key(|check| check.is_shadow);
    let (enforced, shadows) = checks.split_at_mut(checks.partition_point(|check| !check.is_shadow));
    count_jointly(enforced, counting, is_banned).await;
    let is_refused =
        is_banned || enforced.iter().any(Check::refuses) || quota_mode::are_all_spent(enforced, Check::is_over);
    for limits in shadows.chunk_by_mut(Check::has_same_descriptor) {
        count_shadow_list(limits, counting, is_refused).await;
    }
}

/// Counts the limits of one descriptor as if they were enforced, so that shadow mode predicts their refusals.
async fn count_shadow_list(limits: &mut [Check<'_>], counting: Counting, is_refused: bool) {
    for check in limits.iter_mut() {
        check.is_shadow = false;
    }
    count_jointly(limits, counting, is_refused).await;
    for check in limits {
        check.is_shadow = true;
    }
}

/// Decides on checks that `counting` applies to as a whole. `is_refused` tells whether the request is refused already.
async fn count_jointly(checks: &mut [Check<'_>], counting: Counting, is_refused: bool) {
    for check in checks.iter_mut() {
        if check.is_refund {
            let state = check.refund().await;
            check.decision = Some(Decision::allow(state.limit, state.remaining, state.reset_after));
        } else if check.cost == 0 {
            check.apply_quota();
            // Counts stop at the limit, so a spent limit has to refuse a request that only asks.
            check.decision = Some(check.call(Op::Peek, 1).await);
        } else if counting == Counting::Every || (counting == Counting::AdmittedOrOver && check.allows_debt) {
            let decision = check.call(Op::Decide { keep: 0 }, check.cost).await;
            check.counted = if decision.allowed { check.cost } else { 0 };
            check.decision = Some(check.charge_if_over(decision).await);
        }
    }
    if counting != Counting::Every {
        count_if_admitted(checks, is_refused).await;
    }
    if counting == Counting::AdmittedOrOver {
        for check in checks.iter_mut().filter(|check| check.cost != 0 && !check.allows_debt) {
            let Some(decision) = check.decision else { continue };
            check.decision = Some(check.charge_if_over(decision).await);
        }
    }
}

async fn count_if_admitted(checks: &mut [Check<'_>], mut is_refused: bool) {
    is_refused |= checks.iter().any(Check::refuses);
    let mut reservations = Vec::new();
    let mut reserved_at = Vec::new();
    if checks.iter().any(Check::reserves) {
        // A request that this node can refuse needs no round trip, and no refund.
        for check in checks.iter_mut().filter(|check| check.is_open() && check.exact.is_none()) {
            check.apply_quota();
            // The refusal is kept: a later peek may find a new permit, and the request would then pass uncounted.
            check.decision = Some(check.peek()).filter(|decision| !decision.allowed);
        }
        is_refused |= checks.iter().any(Check::refuses) || quota_mode::are_all_spent(checks, Check::is_over);
        for at in order_of_reservations(checks) {
            if is_refused {
                break;
            }
            let check = &mut checks[at];
            let reserved = check.reserve().await;
            check.decision = Some(reserved.as_ref().map_or_else(|| check.timed_out(), |(decision, _)| *decision));
            reservations.extend(reserved.map(|(_, reservation)| reservation));
            reserved_at.push(check.index);
            is_refused = check.refuses() || quota_mode::are_all_spent(checks, Check::is_over);
        }
    }
    if !is_refused {
        decide_together(checks);
        is_refused = checks.iter().any(Check::refuses);
    }
    if is_refused {
        for reservation in reservations {
            reservation.settle(0).await;
        }
        // Their decisions date from before the refund.
        for check in checks.iter_mut().filter(|check| reserved_at.contains(&check.index)) {
            check.decision.iter_mut().filter(|it| it.allowed).for_each(|it| it.remaining += check.cost);
        }
    }
    for check in checks.iter_mut().filter(|check| check.decision.is_none()) {
        let decision = if is_refused { check.peek() } else { check.call(Op::Decide { keep: 0 }, check.cost).await };
        check.decision = Some(decision);
    }
    if !is_refused {
        for check in checks.iter_mut().filter(|check| check.fits() && !check.is_refund) {
            check.counted = check.cost;
        }
    }
}

/// Returns the indices of the open checks that reserve their cost, in the order in which to ask them.
fn order_of_reservations(checks: &[Check<'_>]) -> Indices {
    // The limits of a list are asked from the shortest period on. Otherwise, a whole burst would reserve a long exact
    // limit, which would then refuse because of permits that a short local limit is about to refund.
    let precedes_round_trip = |at: usize| {
        let mut longer = checks[at + 1..].iter().take_while(|other| other.has_same_descriptor(&checks[at]));
        longer.any(|other| other.is_open() && other.reserves())
    };
    let open =
        (0..checks.len()).filter(|at| checks[*at].is_open() && (checks[*at].reserves() || precedes_round_trip(*at)));
    let (required, alternatives): (Indices, Indices) = open.partition(|at| checks[*at].group.is_none());
    let predict = |at: usize| {
        let check = &checks[required[at]];
        Some(check.exact?.as_scope_handle()?.predict(Op::Decide { keep: 0 }, check.key, check.cost))
    };
    let mut order: Indices = asking_order(0..required.len(), &predict).map(|at| required[at]).collect();
    order.extend(alternatives);
    // The alternatives of quota mode refuse a request only together, so they are promoted only together.
    let seems_spent = |check: &Check<'_>| check.is_over() || (check.is_open() && !check.peek().allowed);
    if quota_mode::are_all_spent(checks, seems_spent) {
        order.sort_by_cached_key(|at| !seems_spent(&checks[*at]));
    }
    order
}

/// Decides on the open checks at one instant: all consume permits, or none does.
fn decide_together(checks: &mut [Check<'_>]) {
    // A single decision takes a third of the instructions.
    if let [check] = checks
        && check.is_open()
    {
        check.decision = Some(check.plan.local.check_n(check.key, check.cost));
        return;
    }
    let open = checks.iter_mut().filter(|check| check.is_open());
    let mut asks: SmallVec<[_; FEW]> =
        open.map(|check| Ask::new(&check.plan.local, check.key, check.cost, 0, &mut check.decision)).collect();
    let is_decided = Scope::decide_all_now(&mut asks);
    debug_assert!(is_decided || asks.is_empty(), "all scopes belong to one limiter");
}

impl Check<'_> {
    fn has_same_descriptor(&self, other: &Self) -> bool {
        self.position == other.position
    }

    /// Returns whether the limit has admitted the cost, whatever the other limits have decided.
    pub(super) fn fits(&self) -> bool {
        self.decision.is_some_and(|decision| decision.allowed)
    }

    /// Returns whether the check is not decided yet, and can refuse the request.
    fn is_open(&self) -> bool {
        self.decision.is_none() && !self.is_shadow
    }

    pub(super) fn is_over(&self) -> bool {
        !self.is_shadow && self.decision.is_some_and(|decision| !decision.allowed)
    }

    /// Returns whether the check refuses the request, whatever the others decide.
    fn refuses(&self) -> bool {
        self.is_over() && self.group.is_none()
    }

    /// Returns whether the check cannot be decided together with the others, so that it may need a refund.
    fn reserves(&self) -> bool {
        self.exact.is_some() || self.group.is_some()
    }

    /// Returns `None` after a timeout.
    async fn reserve(&self) -> Option<(Decision, Reservation)> {
        if let Some(exact) = self.exact {
            return exact.reserve(self.key, self.cost).await.ok();
        }
        let Ok(reserved) = self.plan.local.reserve(self.key, self.cost).await;
        Some(reserved)
    }

    /// Prepares a peek that may refuse the request. A token bucket may still have the rate of a former limit.
    fn apply_quota(&self) {
        match (self.plan.limit.burst, self.exact) {
            (Some(_), Some(exact)) => exact.apply_quota(self.key),
            (Some(_), None) => self.plan.local.apply_quota(self.key),
            (None, _) => {}
        }
    }

    fn peek(&self) -> Decision {
        self.plan.local.peek_n(self.key, self.cost)
    }

    fn timed_out(&self) -> Decision {
        let state = self.peek();
        Decision::refuse(state.limit, state.remaining, state.reset_after, None).because(Reason::OwnerTimeout)
    }

    async fn call(&self, op: Op, permits: u64) -> Decision {
        if let Some(exact) = self.exact {
            return exact.call(op, self.key, permits).await.unwrap_or_else(|_| self.timed_out());
        }
        let Ok(decision) = self.plan.local.call(op, self.key, permits).await;
        decision
    }

    /// Returns whether a part of the cost was forgotten. If the response has been sent already, the key then gets more
    /// than its limit.
    pub(super) fn has_lost_cost(&self, counting: Counting) -> bool {
        match counting {
            _ if self.counted == self.cost => false,
            Counting::Admitted => true,
            _ if self.allows_debt => false,
            // Other windows that refuse a cost stay spent until their end, where a debt would end too.
            _ => self.fits() || self.plan.limit.burst.is_some() || self.plan.limit.is_sliding(),
        }
    }

    /// Charges a cost that did not fit: all of it if the rule allows debt, and else the permits that are left.
    async fn charge_if_over(&mut self, mut decision: Decision) -> Decision {
        let permits = if self.allows_debt { self.cost } else { decision.remaining };
        if matches!(decision.reason(), Some(Reason::OverQuota | Reason::CostAboveBurst)) && permits != 0 {
            decision.reset_after = self.call(Op::Charge, permits).await.reset_after;
            decision.retry_after = decision.retry_after.max(self.peek().retry_after);
            decision.remaining = 0;
            self.counted = permits;
        }
        decision
    }

    /// Refunds the cost, and returns the state of the count.
    ///
    /// The library keeps what does not fit into the count for admissions that are still on their way from peers. No
    /// admitted request costs more than the limit, so a larger refund returns only what is known to be consumed.
    /// Otherwise its rest would cancel the next admissions of the peers, again and again.
    async fn refund(&mut self) -> Decision {
        self.counted = if self.cost > self.plan.size() { self.cost.min(self.used().await) } else { self.cost };
        self.call(Op::Refund, self.counted).await
    }

    async fn used(&self) -> u64 {
        if let Some(exact) = self.exact
            && let Ok(usage) = exact.usage(self.key).await
        {
            return usage.used;
        }
        self.plan.local.usage(self.key).used
    }
}
