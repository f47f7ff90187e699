//! Deprecated names of the memcached store.
//!
//! `FixedWindow` has no inherent `peek`, `charge` or `refund`, because they would hide the methods of [`RateLimiter`].

use std::time::Duration;

use crate::{
    bucket::Quota,
    rate_limiter::{Answer, RateLimiter},
    setting::InvalidSetting,
    stores::memcached::{Builder, FixedWindow, MemcachedError},
};

#[deprecated(note = "use `Answer<MemcachedError>`")]
#[doc(hidden)]
pub type Deciding = Answer<MemcachedError>;

#[deprecated(note = "use `InvalidSetting`")]
#[doc(hidden)]
pub type BuildError = InvalidSetting;

impl Builder {
    #[deprecated(note = "has no effect; connecting may take four times `timeout`, and at most 1 s")]
    #[doc(hidden)]
    pub fn connect_timeout(self, _timeout: Duration) -> Self {
        self
    }

    #[deprecated(note = "has no effect; the queue has a fixed size")]
    #[doc(hidden)]
    pub fn max_waiting(self, _most: usize) -> Self {
        self
    }
}

impl FixedWindow {
    #[deprecated(note = "use `RateLimiter::decide`")]
    #[doc(hidden)]
    pub async fn allow(&self, key: impl AsRef<[u8]>) -> Result<bool, MemcachedError> {
        Ok(self.check(key).await?.allowed)
    }

    #[deprecated(note = "use `RateLimiter::decide`")]
    #[doc(hidden)]
    pub fn check(&self, key: impl AsRef<[u8]>) -> Deciding {
        self.check_n(key, 1)
    }

    #[deprecated(note = "use `RateLimiter::decide`")]
    #[doc(hidden)]
    pub fn check_n(&self, key: impl AsRef<[u8]>, cost: u64) -> Deciding {
        self.decide(key.as_ref(), cost)
    }

    #[deprecated(note = "use `RateLimiter::peek`")]
    #[doc(hidden)]
    pub async fn remaining(&self, key: impl AsRef<[u8]>) -> Result<u64, MemcachedError> {
        let deciding = self.peek(key.as_ref());
        Ok(deciding.await?.remaining)
    }

    #[deprecated(note = "use `policy().name`")]
    #[doc(hidden)]
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.policy().name
    }

    #[deprecated(note = "use `policy().quota`")]
    #[doc(hidden)]
    #[must_use]
    pub fn quota(&self) -> Quota {
        self.policy().quota
    }
}
