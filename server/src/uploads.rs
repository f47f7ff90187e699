//! The bounds on request bodies, for all ports of the process together.
//!
//! A large body reserves its whole length before it is read, so bodies that have begun can always finish.

use std::time::Duration;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::sleep,
};

/// The largest body that needs no reservation, in bytes. So large bodies never delay ordinary requests.
pub(crate) const SMALL: usize = 64 << 10;
/// The size of all large bodies that are being read or decided, in bytes.
const MAX_BYTES: usize = 16 << 20;
/// The most large bodies that wait for room. Each may have sent [`SMALL`] bytes already.
pub(crate) const MAX_WAITING: usize = 256;
/// How long a body may take, including its wait for room. A stalled body would otherwise keep its room.
const TIMEOUT: Duration = Duration::from_secs(10);

static BYTES: Semaphore = Semaphore::const_new(MAX_BYTES);
static WAITING: Semaphore = Semaphore::const_new(MAX_WAITING);

/// The reservation for a body, which ends on drop. A small body has none.
pub(crate) type Room = Option<SemaphorePermit<'static>>;

#[derive(Debug, thiserror::Error)]
#[error("more than {MAX_WAITING} requests above {SMALL} bytes are waiting")]
pub(crate) struct Crowded;

#[derive(Debug, thiserror::Error)]
#[error("the body must arrive within {TIMEOUT:?}")]
pub(crate) struct Stalled;

/// Makes glibc return large blocks to the system. By default, each thread keeps about twice its largest block, so the
/// memory would grow by 8 MiB for each core despite [`MAX_BYTES`]. Call this before other threads start.
pub(crate) fn release_large_blocks() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[allow(unsafe_code, reason = "the standard library has no such setting")]
    // SAFETY: The call takes no pointer, and no other thread uses the allocator yet. The value is glibc's default, so it
    // is accepted. Setting it keeps glibc from raising it.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}

/// Waits until there is room for a body of `length` bytes.
pub(crate) async fn reserve(length: usize) -> Result<Room, Crowded> {
    if length <= SMALL {
        return Ok(None);
    }
    let _place = WAITING.try_acquire().map_err(|_| Crowded)?;
    // The semaphore is never closed.
    Ok(BYTES.acquire_many(length.min(MAX_BYTES) as u32).await.ok())
}

/// Limits the time of `reading`. Unlike tokio's `timeout`, it reads no clock if the body has already arrived.
pub(crate) async fn in_time<T>(reading: impl Future<Output = T>) -> Result<T, Stalled> {
    tokio::select! {
        biased;
        body = reading => Ok(body),
        () = async { sleep(TIMEOUT).await } => Err(Stalled),
    }
}
