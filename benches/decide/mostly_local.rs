//! Measures a decision in the share of a mostly local scope, beside one in an ordinary scope.
//!
//! The node has a secret, and one idle peer in this process.

use peerlimit::{Op, RateLimiter as _, Rules};
use peerlimit_benches::{
    futures::now,
    keys::{Accesses, Spread, names, short},
    options::Options,
    rivals::{Rival, governor},
    rounds::{Contestant, interleave},
};

use crate::{
    service::{SLICES, cluster},
    single::{AMPLE, nanos},
    threads::{Sample, sample},
};

pub fn run(options: &Options) {
    let cells = [1_000, 100_000].map(|keys| (format!("mostly local {}", short(keys)), keys));
    let cells: Vec<_> = cells.into_iter().filter(|(name, _)| options.selects(name)).collect();
    if cells.is_empty() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    println!("\nns per decision, and in brackets its multiple of governor's time");
    println!("cell              | governor      ordinary  mostly local | with two threads: gain, part in the share");
    for (name, keys) in cells {
        let clusters = [(); 2].map(|()| runtime.block_on(cluster(AMPLE, Rules::new())));
        clusters.iter().flatten().for_each(|node| runtime.block_on(node.ready()));
        let [[ordinary, _], [node, _]] = &clusters;
        let (governor, exact, names) = (governor(AMPLE), node.default_scope().exact().mostly_local(), names(keys));
        let check = |key: &String| now(exact.check(key)).is_ok_and(|decision| decision.allowed);
        assert!(names.iter().all(|key| check(key) && ordinary.allow(key) && governor.allow(0, key)));
        // If two threads want the same share at one instant, one of them would have to ask the owner.
        let try_share = |key: &String| exact.call_now(Op::Decide { keep: 0 }, key.as_bytes(), 1).is_some();
        let (accesses, decisions) = (Accesses::new(&names, Spread::Uniform), options.size(1 << 17, 1 << 15));
        let mut contestants = [
            contestant(1, &accesses, decisions, |key| governor.allow(0, key)),
            contestant(1, &accesses, decisions, |key| ordinary.allow(key)),
            contestant(1, &accesses, decisions, check),
            contestant(1, &accesses, decisions, try_share),
            contestant(2, &accesses, decisions, try_share),
        ];
        let measured = interleave(options.rounds() * SLICES, &mut contestants);
        let ours = |of| format!("{:6.1} ({:4.2})", measured.median(of, nanos), measured.ratio(of, 0, nanos));
        let (gain, part) = (2.0 * measured.ratio(3, 4, nanos), measured.median(4, |sample| sample.passed));
        println!("{name:17} | {:8.1} {} {} | {gain:.2}, {part:.4}", measured.median(0, nanos), ours(1), ours(2));
        clusters.iter().flatten().for_each(|node| runtime.block_on(node.close()));
    }
}

fn contestant<'a>(
    threads: usize,
    accesses: &'a Accesses,
    decisions: usize,
    allow: impl Fn(&String) -> bool + Sync + 'a,
) -> Contestant<'a, Sample> {
    let mut turn = 0;
    Box::new(move || {
        turn += 1;
        sample(threads, accesses, turn, decisions, |_, keys| keys.iter().filter(|key| allow(key)).count())
    })
}
