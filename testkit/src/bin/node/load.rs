//! The commands that generate load.

use std::{
    error::Error,
    mem,
    num::NonZeroU32,
    time::{Duration, Instant, SystemTime},
};

use peerlimit::{Decision, DynRateLimiter, Op, RateLimiter as _};
use tokio::{
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};

use crate::emit;

/// The counts for one reporting interval of the `load` command.
#[derive(Debug, Default)]
struct Step {
    /// Unix time at which the first request was sent, in microseconds.
    first_us: u128,
    offered: u64,
    admitted: u64,
}

impl Step {
    fn add(&mut self, sent_us: u128, decision: &Decision) {
        self.first_us = if self.offered == 0 { sent_us } else { self.first_us.min(sent_us) };
        self.offered += 1;
        self.admitted += u64::from(decision.allowed);
    }
}

/// Sends requests at a steady rate, catching up after delays. Periodically prints how many were admitted and refused.
/// `step` is the reporting interval, one second by default.
pub(crate) async fn load(
    limiter: &DynRateLimiter,
    key: &str,
    rate: f64,
    time: Duration,
    step: Option<Duration>,
) -> Result<(), Box<dyn Error>> {
    const TICK: Duration = Duration::from_millis(1);
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let start = Instant::now();
    // Read the wall clock only once, because the system may adjust it while the command runs.
    let started = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let unix_us = || (started + start.elapsed()).as_micros();
    let length = step.unwrap_or(Duration::from_secs(1));
    let whole = (rate * time.as_secs_f64()).round() as u64;
    let (mut sent, mut offered, mut admitted) = (0, 0, 0);
    let (mut steps, mut current, mut last_us) = (0, Step::default(), 0);
    let mut waiting = JoinSet::new();
    let (mut ticked, mut late) = (Duration::ZERO, Duration::ZERO);
    loop {
        ticks.tick().await;
        let now = start.elapsed();
        late = late.max(now.saturating_sub(ticked + TICK));
        // After a stall, end the step before catching up, so that its times still tell when its requests were sent.
        let is_cut = step.is_some_and(|step| now > ticked + step) && current.offered > 0;
        ticked = now;
        let elapsed = now.min(time);
        let due = if elapsed < time { (elapsed.as_secs_f64() * rate) as u64 } else { whole };
        let due = if is_cut { sent } else { due };
        let (sent_us, decided) = (unix_us(), current.offered);
        for _ in sent..due {
            match limiter.call_now(Op::Decide { keep: 0 }, key.as_bytes(), 1) {
                Some(answer) => current.add(sent_us, &answer?),
                None => {
                    let deciding = limiter.decide(key.as_bytes(), 1);
                    waiting.spawn(async move { (sent_us, deciding.await) });
                }
            }
        }
        sent = sent.max(due);
        while let Some(answered) = waiting.try_join_next() {
            let (sent_us, answer) = answered?;
            current.add(sent_us, &answer?);
        }
        if current.offered > decided {
            last_us = unix_us();
        }
        let ended = elapsed >= time && !is_cut && waiting.is_empty();
        if is_cut || elapsed >= length.saturating_mul(steps + 1) || (ended && current.offered > 0) {
            steps += 1;
            let Step { first_us, offered: new, admitted: passed } = mem::take(&mut current);
            let counts = format!("offered={new} admitted={passed} refused={}", new - passed);
            match step {
                None => emit(&format!("load {key} second={steps} {counts}"))?,
                Some(_) if new > 0 => emit(&format!("load {key} first_us={first_us} last_us={last_us} {counts}"))?,
                Some(_) => {}
            }
            (offered, admitted) = (offered + new, admitted + passed);
        }
        if ended {
            let refused = offered - admitted;
            let late = step.map(|_| format!(" late_us={}", late.as_micros())).unwrap_or_default();
            let total = format!("load {key} total offered={offered} admitted={admitted} refused={refused}{late}");
            return Ok(emit(&total)?);
        }
    }
}

/// Requests one permit of each of `count` keys at a steady rate. Prints each admitted key as soon as it is decided.
pub(crate) async fn each(
    limiter: &DynRateLimiter,
    prefix: &str,
    count: u32,
    rate: NonZeroU32,
) -> Result<(), Box<dyn Error>> {
    let mut ticks = interval((Duration::from_secs(1) / rate.get()).max(Duration::from_nanos(1)));
    let (mut keys, mut waiting) = ((0..count).map(|number| format!("{prefix}{number}")).peekable(), JoinSet::new());
    loop {
        tokio::select! {
            _ = ticks.tick(), if keys.peek().is_some() => {
                let key = keys.next().unwrap_or_default();
                let deciding = limiter.decide(key.as_bytes(), 1);
                waiting.spawn(async move { (key, deciding.await) });
            }
            Some(answered) = waiting.join_next() => {
                let (key, answer) = answered?;
                if answer?.allowed {
                    emit(&format!("admitted {key}"))?;
                }
            }
            else => return Ok(emit(&format!("each {prefix} total={count}"))?),
        }
    }
}
