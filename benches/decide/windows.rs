//! Compares decisions in a calendar window with decisions in a token bucket.

use std::hint::black_box;

use peerlimit::{Limiter, Quota, Window};

use crate::{
    single::{AMPLE, SPENT, nanos},
    support::{
        keys::{Accesses, Spread, names, short},
        options::Options,
        rounds::{Contestant, interleave},
    },
    threads::{Sample, sample},
};

pub fn run(options: &Options) {
    for (outcome, bucket) in [("allow", AMPLE), ("refuse", SPENT)] {
        for keys in [1_000, 500_000] {
            let cell = format!("window {outcome} {}", short(keys));
            if !options.selects(&cell) {
                continue;
            }
            let names = names(keys);
            let limiters = [bucket, Quota::per_calendar(bucket.burst_size(), Window::Month)].map(Limiter::local);
            for limiter in &limiters {
                assert!(names.iter().all(|name| limiter.allow(name)), "each key's first request passes");
            }
            let accesses = Accesses::new(&names, Spread::Uniform);
            let mut contestants = limiters.each_ref().map(|limiter| contestant(options, limiter, &accesses));
            let measured = interleave(options.rounds(), &mut contestants);
            let [bucket, window] = [0, 1].map(|of| measured.median(of, nanos));
            let ratio = measured.ratio(1, 0, nanos);
            println!("{cell:19} | bucket {bucket:5.1} ns, window {window:5.1} ns | {ratio:4.2} x");
        }
    }
}

fn contestant<'a>(options: &Options, limiter: &'a Limiter, accesses: &'a Accesses) -> Contestant<'a, Sample> {
    let (decisions, mut turn) = (options.size(1 << 20, 1 << 16), 0);
    Box::new(move || {
        turn += 1;
        let work = |_, keys: &[String]| keys.iter().filter(|key| black_box(limiter.check(key)).allowed).count();
        sample(1, accesses, turn, decisions, work)
    })
}
