//! Writes the structured fields of draft-ietf-httpapi-ratelimit-headers.

use std::{cell::RefCell, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    bucket::{Decision, Quota},
    rate_limiter::Policy,
};

use super::{name, until_more, whole_seconds};

static POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
static LIMIT: HeaderName = HeaderName::from_static("ratelimit");

/// The rate reported in headers is accurate to one part in 31,250, the same precision that buckets use.
const PRECISION: u128 = 31_250;
/// Largest integer in a structured field (RFC 9651, section 3.3.1).
const MAX_INTEGER: u64 = 999_999_999_999_999;

/// The parameter names of the field `RateLimit`. They differ between drafts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Parameters {
    remaining: &'static str,
    reset: &'static str,
    /// The minimum value of `reset`.
    least_reset: u64,
}

impl Parameters {
    pub(super) const DRAFT_10: Self = Self { remaining: ";r=", reset: ";t=", least_reset: 0 };
    /// Draft 12 reports the reset time as a window length. Clients may divide by it, so it must be at least 1.
    pub(super) const DRAFT_12: Self = Self { remaining: ";a=", reset: ";w=", least_reset: 1 };
}

/// A policy, formatted for the header fields.
struct Written {
    policy: &'static str,
    quota: Quota,
    /// The tag of the window, whose length is part of `member`.
    window: u32,
    /// The name of the policy, in quotes and with escapes.
    name: String,
    /// The description of the policy in the field `RateLimit-Policy`.
    member: HeaderValue,
}

thread_local! {
    /// Caches the last formatted policy. Most requests use the same policy, and formatting it costs more than the rate
    /// limit check itself.
    static LAST: RefCell<Option<Written>> = const { RefCell::new(None) };
}

/// Appends a `RateLimit-Policy` and a `RateLimit` header for each limit. Clients combine repeated headers into one list
/// (RFC 9651, section 3.1).
pub(super) fn write(headers: &mut HeaderMap, parameters: &Parameters, limits: &[(Decision, Policy)]) {
    for (decision, policy) in limits {
        let reset = whole_seconds(until_more(decision, policy)).max(parameters.least_reset);
        let state = [(parameters.remaining, decision.remaining), (parameters.reset, reset)];
        LAST.with_borrow_mut(|last| {
            let _other = last.take_if(|last| {
                last.policy != decision.policy || last.quota != policy.quota || last.window != decision.window
            });
            let written = last.get_or_insert_with(|| Written::new(decision, policy.quota));
            headers.append(&POLICY, written.member.clone());
            headers.append(&LIMIT, member(&mut written.name, &state));
        });
    }
}

impl Written {
    fn new(&Decision { policy, window: tag, .. }: &Decision, quota: Quota) -> Self {
        let mut name = format!("\"{}\"", name(policy).replace('\\', r"\\").replace('"', r#"\""#));
        let mut window = Window::of(&quota);
        let burst = quota.burst_size();
        if let Some(schedule) = quota.schedule() {
            window.seconds = schedule.seconds_of(tag);
        }
        // The draft has no parameter for the burst size. Custom parameters need a vendor prefix, hence
        // `peerlimit-burst` (section 3.1 of draft 10).
        let all = [(";q=", window.permits), (";w=", window.seconds), (";peerlimit-burst=", burst)];
        let member = member(&mut name, if burst == quota.count() { &all[..2] } else { &all });
        Self { policy, quota, window: tag, name, member }
    }
}

/// Formats a list entry such as `"users";q=60;w=60` (RFC 9651, section 4.1). To save an allocation, uses `name` as
/// scratch space and restores it afterwards.
fn member(name: &mut String, parameters: &[(&str, u64)]) -> HeaderValue {
    let length = name.len();
    for (parameter, value) in parameters {
        name.push_str(parameter);
        name.push_str(itoa::Buffer::new().format(*value.min(&MAX_INTEGER)));
    }
    // The text contains only visible ASCII characters, so this conversion never fails.
    let member = HeaderValue::from_str(name).unwrap_or(HeaderValue::from_static(""));
    name.truncate(length);
    member
}

/// A rate: `permits` per `seconds`, both whole numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Window {
    permits: u64,
    seconds: u64,
}

impl Window {
    /// Expresses a quota's rate in whole permits and whole seconds: 1 per 1.5 s becomes 2 per 3 s. Rounds the rate
    /// slightly if the exact numbers would be very large.
    fn of(quota: &Quota) -> Self {
        let count = u128::from(quota.count());
        let period = quota.period();
        let window = match period.subsec_nanos() {
            0 => (count, u128::from(period.as_secs())),
            _ => fraction(count * Duration::from_secs(1).as_nanos(), period.as_nanos()),
        };
        let permits = if quota.refuses_all() { 0 } else { window.0 };
        // `MAX_INTEGER` is never reached: permit counts and durations in seconds are always below 10^13.
        let clamp = |number: u128| u64::try_from(number).unwrap_or(u64::MAX).min(MAX_INTEGER);
        Self { permits: clamp(permits), seconds: clamp(window.1) }
    }
}

/// Approximates a rate of `numerator / denominator` permits per second by a fraction with a small denominator.
///
/// Headers allow only whole seconds, so the exact rate can be unreadable. For example, 1 permit per 333,333,333 ns
/// would be 10^9 permits per ten years, but rounds to 3 per second. The algorithm expands the continued fraction until
/// the result is precise enough.
fn fraction(numerator: u128, denominator: u128) -> (u128, u128) {
    let mut before = (0, 1);
    let mut now = (1, 0);
    let mut dividend = numerator;
    let mut divisor = denominator;
    while divisor > 0 {
        let term = dividend / divisor;
        (dividend, divisor) = (divisor, dividend % divisor);
        (before, now) = (now, (term * now.0 + before.0, term * now.1 + before.1));
        let error = (now.0 * denominator).abs_diff(numerator * now.1);
        // These multiplications cannot overflow: all numerators are below 2^62 (2^32 permits times 10^9 ns per second),
        // and all denominators are below 2^59 (ten years in nanoseconds).
        if now.0 > 0 && error.saturating_mul(PRECISION) <= numerator.saturating_mul(now.1) {
            break;
        }
    }
    now
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn window(count: u64, period: Duration) -> (u64, u64) {
        let Window { permits, seconds } = Window::of(&Quota::new(count, period).expect("valid"));
        (permits, seconds)
    }

    #[test]
    fn period_of_whole_seconds_is_used_as_the_window() {
        assert_eq!(window(60, Duration::from_secs(60)), (60, 60));
        assert_eq!(window(1, Duration::from_secs(30 * 24 * 60 * 60)), (1, 2_592_000));
        assert_eq!(window(100, Duration::from_secs(1)), (100, 1));
    }

    #[test]
    fn fractional_periods_are_scaled_to_whole_seconds() {
        assert_eq!(window(10, Duration::from_millis(500)), (20, 1));
        assert_eq!(window(1, Duration::from_millis(1_500)), (2, 3));
        assert_eq!(window(10, Duration::from_millis(1_500)), (20, 3));
        assert_eq!(window(1, Duration::from_millis(10)), (100, 1));
        assert_eq!(window(3, Duration::from_millis(700)), (30, 7));
        // The period is almost exactly a third of a second, so the rate is rounded to three permits per second.
        assert_eq!(window(1, Duration::from_nanos(333_333_333)), (3, 1));
        assert_eq!(window(1, Duration::from_nanos(1_500_000_001)), (2, 3));
    }

    #[test]
    fn quota_that_refuses_all_requests_has_zero_permits() {
        let blocked = Window::of(&Quota::per_minute(60).refuse_all());
        assert_eq!((blocked.permits, blocked.seconds), (0, 60));
    }

    #[test]
    fn scope_names_become_valid_structured_strings() {
        assert_eq!(name(""), "default");
        assert_eq!(name("per user, daily"), "per user, daily");
        assert_eq!(name("täglich\n"), "t_glich_");
        assert_eq!(name(&"x".repeat(100)), "x".repeat(64));
        assert_eq!(name(r#"a"b\c"#), r#"a"b\c"#, "`name` must not escape quotes");
    }

    proptest! {
        #[test]
        fn window_has_the_rate_of_the_quota(count in 1_u64..=1_000_000, nanos in 1_000_u64..=1_000_000_000_000_000) {
            if let Ok(quota) = Quota::new(count, Duration::from_nanos(nanos)) {
                let Window { permits, seconds } = Window::of(&quota);
                let shown = permits as f64 / seconds as f64;
                let kept = count as f64 * 1e9 / nanos as f64;
                prop_assert!((shown / kept - 1.0).abs() <= 0.000_033, "{permits} per {seconds} s for {quota:?}");
            }
        }
    }
}
