//! The guide's table of problems.

#[test]
fn guide_has_one_row_for_each_problem() {
    // `ProblemKind` cannot be listed from outside the crate, so this reads its definition.
    let source = include_str!("../../src/gossip/reports/problem.rs");
    let definition = source.split_once("\nkinds! {").unwrap().1.split_once("\n}").unwrap().0;
    let mut kinds: Vec<_> =
        definition.lines().filter_map(|line| line.split_once(" = \"")?.1.strip_suffix("\",")).collect();
    assert!(kinds.contains(&peerlimit::health::ProblemKind::NoCounts.as_str()), "{kinds:?}");

    let page = include_str!("../../src/guide/troubleshooting.md");
    let page = page.split_once("| Problem |").unwrap().1.split_once("\n\n").unwrap().0;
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
        assert!(include_str!("../../src/guide/troubleshooting.md").contains(&format!("\n| `{name}` |")), "{name}");
    }
}
