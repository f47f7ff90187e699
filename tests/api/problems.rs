//! The problems, alerts and warnings that the guide's page "Troubleshooting" names.

use std::{fs, path::Path};

const PAGE: &str = include_str!("../../src/guide/troubleshooting.md");

#[test]
fn guide_has_one_row_for_each_problem() {
    // `ProblemKind` cannot be listed from outside the crate, so this reads its definition.
    let source = include_str!("../../src/gossip/reports/problem.rs");
    let definition = source.split_once("\nkinds! {").unwrap().1.split_once("\n}").unwrap().0;
    let mut kinds: Vec<_> =
        definition.lines().filter_map(|line| line.split_once(" = \"")?.1.strip_suffix("\",")).collect();
    assert!(kinds.contains(&peerlimit::health::ProblemKind::NoCounts.as_str()), "{kinds:?}");

    let page = PAGE.split_once("| Problem |").unwrap().1.split_once("\n\n").unwrap().0;
    let mut rows: Vec<_> =
        page.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once("` |")?.0)).collect();
    kinds.sort_unstable();
    rows.sort_unstable();
    assert_eq!(rows, kinds);
}

/// These modules lie below that of `ProblemKind`, so their warnings spell its name.
#[test]
fn warnings_name_only_problems_that_the_guide_has() {
    let sources = [
        include_str!("../../src/gossip/clocks/peer_clock.rs"),
        include_str!("../../src/stores/outage.rs"),
        include_str!("../../src/table/bans/mod.rs"),
        include_str!("../../src/table/calendar/zone_check.rs"),
        include_str!("../../src/table/rules/caller_quota.rs"),
        include_str!("../../src/table/shortage.rs"),
        include_str!("../../src/table/tiers/mod.rs"),
    ];
    for source in sources {
        let name = source.split_once("problem = \"").unwrap().1.split_once('"').unwrap().0;
        assert!(PAGE.contains(&format!("\n| `{name}` |")), "{name}");
    }
}

#[test]
fn each_alert_has_a_description_for_its_remedy() {
    let files = [include_str!("../../examples/kubernetes/alerts.yaml"), include_str!("../../server/chart/alerts.yaml")];
    for rule in files.iter().flat_map(|file| file.split("- alert: ").skip(1)) {
        assert!(rule.contains(" description: "), "no description in {rule}");
    }
}

#[test]
fn guide_quotes_the_frequent_warnings() {
    for warning in ["no peers reachable", "stopped waiting for the counts", "deciding without them"] {
        assert!(code_spans().any(|span| span.contains(warning)), "{warning}");
    }
}

/// Each code span of several words is a quote from the log, except for these commands and texts of other programs.
#[test]
fn library_has_each_message_that_the_guide_quotes() {
    let others = ["peerlimit-server status"];
    let code = code_without_tests(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let quotes = code_spans().filter(|span| span.contains(' ') && !others.contains(span));
    assert_eq!(quotes.filter(|quote| !code.contains(quote)).collect::<Vec<_>>(), [""; 0]);
}

/// Returns the texts between backticks, outside of code blocks.
fn code_spans() -> impl Iterator<Item = &'static str> {
    PAGE.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2))
}

/// Returns the Rust code at `path` without its tests and comment lines. A string that spans lines is joined.
fn code_without_tests(path: &Path) -> String {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return String::new();
    }
    if path.is_dir() {
        return fs::read_dir(path).unwrap().map(|entry| code_without_tests(&entry.unwrap().path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return String::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().map(str::trim_start).take_while(|line| *line != "mod tests {");
    lines.filter(|line| !line.starts_with("//")).map(|line| line.trim_end_matches('\\')).collect()
}
