use std::{error::Error, time::Duration};

use peerlimit::{Exact, Limiter, OnTimeout, Quota, RateLimiter as _, Rules};

fn codes(limiter: &Limiter) -> Result<Exact, Box<dyn Error>> {
    const PAUSE: Duration = Duration::from_mins(15);
    let codes = limiter.scope("codes", Quota::per_sliding(5, PAUSE));
    codes.set_rules(Rules::new().lockout(PAUSE))?;
    Ok(codes.exact().on_timeout(OnTimeout::Fail))
}

/// Returns the status of the response.
async fn enter(codes: &Exact, user: &str, verify: impl Future<Output = Option<bool>>) -> u16 {
    let Ok((decision, attempt)) = codes.reserve(user.as_bytes(), 1).await else { return 503 };
    if !decision.allowed {
        return 429; // `decision.retry_after` is the time to wait
    }
    let (cost, status) = match verify.await {
        Some(true) => (0, 204),
        Some(false) => (1, 401),
        None => (0, 503),
    };
    attempt.settle(cost).await;
    status
}
