//! Named scopes: their creation, their quotas, and requests in them.

use std::{sync::Arc, time::Duration};

use peerlimit::{
    Decision, Quota, Rules,
    bucket::{Missing, Timestamp},
    crdt::{Digest, ScopeId},
    table::{ScopeSpec, Terms},
};

use super::Cluster;

impl Cluster {
    /// Adds a scope to every running node.
    pub fn add_scope(&mut self, name: &str, quota: Quota) {
        for node in self.nodes.iter().filter_map(|slot| slot.node.as_ref()) {
            let _spec = node.table.scopes().get_or_add(name, quota);
        }
    }

    /// Creates a scope on one node, as `Limiter::scope` does.
    pub fn create_scope(&mut self, index: usize, name: &str, quota: Quota) {
        self.with_table(index, |table, now| _ = table.scope(name, quota, || now));
    }

    pub fn set_quota(&mut self, index: usize, scope: &str, quota: Quota) {
        let spec = self.scope_of(index, scope);
        self.with_table(index, |table, now| table.set_quota(&spec, quota, || now));
    }

    /// Like [`check`](Self::check), but with a named scope and a custom cost.
    pub fn spend(&mut self, index: usize, scope: &str, key: &str, cost: u64) -> bool {
        let spec = self.scope_of(index, scope);
        let key = spec.digest(key.as_bytes());
        self.decide(index, &spec, key, cost, 0)
    }

    /// Like [`refund`](Self::refund), but in a named scope.
    pub fn refund_in(&mut self, index: usize, scope: &str, key: &str, permits: u64) {
        let spec = self.scope_of(index, scope);
        self.with_table(index, |table, now| _ = table.refund(&spec.meter(), spec.digest(key.as_bytes()), permits, now));
    }

    /// Consumes permits even if the bucket lacks them.
    pub fn charge_in(&mut self, index: usize, scope: &str, key: &str, permits: u64) {
        let spec = self.scope_of(index, scope);
        self.with_table(index, |table, now| _ = table.spend(&spec.meter(), spec.digest(key.as_bytes()), permits, now));
    }

    /// Like [`remaining`](Self::remaining), but in a named scope.
    pub fn remaining_in(&self, index: usize, scope: &str, key: &str) -> u64 {
        let spec = self.scope_of(index, scope);
        self.peek(index, &spec, spec.digest(key.as_bytes()))
    }

    pub fn set_rules(&mut self, index: usize, scope: &str, rules: &Rules) {
        let spec = self.scope_of(index, scope);
        self.with_table(index, |table, now| table.set_rules(&spec, rules.clone(), || now).expect("valid rules"));
    }

    pub fn ban(&mut self, index: usize, scope: &str, key: &str, length: Duration) {
        let spec = self.scope_of(index, scope);
        let digest = spec.digest(key.as_bytes());
        self.with_table(index, |table, now| table.ban(&spec, digest, length, now).expect("a valid ban"));
    }

    /// Calls `work` with the terms of a key, as a `Scope` does. `plan` is the plan that the caller names.
    pub fn on_terms<R>(
        &mut self,
        index: usize,
        (scope, plan, key): (&str, Option<&str>, &str),
        work: impl FnOnce(&Terms<'_>, Timestamp) -> R,
    ) -> R {
        let (spec, key, mut result) = (self.scope_of(index, scope), key.as_bytes(), None);
        let plan = plan.map(|name| spec.controls().plan(spec.id().of_plan(name)).expect("a plan of the rules"));
        self.with_table(index, |table, now| {
            result = Some(work(&table.terms(&spec, plan.as_deref(), key, spec.digest(key), 0, || now), now));
        });
        result.expect("the work is done")
    }

    /// Like [`spend`](Self::spend), but rules and bans apply.
    pub fn decide_on(&mut self, index: usize, target: (&str, Option<&str>, &str), cost: u64) -> Decision {
        self.on_terms(index, target, |terms, now| terms.decide(cost, || now))
    }

    pub fn peek_on(&mut self, index: usize, target: (&str, Option<&str>, &str)) -> Decision {
        self.on_terms(index, target, |terms, now| terms.peek(1, || now))
    }

    /// Like [`peek_on`](Self::peek_on), but does not wake the engine, so it also works on a stopped process.
    pub fn peek_quietly(&self, index: usize, (scope, _, key): (&str, Option<&str>, &str)) -> Decision {
        let (spec, key, now) = (self.scope_of(index, scope), key.as_bytes(), self.local(index));
        self.table(index).terms(&spec, None, key, spec.digest(key), 0, || now).peek(0, || now)
    }

    /// Returns the digest under which a node counts a key now, and the level of that bucket, whichever quota it has.
    pub fn level_of(&self, index: usize, scope: &str, key: &str) -> (Digest, Missing) {
        let (table, spec, key, now) =
            (self.table(index), self.scope_of(index, scope), key.as_bytes(), self.local(index));
        let digest = table.terms(&spec, None, key, spec.digest(key), 0, || now).digest;
        (digest, table.missing(&table.meter_of_bucket(&spec, digest).0, digest, now))
    }

    fn scope_of(&self, index: usize, name: &str) -> Arc<ScopeSpec> {
        let scopes = self.running(index).table.scopes();
        scopes.find(ScopeId::of(name)).filter(|spec| !spec.is_learned()).expect("a scope that was added")
    }
}
