//! Times the [calls beside the plain decision](CALLS) on one thread, with few and many keys, and short and long ones.
//! The node's tasks do not run meanwhile.
//!
//! `benches/times` prints these results, which are from the machine of `docs/performance.md`. The table shows multiples
//! of governor's time for a plain decision.
//!
//! | call | 1,000 short keys | 1,000 long | 100,000 short | 100,000 long |
//! |---|--:|--:|--:|--:|
//! | new-key-when-full | 22.2 | 16.2 | 9.3 | 6.3 |
//! | check-all-of-two | 3.2 | 2.9 | 1.8 | 1.7 |
//! | check-all-of-eight | 11.8 | 11.8 | 5.8 | 5.4 |
//! | until-ready | 2.8 | 2.6 | 1.5 | 1.3 |
//! | x-forwarded-for | 2.3 | 2.2 | 1.1 | 0.9 |
//! | forwarded | 4.3 | 3.6 | 2.0 | 1.7 |
//! | locked-out | 3.3 | 2.9 | 2.4 | 2.1 |
//! | banned | 1.8 | 1.6 | 1.5 | 1.2 |
//! | reserve-and-settle | 7.2 | 6.5 | 3.2 | 2.6 |
//! | local-slot | 3.0 | 2.6 | 1.2 | 0.9 |
//! | key-rule | 2.3 | 2.3 | 1.7 | 2.3 |
//! | usage | 2.6 | 2.4 | 1.2 | 1.4 |
//! | peek | 1.6 | 1.4 | 0.9 | 0.9 |

use peerlimit_benches::{
    calls::{AMPLE, CALLS},
    keys::{Accesses, Spread, names, short},
    nodes::with_peer,
    options::Options,
    rivals::governor,
    rounds::interleave,
};

use crate::{calls::Rows, service::SLICES, single::nanos};

/// The length of a long key: that of a SHA-256 in hexadecimal.
const LONG: usize = 64;

pub fn run(options: &Options) {
    for (count, width) in [(1_000, 0), (1_000, LONG), (100_000, 0), (100_000, LONG)] {
        let shape = format!("{} {} keys", short(count), if width == 0 { "short" } else { "long" });
        let keys = Vec::from_iter(names(count).iter().map(|name| format!("{name:0>width$}")));
        let rows = Rows { options, accesses: Accesses::new(&keys, Spread::Uniform) };
        for (name, prepare) in CALLS.iter().filter(|(name, _)| options.selects(&format!("others {name} {shape}"))) {
            with_peer(|node| {
                let (ours, rival) = (prepare(node, &keys), governor(AMPLE));
                let theirs = |key: &String| rival.check_key(key).is_ok();
                assert!(keys.iter().all(|key| ours(key) && theirs(key)), "{name} has the expected result");
                let mut contestants = [rows.contestant(1, &ours), rows.contestant(1, &theirs)];
                let measured = interleave(options.rounds() * SLICES, &mut contestants);
                let [ours, theirs] = [0, 1].map(|of| measured.median(of, nanos));
                let ratio = measured.ratio(0, 1, nanos);
                println!("others {name:18} {shape:15} | {ours:7.1} ns | governor {theirs:6.1} ns | {ratio:5.2}");
            });
        }
    }
    #[cfg(feature = "metrics")]
    if options.selects("others scrape") {
        with_peer(|node| {
            names(100_000).iter().for_each(|key| assert!(node.allow(key)));
            let scrape = |_| {
                let began = std::time::Instant::now();
                node.record_metrics();
                began.elapsed().as_secs_f64() * 1e6
            };
            let micros = peerlimit_benches::rounds::median((0..50).map(scrape).collect());
            println!("others scrape, 100k unpublished keys | {micros:.0} µs");
        });
    }
}
