//! Compares the table of events in `docs/accuracy.md` with a new measurement on whole nodes.
//!
//! A timeout of 50 ms trades the limit for short waits. It is too short to bypass an owner that is far away, or that
//! has never answered the node. Each node then decides alone, and can grant the whole quota. A lone request for all 100
//! permits shows this most clearly: a node bypasses an owner only after twelve unanswered datagrams, and that request
//! sends the fewest. A wait can exceed the timeout by some milliseconds, because tokio rounds the timer of each resend
//! up.
//!
//! "Charged too much" comes on top: mostly the refunds that a killed node has not published, and those that were in
//! flight to an owner when it failed. "Charged too little" is what the killed node has not published: in an approximate
//! scope, its reservations of the last 100 ms on average.

use std::{fs, ops::Range};

use peerlimit_testkit::sim::env_number;

use crate::nodes::shop::in_virtual_time;

use super::{
    aimed::{Aim, Hit, Shape, Target},
    limiters::Limiters,
    load::{Bills, Event, bills},
    queued,
    service::{Case, Kind, QUOTA, millis},
};

const COLUMNS: [Case; 5] = [
    Case::of(Kind::Ordinary),
    Case::of(Kind::MostlyLocal),
    Case::of(Kind::Exact),
    Case { timeout: millis(50), ..Case::of(Kind::Exact) },
    Case::of(Kind::FailClosed),
];
/// The seeds for each aim of a burst, and those for the bills.
const BURST_SEEDS: u64 = 30;
const BILL_SEEDS: u64 = 40;
/// The seeds for lone requests in a join. In a mostly local scope, only one run in 40 meets the worst moment.
const JOIN_SEEDS: u64 = 400;

/// One cell of the table.
struct Figure {
    measure: &'static str,
    value: u64,
    /// The value without any error.
    right: u64,
    /// By how much other seeds can move even a small error.
    noise: u64,
}

impl Figure {
    /// Any change of a frame gives the seeds other runs, so an error may be off by a quarter. A figure that shows no
    /// error must stay as it is.
    fn is_near(&self, published: u64) -> bool {
        let error = published.saturating_sub(self.right);
        self.value.abs_diff(published) <= if error == 0 { 0 } else { (error / 4).max(self.noise) }
    }
}

fn seeds(count: u64) -> Range<u64> {
    let first = env_number("PEERLIMIT_FIRST_SEED").unwrap_or(0);
    first..first + count
}

fn measure(case: Case, event: Event, targets: &[Target]) -> Vec<Figure> {
    let hits = |case| -> Vec<Hit> {
        let loads = [Shape::Burst, Shape::Batch].into_iter().flat_map(|shape| [(shape, false), (shape, true)]);
        // With so few datagrams, a node takes longest to bypass an owner.
        let loads = loads.chain([(Shape::Single, false)]);
        let aims = loads.flat_map(|(shape, is_busy)| targets.iter().map(move |&target| Aim { target, shape, is_busy }));
        let count = |aim: Aim| match (aim.target, aim.shape) {
            (Target::Join, Shape::Single) => JOIN_SEEDS,
            _ => BURST_SEEDS,
        };
        aims.flat_map(|aim| aim.hits::<Limiters>(case, seeds(count(aim)))).collect()
    };
    let (near, far) = (hits(case), hits(Case { delay: millis(20), ..case }));
    let largest = |hits: &[Hit]| hits.iter().map(|hit| hit.admitted).max().expect("a burst");
    let longest_wait = near.iter().map(|hit| hit.longest_wait).max().expect("a burst");
    let runs: Vec<Bills> = seeds(BILL_SEEDS).map(|seed| bills::<Limiters>(case, event, seed)).collect();
    let mean = |field: fn(&Bills) -> u64| runs.iter().map(field).sum::<u64>().div_ceil(BILL_SEEDS);
    let figures = [
        ("largest burst", largest(&near), QUOTA, 10),
        ("largest burst at 20 ms", largest(&far), QUOTA, 10),
        ("longest wait in ms", longest_wait.as_micros().div_ceil(1_000) as u64, 0, 5),
        ("honest requests refused", mean(|run| run.refused), 0, 1),
        ("open reservations", mean(|run| run.unsettled), 0, 400),
        ("charged too much", mean(|run| run.too_much), 0, 400),
        ("charged too little", mean(|run| run.too_little), 0, 400),
    ];
    figures.map(|(measure, value, right, noise)| Figure { measure, value, right, noise }).into()
}

/// Returns one row of the published table, which leaves out the rows that have only zeros.
fn published(event: &str, measure: &str) -> [u64; COLUMNS.len()] {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/accuracy.md")).expect("the page");
    let (_, section) = page.split_once("### What ordinary events cost").expect("the section");
    let first = format!("| {event} |");
    let rows = section.lines().skip_while(|line| !line.starts_with(&first));
    let rows = rows.take_while(|line| line.starts_with(&first) || line.starts_with("| |"));
    let row = rows.map(|row| row.split('|').map(str::trim).collect::<Vec<_>>()).find(|cells| cells[2] == measure);
    let number = |cell: &str| cell.replace(',', "").parse().expect("a number");
    row.map(|cells| std::array::from_fn(|column| number(cells[3 + column]))).unwrap_or_default()
}

fn check_rows(name: &str, event: Event, targets: &[Target]) {
    check_figures(name, &COLUMNS.map(|case| measure(case, event, targets)));
}

fn check_figures(name: &str, columns: &[Vec<Figure>; COLUMNS.len()]) {
    let rows: Vec<_> = (0..columns[0].len()).map(|row| columns.each_ref().map(|column| &column[row])).collect();
    let line = |row: &[&Figure; COLUMNS.len()]| {
        format!("| {name} | {} | {} |", row[0].measure, row.map(|figure| figure.value.to_string()).join(" | "))
    };
    println!("{}", rows.iter().map(line).collect::<Vec<_>>().join("\n"));
    for row in &rows {
        let published = published(name, row[0].measure);
        assert!(row.iter().zip(published).all(|(figure, old)| figure.is_near(old)), "{}, not {published:?}", line(row));
    }
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_a_calm_day() {
    check_rows("a calm day", Event::Calm, &[Target::Nothing]);
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_a_rolling_deploy() {
    check_rows("a rolling deploy", Event::Deploy, &[Target::Join, Target::Leave]);
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_a_killed_node() {
    check_rows("a killed node", Event::Kill, &[Target::Crash, Target::DeadOwner]);
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_a_pause() {
    check_rows("a pause of 2 s", Event::Pause(2_000), &[Target::Pause(2_000), Target::EndOfPause(2_000)]);
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_requests_that_queue_in_a_pause() {
    let columns = COLUMNS.map(|case| {
        let bursts = seeds(BURST_SEEDS).map(|seed| in_virtual_time(queued::largest_burst(case, millis(2_000), seed)));
        vec![Figure { measure: "largest queued burst", value: bursts.max().expect("a burst"), right: QUOTA, noise: 0 }]
    });
    check_figures("a pause of 2 s", &columns);
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_a_short_cut() {
    check_rows("a cut of 3 s", Event::Cut(3_000), &[Target::Cut(3_000)]);
}

#[test]
#[ignore = "`.ci/slow-tests` runs it with all seeds"]
fn table_has_the_cost_of_a_long_cut() {
    check_rows("a cut of a minute", Event::Cut(60_000), &[Target::Cut(60_000)]);
}
