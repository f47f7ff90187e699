//! Calls that omit the start which other calls name.

use std::time::UNIX_EPOCH;

use peerlimit::{Quota, RateLimiter as _, Reason, Rules, Scope, Window};
use peerlimit_testkit::log::Log;

use crate::windows::{DAY, HOUR, MARCH, limiter_at};

const MONTH: Quota = Quota::per_calendar(10, Window::Month);
const STARTS: [fn(&Scope) -> Scope; 2] =
    [|plan| plan.starting_at(UNIX_EPOCH + MARCH - DAY * 9).unwrap(), |plan| plan.starting_on(17).unwrap()];

fn plans() -> Rules {
    Rules::new().plan("pro", MONTH).plan("free", MONTH).plan("sliding", Quota::per_sliding(10, HOUR))
}

fn scope(quota: Quota) -> Scope {
    let api = limiter_at(quota, MARCH).0.default_scope().clone();
    api.set_rules(plans()).unwrap();
    api
}

#[test]
fn call_without_the_start_of_its_plan_warns_once() {
    let calls: [fn(&Scope, &Scope); 8] = [
        |_, pro| _ = pro.allow("ann"),
        |_, pro| _ = pro.with_limit(5).unwrap().allow("ann"),
        |_, pro| _ = pro.peek("ann"),
        |_, pro| _ = pro.usage("ann"),
        |_, pro| pro.charge("ann", 1),
        |_, pro| pro.refund("ann", 1),
        |_, pro| pro.reset("ann"),
        |api, _| api.reset("ann"),
    ];
    for with_start in STARTS {
        for (number, call) in calls.iter().enumerate() {
            let api = scope(MONTH.refuse_all());
            let [pro, free] = ["pro", "free"].map(|plan| api.plan(plan).unwrap());
            let log = Log::default();
            let _guard = log.capture_thread();
            // Both windows are now known, so requests take the fast path.
            assert!(free.allow("bob") && with_start(&free).allow("eve"));
            assert!(with_start(&pro).allow("ann"));
            assert_eq!(log.take(), "");
            call(&api, &pro);
            assert!(log.take().contains("names no start"), "call {number}");
            call(&api, &pro);
            assert_eq!(log.take(), "");
        }
    }
}

#[test]
fn calls_that_need_no_start_do_not_warn() {
    for with_start in STARTS {
        let api = scope(MONTH);
        api.set_rules(plans().lockout(HOUR).quota_for("partner", MONTH).exempt("probe").block("abuser")).unwrap();
        let [pro, free, sliding] = ["pro", "free", "sliding"].map(|plan| api.plan(plan).unwrap());
        let log = Log::default();
        let _guard = log.capture_thread();
        assert!(with_start(&pro).check_n("ann", 10).allowed && with_start(&sliding).allow("joe"));
        assert!(free.allow("bob") && api.allow("eve") && sliding.allow("joe"));
        assert_eq!(["partner", "probe", "abuser"].map(|key| pro.allow(key)), [true, true, false]);
        assert!(pro.with_quota(MONTH.starting_on(3)).unwrap().allow("max"));
        assert_eq!(with_start(&pro).check("ann").reason(), Some(Reason::Banned));
        assert_eq!(pro.policy_for(b"ann").name, "pro");
        pro.unban("ann").unwrap();
        pro.ban("ann", HOUR).unwrap();
        api.set_rules(plans()).unwrap();
        assert!(!log.text().contains("WARN"), "{}", log.text());
    }
}

#[test]
fn plan_that_returns_expects_no_start() {
    let api = scope(MONTH);
    assert!(STARTS[0](&api.plan("pro").unwrap()).allow("ann"));
    api.set_rules(Rules::new()).unwrap();
    api.set_rules(plans()).unwrap();
    let log = Log::default();
    let _guard = log.capture_thread();
    assert!(api.plan("pro").unwrap().allow("bob"));
    assert_eq!(log.take(), "");
}
