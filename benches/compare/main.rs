//! Compares this library with rateguard: `cargo bench -p peerlimit-benches --bench compare`.
//!
//! Each library runs five nodes in this process, on loopback, with its default settings. Every request goes to one node
//! of each library, and to a central bucket (governor). The benchmark prints what each cluster admits as a share of the
//! central bucket, and how much a node sends.
//!
//! Both libraries get the same rate and burst, but rateguard applies the burst on each node. The measurement starts
//! after a warm-up, so it includes neither the initial burst nor the time in which rateguard learns the demand.
#![allow(clippy::expect_used, reason = "a panic fails the benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![allow(unreachable_pub, reason = "modules of a benchmark are private by nature")]

mod clusters;

use std::time::{Duration, Instant};

use peerlimit::Quota;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

use clusters::{Clusters, NODES, Traffic};
use peerlimit_benches::{
    keys::names,
    options::Options,
    rivals::{Governor, governor},
};

/// A stream of requests. Each request has a random key.
struct Load {
    name: &'static str,
    keys: usize,
    /// The quota of each key. Its period must be one second.
    quota: Quota,
    /// The request rate of each key, as a multiple of the quota.
    factor: f64,
    /// Whether all requests for a key go to the same node, instead of a random one.
    is_sticky: bool,
}

const WIDE: Quota = Quota::per_second(100).burst(50);
const NARROW: Quota = Quota::per_second(10);

const LOADS: [Load; 6] = [
    Load { name: "idle", keys: 1, quota: WIDE, factor: 0.0, is_sticky: false },
    Load { name: "1 key at 10 x", keys: 1, quota: WIDE, factor: 10.0, is_sticky: false },
    // rateguard coordinates up to 64 keys on each node, which is enough for this load.
    Load { name: "200 keys at 0.5 x, sticky", keys: 200, quota: NARROW, factor: 0.5, is_sticky: true },
    Load { name: "2000 keys at 0.5 x, sticky", keys: 2_000, quota: NARROW, factor: 0.5, is_sticky: true },
    Load { name: "2000 keys at 0.5 x", keys: 2_000, quota: NARROW, factor: 0.5, is_sticky: false },
    Load { name: "2000 keys at 3 x", keys: 2_000, quota: NARROW, factor: 3.0, is_sticky: false },
];

/// Counts of admitted requests.
#[derive(Default)]
struct Admitted {
    central: u64,
    peerlimit: u64,
    rateguard: u64,
}

fn main() {
    let options = Options::read();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let (warm_up, time) = options.size((6, 10), (1, 1));
    println!("{NODES} nodes of each library; {time} s of load after a warm-up of {warm_up} s");
    println!("{:26} | admitted / central  | frames/s and kB/s that a node sends", "");
    println!("{:26} | peerlimit rateguard | {:>16} {:>16}", "load", "peerlimit", "rateguard");
    for load in LOADS.iter().filter(|load| options.selects(load.name)) {
        runtime.block_on(load.measure(Duration::from_secs(warm_up), Duration::from_secs(time)));
    }
}

impl Load {
    async fn measure(&self, warm_up: Duration, time: Duration) {
        let (clusters, central) = (Clusters::start(self.quota).await, governor(self.quota));
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(7);
        self.send(&clusters, &central, &mut rng, warm_up).await;
        let before = clusters.traffic();
        let admitted = self.send(&clusters, &central, &mut rng, time).await;
        let after = clusters.traffic();
        clusters.close().await;

        let share = |count: u64| match admitted.central {
            0 => "-".to_owned(),
            central => format!("{:.3}", count as f64 / central as f64),
        };
        let sent = |before: Traffic, after: Traffic| {
            let rate = |count: u64| count as f64 / time.as_secs_f64() / NODES as f64;
            format!("{:8.0} {:7.1}", rate(after.frames - before.frames), rate(after.bytes - before.bytes) / 1_000.0)
        };
        println!(
            "{:26} | {:>9} {:>9} | {} {}",
            self.name,
            share(admitted.peerlimit),
            share(admitted.rateguard),
            sent(before.peerlimit, after.peerlimit),
            sent(before.rateguard, after.rateguard),
        );
    }

    /// Sends requests at a constant total rate for the given time.
    async fn send(
        &self,
        clusters: &Clusters,
        central: &Governor,
        rng: &mut Xoshiro256PlusPlus,
        time: Duration,
    ) -> Admitted {
        let names = names(self.keys);
        let rate = self.keys as f64 * self.quota.count() as f64 * self.factor;
        let (begin, mut sent, mut admitted) = (Instant::now(), 0, Admitted::default());
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        while begin.elapsed() < time {
            ticks.tick().await;
            let due = (begin.elapsed().min(time).as_secs_f64() * rate) as u64;
            for _ in sent..due {
                let key = rng.random_range(0..self.keys);
                let node = if self.is_sticky { key % NODES } else { rng.random_range(0..NODES) };
                let key = &names[key];
                admitted.central += u64::from(central.check_key(key).is_ok());
                admitted.peerlimit += u64::from(clusters.peerlimit[node].allow(key));
                admitted.rateguard += u64::from(clusters.rateguard[node].check(key).is_allowed());
            }
            sent = due;
        }
        admitted
    }
}
