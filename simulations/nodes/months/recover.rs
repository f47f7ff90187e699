use std::time::{Duration, SystemTime};

use peerlimit::{Configured, OwnerTimeout};

/// Each row has the result of `Customer::month`, and the billed usage. `read_at` is when the
/// query began.
async fn recover(
    rows: Vec<((Configured, Vec<u8>), u64)>,
    read_at: SystemTime,
) -> Result<(), OwnerTimeout> {
    tokio::time::sleep(Duration::from_secs(2)).await; // lets `usage` catch up with the rows
    for ((month, key), billed) in rows {
        let usage = month.usage(&key).await?;
        let is_same_month = usage.window.is_some_and(|window| window.contains(&read_at));
        if is_same_month && billed > usage.used {
            let _state = month.charge(&key, billed - usage.used).await?;
        }
    }
    Ok(())
}
