//! Showing and resetting the count of a descriptor, and listing the top descriptors.

use std::{sync::Arc, time::SystemTime};

use axum::{extract::State, http::Uri};
use serde::{Deserialize, Serialize};

use crate::{
    decide::{Count, Decider, MAX_LISTED, Ranking},
    limit::Unit,
    notation,
    proto::{Descriptor, Override},
    rules::Explanation,
};

use super::{
    AdminError, Answer, json, parameter, seconds,
    target::{self, Target},
};

const ROUTE: &str = "/counts/";
/// The length of a list of top descriptors, unless the request names another.
const LISTED: usize = 10;

/// All that decides on a descriptor.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Counted {
    pub(crate) domain: String,
    /// The spelling that is described, as in a path.
    pub(crate) descriptor: String,
    #[serde(flatten)]
    pub(crate) explanation: Explanation,
    /// `None` without a limit.
    pub(crate) usage: Option<Usage>,
    pub(crate) banned_for_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) used_before_reset: Option<u64>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Usage {
    pub(crate) used: u64,
    pub(crate) limit: u64,
    pub(crate) remaining: u64,
    /// The limit in words.
    pub(crate) description: String,
    /// `None` for a token bucket.
    pub(crate) window: Option<Window>,
    pub(crate) full_in_seconds: u64,
}

/// Times in the form of RFC 3339.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Window {
    pub(crate) start: String,
    pub(crate) end: String,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Top {
    pub(crate) domain: String,
    pub(crate) since: String,
    pub(crate) permits: Vec<Ranked>,
    pub(crate) refusals: Vec<Ranked>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Ranked {
    pub(crate) descriptor: String,
    pub(crate) count: u64,
    pub(crate) usage: Option<Usage>,
    pub(crate) banned_for_seconds: Option<u64>,
}

impl Usage {
    fn new(count: &Count, usage: peerlimit::Usage, is_banned: bool) -> Self {
        Self {
            used: usage.used,
            limit: usage.limit,
            // Bans have a scope of their own, so the count knows nothing of them.
            remaining: if is_banned { 0 } else { usage.remaining },
            description: count.limit().to_string(),
            window: usage.window.map(|window| Window { start: date(window.start), end: date(window.end) }),
            full_in_seconds: seconds(usage.reset_after),
        }
    }
}

pub(super) async fn show(State(decider): State<Arc<Decider>>, uri: Uri) -> Answer {
    let target = Target::of(&uri, ROUTE, &decider).await?;
    let (descriptor, counted) = in_use(&spellings(&target, &uri)?, &target.domain, &decider).await?;
    json(&describe(&target, &descriptor, counted, &decider))
}

pub(super) async fn reset(State(decider): State<Arc<Decider>>, uri: Uri) -> Answer {
    let target = Target::of(&uri, ROUTE, &decider).await?;
    let (descriptor, counted) = in_use(&spellings(&target, &uri)?, &target.domain, &decider).await?;
    let Some((count, before)) = counted else {
        let cause = decider.rules().explain(&target.domain, &descriptor.entries).no_rule;
        return Err(AdminError::NoCount(cause.unwrap_or_else(|| "its rule is `unlimited`".into())));
    };
    count.reset().await?;
    tracing::info!(domain = ?target.domain, keys = ?target.keys(), used = before.used, "count reset");
    let after = count.usage().await;
    let counted = describe(&target, &descriptor, Some((count, after)), &decider);
    json(&Counted { used_before_reset: Some(before.used), ..counted })
}

pub(super) async fn top(State(decider): State<Arc<Decider>>, uri: Uri) -> Answer {
    let domain = target::known_domain(target::below(&uri, "/top/")?, &decider)?;
    let parse =
        |text: String| text.parse().ok().filter(|n| (1..=MAX_LISTED).contains(n)).ok_or(AdminError::Count(text));
    let most = parameter(&uri, "count")?.map_or(Ok(LISTED), parse)?;
    decider.limiter().ready().await;
    let top = decider.top(&domain, most)?.ok_or(AdminError::NotTracked)?;
    let permits = ranked(top.permits, &domain, &decider).await;
    let refusals = ranked(top.refusals, &domain, &decider).await;
    json(&Top { domain, since: date(top.since), permits, refusals })
}

async fn ranked(ranking: Ranking, domain: &str, decider: &Decider) -> Vec<Ranked> {
    let mut rows = Vec::new();
    for (descriptor, count) in ranking {
        let ban = decider.ban_left(domain, &descriptor.entries);
        // A descriptor with an unusable limit has no count.
        let own = decider.count_of(domain, &descriptor).await.unwrap_or_default();
        let usage = own.map(|own| Usage::new(&own, own.local_usage(), ban.is_some()));
        let descriptor = notation::encode(&descriptor.entries);
        rows.push(Ranked { descriptor, count, usage, banned_for_seconds: ban.map(seconds) });
    }
    rows
}

/// Returns the spellings of the target, with the limit of the query inside.
fn spellings(target: &Target, uri: &Uri) -> Result<Vec<Descriptor>, AdminError> {
    let limit = parameter(uri, "limit")?.map(|text| parse_limit(&text).ok_or(AdminError::Limit(text))).transpose()?;
    Ok(target.spellings.iter().map(|entries| Descriptor { limit, ..Descriptor::new(entries.clone()) }).collect())
}

/// Returns the first spelling that has used permits, else the first with a limit, else the first.
async fn in_use(
    spellings: &[Descriptor],
    domain: &str,
    decider: &Decider,
) -> Result<(Descriptor, Option<(Count, peerlimit::Usage)>), AdminError> {
    let mut unused = None;
    for descriptor in spellings {
        let Some(count) = decider.count_of(domain, descriptor).await? else { continue };
        let usage = count.usage().await;
        if usage.used != 0 {
            return Ok((descriptor.clone(), Some((count, usage))));
        }
        unused.get_or_insert((descriptor.clone(), Some((count, usage))));
    }
    Ok(unused.unwrap_or_else(|| (spellings[0].clone(), None)))
}

fn describe(
    target: &Target,
    descriptor: &Descriptor,
    counted: Option<(Count, peerlimit::Usage)>,
    decider: &Decider,
) -> Counted {
    let ban = target.ban_left(decider);
    let explanation = match descriptor.limit {
        Some(_) => {
            Explanation { no_rule: Some("the limit inside the descriptor applies".into()), ..Explanation::default() }
        }
        None => decider.rules().explain(&target.domain, &descriptor.entries),
    };
    Counted {
        domain: target.domain.clone(),
        descriptor: notation::encode(&descriptor.entries),
        explanation,
        usage: counted.map(|(count, usage)| Usage::new(&count, usage, ban.is_some())),
        banned_for_seconds: ban.map(seconds),
        used_before_reset: None,
    }
}

/// Parses a limit such as `1000/month` or `5/15minutes`.
fn parse_limit(text: &str) -> Option<Override> {
    let (count, period) = text.split_once('/')?;
    let (units, unit) = period.split_at(period.find(char::is_alphabetic)?);
    Some(Override {
        requests_per_unit: count.parse().ok()?,
        unit: Unit::from_name(unit.strip_suffix('s').unwrap_or(unit))? as i32,
        unit_multiplier: if units.is_empty() { None } else { Some(units.parse().ok()?) },
    })
}

fn date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
