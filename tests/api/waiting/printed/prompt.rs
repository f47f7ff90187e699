use peerlimit::{Limiter, Quota, Wait, WaitError};

/// `send` returns the tokens that the prompt has used, which are at most `estimate`.
async fn prompt(
    limiter: &Limiter,
    estimate: u64,
    send: impl Future<Output = u64>,
) -> Result<(), WaitError> {
    let calls = limiter.scope("calls", Quota::per_minute(450).burst(5));
    let tokens = limiter.scope("tokens", Quota::per_minute(70_000).burst(20_000));
    let limits = [(&calls, "model", 1), (&tokens, "model", estimate)];
    limiter.until_all_ready(&limits, Wait::FOREVER).await?;
    tokens.refund("model", estimate.saturating_sub(send.await));
    Ok(())
}
