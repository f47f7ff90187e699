//! The printed table. Each row summarizes the results of one limiting rule in one scenario, over all seeds.

use std::{fmt, ops::RangeInclusive};

use crate::contest::{Contest, Played};

/// The limiting rules, in the order of the table rows.
pub const RULES: [Rule; 3] = [
    Rule { name: "this library", played: |contest| &contest.library },
    Rule { name: "one random peer", played: |contest| &contest.random_peer },
    Rule { name: "every node alone", played: |contest| &contest.alone },
];

/// The name of a limiting rule, and the function that reads its results.
pub struct Rule {
    pub name: &'static str,
    pub played: fn(&Contest) -> &Played,
}

/// The table rows of one scenario, one for each limiting rule.
pub struct Rows {
    pub scenario: &'static str,
    pub rules: [Row; 3],
}

/// The results of one limiting rule in one scenario.
pub struct Row {
    /// Permits admitted by the nodes, divided by permits admitted by the central bucket. The range covers all seeds.
    ratio: RangeInclusive<f64>,
    /// The worst overshoot across all seeds. For example, 0.5 means that the nodes exceeded the quota by half a burst.
    pub above: f64,
    /// The nodes' refusal rate minus the central bucket's refusal rate, for the worst seed.
    refused_more: f64,
    /// The fraction of requests that the nodes refused but the central bucket admitted, for the worst seed.
    refused_wrongly: f64,
    /// The number of datagrams that a node sends per second, averaged over all seeds.
    datagrams: f64,
    /// The number of bytes that a node sends per second, averaged over all seeds.
    bytes: f64,
}

impl Rows {
    pub fn of(scenario: &'static str, contests: &[Contest]) -> Self {
        Self { scenario, rules: RULES.map(|rule| Row::of(contests.iter().map(rule.played))) }
    }
}

impl Row {
    fn of<'a>(seeds: impl Iterator<Item = &'a Played>) -> Self {
        let mut row = Self {
            ratio: f64::MAX..=0.0,
            above: 0.0,
            refused_more: 0.0,
            refused_wrongly: 0.0,
            datagrams: 0.0,
            bytes: 0.0,
        };
        let mut count = 0.0;
        for Played { tally, datagrams, bytes, .. } in seeds {
            let ratio = tally.ratio();
            let share = |requests: u64| requests as f64 / tally.offered as f64;
            row.ratio = row.ratio.start().min(ratio)..=row.ratio.end().max(ratio);
            row.above = row.above.max(tally.excess);
            row.refused_more = row.refused_more.max(share(tally.refused().saturating_sub(tally.central_refused)));
            row.refused_wrongly = row.refused_wrongly.max(share(tally.refused_wrongly));
            row.datagrams += datagrams;
            row.bytes += bytes;
            count += 1.0;
        }
        row.datagrams /= count;
        row.bytes /= count;
        row
    }
}

/// The heading of the table.
pub const HEAD: &str = "\
| scenario | rule | admitted / central | bursts above | refused more | refused wrongly | datagrams | bytes |
|---|---|--:|--:|--:|--:|--:|--:|";

/// The explanation of the limiting rules and of the table columns.
pub const LEGEND: &str = "\
one random peer:    every 200 ms each node exchanges all its cells with one random peer
every node alone:   each node admits the whole quota, and shares nothing

admitted / central: admissions divided by those of the central bucket, for all keys; minimum and maximum of all seeds
bursts above:       highest excess over burst + rate * t in any time span t, divided by the burst; worst seed and key
refused more:       share of requests refused, minus the share that the central bucket refused; worst seed
refused wrongly:    requests refused that the central bucket admitted, as a share of all; worst seed. Above the quota
                    this is normal: the central bucket may give the same permit to another request
datagrams, bytes:   sent by each node per second, without IP and UDP headers; the library's include membership and
                    streams";

impl fmt::Display for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut scenario = self.scenario;
        for (rule, row) in RULES.iter().zip(&self.rules) {
            let ratio = format!("{:.3} – {:.3}", row.ratio.start(), row.ratio.end());
            writeln!(
                f,
                "| {scenario:<33} | {:<16} | {ratio:>15} | {:>6.2} | {:>7.3} % | {:>7.3} % | {:>6.1} | {:>8.0} |",
                rule.name,
                row.above,
                row.refused_more * 100.0,
                row.refused_wrongly * 100.0,
                row.datagrams,
                row.bytes,
            )?;
            scenario = "";
        }
        Ok(())
    }
}
