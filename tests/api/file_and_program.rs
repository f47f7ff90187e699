//! The rules of a file beside those of the program.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Reason, Rules, Scope, config::Config, keys};
use peerlimit_testkit::log::Log;

type Check = fn(&Scope) -> bool;

const PAUSE: Duration = Duration::from_mins(10);

fn file(lines: &str) -> Config {
    Config::from_toml(&format!("[scopes.api]\nquota = '10/d'\n{lines}")).unwrap()
}

fn start(lines: &str) -> (Limiter, Scope) {
    let limiter = Limiter::local(Quota::REFUSE_ALL);
    limiter.apply(&file(lines)).unwrap();
    let api = limiter.existing_scope("api").unwrap();
    (limiter, api)
}

fn limits(api: &Scope) -> [u64; 2] {
    ["ann", "bob"].map(|key| api.peek(key).limit)
}

#[test]
fn reload_keeps_the_pause_of_the_program_and_the_program_the_quotas_of_the_file() {
    let log = Log::default();
    let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
    let (limiter, api) = start("quotas.ann = '20/d'");
    api.set_rules(Rules::new().longest_ban(PAUSE)).unwrap();
    assert_eq!(limits(&api), [20, 10]);
    api.ban("partner", PAUSE).unwrap();
    limiter.apply(&file("quotas.ann = '20/d'")).unwrap();
    assert_eq!(api.check("partner").reason(), Some(Reason::Banned));
    api.ban("other", PAUSE).unwrap();
    assert_eq!(log.take(), "");
}

#[test]
fn each_side_removes_only_its_own_rules() {
    let (limiter, api) = start("plans.pro = '20/d'\nassign.ann = 'pro'");
    api.set_rules(Rules::new().assign("bob", "pro")).unwrap();
    assert_eq!(limits(&api), [20, 20]);
    api.set_rules(Rules::new()).unwrap();
    assert_eq!(limits(&api), [20, 10]);
    api.set_rules(Rules::new().quota_for("bob", Quota::per_day(30))).unwrap();
    limiter.apply(&file("")).unwrap();
    assert_eq!(limits(&api), [10, 30]);
    limiter.apply(&Config::from_toml("quota = '1/s'").unwrap()).unwrap();
    assert_eq!(limits(&api), [10, 30], "after the scope has left the file");
}

#[test]
fn file_wins_with_one_warning_until_it_drops_its_rule() {
    let hour = Duration::from_hours(1);
    let token = |key| keys::bearer_token(key);
    let cases: [(_, _, Check); _] = [
        ("quotas.ann = '20/d'", Rules::new().quota_for("ann", Quota::per_day(5)), |api| api.peek("ann").limit == 20),
        ("exempt = ['ann']", Rules::new().block("ann"), |api| api.allow("ann")),
        ("quotas.ann = '20/d'", Rules::new().exempt("ann"), |api| !api.peek("ann").exempt),
        ("exempt = ['sk-1']", Rules::new().block(token("sk-1")), |api| api.allow(keys::bearer_token("sk-1"))),
        ("plans.pro = '20/d'", Rules::new().plan("pro", Quota::per_day(5)), |api| {
            api.plan("pro").unwrap().peek("").limit == 20
        }),
        ("longest_ban = '10m'", Rules::new().longest_ban(hour), |api| api.ban("ann", 2 * PAUSE).is_err()),
    ];
    for (lines, rules, file_applies) in cases {
        let log = Log::default();
        let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
        let (limiter, api) = start(lines);
        api.set_rules(rules).unwrap();
        assert!(file_applies(&api), "{lines}");
        limiter.apply(&file(lines)).unwrap();
        assert!(file_applies(&api), "{lines}");
        assert_eq!(log.take().matches("the file's rule applies").count(), 1, "{lines}");
        limiter.apply(&file("")).unwrap();
        assert!(!file_applies(&api), "{lines}");
    }
}

#[test]
fn equal_rules_of_both_sides_cause_no_warning() {
    let log = Log::default();
    let _capturing = log.capture_thread_up_to(tracing::Level::WARN);
    let (_, api) =
        start("plans.pro = '20/d'\nassign.ann = 'pro'\nquotas.bob = '30/d'\nblock = ['bob']\nlockout = '10m'");
    let rules = Rules::new().plan("pro", Quota::per_day(20)).assign("ann", "pro").lockout(PAUSE);
    api.set_rules(rules.quota_for("bob", Quota::per_day(30))).unwrap();
    assert_eq!(log.take(), "");
}

#[test]
fn rules_that_are_invalid_together_change_nothing() {
    let (limiter, api) = start("plans.pro = '20/d'");
    api.set_rules(Rules::new().assign("bob", "pro")).unwrap();
    let error = limiter.apply(&file("quotas.ann = '30/d'")).unwrap_err().to_string();
    assert_eq!(error, "scope \"api\": assign no. 1 of the program: no plan is named \"pro\"");
    assert_eq!(limits(&api), [10, 20]);

    limiter.apply(&file("plans.pro = '20/d'\nlockout = '1h'")).unwrap();
    let error = api.set_rules(Rules::new().longest_ban(PAUSE)).unwrap_err().to_string();
    assert_eq!(error, "scope \"api\": lockout of the file: the time is 3600s, must be from 1s to 600s");
    limiter.apply(&file("plans.pro = '40/d'")).unwrap();
    assert_eq!(limits(&api), [10, 40]);
}

#[test]
fn kind_of_keys_of_one_side_lifts_no_block_of_the_other() {
    let (address, token) = (keys::addr([10, 0, 0, 1].into()), keys::bearer_token("sk-1"));
    for kind in [keys::KeyKind::Text, keys::KeyKind::Address, keys::KeyKind::BearerToken] {
        let (_limiter, api) = start("block = ['10.0.0.1', 'mallory']");
        api.set_rules(Rules::new().keys(kind)).unwrap();
        assert!(!api.allow(&address) && !api.allow("mallory"), "{kind:?}");
    }
    let (_limiter, api) = start("keys = 'hex'");
    api.set_rules(Rules::new().block("10.0.0.1").block("sk-1")).unwrap();
    assert!(!api.allow(address) && !api.allow(token));
}

#[test]
fn overruled_rule_fails_no_reload() {
    let (limiter, api) = start("plans.pro = '20/d'");
    api.set_rules(Rules::new().assign("bob", "pro")).unwrap();
    assert!(limiter.apply(&file("")).unwrap_err().to_string().contains("assign no. 1 of the program"));
    limiter.apply(&file("quotas.bob = '30/d'")).unwrap();
    assert_eq!(limits(&api), [10, 30]);
}
