//! Lists in `check` and `explain`.

use super::{file, item, long, short};
use crate::support::{Folder, Server, program};

/// Runs a subcommand in a folder whose `a.yaml` has these items. Returns its output, or else its error.
fn run(items: &[String], args: &[&str]) -> Result<String, String> {
    let folder = Folder::new();
    folder.write("a.yaml", file(items));
    let output = program().args(args).current_dir(folder.path()).output().unwrap();
    let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn check(limits: &[String], flags: &[&str]) -> Result<String, String> {
    run(&[item("key: k", limits)], &[&["check", "a.yaml"], flags].concat())
}

fn per(unit: &str, more: &str) -> String {
    format!("{{unit: {unit}, requests_per_unit: 5, {more}}}")
}

#[test]
fn check_and_explain_show_each_limit() {
    let limits = [per("day", "debt: true"), per("second", "burst: 9"), per("second", ""), per("day", "scope: trial")];
    let listed = "d k@second: 5 per second\nd k@second.bucket: 5 per second, token bucket of 9\n\
                  d k@day: 5 per day, debt\nd k@day-trial: 5 per day, scope trial\nvalid; domains: 1, rules: 4\n";
    assert_eq!(check(&limits, &[]).unwrap(), listed);

    let items = [item("key: k", &[per("second", ""), per("day", "")])];
    let explained = "item   k with any value, at a.yaml:3\nrule   k@day, at a.yaml:3\nlimit  5 per day\n\
                     rule   k@second, at a.yaml:3\nlimit  5 per second\n";
    assert_eq!(run(&items, &["explain", "a.yaml", "d", "k=v"]).unwrap(), explained);
}

#[test]
fn a_list_has_one_to_five_limits() {
    let limits = ["second", "minute", "hour", "day", "week", "month"].map(|unit| per(unit, ""));
    assert!(check(&limits[..5], &[]).unwrap().ends_with("rules: 5\n"));
    for count in [0, 6] {
        let error = format!("error: a.yaml:3: rule \"k\": `rate_limit` has {count} limits, must have 1 to 5\n");
        assert_eq!(check(&limits[..count], &[]).unwrap_err(), error);
    }
}

#[test]
fn limits_that_can_share_a_count_need_a_scope() {
    for (first, second, flags, kind) in [
        ("", "time_zone: Europe/London", &[][..], "windows"),
        ("scope: a", "scope: a", &[], "windows"),
        ("burst: 5", "unit_multiplier: 7", &[], "token buckets"),
        ("burst: 5", "", &["--token-buckets"], "token buckets"),
    ] {
        let error = check(&[per("hour", ""), per("day", first), per("day", second)], flags).unwrap_err();
        let cause = format!("limit 2 of the list are both {kind} with `unit: day`, so they can share a count");
        assert!(error.contains(&cause) && error.contains("`scope`"), "{error}");
        check(&[per("day", first), per("day", &format!("<<: {{{second}}}, scope: b"))], flags).unwrap();
    }
}

#[test]
fn invalid_limits_in_a_list_are_rejected() {
    let unlimited = "{unlimited: true}".to_owned();
    let [named, replacing] = [per("day", "name: a"), per("hour", "replaces: [{name: a}]")];
    for (limits, cause) in [
        (vec![per("day", ""), unlimited.clone()], "`unlimited` cannot be in a list"),
        (vec![unlimited], "`unlimited` cannot be in a list"),
        (vec![named.clone(), replacing.clone()], "`replaces` has \"a\", so that limit of the same list never applies"),
        (vec![replacing, named], "`replaces` has \"a\", so that limit of the same list never applies"),
        (vec![per("day", ""), "5".into()], "an item of `rate_limit` is text, must be a mapping"),
        (vec![per("hour", "shadow_mode: true")], "\"shadow_mode\" belongs next to `key`"),
    ] {
        let error = check(&limits, &[]).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    let error =
        run(&["key: k\n  rate_limit:\n  - ".to_owned() + &long(1, "") + "\n  - " + &long(2, "")], &["check", "a.yaml"]);
    assert!(error.as_ref().unwrap_err().starts_with("error: a.yaml:6: rule \"k\": this limit"), "{error:?}");
}

#[test]
fn a_list_cannot_be_in_quota_mode() {
    let limits = [short(1, ""), long(1, "")];
    let error = run(&[item("key: k, quota_mode: true", &limits)], &["check", "a.yaml"]).unwrap_err();
    assert!(
        error.contains("a.yaml:3: rule \"k\": a list in `rate_limit` cannot be combined with `quota_mode`"),
        "{error}"
    );

    let cause = "a.yaml:3: a list in `rate_limit` cannot be combined with --quota-mode";
    assert!(check(&limits, &["--quota-mode"]).unwrap_err().contains(cause));
    let folder = Folder::new();
    let rules = folder.write("a.yaml", file(&[item("key: k", &limits)]));
    let mut server = Server::spawn(program().arg(rules).arg("--quota-mode"));
    assert!(!server.wait_for_exit().success() && server.log().contains(cause));
}

#[test]
fn check_warns_of_more_exact_limits_than_a_proxy_waits_for() {
    for (exact, flags, warnings) in [
        (["exact: true", "exact: mostly_local", ""], &[][..], 0),
        (["exact: true", "exact: mostly_local", "exact: true"], &[], 1),
        (["", "", ""], &["--exact"], 1),
        (["", "", "exact: false"], &["--exact"], 0),
    ] {
        let limits = [per("second", exact[0]), per("hour", exact[1]), per("day", exact[2])];
        let text = run(&[item("key: k, value: secret", &limits)], &[&["check", "a.yaml"], flags].concat()).unwrap();
        let warning = "warning: a.yaml:3: rule \"k\": the list has 3 exact limits, whose timeouts add up";
        assert_eq!([warning, "warning"].map(|it| text.matches(it).count()), [warnings; 2], "{text}");
    }
}

#[test]
fn the_other_warnings_cover_each_limit() {
    let items = [
        item("key: a", &[per("second", "replaces: [{name: gone}]"), per("day", "")]),
        item("key: b, value: ''", &[short(0, ""), long(1, "")]),
    ];
    let text = run(&items, &["check", "a.yaml"]).unwrap();
    assert!(text.contains("`replaces` has \"gone\"") && text.contains("`value` is empty"), "{text}");
}

#[test]
fn the_error_for_a_duplicate_shows_a_valid_list() {
    let items = ["second", "day"].map(|unit| format!("{{key: k, rate_limit: {}}}", per(unit, "")));
    let error = run(&items, &["check", "a.yaml"]).unwrap_err();
    let sample = error.split('`').nth(1).expect(&error);
    assert!(run(&[format!("{{key: k, {sample}}}")], &["check", "a.yaml"]).unwrap().ends_with("rules: 2\n"), "{error}");
}

fn limit(count: u32, unit: &str, more: &str) -> String {
    format!("{{unit: {unit}, requests_per_unit: {count}, {more}}}")
}

/// Returns the warnings of `check`.
fn warnings(items: &[String]) -> Vec<String> {
    let text = run(items, &["check", "a.yaml"]).unwrap();
    text.lines().filter_map(|line| line.strip_prefix("warning: ")).map(str::to_owned).collect()
}

#[test]
fn a_mode_in_one_limit_gets_an_error_that_names_its_effect_on_the_others() {
    for (mode, effect) in
        [("shadow_mode", "no limit of the list refuses a request"), ("share_threshold", "share each limit of the list")]
    {
        let limits = [per("day", ""), per("hour", &format!("{mode}: true"))];
        let error = run(&[item("key: k, value: 'a*'", &limits)], &["check", "a.yaml"]).unwrap_err();
        assert!(error.contains(mode) && error.contains(effect) && error.contains("a second key"), "{error}");
    }
}

#[test]
fn check_warns_if_an_item_drops_a_limit_of_a_general_list() {
    let general = [limit(3, "hour", ""), limit(20, "year", "")];
    let dropped = |lost: &str| {
        let cause = "does not apply here, because this item replaces the whole list at a.yaml:3";
        format!("a.yaml:4: the limit \"{lost}\" {cause}; repeat that limit in this item")
    };
    let nested =
        |fields: &str, limits: &[String]| format!("{{{fields}, descriptors: [{}]}}", item("key: user", limits));
    for (own, lost) in [
        (vec![limit(100, "hour", "")], Some("20 per year")),
        (vec![limit(100, "year", "")], Some("3 per hour")),
        (vec![limit(1, "second", ""), limit(100, "hour", "")], Some("20 per year")),
        (vec![limit(100, "hour", ""), limit(500, "year", "")], None),
        (vec![limit(1, "minute", ""), limit(500, "year", "")], None),
        (vec![limit(0, "second", "")], None),
        (vec![limit(3, "hour", ""), limit(200, "month", "unit_multiplier: 12")], None),
        (vec![limit(3, "hour", ""), limit(200, "month", "unit_multiplier: 11")], Some("20 per year")),
        (vec![limit(3, "year", "")], None),
        (vec![limit(4, "year", "")], Some("3 per hour")),
        (vec![limit(2, "hour", "")], Some("20 per year")),
    ] {
        let expected = Vec::from_iter(lost.map(dropped));
        for (wide, narrow) in [("", "secret"), ("a*", "ann"), ("10.0.0.0/8", "10.1.0.0/16"), ("", "a*")] {
            let [wide, narrow] = [wide, narrow].map(|value| format!("key: k, value: '{value}'"));
            assert_eq!(warnings(&[item(&wide, &general), item(&narrow, &own)]), expected, "{narrow}: {own:?}");
            assert_eq!(warnings(&[nested(&wide, &general), nested(&narrow, &own)]), expected, "in {narrow}: {own:?}");
        }
    }

    let ann = item("key: k, value: ann", &[limit(100, "hour", "")]);
    let same_period = [limit(3, "hour", ""), limit(3, "hour", "scope: b")];
    assert_eq!(warnings(&[item("key: k", &same_period), ann.clone()]), [dropped("3 per hour, scope b")]);
    assert_eq!(warnings(&[item("key: k", &general[1..]), ann]), [""; 0], "a single limit");
    for exemption in ["{key: k, value: ann}", "{key: k, value: ann, rate_limit: {unlimited: true}}"] {
        assert_eq!(warnings(&[item("key: k", &general), exemption.to_owned()]), [""; 0]);
    }
}

#[test]
fn check_warns_of_a_limit_that_seems_meant_for_another_cost() {
    let advice = "all limits of a list count the same cost, so requests and tokens need two descriptors";
    let requests = limit(60, "minute", "");
    assert!(check(&[requests.clone(), limit(90_000, "minute", "")], &[]).unwrap_err().contains(advice));
    for (other, count) in [
        (limit(90_000, "minute", "scope: tokens"), 1),
        (limit(90_000, "minute", "burst: 20000"), 1),
        (limit(1_500, "second", ""), 1),
        (limit(10, "second", "burst: 100"), 0),
        (limit(60, "day", ""), 0),
        (limit(1_000, "day", ""), 0),
        (limit(0, "day", ""), 0),
    ] {
        for limits in [[requests.clone(), other.clone()], [other, requests.clone()]] {
            let found = warnings(&[item("key: k, value: secret", &limits)]);
            assert_eq!(found.len(), count, "{limits:?}");
            assert!(found.iter().all(|it| it.ends_with(advice) && !it.contains("secret")), "{found:?}");
        }
    }
}
