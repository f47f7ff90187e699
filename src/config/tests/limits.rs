//! The size limits of files and values.

use super::{
    super::{formats::MAX_FILE, tree::MAX_VALUE, yaml},
    *,
};

#[track_caller]
fn assert_refused(config: Result<Config, ConfigError>, cause: &str) {
    let error = config.unwrap_err().to_string();
    assert!(error.contains(cause) && error.len() < 2_100, "{error}");
}

#[test]
fn long_files_and_values_are_refused() {
    let text = "#".repeat(MAX_FILE + 1);
    assert_refused(Config::from_yaml(&text), "longer than 32 MiB");
    assert_refused(from_file("long.toml", &text), "longer than 32 MiB");
    assert_refused(Config::from_file(std::env::temp_dir()), "not a regular file");
    let value = "x".repeat(MAX_VALUE + 1);
    assert_refused(Config::from_toml(&format!("node = '{value}'")), "must be at most 1048576");
    assert_refused(Config::from_yaml(&format!("node: {value}")), "must be at most 1048576");
    assert_refused(layered("", &[("PL_NODE", &value)]), "must be at most 1048576");
    assert_refused(layered("", &[("PL_BIND", &value[1..])]), "is not an IP address");
}

#[test]
fn long_lists_are_refused() {
    let peers = |count| layered("quota = '1/s'", &[("PL_PEERS", &"a:1 ".repeat(count))]);
    assert_eq!(peers(10_000).unwrap().peers.len(), 10_000);
    assert_refused(peers(10_001), "PL_PEERS: too many entries, must be at most 10000");
    let scopes: String = (0..8_192).map(|number| format!("s{number} = '1/s'\n")).collect();
    assert_refused(Config::from_toml(&format!("quota = '1/s'\n[scopes]\n{scopes}")), "must be at most 8191");
}

#[test]
fn surplus_scopes_and_in_flight_limits_are_only_counted() {
    for (list, most) in [("scopes", 8_191), ("in_flight", 8_192)] {
        // Reading such an entry would take memory, and fail.
        let entry = |number| format!("s{number}: {},", if number <= most { "{}" } else { "[]" });
        let entries = (0..9_000).map(entry).collect::<String>();
        let entries = if list == "scopes" { entries } else { entries.replace("{}", "1") };
        assert_refused(
            Config::from_yaml(&format!("{list}: {{{entries}}}")),
            &format!("{list}: 9000 entries, must be at most {most}"),
        );
    }
}

#[test]
fn deep_nesting_is_refused() {
    for depth in [17, 100_000] {
        let open = "[".repeat(depth);
        let close = "]".repeat(depth);
        assert_refused(Config::from_toml(&format!("peers = {open}{close}")), "parse error at line 1");
        assert_refused(Config::from_yaml(&format!("peers: {open}{close}")), "parse error at line 1");
        assert_refused(Config::from_yaml(&format!("peers:\n{}a", "- ".repeat(depth))), "more than 16 levels");
        assert_refused(Config::from_toml(&format!("{}a = 1", "a.".repeat(depth))), "parse error");
        assert_refused(layered("", &[(&format!("PL_{}A", "A__".repeat(depth)), "1")]), "unknown field");
    }
}

#[test]
fn aliases_cannot_multiply_a_file() {
    // Without the limit, this file takes 9 MiB, whereas the next one would take all memory.
    let text = format!("a: &a {}\nb: [{}]", "x".repeat(9 << 10), "*a,".repeat(1 << 10));
    assert_refused(Config::from_yaml(&text), "expand to more than 8 MiB");
    let level = |level: usize| format!("a{}: &a{} [{}]\n", level + 1, level + 1, format!("*a{level},").repeat(10));
    let text = format!("a0: &a0 x\n{}", (0..12).map(level).collect::<String>());
    assert_refused(Config::from_yaml(&text), "expand to more than 8 MiB");
}

#[test]
#[ignore = "takes seconds"]
fn small_values_and_tables_cannot_multiply_a_file() {
    let paths = |count, line: fn(usize) -> String| (0..count).map(line).collect::<String>();
    for text in [
        format!("peers = [{}]", "1,".repeat(5_900_000)),
        format!("peers = [{}]", "{a=[]},".repeat(400_000)),
        paths(60_000, |number| format!("k{number}{} = 1\n", ".a".repeat(14))),
    ] {
        assert_refused(Config::from_toml(&text), "more than 13000000 tokens");
    }
    let text = paths(10_000, |number| format!("k{number}{}: 1\n", ".a".repeat(14)));
    assert_refused(Config::from_yaml(&text), "more than 100000 tables");
}

#[test]
fn anchors_count_as_names() {
    let schema = yaml::Schema { max_depth: 2, max_nodes: 4, nulls: &[], text: |text, _| Ok(text) };
    let fault = |text| yaml::parse(text, &schema, &mut 0).err().map(|error| error.cause.to_string());
    assert_eq!(fault("[a, b, c]"), None);
    assert_eq!(fault("[a, b, &c c]").as_deref(), Some("more than 4 names and values"));
}
