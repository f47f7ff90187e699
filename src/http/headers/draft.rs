//! Writes the structured fields of draft-ietf-httpapi-ratelimit-headers.

use std::{cell::RefCell, fmt::NumBuffer, ptr, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    bucket::{Decision, Quota},
    rate_limiter::Policy,
};

use super::{MAX_NAME_LEN, name, until_more, whole_seconds};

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

/// The values of one limit in both fields.
pub(super) struct Item {
    name: &'static str,
    rate: Rate,
    remaining: u64,
    /// The seconds until more permits are available.
    reset: u64,
}

/// The parameters of the field `RateLimit-Policy`. They lack the start of a window, in which customers differ.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Rate {
    count: u64,
    /// In a window, the length of the current one.
    period: Duration,
    burst: u64,
    refuses_all: bool,
}

impl Rate {
    /// `window` is the tag of the current window.
    #[inline]
    fn new(quota: &Quota, window: u32) -> Self {
        let period =
            quota.schedule().map_or(quota.period(), |schedule| Duration::from_secs(schedule.seconds_of(window)));
        Self { count: quota.count(), period, burst: quota.burst_size(), refuses_all: quota.refuses_all() }
    }
}

impl Item {
    #[inline]
    pub(super) fn new(decision: &Decision, policy: &Policy) -> Self {
        let rate = Rate::new(&policy.quota, decision.window);
        Self {
            name: decision.policy,
            rate,
            remaining: decision.remaining,
            reset: whole_seconds(until_more(decision, policy)),
        }
    }
}

/// A policy, formatted for the header fields.
struct Written {
    policy: &'static str,
    rate: Rate,
    /// The name of the policy, in quotes and with escapes.
    name: String,
    /// The description of the policy in the field `RateLimit-Policy`.
    member: HeaderValue,
}

/// The policies that a thread has formatted last. Formatting one costs more than the decision.
struct Cache {
    policies: Vec<Written>,
    /// The position of the next policy. In a full cache, it has the oldest one.
    next: usize,
}

thread_local! {
    static CACHE: RefCell<Cache> = const { RefCell::new(Cache { policies: Vec::new(), next: 0 }) };
}

impl Cache {
    /// Enough for ten plans, each with a minute and with months of two lengths.
    const MAX_POLICIES: usize = 32;

    fn get(&mut self, item: &Item) -> &mut Written {
        // A name is never freed, so its address identifies it.
        let found = self.policies.iter().position(|known| ptr::eq(known.policy, item.name) && known.rate == item.rate);
        let at = found.unwrap_or_else(|| self.insert(item));
        &mut self.policies[at]
    }

    #[cold]
    fn insert(&mut self, item: &Item) -> usize {
        let at = self.next;
        self.next = (at + 1) % Self::MAX_POLICIES;
        let written = Written::new(item.name, item.rate);
        match self.policies.get_mut(at) {
            Some(oldest) => *oldest = written,
            None => self.policies.push(written),
        }
        at
    }
}

/// Appends a `RateLimit-Policy` and a `RateLimit` header for each limit. Clients combine repeated headers into one list
/// (RFC 9651, section 3.1).
pub(super) fn write(headers: &mut HeaderMap, parameters: &Parameters, limits: &[Item]) {
    CACHE.with_borrow_mut(|cache| {
        for item in limits {
            let state =
                [(parameters.remaining, item.remaining), (parameters.reset, item.reset.max(parameters.least_reset))];
            let written = cache.get(item);
            headers.append(&POLICY, written.member.clone());
            headers.append(&LIMIT, member(&mut written.name, &state));
        }
    });
}

impl Written {
    fn new(policy: &'static str, rate: Rate) -> Self {
        // If each customer has a limit of its own, each request leads here. So the string must not grow in steps.
        let mut quoted = String::with_capacity(2 * MAX_NAME_LEN);
        quoted.push('"');
        for char in name(policy).chars() {
            if matches!(char, '"' | '\\') {
                quoted.push('\\');
            }
            quoted.push(char);
        }
        quoted.push('"');
        let window = Window::of(&rate);
        // The draft has no parameter for the burst size. Custom parameters need a vendor prefix, hence
        // `peerlimit-burst` (section 3.1 of draft 10).
        let all = [(";q=", window.permits), (";w=", window.seconds), (";peerlimit-burst=", rate.burst)];
        let member = member(&mut quoted, if rate.burst == rate.count { &all[..2] } else { &all });
        Self { policy, rate, name: quoted, member }
    }
}

/// Formats a list entry such as `"users";q=60;w=60` (RFC 9651, section 4.1). To save an allocation, uses `name` as
/// scratch space and restores it afterwards.
fn member(name: &mut String, parameters: &[(&str, u64)]) -> HeaderValue {
    let length = name.len();
    for (parameter, value) in parameters {
        name.push_str(parameter);
        name.push_str(MAX_INTEGER.min(*value).format_into(&mut NumBuffer::new()));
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
    fn of(&Rate { count, period, refuses_all, .. }: &Rate) -> Self {
        let count = u128::from(count);
        let window = match period.subsec_nanos() {
            0 => (count, u128::from(period.as_secs())),
            _ => fraction(count * Duration::from_secs(1).as_nanos(), period.as_nanos()),
        };
        let permits = if refuses_all { 0 } else { window.0 };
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
        let Window { permits, seconds } = Window::of(&Rate::new(&Quota::new(count, period).expect("valid"), 0));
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
        let blocked = Window::of(&Rate::new(&Quota::per_minute(60).refuse_all(), 0));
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
                let Window { permits, seconds } = Window::of(&Rate::new(&quota, 0));
                let shown = permits as f64 / seconds as f64;
                let kept = count as f64 * 1e9 / nanos as f64;
                prop_assert!((shown / kept - 1.0).abs() <= 0.000_033, "{permits} per {seconds} s for {quota:?}");
            }
        }
    }
}
