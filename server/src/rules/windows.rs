//! The fields of a `rate_limit` that shape its windows.

use std::fmt::Display;

use peerlimit::Quota;

use crate::{
    limit::{Limit, Unit},
    quoted, times,
};

use super::{fields::Fields, yaml::Fault};

/// Returns the limit with the windows that the fields describe.
pub(super) fn apply(mut limit: Limit, fields: &Fields<'_>) -> Result<Limit, Fault> {
    let shaped = fields.text("window")?.map(|name| shape(limit, name, fields)).transpose()?;
    limit.burst = limit.burst.filter(|_| shaped.is_none());
    let plain = limit.quota().map_err(|error| fields.fault("requests_per_unit", format!("{limit}: {error}")))?;
    let quota = with_start(shaped.unwrap_or(plain), fields)?;
    let quota = if limit.count == 0 { quota.refuse_all() } else { quota };
    Ok(Limit { calendar: Some(quota).filter(|quota| *quota != plain), ..limit })
}

/// Returns the quota for the field `window`.
fn shape(limit: Limit, name: &str, fields: &Fields<'_>) -> Result<Quota, Fault> {
    if fields.number("burst")?.is_some() {
        return Err(fields.fault("window", "`window` cannot be combined with `burst`, which makes a token bucket"));
    }
    let quota = match &*name.to_ascii_lowercase() {
        "fixed" if limit.units == 1 => Limit { burst: None, ..limit }.quota(),
        "fixed" => limit.fixed(),
        "sliding" => Quota::sliding(limit.count.max(1).into(), limit.period()),
        _ => return Err(fields.fault("window", format!("`window` is {}, must be fixed or sliding", quoted(name)))),
    };
    quota.map_err(|error| fields.fault("window", format!("`unit` and `unit_multiplier`: {error}")))
}

/// Applies the fields that move the windows of a quota.
fn with_start(mut quota: Quota, fields: &Fields<'_>) -> Result<Quota, Fault> {
    let is_bucket = quota.is_token_bucket();
    let fault = |field, error: &dyn Display| {
        let bucket = "`burst`, `unit_multiplier` and --token-buckets make a token bucket, which has no calendar; \
                      `window: fixed` makes a window";
        fields.fault(field, format!("`{field}`: {}", if is_bucket { &bucket } else { error }))
    };
    if let Some(text) = fields.text("start_day")? {
        let day = fields.number("start_day").ok().flatten().and_then(|day| u8::try_from(day).ok());
        let day = day.filter(|day| (1..=31).contains(day));
        let day = day.ok_or_else(|| {
            fields.fault("start_day", format!("`start_day` is {}, must be from 1 to 31", quoted(text)))
        })?;
        let cause = "it needs `unit: month`, and a calendar window of one unit; fixed windows have `start`";
        quota = quota.with_start_day(day).map_err(|_| fault("start_day", &cause))?;
    }
    if let Some(zone) = fields.text("time_zone")? {
        quota = quota.in_time_zone(zone).map_err(|error| fault("time_zone", &error))?;
    }
    let Some(text) = fields.text("start")? else { return Ok(quota) };
    if fields.text("start_day")?.is_some() {
        return Err(fields.fault("start", "`start` cannot be combined with `start_day`"));
    }
    // The library's parser reads the instant, so both accept the same forms.
    let parsed = format!("1 per fixed day from {text}").parse::<Quota>().ok().filter(|parsed| !parsed.refuses_all());
    let start = parsed.and_then(|parsed| parsed.start()).ok_or_else(|| {
        let form = "a date, or a time with Z or an offset such as 2027-01-31T12:00:00Z, in the years 1970 to 2105";
        fields.fault("start", format!("`start` is {}, must be {form}", quoted(text)))
    })?;
    quota.starting_at(start).map_err(|error| fault("start", &error))
}

/// Returns a warning if the months of a limit renew on other days than its `start` suggests.
///
/// Months follow the date in UTC. The 1st of March in Tokyo is the 28th of February there, so later months begin on the
/// 29th in Tokyo. Up to the 27th, all months have both days, and the shift is harmless.
pub(super) fn shifted_start(limit: Limit, fields: &Fields<'_>) -> Option<Fault> {
    if limit.unit != Unit::Month {
        return None;
    }
    let written = fields.text("start").ok()??;
    let in_utc = times::date(limit.calendar?.start()?);
    let written_day = day_of(written)?;
    let utc_day = day_of(&in_utc)?;
    if written_day == utc_day || written_day.max(utc_day) <= 27 {
        return None;
    }
    let cause = format!(
        "`start` is {in_utc}, so windows begin on day {utc_day} in UTC, which is not always day {written_day} at your \
         offset; for local months, use `time_zone` and `start_day` instead; to keep these windows, write `start` in UTC"
    );
    Some(fields.fault("start", cause))
}

/// Returns the day of the month in a valid instant, such as `2027-03-01T00:00:00+09:00`.
fn day_of(instant: &str) -> Option<u8> {
    instant.split('-').nth(2)?.trim_start().get(..2)?.parse().ok()
}
