//! What a deploy, a crash, a pause and a cut cost each kind of scope. `docs/performance.md` has the table, and these
//! tests compare it with a new measurement.

mod load;

use std::{sync::Mutex, time::Duration};

use peerlimit_testkit::sim::play_some_or_all;

use load::{Bills, Case, Event, Kind, QUOTA, bills, bursts};

const KINDS: [Kind; 4] = [Kind::Ordinary, Kind::MostlyLocal, Kind::Exact, Kind::FailClosed];
const MEASURES: [&str; 4] = ["largest burst", "honest requests refused", "charged too much", "charged too little"];
/// The number of seeds behind each figure.
const SEEDS: u64 = 5;
const LAN: Duration = Duration::from_millis(1);

/// Returns the figures of one case, in the order of [`MEASURES`].
fn measure(event: Event, kind: Kind) -> [u64; 4] {
    let case = Case { event, kind, delay: LAN };
    let largest = (0..SEEDS).flat_map(|seed| bursts(case, seed).admitted).max().expect("a burst");
    let runs: Vec<Bills> = (0..SEEDS).map(|seed| bills(case, seed)).collect();
    let mean = |of: fn(&Bills) -> u64| runs.iter().map(of).sum::<u64>().div_ceil(SEEDS);
    [largest, mean(|run| run.refused), mean(|run| run.too_much), mean(|run| run.too_little)]
}

/// Returns the figures of one row of the published table, in the order of [`KINDS`].
fn published(event: &str, measure: &str) -> Vec<u64> {
    let page = include_str!("../../../docs/performance.md");
    let (_, section) = page.split_once("### What ordinary events cost").expect("the section");
    let rows = section.lines().skip_while(|line| !line.starts_with(&format!("| {event} |"))).take(MEASURES.len());
    let row = rows.map(|row| row.split('|').map(str::trim).collect::<Vec<_>>()).find(|cells| cells[2] == measure);
    row.map_or_else(Vec::new, |row| row[3..7].iter().map(|of| of.replace(',', "").parse().expect("a number")).collect())
}

/// Any change of a frame gives the seeds other runs. So a figure may be off by a quarter, or by one call in each run. A
/// figure that shows no error must stay as it is.
fn is_near(measure: usize, measured: u64, published: u64) -> bool {
    let (right, one_call) = [(QUOTA, 10), (0, 1), (0, 400), (0, 400)][measure];
    let error = published.saturating_sub(right);
    measured.abs_diff(published) <= if error == 0 { 0 } else { (error / 4).max(one_call) }
}

fn check_rows(name: &str, event: Event) {
    let columns = KINDS.map(|kind| measure(event, kind));
    let (mut rows, mut outdated) = (String::new(), Vec::new());
    for (at, measure) in MEASURES.into_iter().enumerate() {
        let (measured, published) = (columns.map(|figures| figures[at]), published(name, measure));
        let cells = measured.map(|figure| figure.to_string()).join(" | ");
        rows += &format!("\n| {} | {measure} | {cells} |", if at == 0 { name } else { "" });
        if published.is_empty() || measured.iter().zip(&published).any(|(new, old)| !is_near(at, *new, *old)) {
            outdated.push(format!("{name}, {measure}: measured {measured:?}, published {published:?}"));
        }
    }
    println!("{rows}");
    assert!(outdated.is_empty(), "{outdated:#?}");
}

#[test]
fn table_has_the_cost_of_a_calm_day() {
    check_rows("a calm day", Event::Calm);
}

#[test]
fn table_has_the_cost_of_a_rolling_deploy() {
    check_rows("a rolling deploy", Event::Deploy);
}

#[test]
fn table_has_the_cost_of_a_killed_node() {
    check_rows("a killed node", Event::Kill);
}

#[test]
fn table_has_the_cost_of_a_pause() {
    check_rows("a pause of 2 s", Event::Pause(2_000));
}

#[test]
fn table_has_the_cost_of_a_short_cut() {
    check_rows("a cut of 3 s", Event::Cut(3_000));
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_a_long_cut() {
    check_rows("a cut of a minute", Event::Cut(60_000));
}

#[test]
fn rolling_deploy_leaves_every_bill_right() {
    play_some_or_all("events::rolling_deploy_leaves", [2, 100], |seed, _| {
        for (kind, delay) in KINDS.into_iter().flat_map(|kind| [(kind, LAN), (kind, LAN * 20)]) {
            let case = Case { event: Event::Deploy, kind, delay };
            assert_eq!(bills(case, seed), Bills::default(), "{case:?}, seed {seed}");
        }
    });
}

/// While a node joins or leaves, its keys have two owners for about a round trip.
#[test]
fn few_bursts_exceed_their_quota_in_a_rolling_deploy() {
    // The bursts that may get too much among 10,000, at a delay of 1 and of 20 ms. Any change of a frame draws other
    // runs. In a mostly local scope at 20 ms, their mean is 12, with a standard deviation of 3.5.
    for (kind, bounds) in [(Kind::MostlyLocal, [2, 23]), (Kind::Exact, [5, 33]), (Kind::FailClosed, [0, 0])] {
        for (delay, bound) in [LAN, LAN * 20].into_iter().zip(bounds) {
            let (case, all) = (Case { event: Event::Deploy, kind, delay }, Mutex::new(Vec::new()));
            play_some_or_all("events::few_bursts", [2, 100], |seed, _| {
                let run = bursts(case, seed);
                assert_eq!(run.timeouts, 0, "{case:?}, seed {seed}");
                all.lock().expect("no thread panics while it holds the lock").extend(run.admitted);
            });
            let all = all.into_inner().expect("no thread panics while it holds the lock");
            let (least, most) = (all.iter().min().expect("a burst"), all.iter().max().expect("a burst"));
            let over = all.iter().filter(|admitted| **admitted > QUOTA).count();
            println!("{case:?}: {over} of {} bursts get too much, up to {most}", all.len());
            assert!(over <= (all.len() * bound).div_ceil(10_000) && *least == QUOTA, "{case:?}");
        }
    }
}
