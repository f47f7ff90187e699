//! Makes a given number of decisions. `.ci/instructions` runs this program to count the CPU instructions of a decision.
//!
//! Usage: `instructions <case> <decisions>`. Without arguments, the program runs each of its own cases once. The counts are nearly
//! the same in every run, because only the seeds of a few hash maps are random.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]

mod plan;

use std::{
    cell::RefCell,
    convert::Infallible,
    future::ready,
    hint::black_box,
    time::{Duration, SystemTime},
};

use http::{Request, Response, StatusCode};
use peerlimit::{
    Configured, Limiter, ManualClock, Quota, Reservation, Rules, Scope, ScopeError, Window,
    bucket::Timestamp,
    http::{HeaderStyle, RateLimitLayer, key},
    table::{Table, TableOptions},
};
use peerlimit_benches::{
    calls::{AMPLE as BUCKET, CALLS},
    futures::now,
    keys::{CUSTOMERS, names, start_of},
    metered,
    nodes::{self, with_peer},
    plan::Customer,
};
use tower::{Layer as _, Service as _, ServiceExt as _, service_fn};

/// The number of keys: enough to spread requests across the table, while keeping the table small.
const KEYS: usize = 1_000;
/// The number of rules for other keys.
const RULES: usize = 10_000;

/// Quotas that admit every request.
const MONTH: Quota = Quota::per_calendar(Quota::MAX_BURST, Window::Month);
const FIXED: Quota = Quota::per_fixed(Quota::MAX_BURST, Duration::from_secs(15 * 60));
const SLIDING: Quota = Quota::per_sliding(Quota::MAX_BURST, Duration::from_secs(24 * 3_600));

/// Makes the given number of decisions for these keys. Returns the number of admitted requests.
type Case = fn(&[String], usize) -> usize;

const CASES: [(&str, Case); 33] = [
    ("allow", |keys, decisions| local(BUCKET, keys, decisions)),
    ("refuse", |keys, decisions| local(Quota::per_hour(1), keys, decisions)),
    ("window", |keys, decisions| local(MONTH, keys, decisions)),
    ("fixed", |keys, decisions| local(FIXED, keys, decisions)),
    ("sliding", |keys, decisions| with_peer(|node| check(&node.scope("api", SLIDING), keys, decisions))),
    ("publish", publish),
    ("secret", |keys, decisions| on_node(Rules::new(), |api| check(api, keys, decisions))),
    ("rules", rules),
    ("plan", |keys, decisions| under_plan(BUCKET, |pro| check(pro, keys, decisions))),
    ("plan-window", |keys, decisions| under_plan(MONTH, |pro| check(pro, keys, decisions))),
    ("own-limit", own_limit),
    ("with-quota", |keys, decisions| {
        on_node(Rules::new(), |api| check(&api.with_quota(BUCKET).expect("room for the quota"), keys, decisions))
    }),
    ("plan-each", |keys, decisions| with_new_handles(keys, decisions, |api| api.plan(black_box("pro")))),
    ("with-quota-each", |keys, decisions| with_new_handles(keys, decisions, |api| api.with_quota(black_box(BUCKET)))),
    ("start-each", |_, decisions| start_each(decisions)),
    ("check-all", check_all),
    ("lockout", |keys, decisions| {
        on_node(Rules::new().lockout(Duration::from_secs(900)), |api| check(api, keys, decisions))
    }),
    ("configured", configured),
    ("paid-plan", |_, decisions| paid_plan(decisions)),
    ("mostly-local", |keys, decisions| mostly_local(BUCKET, keys, decisions)),
    ("mostly-local-window", |keys, decisions| mostly_local(MONTH, keys, decisions)),
    ("mostly-local-fixed", |keys, decisions| mostly_local(FIXED, keys, decisions)),
    ("mostly-local-sliding", |keys, decisions| mostly_local(SLIDING, keys, decisions)),
    ("mostly-local-plan", mostly_local_plan),
    ("layer", |_, decisions| layer(&[HeaderStyle::Draft10], decisions)),
    ("layer-no-headers", |_, decisions| layer(&[], decisions)),
    ("two-checks", |_, decisions| plan::two_checks(decisions)),
    ("two-in-check-all", |_, decisions| plan::check_all(decisions)),
    ("two-in-layer", |_, decisions| plan::from_extension(decisions)),
    ("two-resolved", |_, decisions| plan::resolve(decisions)),
    ("add-cost", |_, decisions| in_piece(decisions, |reservation| reservation.add_cost(black_box(1)))),
    ("spend", |_, decisions| in_piece(decisions, |reservation| now(reservation.spend(black_box(1))).expect("a piece"))),
    ("metered", |_, decisions| metered_request(decisions)),
];

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let keys = names(KEYS);
    match args.as_slice() {
        [name, decisions] if let Some((_, prepare)) = CALLS.iter().find(|(call, _)| call == name) => {
            let decisions = decisions.parse().expect("a number of decisions");
            assert_eq!(with_peer(|node| repeat(&keys, decisions, prepare(node, &keys))), decisions);
        }
        [name, decisions] => {
            let (_, case) = CASES.iter().find(|(case, _)| case == name).expect("a case of benches/instructions.txt");
            black_box(case(&keys, decisions.parse().expect("a number of decisions")));
        }
        _ => CASES.iter().for_each(|(name, case)| println!("{name}: {} of {KEYS} admitted", case(&keys, KEYS))),
    }
}

/// Decides without a secret, and with a manual clock.
fn local(quota: Quota, keys: &[String], decisions: usize) -> usize {
    check(Limiter::local_with_clock(quota, ManualClock::new()).default_scope(), keys, decisions)
}

/// Passes on a node with a secret and the system's clock. The node's tasks do not run meanwhile.
fn with_node(decide: impl FnOnce(&Limiter) -> usize) -> usize {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    decide(&runtime.block_on(nodes::start(Limiter::builder(BUCKET))))
}

/// Passes on a scope of a node without peers.
fn on_node(rules: Rules, decide: impl FnOnce(&Scope) -> usize) -> usize {
    with_node(|node| {
        let api = node.scope("api", BUCKET);
        api.set_rules(rules).expect("valid rules");
        decide(&api)
    })
}

/// Checks three plain limits together.
fn check_all(keys: &[String], decisions: usize) -> usize {
    with_node(|node| {
        let [user, team, site] = ["user", "team", "site"].map(|name| node.scope(name, BUCKET));
        repeat(keys, decisions, |key| black_box(node.check_all(&[(&user, key), (&team, key), (&site, key)])).allowed)
    })
}

fn under_plan(quota: Quota, decide: impl FnOnce(&Scope) -> usize) -> usize {
    on_node(Rules::new().plan("pro", quota), |api| decide(&api.plan("pro").expect("the plan exists")))
}

fn rules(keys: &[String], decisions: usize) -> usize {
    let assign = |rules: Rules, key| rules.assign(format!("customer:{key}"), "pro");
    on_node((0..RULES).fold(Rules::new().plan("pro", BUCKET), assign), |api| check(api, keys, decisions))
}

/// Creates a handle with a limit for each request.
fn own_limit(keys: &[String], decisions: usize) -> usize {
    under_plan(MONTH, |pro| {
        let handle = || pro.with_limit(black_box(1_000_000)).expect("a valid limit");
        repeat(keys, decisions, |key| black_box(handle().check(key)).allowed)
    })
}

/// Creates a handle with the start of a monthly subscription for each request.
fn start_each(decisions: usize) -> usize {
    with_peer(|node| {
        let api = node.scope("api", MONTH);
        repeat(&customers(), decisions, |(key, start)| {
            black_box(api.starting_at(*start).expect("a valid start").check(key)).allowed
        })
    })
}

/// Returns keys with the starts of their subscriptions.
fn customers() -> Vec<(String, SystemTime)> {
    names(CUSTOMERS).iter().map(|key| (key.clone(), start_of(key))).collect()
}

/// Makes the decisions of the case `secret` through a [`Configured`].
fn configured(keys: &[String], decisions: usize) -> usize {
    on_node(Rules::new(), |api| {
        let api = Configured::from(api.clone());
        repeat(keys, decisions, |key| black_box(now(api.check(key)).expect("no owner")).allowed)
    })
}

/// Names a plan and a start with each request, in one ordinary scope.
fn paid_plan(decisions: usize) -> usize {
    with_peer(|node| {
        let monthly = Quota::per_fixed_months(Quota::MAX_BURST, 1);
        let api = Configured::from(node.scope("api", monthly.refuse_all()));
        api.scope().set_rules(Rules::new().plan("pro", monthly)).expect("valid rules");
        repeat(&customers(), decisions, |(key, start)| {
            let pro = api.plan(black_box("pro")).expect("the plan exists");
            let customer = pro.starting_at(*start).expect("a valid start");
            black_box(now(customer.check(key)).expect("no owner")).allowed
        })
    })
}

/// Decides in the node's share. [`now`] panics if a request has to ask its owner.
fn mostly_local(quota: Quota, keys: &[String], decisions: usize) -> usize {
    with_peer(|node| {
        let api = node.scope("api", quota).exact().mostly_local();
        repeat(keys, decisions, |key| black_box(now(api.check(key)).expect("a share")).allowed)
    })
}

/// Like [`mostly_local`], through a [`Configured`] that names a plan.
fn mostly_local_plan(keys: &[String], decisions: usize) -> usize {
    with_peer(|node| {
        let api = Configured::from(node.scope("api", BUCKET).exact().mostly_local());
        api.scope().set_rules(Rules::new().plan("pro", BUCKET)).expect("valid rules");
        let pro = api.plan("pro").expect("the plan exists");
        repeat(keys, decisions, |key| black_box(now(pro.check(key)).expect("a share")).allowed)
    })
}

/// Sends empty requests through the middleware to an empty service. The requests share one key.
fn layer(styles: &[HeaderStyle], decisions: usize) -> usize {
    let limiter = Limiter::local_with_clock(BUCKET, ManualClock::new());
    let empty = service_fn(|_: Request<()>| ready(Ok::<_, Infallible>(Response::new(()))));
    let service = RateLimitLayer::new(limiter, key::same()).headers(styles.iter().copied()).layer(empty);
    let service = RefCell::new(service);
    repeat(&[()], decisions, |()| {
        let Ok(response) = now((&mut *service.borrow_mut()).oneshot(black_box(Request::new(()))));
        black_box(response).status() == StatusCode::OK
    })
}

/// Adds to the cost of one open reservation, whose piece covers all calls.
fn in_piece(decisions: usize, add: impl Fn(&Reservation)) -> usize {
    with_node(|node| {
        let tokens = Configured::from(node.scope("tokens", MONTH));
        let (decision, reservation) = now(tokens.meter("ann", decisions as u64 + 1)).expect("no owner");
        assert!(decision.allowed);
        repeat(&[()], decisions, |()| {
            add(black_box(&reservation));
            true
        })
    })
}

/// Creates requests, and sends them through a metered layer. Each holds a piece, and gets a part of it back.
fn metered_request(decisions: usize) -> usize {
    with_node(|node| {
        let service = RefCell::new(metered::service(node, true));
        repeat(&Vec::from_iter((0..KEYS).map(Customer::pro)), decisions, |customer| {
            let request = Request::builder().extension(*customer).body(()).expect("a valid request");
            let Ok(response) = now(service.borrow_mut().call(black_box(request)));
            black_box(response).status() == StatusCode::OK
        })
    })
}

/// Creates a handle for each request.
fn with_new_handles(keys: &[String], decisions: usize, handle: impl Fn(&Scope) -> Result<Scope, ScopeError>) -> usize {
    on_node(Rules::new().plan("pro", BUCKET), |api| {
        repeat(keys, decisions, |key| black_box(handle(api).expect("a valid handle").check(key)).allowed)
    })
}

fn check(scope: &Scope, keys: &[String], decisions: usize) -> usize {
    repeat(keys, decisions, |key| black_box(scope.check(key)).allowed)
}

/// Makes decisions in the table of a node with nine peers, including the bookkeeping for gossip.
fn publish(keys: &[String], decisions: usize) -> usize {
    let table = Table::new(TableOptions { max_keys: 1 << 20, publish: true, seed: [1, 2] });
    let spec = table.scopes().get_or_add("", BUCKET);
    table.scopes().set_peers(9, 0);
    repeat(keys, decisions, |key| {
        let digest = spec.digest(key.as_bytes());
        black_box(table.decide(&spec.meter(), digest, 1, Timestamp::from_millis(1))).allowed
    })
}

/// Gives each key a bucket, and then makes the decisions.
fn repeat<K>(keys: &[K], decisions: usize, decide: impl Fn(&K) -> bool) -> usize {
    assert!(keys.iter().all(&decide), "each key's first request passes");
    counted(&|| keys.iter().cycle().take(decisions).filter(|key| decide(key)).count())
}

/// `.ci/instructions` counts only what runs inside the function of this name.
#[inline(never)]
fn counted(work: &dyn Fn() -> usize) -> usize {
    black_box(work())
}
