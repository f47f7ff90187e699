//! The cost of the guide's paid plan, beside one Lua script in Redis that applies both limits.
//!
//! The work depends on the second of the minute, so all clusters run at once.

pub mod service;
pub mod traffic;

use std::{
    thread::{self, sleep},
    time::Duration,
};

use peerlimit_benches::options::Options;

use crate::{cluster::Cluster, node::Limit};

use service::Counts;
use traffic::{RATE, Traffic};

/// The time between a change of the traffic and its measurement. Abusers spend their first minute in it.
const SETTLING: Duration = Duration::from_secs(4);

pub fn run(options: &Options, nodes: u32) {
    let name = |traffic: Traffic| format!("plan n{nodes} {traffic:?}").to_lowercase();
    let selected: Vec<_> = Traffic::ALL.into_iter().filter(|traffic| options.selects_slow(&name(*traffic))).collect();
    if selected.is_empty() {
        return;
    }
    let mut clusters = Counts::ALL.map(|counts| Cluster::start(Limit::Plan(counts), nodes));
    for traffic in selected {
        clusters.iter_mut().for_each(|cluster| cluster.set_traffic(traffic));
        sleep(SETTLING);
        // Abusers cause most work at the start of each minute.
        let length = Duration::from_secs(options.size(if traffic == Traffic::Abusive { 60 } else { 20 }, 5));
        let costs @ [bare, script, ..] = thread::scope(|scope| {
            let running = clusters.each_mut().map(|cluster| scope.spawn(move || cluster.measure(length)));
            running.map(|thread| thread.join().expect("a measurement"))
        });
        println!("{}, {RATE} requests a second; subtracted {:.1} µs", name(traffic), bare.micros);
        for (counts, cost) in Counts::ALL.into_iter().zip(costs).skip(1) {
            let micros = cost.micros - bare.micros;
            println!(
                "  {:11} {micros:6.1} µs ({:.2}) {:4.0} B {:.2} f, admitted {:.3} of {:.0} a second",
                format!("{counts:?}"),
                micros / (script.micros - bare.micros),
                cost.bytes,
                cost.frames,
                cost.admitted,
                cost.rate
            );
        }
    }
}
