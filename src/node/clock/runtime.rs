//! The clock of a tokio runtime, which a test can pause and advance.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use tokio::{runtime::Handle, time::Instant};

use crate::{bucket::Timestamp, table::WallOffset};

use super::{Clock, Source, since_1970};

#[derive(Debug)]
pub(super) struct RuntimeClock {
    /// Outside of this runtime, `Instant::now` would return another time.
    handle: Handle,
    start: Instant,
    /// The nanoseconds for which [`VirtualClock`] has stood still. No other data depends on it, so `Relaxed` is enough.
    lost: AtomicU64,
    pub(super) wall: WallOffset,
}

/// The clock of a virtual machine in a test. It is like [`Clock::tokio`], but can be set and frozen.
#[derive(Clone, Debug)]
pub struct VirtualClock(Arc<RuntimeClock>);

impl VirtualClock {
    /// See [`Clock::tokio`].
    #[track_caller]
    pub fn new(date: SystemTime) -> Self {
        let (handle, start) = (Handle::current(), Instant::now());
        let clock =
            Self(Arc::new(RuntimeClock { handle, start, lost: AtomicU64::new(0), wall: WallOffset::default() }));
        clock.0.wall.set(since_1970(date), RuntimeClock::START);
        clock
    }

    /// Returns the clock for a node on this machine.
    pub fn clock(&self) -> Clock {
        Clock(Source::Runtime(Arc::clone(&self.0)))
    }

    /// Sets the wall clock.
    pub fn set_date(&self, date: SystemTime) {
        self.0.wall.set(since_1970(date), self.0.now());
    }

    /// Takes back the time of a freeze, in which the clock was not read. The wall clock loses this time too.
    pub fn lose(&self, time: Duration) {
        self.0.lost.fetch_add(time.as_nanos() as u64, Relaxed);
    }
}

impl Clock {
    /// Returns the clock of the current tokio runtime, for tests that pause or advance it. All threads read the same
    /// time from it. Create a limiter in each test, because each has its own runtime.
    ///
    /// Its wall clock starts at `date`, from 1970 to 2261, which determines the windows. With a fixed date, no window
    /// ends by chance during a test. In production, use [`Clock::system`], which also follows changes of the date.
    ///
    /// So that even a wait of a year takes few steps, a caller may notice a refund late, by 1 % of its wait.
    /// The [guide](crate::guide::testing#with-tokios-paused-clock) has an example.
    ///
    /// # Panics
    ///
    /// Panics outside of a tokio runtime. A wait panics if that runtime has no timer, or has shut down.
    #[track_caller]
    pub fn tokio(date: SystemTime) -> Self {
        VirtualClock::new(date).clock()
    }

    pub(crate) fn is_tokio(&self) -> bool {
        matches!(self.0, Source::Runtime(_))
    }
}

impl RuntimeClock {
    const START: Timestamp = Timestamp::from_nanos(Clock::START);

    // Kept out of the path of decisions with the system clock.
    #[cold]
    #[inline(never)]
    pub(super) fn now(&self) -> Timestamp {
        let _in_runtime = self.handle.enter();
        Self::START.saturating_add(self.origin().elapsed())
    }

    /// Returns the instant at which this clock would have shown [`Self::START`], had it never stood still.
    fn origin(&self) -> Instant {
        self.start + Duration::from_nanos(self.lost.load(Relaxed))
    }

    pub(super) async fn reaches(&self, until: Timestamp) {
        while self.now() < until {
            let timer = {
                let _in_runtime = self.handle.enter();
                tokio::time::sleep_until(self.origin() + until.saturating_since(Self::START))
            };
            timer.await;
        }
    }
}
