//! Checks that calls respect their timeouts, without false alarms on a busy machine.
//!
//! Each call races against a reference timer, which fires shortly after the call's timeout. A busy host delays both
//! equally, so an answer counts as late only if it arrives clearly after the timer.
//!
//! Everything has to run on one thread. Otherwise, a delay could affect the answer but not the timer.

use std::{cell::Cell, ops::AddAssign, pin::pin, time::Duration};

use tokio::time::{Instant, sleep};

/// The reference timer fires this long after the request's timeout.
const TIMER_DELAY: Duration = Duration::from_millis(3);
/// An answer counts as late if it arrives more than this long after the reference timer fired.
const MAX_LAG: Duration = Duration::from_millis(2);
/// How often a measurement is tried before the test fails.
const ATTEMPTS: u32 = 3;

/// Returns the answer, its response time, and whether it was late. An answer is late if it takes at least 5 ms longer
/// than `timeout`, unless this process itself was slow.
pub async fn timed<T>(timeout: Duration, ask: impl Future<Output = T>) -> (T, Duration, bool) {
    let asked = Instant::now();
    // The timer starts after the first poll of the call. If it started earlier, a stall between the two would make the
    // answer seem late.
    let (mut ask, mut timer) = (pin!(ask), pin!(async { sleep(timeout + TIMER_DELAY).await }));
    tokio::select! {
        biased;
        answer = &mut ask => return (answer, asked.elapsed(), false),
        () = &mut timer => {}
    }
    // Measure from when the timer actually fired, so that a stall of this process does not count as a late answer.
    let timer_fired = Instant::now();
    let answer = ask.await;
    (answer, asked.elapsed(), timer_fired.elapsed() > MAX_LAG)
}

/// Returns the output of `work`, and for how long the machine has stalled meanwhile.
///
/// `echo` is a round trip through the other threads and processes that `work` needs. It must not use the tested code.
pub async fn with_stalls<T>(work: impl Future<Output = T>, mut echo: impl AsyncFnMut()) -> (T, Duration) {
    const PAUSE: Duration = Duration::from_millis(5);
    /// A pause and an echo take less on an idle machine.
    const USUAL_ROUND: Duration = Duration::from_millis(10);
    let round_began = Cell::new(Instant::now());
    let end_round = || round_began.replace(Instant::now()).elapsed().saturating_sub(USUAL_ROUND);
    let mut stalled = Duration::ZERO;
    let output = tokio::select! {
        biased;
        output = work => output,
        never = async {
            loop {
                echo().await;
                sleep(PAUSE).await;
                stalled += end_round();
            }
        } => never,
    };
    (output, stalled + end_round())
}

/// The response times of one measurement.
#[derive(Debug, Default)]
pub struct Answers {
    pub took: Vec<Duration>,
    pub late: usize,
}

impl Answers {
    pub fn add(&mut self, took: Duration, late: bool) {
        self.took.push(took);
        self.late += usize::from(late);
    }

    /// Returns whether at least 99 % of the answers were in time.
    pub fn are_in_time(&self) -> bool {
        assert!(!self.took.is_empty(), "no response times were recorded");
        self.late * 100 <= self.took.len()
    }

    /// Returns the 99th percentile of the response times, including delays caused by the machine.
    pub fn p99(&self) -> Duration {
        let mut took = self.took.clone();
        took.sort_unstable();
        took[took.len() * 99 / 100]
    }
}

impl AddAssign for Answers {
    fn add_assign(&mut self, other: Self) {
        self.took.extend(other.took);
        self.late += other.late;
    }
}

/// Repeats a measurement up to three times, until 99 % of the answers are in time.
pub async fn in_time(measure: impl AsyncFn() -> Vec<Answers>) {
    for _ in 0..ATTEMPTS {
        let all = measure().await;
        // A long stall leaves a part of the measurement without any request.
        if all.iter().any(|answers| answers.took.is_empty()) {
            continue;
        }
        for answers in &all {
            let (late, of) = (answers.late, answers.took.len());
            eprintln!("{late} of {of} answers late, p99 {:?} including delays of the machine", answers.p99());
        }
        if all.iter().all(Answers::are_in_time) {
            return;
        }
    }
    panic!("answers were late or missing in each of {ATTEMPTS} measurements");
}

#[tokio::test(start_paused = true)]
async fn answers_delayed_by_a_busy_thread_do_not_count_as_late() {
    const TIMEOUT: Duration = Duration::from_millis(20);
    let (_, took, late) = timed(TIMEOUT, sleep(TIMEOUT)).await;
    assert!(!late, "{took:?}");
    let (_, took, late) = timed(TIMEOUT, sleep(TIMEOUT * 10)).await;
    assert!(late, "{took:?}");
    // The time jumps, as it does for a thread that is blocked.
    let stall = tokio::spawn(tokio::time::advance(TIMEOUT * 4));
    let (_, took, late) = timed(TIMEOUT, tokio::spawn(sleep(TIMEOUT))).await;
    stall.await.unwrap();
    assert!(took >= TIMEOUT * 4 && !late, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_work_is_no_stall_but_a_blocked_thread_or_a_slow_echo_is() {
    const SECOND: Duration = Duration::from_secs(1);
    assert_eq!(with_stalls(sleep(SECOND), async || {}).await.1, Duration::ZERO);
    assert_eq!(with_stalls(tokio::time::advance(SECOND), async || {}).await.1.as_millis(), 990);
    assert_eq!(with_stalls(sleep(SECOND), std::future::pending).await.1.as_millis(), 990);
}
