//! Three real limiters under load, whose full tables are saved again and again. All gossip tasks share one thread.
//!
//! `benches/times` prints these results, which are from the machine of `docs/performance.md`. The nodes hold 850,000
//! monthly counts, get 5,000 requests a second, and save without a pause. Each save needs a core. The table shows the
//! 99th percentiles. Beside three saves, the slowest decision takes 15 ms.
//!
//! | nodes that save at once | lateness of the gossip thread, in ms |
//! |---|--:|
//! | 0 | 2.0 |
//! | 1 | 2.0 |
//! | 3 | 21.7 |

use std::{
    fmt, fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use peerlimit::{Builder, Limiter, MemberState, Quota, Window};
use peerlimit_testkit::sim::fleet::{Figures, Fleet, load::Load};
use tokio::time::sleep;

use crate::real::{grow, play};

const FLEET: Fleet = Fleet { keys: 1_000, length: Duration::from_secs(20), ..Fleet::new(3, 5_000.0) };
/// With the keys of the load, these nearly fill a default table.
pub const MONTHLY_KEYS: u32 = 850_000;
const TICK: Duration = Duration::from_millis(1);

pub struct Outcome {
    pub figures: Figures,
    saves: usize,
    /// Whether some node has suspected or lost a member.
    has_suspected: bool,
    /// The times of all decisions, in ascending order.
    decisions: Vec<Duration>,
    /// How much too late the thread of the gossip tasks has woken up, in ascending order.
    delays: Vec<Duration>,
}

/// Returns the name of each row, and the number of nodes that save at the same time.
pub fn rows() -> [(String, usize); 3] {
    [0, 1, 3].map(|savers| (format!("saving: 3 nodes, {savers} at a time"), savers))
}

pub fn run(savers: usize) -> Outcome {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("saving-{}", std::process::id()));
    fs::create_dir_all(&folder).expect("a folder for the snapshots");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let outcome = runtime.block_on(async { measure(start(&folder).await, savers).await });
    fs::remove_dir_all(&folder).expect("the folder can be removed");
    outcome
}

async fn start(folder: &Path) -> Vec<Limiter> {
    let tune = |builder: Builder, node: usize| {
        builder.snapshot_file(folder.join(node.to_string())).snapshot_interval(Duration::from_secs(3_600))
    };
    let mut limiters = Vec::new();
    grow(&mut limiters, &Fleet { nodes: 1, ..FLEET }, tune).await;
    let monthly = limiters[0].scope("monthly", Quota::per_calendar(1_000, Window::Month));
    (0..MONTHLY_KEYS).for_each(|key| assert!(monthly.allow(key.to_le_bytes())));
    // This publishes the permits while they cost no datagrams.
    limiters[0].save_snapshot().expect("a save");
    grow(&mut limiters, &FLEET, tune).await;
    while limiters.iter().any(|limiter| limiter.stats().keys < u64::from(MONTHLY_KEYS)) {
        sleep(Duration::from_millis(100)).await;
    }
    limiters
}

async fn measure(limiters: Vec<Limiter>, savers: usize) -> Outcome {
    let (callers, load, began) = (limiters.clone(), Load::new(&FLEET, 0), Instant::now());
    let caller = thread::spawn(move || {
        let mut times = Vec::new();
        let ledger = play(&FLEET, load, |node, key| {
            let began = Instant::now();
            let allowed = callers[node].allow(key);
            times.push(began.elapsed());
            allowed
        });
        (ledger, times)
    });
    let save_in_turn = |first: usize| {
        let own: Vec<Limiter> = limiters.iter().skip(first).step_by(savers).cloned().collect();
        thread::spawn(move || {
            let turns = own.iter().cycle().take_while(|_| began.elapsed() < Fleet::WARM_UP + FLEET.length);
            turns.map(|limiter| limiter.save_snapshot().expect("a save")).count()
        })
    };
    let savers: Vec<_> = (0..savers).map(save_in_turn).collect();

    let (mut delays, mut has_suspected) = (Vec::new(), false);
    while !caller.is_finished() || savers.iter().any(|saver| !saver.is_finished()) {
        let asleep = Instant::now();
        sleep(TICK).await;
        delays.push(asleep.elapsed().saturating_sub(TICK));
        has_suspected |= limiters.iter().map(Limiter::members).any(|members| {
            members.len() != FLEET.nodes || members.iter().any(|member| member.state != MemberState::Alive)
        });
    }
    let (ledger, mut decisions) = caller.join().expect("the load does not panic");
    let saves = savers.into_iter().map(|saver| saver.join().expect("no save fails")).sum();
    decisions.sort_unstable();
    delays.sort_unstable();
    let figures = Figures {
        ratio: ledger.ratio(),
        wrongly_refused: ledger.wrongly_refused,
        overload: limiters.iter().find_map(|limiter| limiter.stats().overload),
        ..Figures::default()
    };
    Outcome { figures, saves, has_suspected, decisions, delays }
}

impl Outcome {
    pub fn has_missed(&self) -> bool {
        self.has_suspected || self.figures.ratio > 1.01 || self.figures.wrongly_refused != 0
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let spread = |times: &[Duration]| {
            let [median, high, most] = [500, 990, 1_000].map(|per_mille| times[(times.len() - 1) * per_mille / 1_000]);
            format!("{median:.1?}, {high:.1?}, {most:.1?}")
        };
        write!(
            f,
            "{}; {} saves, {}; median, 99th percentile and maximum of a decision: {}; of the delay of gossip: {}",
            if self.has_missed() { "MISSED" } else { "ok" },
            self.saves,
            if self.has_suspected { "a member was suspected" } else { "no suspicion" },
            spread(&self.decisions),
            spread(&self.delays),
        )
    }
}
