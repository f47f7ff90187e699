use peerlimit::{Configured, Limiter, OnTimeout, Quota};

fn accounts(limiter: &Limiter) -> Configured {
    let exact = limiter.scope("login-accounts", Quota::per_hour(50)).exact();
    exact.on_timeout(OnTimeout::Fail).into()
}
