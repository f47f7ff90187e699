//! Measures the calls that the guide teaches, on one thread and on two. The node is that of [`service`](crate::service).
//!
//! `benches/times` prints these results, which are from the machine of `docs/performance.md`. The ratio compares an
//! admission for 1,000 keys with a plain decision of governor, which has no plans or rules. The last two rows use a
//! `Configured`, for 20,000 customers whose billing months begin at different times.
//!
//! | call | ratio | speedup on two threads |
//! |---|--:|--:|
//! | `Configured::check` | 1.4 | 1.6 |
//! | `with_quota`, with a kept handle | 1.2 | 1.6 |
//! | `with_quota` for each request | 2.0 | 1.6 |
//! | `plan` for each request | 1.8 | 1.8 |
//! | a scope with a lockout | 1.8 | 1.7 |
//! | a key with a rule | 2.5 | 1.7 |
//! | `check_all` of three, beside three governors | 1.6 | 1.8 |
//! | a sliding window | 9.8 | 1.2 |
//! | `plan`, `starting_at` and `check` | 2.8 | 1.4 |
//! | `plan`, `starting_at`, `reserve` and `settle` | 8.7 | 1.7 |
//!
//! `check_all` is slower if a scope has rules, a window or a caller's quota.

use std::{hint::black_box, time::Duration};

use governor::middleware::StateInformationMiddleware;
use peerlimit::{Configured, Quota, Rules};
use peerlimit_benches::{
    futures::now,
    keys::{Accesses, CUSTOMERS, Spread, names, start_of},
    options::Options,
    rivals::governor,
    rounds::{Contestant, interleave},
};

use crate::{
    service::{SLICES, cluster},
    single::{AMPLE, nanos},
    threads::{Sample, sample},
};

const KEYS: usize = 1_000;
const MONTHLY: Quota = Quota::per_fixed_months(Quota::MAX_BURST, 1);
const SLIDING: Quota = Quota::per_sliding(Quota::MAX_BURST, Duration::from_secs(24 * 3_600));

pub fn run(options: &Options) {
    if !options.selects("calls") {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let customers = names(CUSTOMERS);
    let (nodes, names) = (runtime.block_on(cluster(AMPLE, Rules::new())), names(KEYS));
    let scope = |name: &str, rules: &Rules| {
        nodes.iter().for_each(|node| node.scope(name, AMPLE).set_rules(rules.clone()).expect("valid rules"));
        nodes[0].scope(name, AMPLE)
    };
    let plans = Rules::new().plan("free", AMPLE).plan("plus", AMPLE).plan("pro", AMPLE);
    let [user, team, site, custom] = ["user", "team", "site", "custom"].map(|name| scope(name, &Rules::new()));
    let planned = scope("planned", &plans);
    let ruled = scope("ruled", &names.iter().fold(plans, |rules, key| rules.assign(key, "pro")));
    let guarded = scope("guarded", &Rules::new().lockout(Duration::from_secs(900)));
    let configured = Configured::from(scope("configured", &Rules::new()));
    for node in &nodes {
        let plans = Rules::new().plan("free", MONTHLY).plan("plus", MONTHLY).plan("pro", MONTHLY);
        node.scope("paid", MONTHLY.refuse_all()).set_rules(plans).expect("valid rules");
    }
    let paid = nodes[0].configured("paid").expect("the scope exists");
    let [sliding, _] = nodes.each_ref().map(|node| node.scope("sliding", SLIDING));
    let customer = |key: &String| paid.plan(black_box("plus"))?.starting_at(start_of(key));
    let governors = [AMPLE; 3].map(governor);
    let reporting = governor(AMPLE).with_middleware::<StateInformationMiddleware>();
    let one_governor = |key: &String| governors[0].check_key(key).is_ok();
    let with_quota = || custom.with_quota(black_box(AMPLE)).expect("room for the quota");
    let kept = with_quota();

    println!("\nadmitted requests for {KEYS} keys in a cluster with a secret");
    println!("call                     |     ns governor governor / ours | decisions of two threads / of one");
    let rows = Rows { options, accesses: Accesses::new(&names, Spread::Uniform) };
    rows.print("check", |key| user.check(key).allowed, one_governor);
    rows.print(
        "check, with what remains",
        |key| black_box(user.check(key).remaining) != 0,
        |key| reporting.check_key(key).is_ok_and(|state| black_box(state.remaining_burst_capacity()) != 0),
    );
    rows.print("Configured::check", |key| now(configured.check(key)).expect("no owner").allowed, one_governor);
    rows.print("with_quota, kept", |key| kept.allow(key), one_governor);
    rows.print("with_quota each time", |key| with_quota().allow(key), one_governor);
    rows.print("plan each time", |key| planned.plan(black_box("plus")).expect("a known plan").allow(key), one_governor);
    rows.print("a scope with a lockout", |key| guarded.allow(key), one_governor);
    rows.print("a rule for the key", |key| ruled.allow(key), one_governor);
    rows.print(
        "check_all of three",
        |key| nodes[0].check_all(&[(&user, key), (&team, key), (&site, key)]).allowed,
        |key| governors.iter().all(|governor| governor.check_key(key).is_ok()),
    );
    rows.print("a sliding window", |key| sliding.allow(key), one_governor);

    println!("for {CUSTOMERS} customers, each with another start");
    let rows = Rows { options, accesses: Accesses::new(&customers, Spread::Uniform) };
    let check = |key: &String| now(customer(key).expect("a valid handle").check(key)).expect("no owner").allowed;
    assert!(customers.iter().all(|key| check(key) && one_governor(key)), "each key's first request passes");
    rows.print("plan and start each time", check, one_governor);
    let reserve = |key: &String| {
        let customer = customer(key).expect("a valid handle");
        let (decision, reservation) = now(customer.reserve(key.as_bytes(), 5)).expect("no owner");
        now(reservation.settle(3));
        decision.allowed
    };
    rows.print("... reserve and settle", reserve, one_governor);
    nodes.iter().for_each(|node| runtime.block_on(node.close()));
}

pub struct Rows<'a> {
    pub options: &'a Options,
    pub accesses: Accesses,
}

impl Rows<'_> {
    fn print(&self, name: &str, ours: impl Fn(&String) -> bool + Sync, governor: impl Fn(&String) -> bool + Sync) {
        let mut contestants = [self.contestant(1, &ours), self.contestant(1, &governor), self.contestant(2, &ours)];
        let measured = interleave(self.options.rounds() * SLICES, &mut contestants);
        let [ours, governor] = [0, 1].map(|of| measured.median(of, nanos));
        let (ratio, gain) = (measured.ratio(1, 0, nanos), 2.0 * measured.ratio(0, 2, nanos));
        println!("{name:24} | {ours:6.1} {governor:8.1} {ratio:15.2} | {gain:4.2}");
    }

    pub fn contestant<'a>(
        &'a self,
        threads: usize,
        allow: &'a (impl Fn(&String) -> bool + Sync),
    ) -> Contestant<'a, Sample> {
        let mut turn = 0;
        Box::new(move || {
            turn += 1;
            let work = |_, keys: &[String]| keys.iter().filter(|key| allow(key)).count();
            let sample = sample(threads, &self.accesses, turn, self.options.size(1 << 16, 1 << 14), work);
            assert_eq!(sample.passed, 1.0, "all calls have the expected result");
            sample
        })
    }
}
