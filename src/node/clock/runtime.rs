//! The clock of a tokio runtime, which a test can pause and advance.

use std::{sync::Arc, time::SystemTime};

use tokio::{runtime::Handle, time::Instant};

use crate::{bucket::Timestamp, table::WallOffset};

use super::{Clock, Source, since_1970};

#[derive(Debug)]
pub(super) struct RuntimeClock {
    /// Outside of this runtime, `Instant::now` would return another time.
    handle: Handle,
    start: Instant,
    pub(super) wall: WallOffset,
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
        let clock = RuntimeClock { handle: Handle::current(), start: Instant::now(), wall: WallOffset::default() };
        clock.wall.set(since_1970(date), RuntimeClock::START);
        Self(Source::Runtime(Arc::new(clock)))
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
        Self::START.saturating_add(self.start.elapsed())
    }

    pub(super) async fn reaches(&self, until: Timestamp) {
        if self.now() >= until {
            return;
        }
        let timer = {
            let _in_runtime = self.handle.enter();
            tokio::time::sleep_until(self.start + until.saturating_since(Self::START))
        };
        timer.await;
    }
}
