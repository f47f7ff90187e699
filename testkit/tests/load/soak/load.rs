//! The load of the soak test.

use std::{
    fmt,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use rand::{Rng, RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use super::fleet::Fleet;

/// Number of keys that get a constant load below their quota.
pub(crate) const STEADY_KEYS: usize = 20;
/// Requests per second for random keys.
const FLOOD: f64 = 50_000.0;
/// Requests per second for all steady keys together.
const STEADY: f64 = 40.0 * STEADY_KEYS as f64;
/// Requests per second for the hot key. The rate is above the key's quota.
const HOT: f64 = 300.0;
/// How often the hot key changes.
const HOT_FOR: Duration = Duration::from_secs(5);
/// Time between two batches of requests.
const STEP: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(crate) struct Count {
    offered: AtomicU64,
    admitted: AtomicU64,
}

impl Count {
    pub(crate) fn admitted(&self) -> u64 {
        self.admitted.load(Ordering::Relaxed)
    }

    fn add(&self, admitted: bool) {
        self.offered.fetch_add(1, Ordering::Relaxed);
        self.admitted.fetch_add(u64::from(admitted), Ordering::Relaxed);
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} admitted", self.admitted(), self.offered.load(Ordering::Relaxed))
    }
}

/// The number of requests and admissions for each kind of load.
#[derive(Default)]
pub(crate) struct Load {
    flood: Count,
    pub(crate) steady: Count,
    hot: Count,
}

impl Load {
    /// Returns how long the flood has lasted, measured by its requests.
    pub(crate) fn flood_seconds(&self) -> u64 {
        self.flood.offered.load(Ordering::Relaxed) / FLOOD as u64
    }

    /// Sends requests to random nodes until the `on` flag is cleared. Clearing `flooding` stops all but the steady
    /// load.
    pub(crate) fn offer(&self, fleet: &Fleet, flooding: &AtomicBool, on: &AtomicBool, seed: u64) {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(!seed);
        let mut before = Instant::now();
        let (mut flood, mut steady, mut hot) = (0.0, 0.0, 0.0);
        let begin = before;
        while on.load(Ordering::Relaxed) {
            thread::sleep(STEP);
            let now = Instant::now();
            // If this thread falls behind, send at most 100 ms worth of requests to catch up.
            let seconds = now.duration_since(before).min(20 * STEP).as_secs_f64();
            before = now;
            let nodes = fleet.nodes();
            let ask = |count: &Count, key: &[u8], rng: &mut Xoshiro256PlusPlus| {
                count.add(nodes[rng.random_range(0..nodes.len())].allow(key));
            };
            for _ in 0..portion(&mut steady, STEADY * seconds) {
                let key = format!("steady:{}", rng.random_range(0..STEADY_KEYS));
                ask(&self.steady, key.as_bytes(), &mut rng);
            }
            if !flooding.load(Ordering::Relaxed) {
                continue;
            }
            for _ in 0..portion(&mut flood, FLOOD * seconds) {
                let key = rng.next_u64().to_le_bytes();
                ask(&self.flood, &key, &mut rng);
            }
            let key = format!("hot:{}", begin.elapsed().as_secs() / HOT_FOR.as_secs());
            for _ in 0..portion(&mut hot, HOT * seconds) {
                ask(&self.hot, key.as_bytes(), &mut rng);
            }
        }
    }
}

/// Returns how many whole requests to send now. The fractional remainder is carried over in `due`.
fn portion(due: &mut f64, more: f64) -> u64 {
    *due += more;
    let whole = due.floor();
    *due -= whole;
    whole as u64
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "flood: {}; steady: {}; hot: {}", self.flood, self.steady, self.hot)
    }
}
