//! `Reservation::spend` on one node. `simulations/nodes/streams.rs` has the clusters.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use allocation_counter::measure;
use peerlimit::{
    Answer, Call, Clock, Configured, Decider, Limiter, Policy, Quota, RateLimiter as _, Reason, Reservation, Rules,
    SpendError, Window,
};
use peerlimit_testkit::{
    http::now,
    streams::{PIECE, open, stream, yearly},
    virtual_net::start_date,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::SECOND;

pub(super) fn limiter() -> Limiter {
    Limiter::local_with_clock(Quota::REFUSE_ALL, Clock::tokio(start_date()))
}

pub(super) fn scope(quota: Quota) -> Configured {
    limiter().scope("month", quota).into()
}

pub(super) fn used(limit: &Configured) -> u64 {
    limit.scope().usage("ann").used
}

fn reason(result: Result<(), SpendError>) -> Option<Reason> {
    if let Err(SpendError::Refused(refusal)) = result { refusal.reason() } else { None }
}

#[tokio::test(start_paused = true)]
async fn stream_holds_one_piece_at_a_time_and_gets_the_last_permit() {
    let month = scope(yearly(1_007));
    let budget = open(&month, "ann").await;
    for (cost, held) in [(50, 50), (1, 100), (300, 351), (600, 951), (50, 1_001), (1, 1_007)] {
        budget.spend(cost).await.unwrap();
        assert_eq!(used(&month), held);
    }
    let Err(SpendError::Refused(refusal)) = budget.spend(6).await else { panic!("only 5 are left") };
    assert_eq!((refusal.reason(), refusal.remaining), (Some(Reason::OverQuota), 5));
    budget.spend(5).await.unwrap();
    assert_eq!(reason(budget.spend(1).await), Some(Reason::OverQuota));
    assert_eq!(reason(budget.spend(u64::MAX).await), Some(Reason::CostAboveBurst));
    drop(budget);
    assert_eq!(used(&month), 1_007);
}

#[tokio::test(start_paused = true)]
async fn request_needs_a_whole_piece_to_begin() {
    let month = scope(yearly(PIECE - 1));
    let (decision, budget) = month.meter("ann", PIECE).await.unwrap();
    assert!(!decision.allowed);
    assert_eq!([budget.spend(0).await, budget.spend(1).await], [Err(SpendError::Ended); 2]);
}

#[tokio::test(start_paused = true)]
async fn added_cost_counts_against_the_next_spend() {
    let month = scope(yearly(1_000));
    let budget = open(&month, "ann").await;
    budget.add_cost(990);
    assert_eq!(stream(budget, 100).await.sent, 10);
    assert_eq!(used(&month), 1_000);
}

#[tokio::test(start_paused = true)]
async fn spend_replaces_an_estimate_even_if_it_fails() {
    let month = scope(yearly(1_000));
    for (cost, total) in [(2_000, 0), (7, 7), (600, 607)] {
        let (_, budget) = month.reserve("ann", 300).await.unwrap();
        assert_eq!(budget.spend(cost).await.is_ok(), cost < 2_000);
        drop(budget);
        assert_eq!(used(&month), total);
    }
}

#[tokio::test(start_paused = true)]
async fn limit_per_minute_slows_streams_down_and_cuts_none() {
    // Each range begins at the time that the quota needs for the permits of all streams.
    for (quota, streams, length, seconds) in [
        ("600/min", 10, 300, 240..250),
        ("20/min burst 50", 1, 300, 750..755),
        ("120/min burst 2000", 40, 56, 120..150),
        ("600 per sliding minute", 10, 300, 264..295),
        ("600 per calendar minute", 10, 300, 240..270),
    ] {
        let (minute, began) = (scope(quota.parse().unwrap()), Instant::now());
        let mut running = JoinSet::new();
        for _ in 0..streams {
            running.spawn(stream(open(&minute, "ann").await, length));
        }
        for ended in running.join_all().await {
            assert_eq!((ended.sent, ended.error), (length, None), "{quota}");
        }
        assert!(seconds.contains(&began.elapsed().as_secs()), "{quota}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn running_streams_starve_no_prompt() {
    for (quota, streams, prompt) in [("2000/min", 1, 150), ("10000/min", 8, 200), ("10000/min", 4, 1_000)] {
        let minute = scope(quota.parse().unwrap());
        let (budget, mut running) = (open(&minute, "ann").await, JoinSet::new());
        for _ in 0..streams {
            running.spawn(stream(open(&minute, "ann").await, u64::MAX));
        }
        sleep(400 * SECOND).await;
        assert_eq!(budget.spend(prompt).await, Ok(()), "{quota}, {streams} streams");
        assert!(running.try_join_next().is_none(), "{quota}, {streams} streams");
    }
}

/// If each prompt collected a part of the permits, none would get enough.
#[tokio::test(start_paused = true)]
async fn waiting_prompts_pass_one_after_the_other() {
    let (minute, mut waiting) = (scope(Quota::per_minute(10_000)), JoinSet::new());
    for _ in 0..20 {
        let budget = open(&minute, "ann").await;
        waiting.spawn(async move { budget.spend(4_000).await.is_ok() });
    }
    assert_eq!(waiting.join_all().await.iter().filter(|has_passed| **has_passed).count(), 6);
}

#[tokio::test(start_paused = true)]
async fn permits_that_have_returned_during_a_stream_start_no_lockout() {
    for quota in ["600 per calendar minute", "600/min"] {
        let minute = scope(quota.parse().unwrap());
        minute.scope().set_rules(Rules::new().lockout(600 * SECOND)).unwrap();
        assert_eq!(stream(open(&minute, "ann").await, 1_250).await.sent, 1_250);
        if quota == "600/min" {
            sleep(30 * SECOND).await;
        }
        let mut running = Vec::new();
        while used(&minute) + PIECE <= 600 {
            running.push(open(&minute, "ann").await);
        }
        assert_eq!(minute.meter("ann", PIECE).await.unwrap().0.reason(), Some(Reason::OverQuota), "{quota}");

        running.iter().for_each(|budget| drop(budget.settle(2 * PIECE)));
        assert_eq!(minute.meter("ann", PIECE).await.unwrap().0.reason(), Some(Reason::Banned), "{quota}");
    }
}

#[tokio::test(start_paused = true)]
async fn limiter_goes_on_holding_after_a_close_that_was_dropped() {
    let limiter = limiter();
    let store = Flaky { counts: limiter.scope("month", yearly(1_000)).into(), ..Flaky::new(false) };
    let (_, open) = store.reserve(b"bob", PIECE).await.unwrap();
    open.add_cost(1);
    store.state.store(Flaky::HANGS, Relaxed);
    assert!(timeout(Duration::ZERO, limiter.close()).await.is_err());
    let _budget = store.counts.meter("ann", 500).await.unwrap();
    assert_eq!(used(&store.counts), 500);
}

#[tokio::test(start_paused = true)]
async fn debt_that_ends_within_the_wait_cuts_no_stream() {
    let minute = scope(Quota::per_second(1).burst(100));
    let budget = open(&minute, "ann").await;
    budget.spend(PIECE).await.unwrap();
    minute.scope().charge("ann", 50 + 87);
    assert_eq!(budget.spend(1).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn wait_beyond_ninety_seconds_fails_at_once() {
    let hour = scope(Quota::per_hour(36).burst(PIECE));
    let budget = open(&hour, "ann").await;
    budget.spend(PIECE).await.unwrap();
    assert_eq!(reason(now(pin!(budget.spend(1)))), Some(Reason::OverQuota));
}

#[tokio::test(start_paused = true)]
async fn dropped_spend_adds_nothing() {
    let minute = scope(Quota::per_calendar(100, Window::Minute));
    let budget = open(&minute, "ann").await;
    budget.spend(70).await.unwrap();
    assert!(timeout(SECOND / 10, budget.spend(70)).await.is_err());
    drop(budget);
    assert_eq!(used(&minute), 70);
}

#[tokio::test(start_paused = true)]
async fn refund_frees_only_the_permits_of_its_own_window() {
    for (later, settles, expected) in [(20, false, 100), (60, false, 130), (20, true, 100), (60, true, 100)] {
        let minute = scope(Quota::per_calendar(1_000, Window::Minute));
        let budget = open(&minute, "ann").await;
        for _ in 0..120 {
            budget.spend(1).await.unwrap();
        }
        sleep(60 * SECOND).await;
        assert!(minute.check_n("ann", 100).await.unwrap().allowed);
        budget.spend(later).await.unwrap();
        if settles {
            budget.settle(10).await;
        }
        drop(budget);
        assert_eq!(used(&minute), expected, "{later} later, settles: {settles}");
    }
}

#[tokio::test(start_paused = true)]
async fn refund_reaches_each_segment_of_a_sliding_window() {
    for (pieces, expected) in [(5, 17), (30, 7)] {
        let sliding = scope(Quota::per_sliding(10_000, 100 * SECOND));
        let budget = open(&sliding, "ann").await;
        for _ in 0..pieces {
            budget.spend(PIECE).await.unwrap();
            sleep(10 * SECOND).await;
        }
        assert!(sliding.check_n("ann", 7).await.unwrap().allowed);
        budget.settle(10).await;
        assert_eq!(used(&sliding), expected, "{pieces} pieces");
    }
}

#[tokio::test(start_paused = true)]
async fn ban_or_block_ends_a_stream_at_its_next_piece() {
    let month = scope(yearly(1_000));
    month.scope().set_rules(Rules::new().longest_ban(SECOND * 60)).unwrap();
    let [banned, blocked] = [open(&month, "ann").await, open(&month, "bob").await];
    month.ban("ann", 10 * SECOND).unwrap();
    month.scope().block("bob");
    for (budget, expected) in [(banned, Reason::Banned), (blocked, Reason::Blocked)] {
        let ended = stream(budget, 100).await;
        assert_eq!((ended.sent, reason(ended.error.map_or(Ok(()), Err))), (PIECE, Some(expected)));
    }
}

#[tokio::test(start_paused = true)]
async fn exempt_key_and_shadow_mode_end_no_stream() {
    let month = scope(yearly(100));
    month.scope().set_rules(Rules::new().exempt("was exempt")).unwrap();
    let budgets = [open(&month, "was exempt").await, open(&month, "is exempt").await];
    month.scope().set_rules(Rules::new().exempt("is exempt")).unwrap();
    for budget in budgets {
        assert_eq!(stream(budget, 300).await.sent, 300);
    }
    assert_eq!(month.scope().usage("was exempt").used, 0);

    month.scope().set_shadow(true);
    assert_eq!(stream(open(&month, "ann").await, 170).await.sent, 170);
    assert_eq!(used(&month), 170);
}

#[tokio::test(start_paused = true)]
async fn top_keys_count_the_pieces() {
    let month = scope(yearly(1_000));
    month.scope().track_top_keys(1);
    stream(open(&month, "ann").await, 300).await;
    assert_eq!(month.scope().top_keys(1)[0].admitted, 300);
}

#[tokio::test(start_paused = true)]
async fn closed_limiter_sells_no_more() {
    let limiter = limiter();
    let month = Configured::from(limiter.scope("month", yearly(1_000)));
    month.scope().exempt("vip");
    let mut budgets = vec![open(&month, "ann").await, open(&month, "vip").await];
    budgets[0].spend(7).await.unwrap();
    budgets.push(month.reserve("bob", 300).await.unwrap().1);
    limiter.close().await;
    budgets.push(open(&month, "eve").await);
    for budget in budgets {
        assert_eq!(budget.spend(1).await, Err(SpendError::Ended));
    }
    assert_eq!(["ann", "bob", "eve"].map(|key| month.scope().usage(key).used), [7, 0, 0]);
}

/// These threads have no runtime.
#[test]
fn clones_on_four_threads_get_exactly_the_month_or_what_a_close_has_counted() {
    for closes in [false, true] {
        let limiter = Limiter::local(yearly(50_003));
        let month = Configured::from(limiter.default_scope().clone());
        let budget = now(pin!(open(&month, "ann")));
        let spend_all = |budget: Reservation| async move {
            let mut sent = 0;
            while budget.spend(1).await.is_ok() {
                sent += 1;
            }
            sent
        };
        let threads = [(); 4].map(|()| spend_all(budget.clone())).map(|work| thread::spawn(|| block_on(work)));
        if closes {
            while used(&month) < 500 {
                thread::yield_now();
            }
            limiter.close_blocking();
        }
        let sent: u64 = threads.into_iter().map(|thread| thread.join().unwrap()).sum();
        drop(budget);
        assert_eq!(used(&month), sent);
        assert!(closes || sent == 50_003, "{sent}");
    }
}

#[test]
fn spend_waits_outside_of_tokio() {
    let fast = Configured::from(Limiter::local(Quota::per_second(100).burst(PIECE)).default_scope().clone());
    let budget = now(pin!(open(&fast, "ann")));
    assert_eq!([PIECE, 20].map(|cost| block_on(budget.spend(cost))), [Ok(()); 2]);
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let (mut work, waker) = (pin!(work), std::task::Waker::noop());
    loop {
        if let std::task::Poll::Ready(result) = work.as_mut().poll(&mut std::task::Context::from_waker(waker)) {
            return result;
        }
        thread::yield_now();
    }
}

/// A store whose state a test switches.
#[derive(Clone)]
pub(super) struct Flaky {
    pub(super) counts: Configured,
    pub(super) state: Arc<AtomicU8>,
    pub(super) fails_closed: bool,
}

impl Flaky {
    pub(super) const UP: u8 = 0;
    pub(super) const DOWN: u8 = 1;
    const HANGS: u8 = 2;

    pub(super) fn new(fails_closed: bool) -> Self {
        Self { counts: scope(yearly(1_000)), state: Arc::default(), fails_closed }
    }
}

impl Decider for Flaky {
    type Error = io::Error;
    type Deciding = Answer<io::Error>;

    fn answer(&self, key: &[u8], call: Call) -> Self::Deciding {
        match self.state.load(Relaxed) {
            Self::UP => Box::pin(std::future::ready(Ok(self.counts.answer_now(key, call).unwrap().unwrap()))),
            Self::DOWN => Box::pin(async { Err(io::Error::other("down")) }),
            _ => Box::pin(std::future::pending()),
        }
    }

    fn answer_now(&self, _: &[u8], _: Call) -> Option<io::Result<peerlimit::Decision>> {
        None
    }

    fn describe(&self, key: Option<&[u8]>) -> Policy {
        let mut policy = self.counts.describe(key);
        policy.fails_closed = self.fails_closed;
        policy
    }

    fn refund_clock(&self) -> Option<Duration> {
        self.counts.refund_clock()
    }
}

#[tokio::test(start_paused = true)]
async fn store_that_fails_lends_its_pieces_or_ends_the_stream_after_ninety_seconds() {
    for (fails_closed, state, expected) in [
        (false, Flaky::DOWN, (120, None, 0)),
        (true, Flaky::DOWN, (PIECE, Some(SpendError::Unavailable), 89)),
        (true, Flaky::HANGS, (PIECE, Some(SpendError::Unavailable), 90)),
    ] {
        let store = Flaky::new(fails_closed);
        let (_, budget) = store.reserve(b"ann", PIECE).await.unwrap();
        store.state.store(state, Relaxed);
        let ended = stream(budget.clone(), 120).await;
        assert_eq!((ended.sent, ended.error, ended.longest_wait.as_secs()), expected);
        store.state.store(Flaky::UP, Relaxed);
        budget.settle(ended.sent).await;
        assert_eq!(used(&store.counts), ended.sent);
    }
}

#[tokio::test]
async fn spend_within_its_piece_allocates_nothing() {
    let (_, budget) = scope(yearly(1_000)).meter("ann", 1_000).await.unwrap();
    assert_eq!(measure(|| (0..1_000).for_each(|_| now(pin!(budget.spend(1))).unwrap())).count_total, 0);
}
