//! How metered requests scale from one thread to two, beside requests of a fixed cost.

use peerlimit::Limiter;
use peerlimit_benches::{
    metered, nodes,
    options::Options,
    rounds::{Contestant, interleave},
};
use tokio::runtime::Builder;

use crate::{AMPLE, SLICES, customers::measure};

pub fn run(options: &Options, calls: usize) {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let node = runtime.block_on(nodes::start(Limiter::builder(AMPLE)));
    println!("ns per request on each thread");
    println!("cost    | 1 thread | 2 threads | rate of 2 / rate of 1");
    for (name, is_metered) in [("fixed", false), ("metered", true)] {
        let (service, runtime) = (&metered::service(&node, is_metered), runtime.handle());
        let mut contestants = [1, 2].map(|threads| -> Contestant<'_, f64> {
            Box::new(move || measure(service, || (), runtime, threads, calls))
        });
        let measured = interleave(options.rounds() * SLICES, &mut contestants);
        let [one, two] = [0, 1].map(|contestant| measured.median(contestant, |nanos| *nanos));
        println!("{name:7} | {one:8.0} | {two:9.0} | {:.2}", 2.0 * measured.ratio(0, 1, |nanos| *nanos));
    }
}
