use peerlimit::{Scope, Wait, WaitError};

/// `paid` starts at 0 for each stream. It has the bytes that are paid for, but not yet sent.
async fn pay(kib: &Scope, key: &str, paid: &mut u64, bytes: u64) -> Result<(), WaitError> {
    if bytes > *paid {
        let permits = (bytes - *paid).div_ceil(1024);
        kib.until_ready_n(key, permits, Wait::FOREVER).await?;
        *paid += permits * 1024;
    }
    *paid -= bytes;
    Ok(())
}
