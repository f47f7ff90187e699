//! A limit gives the same answer by every way in.
//!
//! A *way* combines a source of settings, a handle and a call with a feature of the limit. Each way plays a history of
//! requests. Its *reference* plays the same history through `Configured::check`, with settings that are written in code
//! and counts that are in memory. The answers, counts, bans and statistics of both must be equal, except for the
//! differences in `intended`.
//!
//! | module | holds |
//! |---|---|
//! | `way` | the dimensions, and the combinations that a seed draws |
//! | `history` | the keys and the requests |
//! | `settings` | the same settings in code and in a file |
//! | `handles` | the handles of one node, and the stores |
//! | `wrappers` | the limiters that a user could write |
//! | `calls` | the ways in by a method |
//! | `layers` | the ways in by the middleware |
//! | `batch` | the nodes, and the order of events |
//! | `outcome` | what is compared |
//! | `intended` | what may differ, and the page that states it |

mod batch;
mod calls;
mod handles;
mod history;
mod intended;
mod layers;
mod outcome;
mod settings;
mod way;
mod wrappers;

use std::{
    collections::{HashMap, HashSet},
    env,
    ops::Range,
};

use crate::sim::env_number;

pub use handles::Stores;
pub use way::Play;

use intended::{INTENDED, Intended};
use way::Way;

/// The number of seeds without `PEERLIMIT_ALL_SEEDS`: one for each kind of quota.
const SOME_SEEDS: u64 = 3;
const ALL_SEEDS: u64 = 30;
/// The most disagreements that a failure prints.
const MAX_PRINTED: usize = 10;

/// Draws `count` ways for each seed, and panics if a way differs from its reference.
pub fn assert_ways_agree(play: Play, count: usize, stores: Option<&Stores>) {
    let rows = Vec::from_iter(INTENDED);
    let mut played = 0;
    for seed in seeds() {
        let Comparison { ways, disagreements } = compare(Way::draw(play, seed).take(count), &rows, stores);
        assert!(
            disagreements.is_empty(),
            "{} of {ways} ways disagree; repeat with PEERLIMIT_SEED={seed}\n{}",
            disagreements.len(),
            disagreements[..disagreements.len().min(MAX_PRINTED)].join("\n"),
        );
        played += ways;
    }
    println!("{play:?}: {played} ways agree");
}

/// Panics if no way needs a row of the intended differences.
pub fn assert_each_intended_difference_exists() {
    const MAX_DRAWS: usize = 10_000;
    const WAYS_PER_SEED: usize = 12;
    for row in INTENDED {
        let others = Vec::from_iter(INTENDED.iter().filter(|other| other.what != row.what));
        let example = (0..ALL_SEEDS).find_map(|seed| {
            let covered = Way::draw(row.plays[0], seed).take(MAX_DRAWS).filter(|way| row.covers(way));
            compare(covered.take(WAYS_PER_SEED), &others, None).disagreements.pop()
        });
        let Intended { what, page, .. } = row;
        let example = example.unwrap_or_else(|| panic!("no way needs the row {what:?}; delete it, and check {page}"));
        println!("{what}, as {page} states:\n  {example}");
    }
}

/// Returns the seeds that the variables of [`sim`](crate::sim) select.
fn seeds() -> Range<u64> {
    if let Some(seed) = env_number("PEERLIMIT_SEED") {
        return seed..seed + 1;
    }
    let by_default = if env::var_os("PEERLIMIT_ALL_SEEDS").is_some() { ALL_SEEDS } else { SOME_SEEDS };
    let first = env_number("PEERLIMIT_FIRST_SEED").unwrap_or(0);
    first..first + env_number("PEERLIMIT_SEEDS").unwrap_or(by_default)
}

struct Comparison {
    /// The number of ways that were played.
    ways: usize,
    disagreements: Vec<String>,
}

/// Plays the ways and their references. Only the differences in `rows` are allowed.
fn compare(ways: impl Iterator<Item = Way>, rows: &[&Intended], stores: Option<&Stores>) -> Comparison {
    let outcomes = batch::play_all(distinct(ways), stores);
    let references = distinct(outcomes.iter().map(|(way, _)| intended::expectation(way, rows).reference));
    let references = HashMap::<_, _>::from_iter(batch::play_all(references, stores));
    let mut disagreements = Vec::new();
    for (way, outcome) in &outcomes {
        let expected = intended::expectation(way, rows);
        let mut differences = outcome.differences(&references[&expected.reference]).into_iter();
        if let Some((aspect, text)) = differences.find(|(aspect, _)| !expected.ignored.contains(aspect)) {
            disagreements.push(format!("{way}: {aspect:?}: {text}"));
        }
    }
    Comparison { ways: outcomes.len(), disagreements }
}

/// Drops the repeats, and keeps the order.
fn distinct(ways: impl Iterator<Item = Way>) -> Vec<Way> {
    let mut known = HashSet::new();
    ways.filter(|way| known.insert(*way)).collect()
}
