//! The settings of a way: in code, and the same in a file.

use std::time::Duration;

use peerlimit::{Quota, Rules, Scope, Window, keys::KeyKind};

use super::{
    history::Key,
    way::{Costs, Feature, Kind, Mode, Naming, Place, Play, Way},
};

pub const PLAN: &str = "pro";
/// A quota that no history uses up.
pub const AMPLE: Quota = Quota::per_calendar(1_000_000, Window::Year);
/// A timeout that no call reaches, even on a busy machine.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(20);

pub const SCOPE_LIMIT: u64 = 12;
const PLAN_LIMIT: u64 = 8;
const OWN_LIMIT: u64 = 5;
const LONGEST_BAN: Duration = Duration::from_hours(2);

/// Returns a quota of the way's kind.
///
/// No permit returns within 80 ms of a request, so the time that a call takes changes no answer. No permit returns at
/// all in real time, to a bucket whose count gossip may delay, or to a `spend`, which would wait for it.
pub fn quota(way: &Way, limit: u64) -> Quota {
    quota_text(way, limit).parse().unwrap()
}

fn quota_text(way: &Way, limit: u64) -> String {
    let (kind, short_period) = match way.kind {
        Kind::Bucket => ("", "37s"),
        Kind::Fixed => ("fixed", "10s"),
        Kind::Sliding => ("sliding", "10s"),
    };
    let is_delayed = (way.play, way.kind) == (Play::Cluster, Kind::Bucket);
    let is_long = way.play.is_in_real_time() || is_delayed || way.costs == Costs::Spent;
    format!("{limit} per {kind} {}", if is_long { "20d" } else { short_period })
}

/// Returns the length of a lockout. It ends during a history in virtual time, and never in real time.
fn lockout(way: &Way) -> Duration {
    if way.play.is_in_real_time() { LONGEST_BAN } else { Duration::from_millis(3_200) }
}

/// Returns the length of the ban of [`Key::Banned`]. It ends like a lockout.
pub fn ban(way: &Way) -> Duration {
    if way.play.is_in_real_time() { LONGEST_BAN } else { Duration::from_millis(8_100) }
}

pub fn ample_name(scope: &str) -> String {
    format!("ample-{scope}")
}

/// Puts the way's quota, rules and shadow mode in force. Its mode belongs to the handles.
pub fn set_in_code(way: &Way, scope: &Scope) {
    let name = |key: Key| {
        if way.naming == Naming::Bytes { key.bytes(way.feature) } else { key.text(way.feature).into() }
    };
    let with_plan = Rules::new().plan(PLAN, quota(way, PLAN_LIMIT));
    let mut rules = match way.feature {
        Feature::Lockout | Feature::Shadow if way.locks_out => Rules::new().lockout(lockout(way)),
        Feature::Nothing | Feature::Lockout | Feature::Shadow => Rules::new(),
        Feature::Plan => with_plan,
        Feature::Users | Feature::Tokens | Feature::Addresses => with_plan
            .assign(name(Key::Assigned), PLAN)
            .assign(name(Key::Blocked), PLAN)
            .assign(name(Key::Exempt), PLAN)
            .quota_for(name(Key::OwnQuota), quota(way, OWN_LIMIT))
            .block(name(Key::Blocked))
            .exempt(name(Key::Exempt))
            .longest_ban(LONGEST_BAN),
    };
    if way.naming == Naming::TextOfKind {
        rules = rules.keys(key_kind(way.feature).0);
    }
    scope.set_quota(quota(way, SCOPE_LIMIT));
    scope.set_rules(rules).unwrap();
    scope.set_shadow(way.feature == Feature::Shadow);
}

/// Puts rules in force that contradict those of the way.
pub fn set_former_rules(way: &Way, scope: &Scope) {
    let [plain, blocked] = [Key::Plain, Key::Blocked].map(|key| key.bytes(way.feature));
    scope.set_rules(Rules::new().plan(PLAN, AMPLE).block(plain).exempt(blocked).lockout(LONGEST_BAN)).unwrap();
}

/// Returns the way's part of a TOML file. The part of the default scope, whose name is empty, must come first.
pub fn toml(way: &Way, scope: &str) -> String {
    let mut lines = vec![
        format!("quota = '{}'", quota_text(way, SCOPE_LIMIT)),
        format!("exact = {}", exact(way, way.mode)),
        format!("shadow = {}", way.feature == Feature::Shadow),
    ];
    let plan = format!("plans.{PLAN} = '{}'", quota_text(way, PLAN_LIMIT));
    match way.feature {
        Feature::Nothing => {}
        Feature::Lockout | Feature::Shadow => lines.push(format!("lockout = '{}ms'", lockout(way).as_millis())),
        Feature::Plan => lines.push(plan),
        Feature::Users | Feature::Tokens | Feature::Addresses => {
            lines.push(plan);
            lines.extend(rules_for_keys(way));
        }
    }
    tables(way, scope, &lines)
}

/// Like [`toml`], without the lockout, the block and the longest ban.
pub fn partial_toml(way: &Way, scope: &str) -> String {
    let is_in_code = |line: &str| ["lockout", "block", "longest_ban"].iter().any(|name| line.starts_with(name));
    // The file would overrule the block with its plan for the same key.
    let assigns_blocked = format!("assign.'{}'", name_in_file(way, Key::Blocked));
    toml(way, scope)
        .lines()
        .filter(|line| !is_in_code(line) && !line.starts_with(&assigns_blocked))
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Puts in force what [`partial_toml`] lacks, and rules that the file overrules.
pub fn set_rest_in_code(way: &Way, scope: &Scope) {
    let [blocked, exempt, own] = [Key::Blocked, Key::Exempt, Key::OwnQuota].map(|key| key.bytes(way.feature));
    let rules = match way.feature {
        Feature::Nothing => Rules::new(),
        Feature::Lockout | Feature::Shadow => Rules::new().lockout(lockout(way)),
        Feature::Plan => Rules::new().plan(PLAN, AMPLE),
        Feature::Users | Feature::Tokens | Feature::Addresses => {
            Rules::new().assign(&blocked, PLAN).block(blocked).longest_ban(LONGEST_BAN).block(exempt).exempt(own)
        }
    };
    scope.set_rules(rules).unwrap();
}

/// Like [`toml`], but each setting contradicts that of the way.
pub fn former_toml(way: &Way, scope: &str) -> String {
    let mode = Mode::ALL[(way.mode as usize + 3) % Mode::ALL.len()];
    let lines = [
        format!("quota = '{}'", quota_text(way, SCOPE_LIMIT + 1)),
        format!("exact = {}", exact(way, mode)),
        format!("shadow = {}", way.feature != Feature::Shadow),
        format!("plans.{PLAN} = '{}'", quota_text(way, PLAN_LIMIT + 1)),
        format!("block = ['{}']", Key::Plain.text(way.feature)),
        format!("exempt = ['{}']", Key::Blocked.text(way.feature)),
        "lockout = '1h'".to_owned(),
    ];
    tables(way, scope, &lines)
}

/// Returns the table of a scope with these lines, and that of its ample limit if the file makes it exact.
fn tables(way: &Way, scope: &str, lines: &[String]) -> String {
    let mut text = if scope.is_empty() { String::new() } else { format!("[scopes.{scope}]\n") };
    text += &(lines.join("\n") + "\n");
    if way.place == Place::AfterExact {
        text += &format!("[scopes.{}]\nquota = '{AMPLE}'\nexact = true\n", ample_name(scope));
    }
    text
}

fn name_in_file(way: &Way, key: Key) -> String {
    match way.naming {
        Naming::Bytes => key.bytes(way.feature).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat(),
        Naming::Text | Naming::TextOfKind => key.text(way.feature),
    }
}

fn rules_for_keys(way: &Way) -> Vec<String> {
    let name = |key| name_in_file(way, key);
    let mut lines = vec![
        format!("quotas.'{}' = '{}'", name(Key::OwnQuota), quota_text(way, OWN_LIMIT)),
        format!("block = ['{}']", name(Key::Blocked)),
        format!("exempt = ['{}']", name(Key::Exempt)),
        format!("longest_ban = '{}s'", LONGEST_BAN.as_secs()),
    ];
    lines.extend([Key::Assigned, Key::Blocked, Key::Exempt].map(|key| format!("assign.'{}' = '{PLAN}'", name(key))));
    match way.naming {
        Naming::Bytes => lines.push("keys = 'hex'".to_owned()),
        Naming::Text => {}
        Naming::TextOfKind => lines.push(format!("keys = '{}'", key_kind(way.feature).1)),
    }
    lines
}

/// Returns the kind of keys in code, and in a file.
fn key_kind(feature: Feature) -> (KeyKind, &'static str) {
    match feature {
        Feature::Tokens => (KeyKind::BearerToken, "bearer_token"),
        Feature::Addresses => (KeyKind::Address, "address"),
        _ => (KeyKind::Text, "text"),
    }
}

/// Returns the value of the setting `exact`.
fn exact(way: &Way, mode: Mode) -> String {
    let setting = match mode {
        Mode::Approximate => return "false".to_owned(),
        Mode::Exact if !way.play.is_in_real_time() => return "true".to_owned(),
        Mode::Exact => "on_timeout = 'decide'",
        Mode::MostlyLocal => "mostly_local = true",
        Mode::Refuse => "on_timeout = 'refuse'",
        Mode::Fail => "on_timeout = 'fail'",
    };
    if way.play.is_in_real_time() {
        format!("{{ {setting}, timeout = '{}s' }}", LONG_TIMEOUT.as_secs())
    } else {
        format!("{{ {setting} }}")
    }
}
