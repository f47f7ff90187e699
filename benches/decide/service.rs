//! Measures decisions as a service makes them: in a cluster with a secret, with rules, plans and calendar windows.
//!
//! The node has one idle peer in this process. Add `--features metrics` to include the counting of decisions.
//!
//! `benches/times` prints these results, which are from the machine of `docs/performance.md`. The table shows multiples
//! of governor's time.
//!
//! | keys | a refusal | with 10,000 unrelated rules | a monthly plan | rateguard 0.7.4 |
//! |---|--:|--:|--:|--:|
//! | 1,000 | 1.03 | 1.27 | 1.59 | 1.21 |
//! | 100,000 | 0.68 | 0.74 | 0.90 | 0.85 |
//!
//! governor keeps `String` keys in a `DashMap`, which is fast while they fit into the CPU's cache. It also gains more
//! from fat LTO. rateguard has no peers here, and tracks all keys. A local limiter without a secret has a faster hash
//! function. Shadow mode and `track_top_keys` take a slower path.

use peerlimit::{Limiter, Quota, Rules, Scope, Window};
use peerlimit_benches::{
    keys::{Accesses, Spread, names, short},
    nodes::pair,
    options::Options,
    rivals::{Rateguard, Rival, governor},
    rounds::interleave,
};

use crate::{
    cluster::contestant,
    single::{Outcome, nanos},
};

const RULES: usize = 10_000;
/// Each round consists of this many short ones, because the speed of a shared machine changes within a second.
pub const SLICES: usize = 8;

pub fn run(options: &Options) {
    let cells = [Outcome::Allow, Outcome::Refuse].into_iter().flat_map(|outcome| {
        [1_000, 100_000].map(|keys| (format!("service {} {}", outcome.name(), short(keys)), outcome, keys))
    });
    let cells: Vec<_> = cells.filter(|(name, ..)| options.selects(name)).collect();
    if cells.is_empty() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    println!("\nns per decision in a cluster with a secret, and in brackets governor's time divided by it");
    println!("rules: {RULES} rules for other keys; plan: named by the caller; window: a plan for a calendar month");
    println!("cell                | governor rateguard |        plain         rules          plan        window");
    for (name, outcome, keys) in cells {
        let quota = outcome.quota();
        let assign = |rules: Rules, key| rules.assign(format!("customer:{key}"), "pro");
        let (plan, month) = (Rules::new().plan("pro", quota), Quota::per_calendar(quota.burst_size(), Window::Month));
        let rules = [Rules::new(), (0..RULES).fold(plan.clone(), assign), plan, Rules::new().plan("pro", month)];
        // Each scope has its own cluster, so that a table has no more keys than governor's.
        let clusters = rules.map(|rules| runtime.block_on(cluster(quota, rules)));
        let [plain, ruled, planned, monthly] = clusters.each_ref().map(|[node, _peer]| node.default_scope().clone());
        let pro = |scope: Scope| scope.plan("pro").expect("the plan exists");
        let scopes = [plain, ruled, pro(planned), pro(monthly)];
        let (governor, rateguard) = (governor(quota), Rateguard::new(outcome.rateguard_limit(), keys));
        let (rivals, names): ([&dyn Rival; 2], _) = ([&governor, &rateguard], names(keys));
        let passes =
            |key| scopes.iter().all(|scope| scope.allow(key)) && rivals.iter().all(|rival| rival.allow(0, key));
        assert!(names.iter().all(passes), "each key's first request passes");
        let (accesses, decisions) = (Accesses::new(&names, Spread::Uniform), options.size(1 << 17, 1 << 15));
        let mut contestants =
            vec![contestant(&governor, &accesses, decisions), contestant(&rateguard, &accesses, decisions)];
        contestants.extend(scopes.iter().map(|scope| contestant(scope, &accesses, decisions)));
        let measured = interleave(options.rounds() * SLICES, &mut contestants);
        let ours = |of| format!(" {:6.1} ({:4.2})", measured.median(of, nanos), measured.ratio(0, of, nanos));
        let ours: String = (2..contestants.len()).map(ours).collect();
        println!("{name:19} | {:8.1} {:9.1} |{ours}", measured.median(0, nanos), measured.median(1, nanos));
        clusters.iter().flatten().for_each(|node| runtime.block_on(node.close()));
    }
}

/// Returns a node and its peer. Both have the rules.
pub async fn cluster(quota: Quota, rules: Rules) -> [Limiter; 2] {
    let nodes = pair(|| Limiter::builder(quota)).await;
    nodes.iter().for_each(|node| node.default_scope().set_rules(rules.clone()).expect("valid rules"));
    nodes
}
