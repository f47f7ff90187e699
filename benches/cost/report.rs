//! Prints the costs, and estimates the cluster size from which Redis is cheaper.

use crate::{cluster::Cost, load::Load};

/// A cluster that decides less than this share of its load has not kept up.
const MIN_RATE: f64 = 0.95;
/// Limits are not comparable if their shares of admitted requests differ by more than this.
const MAX_ADMITTED_GAP: f64 = 0.02;
/// An estimate reaches at most this multiple of the largest measured size.
const MAX_EXTRAPOLATION: f64 = 3.0;

/// The costs of one load at one cluster size.
pub struct Row {
    pub nodes: u32,
    pub load: Load,
    /// The service without a limit.
    pub bare: Cost,
    pub redis: Cost,
    /// With the default settings, and with `Summing::Always`.
    pub gossip: [Cost; 2],
}

pub fn print_heading() {
    println!("CPU time of all processes, bytes and frames per request, and in brackets the time divided by Redis's");
    println!("{:13} | {:16} | {:30} | {:30} | subtracted", "row", "Redis", "default", "summing always");
}

impl Row {
    pub fn name(nodes: u32, load: Load) -> String {
        format!("n{nodes} {load}")
    }

    /// Returns the CPU time that a limit adds to a request, in microseconds.
    fn added(&self, cost: Cost) -> f64 {
        cost.micros - self.bare.micros
    }

    pub fn print(&self) {
        let cell = |cost: Cost| format!("{:6.1} µs {:4.0} B", self.added(cost), cost.bytes);
        let compared = |cost: Cost| {
            format!("{} {:4.2} f ({:4.2})", cell(cost), cost.frames, self.added(cost) / self.added(self.redis))
        };
        let (name, [default, always]) = (Self::name(self.nodes, self.load), self.gossip);
        let cells = [cell(self.redis), compared(default), compared(always)].join(" | ");
        println!("{name:13} | {cells} | {:5.1} µs", self.bare.micros);
        for (limit, Cost { rate, admitted, .. }) in [("Redis", self.redis), ("default", default), ("always", always)] {
            if rate < MIN_RATE * f64::from(self.load.rate) {
                println!("  {limit}: OVERLOADED, decided only {rate:.0} requests a second");
            }
            if (admitted - self.redis.admitted).abs() > MAX_ADMITTED_GAP {
                println!("  {limit}: NOT COMPARABLE, admitted {admitted:.3}, but Redis {:.3}", self.redis.admitted);
            }
        }
        if default.summing != 0 {
            println!("  default: {} of {} nodes were summing", default.summing, self.nodes);
        }
    }
}

/// Prints the CPU time of a pushed datagram: what spent keys add to a quiet load, divided by the frames that they add.
pub fn print_datagram_costs(rows: &[Row]) {
    for row in rows.iter().filter(|row| row.load.has_spent_keys) {
        let Some(base) = rows.iter().find(|of| (of.nodes, of.load) == (row.nodes, Load::quiet(row.load.rate))) else {
            continue;
        };
        let (spent, quiet) = (row.gossip[0], base.gossip[0]);
        let micros = (spent.micros - quiet.micros) / (spent.frames - quiet.frames);
        println!("{:13}: a pushed datagram takes {micros:.0} µs, with its receiver", Row::name(row.nodes, row.load));
    }
}

/// Prints an estimate for each load that was measured at several sizes. The rows are in ascending order of size.
pub fn print_break_even(loads: &[Load], rows: &[Row]) {
    for load in loads {
        let rows: Vec<_> = rows.iter().filter(|row| row.load == *load).collect();
        if let [small, .., large] = rows[..] {
            let [default, always] = [0, 1].map(|setting| break_even([small, large], setting));
            println!("{load:9}: Redis is cheaper {default}; with summing always, {always}");
        }
    }
}

/// Describes the size from which Redis takes less CPU time, assuming that the times are linear in the size.
///
/// Beyond the larger size, the time with Redis counts as constant: it grows only until clients stop batching requests.
fn break_even(rows: [&Row; 2], setting: usize) -> String {
    let [small, large] = rows.map(|row| f64::from(row.nodes));
    let ours = rows.map(|row| row.added(row.gossip[setting]));
    let saved = rows.map(|row| row.redis.micros - row.gossip[setting].micros);
    if saved[0] <= 0.0 {
        return format!("already at {small} nodes");
    }
    if saved[1] <= 0.0 {
        let size = small + (large - small) * saved[0] / (saved[0] - saved[1]);
        return format!("from {} nodes (interpolated)", size.ceil());
    }
    let (per_node, most) = ((ours[1] - ours[0]) / (large - small), MAX_EXTRAPOLATION * large);
    if per_node * (most - large) < saved[1] {
        return format!("at no size up to {most} nodes (extrapolated)");
    }
    format!("from {} nodes (extrapolated)", (large + saved[1] / per_node).ceil())
}
