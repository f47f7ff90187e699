//! The keys and the requests of a way.

use std::net::IpAddr;

use peerlimit::keys;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus as Random, seq::IndexedRandom as _};

use super::way::{Costs, Feature, Naming, Play, Way};

const REQUESTS: usize = 30;
/// The last cost exceeds each quota.
const COSTS: [u64; 8] = [1, 1, 2, 3, 4, 4, 5, 13];

/// A client, named after its rule. The rule applies only if the feature has rules for keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Plain,
    Assigned,
    OwnQuota,
    /// It also has a plan, so that two rules name one key.
    Blocked,
    /// It also has a plan.
    Exempt,
    Banned,
}

impl Key {
    pub const ALL: [Self; 6] = [Self::Plain, Self::Assigned, Self::OwnQuota, Self::Blocked, Self::Exempt, Self::Banned];

    pub fn addr(self) -> IpAddr {
        [192, 0, 2, self as u8].into()
    }

    pub fn text(self, feature: Feature) -> String {
        if feature == Feature::Addresses { self.addr().to_string() } else { format!("sk-{}", self as u8) }
    }

    /// Returns the key of a request.
    pub fn bytes(self, feature: Feature) -> Vec<u8> {
        match feature {
            Feature::Tokens => keys::bearer_token(self.text(feature)),
            Feature::Addresses => keys::addr(self.addr()),
            _ => self.text(feature).into(),
        }
    }

    /// Returns the name that `ban` and `usage` get.
    pub fn name_in_calls(self, way: &Way) -> Vec<u8> {
        if way.naming == Naming::TextOfKind { self.text(way.feature).into() } else { self.bytes(way.feature) }
    }
}

/// One request of a history.
#[derive(Clone, Debug)]
pub struct Step {
    pub client: Key,
    pub key: Vec<u8>,
    /// The index of the node that gets the request.
    pub node: usize,
    pub cost: u64,
    /// The cost after its correction. It differs only if the costs [are corrected](Costs::are_corrected).
    pub real_cost: u64,
}

/// Returns the requests of a way, which equal those of its reference.
pub fn history(way: &Way) -> Vec<Step> {
    let mut random = Random::seed_from_u64(way.seed << 8 | way.feature as u64);
    let has_rules = way.feature.has_rules_for_keys();
    let step = |client: Key, node, cost| Step { client, key: client.bytes(way.feature), node, cost, real_cost: cost };
    let nodes = if way.play.has_peers() { 3 } else { 1 };
    if way.play == Play::Outage {
        return Key::ALL.map(|client| step(client, 0, 1)).into();
    }
    if way.play.is_burst() {
        let client = if has_rules { *[Key::Assigned, Key::OwnQuota].choose(&mut random).unwrap() } else { Key::Plain };
        return (0..REQUESTS).map(|at| step(client, at % nodes, 1)).collect();
    }
    // The keys with a quota come more often, so that they use it up.
    let clients = if has_rules {
        [&Key::ALL[..], &[Key::Plain, Key::Assigned, Key::OwnQuota]].concat()
    } else {
        vec![Key::Plain, Key::Plain, Key::Plain, Key::Assigned]
    };
    let draw_step = |_| {
        let client = *clients.choose(&mut random).unwrap();
        let node = random.random_range(0..nodes);
        let cost = if way.costs == Costs::One { 1 } else { *COSTS.choose(&mut random).unwrap() };
        let real_cost = if way.costs.are_corrected() { random.random_range(cost - 1..=cost + 1) } else { cost };
        Step { real_cost, ..step(client, node, cost) }
    };
    (0..REQUESTS).map(draw_step).collect()
}
