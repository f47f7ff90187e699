//! The printed output.

use std::{
    io::{self, Write},
    time::Duration,
};

use peerlimit::Quota;

use crate::{
    fleet::{Fleet, Slot},
    tally::Tally,
};

/// The bar width that represents 100 % of the quota, in characters.
const BAR_QUOTA: f64 = 10.0;
/// Maximum width of the bar, in characters.
const BAR_MAX: usize = 20;

/// The results of one phase.
#[derive(Clone, Debug)]
pub(crate) struct Phase {
    pub(crate) label: &'static str,
    pub(crate) tally: Tally,
    /// Time until all nodes agreed on the members of the cluster; `None` if they never agreed.
    pub(crate) converged: Option<Duration>,
}

/// The results of one second.
pub(crate) struct Second<'a> {
    pub(crate) number: u64,
    pub(crate) label: &'a str,
    pub(crate) offered: u64,
    pub(crate) central: u64,
    pub(crate) fleet: &'a Fleet,
}

/// Prints the header of the per-second table. `most` is the maximum number of nodes.
pub(crate) fn heading(out: &mut impl Write, most: usize) -> io::Result<()> {
    write!(out, "{:>4}  {:<5}  {:>7}", "time", "phase", "offered")?;
    for number in 1..=most {
        write!(out, "  {:>6}", format!("node-{number}"))?;
    }
    let seen = seen_width(most);
    writeln!(out, "  {:>5}  {:>7}  {:<BAR_MAX$}  {:<seen$}  quota", "total", "central", "", "seen")
}

/// Returns the width of the `seen` column, which shows each node's member count, as in `3/3/3`.
fn seen_width(most: usize) -> usize {
    2 * most - 1
}

/// Prints the row for one second: how many requests each node admitted.
pub(crate) fn second(out: &mut impl Write, second: &Second<'_>, quota: Quota, most: usize) -> io::Result<()> {
    let Second { number, label, offered, central, fleet } = second;
    write!(out, "{:>3}s  {label:<5}  {offered:>7}", number + 1)?;
    let shown = |slot: &Slot| if slot.is_running() { slot.recent.to_string() } else { "-".into() };
    for index in 0..most {
        write!(out, "  {:>6}", fleet.slots.get(index).map_or_else(|| "-".into(), shown))?;
    }
    let total: u64 = fleet.slots.iter().map(|slot| slot.recent).sum();
    let seen: Vec<_> =
        fleet.slots.iter().map(|slot| slot.sees().map_or_else(|| "-".into(), |seen| seen.to_string())).collect();
    let seen = seen.join("/");
    // The bucket starts full, so the first second also includes the burst.
    let burst = if *number == 0 { format!(" (+{} burst)", quota.burst_size()) } else { String::new() };
    let seen_width = seen_width(most);
    let (bar, rate) = (bar(total, quota), quota.count());
    writeln!(out, "  {total:>5}  {central:>7}  {bar:<BAR_MAX$}  {seen:<seen_width$}  {rate}/s{burst}")
}

/// Returns a bar of `#` for the admitted requests, with a `|` that marks the quota.
fn bar(total: u64, quota: Quota) -> String {
    let columns = (total as f64 / quota.count() as f64 * BAR_QUOTA).round() as usize;
    // If the bar crosses the quota mark `|`, add a column to make up for the `#` that the mark hides.
    let columns = columns + usize::from(columns > BAR_QUOTA as usize);
    let column = |index: usize| match index {
        _ if index == BAR_QUOTA as usize => '|',
        _ if index < columns => '#',
        _ => ' ',
    };
    (0..BAR_MAX.min(columns.max(BAR_QUOTA as usize + 1))).map(column).collect::<String>().trim_end().to_owned()
}

/// Prints the two tables at the end: results by phase, and traffic by node.
pub(crate) fn summary(out: &mut impl Write, phases: &[Phase], fleet: &Fleet, quota: Quota) -> io::Result<()> {
    writeln!(out, "\nSummary, quota {}/s with a burst of {}", quota.count(), quota.burst_size())?;
    writeln!(
        out,
        "  {:<8}{:>9}{:>10}{:>9}{:>8}{:>13}{:>15}{:>15}",
        "phase", "offered", "admitted", "central", "ratio", "above burst", "refused alone", "members after"
    )?;
    let mut all = Tally::default();
    for Phase { label, tally, converged } in phases {
        all.add(tally);
        let converged = converged.map_or_else(|| "never".into(), |took| format!("{} ms", took.as_millis()));
        tally_row(out, label, tally, &converged)?;
    }
    tally_row(out, "all", &all, "-")?;
    writeln!(
        out,
        "  central:       admitted by a single central bucket that got the same requests\n  \
           above burst:   highest excess over burst + rate * t in any time span t, as a multiple of the burst\n  \
           refused alone: refused by a node, but admitted by the central bucket. Normal above the quota, where the two\n  \
           {:<15}may refuse different requests. Must be 0 in the calm phase, which is below the quota.\n  \
           members after: time until all running nodes saw each other and no other members",
        ""
    )?;

    writeln!(
        out,
        "\n  {:<8}{:>9}{:>10}{:>14}{:>14}{:>15}",
        "node", "up", "admitted", "frames sent/s", "bytes sent/s", "bytes/frame"
    )?;
    for slot in &fleet.slots {
        let traffic = slot.traffic();
        let up = traffic.up.as_secs_f64().max(0.001);
        writeln!(
            out,
            "  {:<8}{:>7.1} s{:>10}{:>14.1}{:>14.0}{:>15.0}",
            slot.name,
            up,
            slot.admitted,
            traffic.frames as f64 / up,
            traffic.bytes as f64 / up,
            traffic.bytes as f64 / traffic.frames.max(1) as f64
        )?;
    }
    writeln!(out, "  frames: datagrams and frames on streams; bytes do not include IP, UDP and TCP headers\n")
}

fn tally_row(out: &mut impl Write, label: &str, tally: &Tally, converged: &str) -> io::Result<()> {
    let ratio = if tally.central == 0 { "-".into() } else { format!("{:.3}", tally.ratio()) };
    writeln!(
        out,
        "  {:<8}{:>9}{:>10}{:>9}{:>8}{:>13.2}{:>15}{:>15}",
        label, tally.offered, tally.admitted, tally.central, ratio, tally.above, tally.refused_alone, converged
    )
}
