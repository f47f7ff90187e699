use peerlimit::{Configured, InvalidSetting, Limiter, OnTimeout, Quota};

fn accounts(limiter: &Limiter) -> Result<Configured, InvalidSetting> {
    let exact = limiter.scope("login-accounts", Quota::per_hour(50)).exact();
    let timeout = std::time::Duration::from_millis(500);
    Ok(exact.on_timeout(OnTimeout::Fail).timeout(timeout)?.into())
}
