//! Setting, showing and lifting bans: `PUT /bans/web/remote_address=203.0.113.7?duration=1h`.

use std::{sync::Arc, time::Duration};

use axum::{extract::State, http::Uri, response::IntoResponse as _};
use serde::{Deserialize, Serialize};

use crate::{decide::Decider, proto::Entry, rules::parse_range};

use super::{
    AdminError, Answer, json, parameters, seconds,
    target::{MASKED, Target, is_address},
};

const ROUTE: &str = "/bans/";
/// The query parameter that asks for JSON instead of text.
const JSON: (&str, &str) = ("format", "json");

/// The state of a ban after a request.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Ban {
    /// `None` if the request has lifted the ban.
    pub(crate) banned_for_seconds: Option<u64>,
    pub(crate) warnings: Vec<String>,
}

impl Ban {
    fn answer(&self, uri: &Uri) -> Answer {
        if parameters(uri).any(|(name, value)| (&*name, &*value) == JSON) {
            return json(self);
        }
        let state =
            self.banned_for_seconds.map_or_else(|| "ban lifted\n".into(), |left| format!("banned for {left} s\n"));
        Ok(self.warnings.iter().fold(state, |text, warning| text + "warning: " + warning + "\n").into_response())
    }
}

pub(super) async fn show(State(decider): State<Arc<Decider>>, uri: Uri) -> Answer {
    let left = Target::of(&uri, ROUTE, &decider).await?.ban_left(&decider).ok_or(AdminError::NotBanned)?;
    Ban { banned_for_seconds: Some(seconds(left)), ..Ban::default() }.answer(&uri)
}

pub(super) async fn ban(State(decider): State<Arc<Decider>>, uri: Uri) -> Answer {
    let (target, duration) = (Target::of(&uri, ROUTE, &decider).await?, duration(&uri)?);
    let mut ranges = target.entries.iter().filter(|it| it.key != MASKED).filter_map(|it| parse_range(&it.value));
    if let Some(range) = ranges.find(|range| !is_address(*range) && range.prefix_len() != 64) {
        return Err(AdminError::Range(range));
    }
    target.spellings.iter().try_for_each(|entries| decider.ban(&target.domain, entries, duration))?;
    tracing::info!(domain = ?target.domain, keys = ?target.keys(), ?duration, "descriptor banned");
    // An earlier ban may end later than this one. A very short ban may have ended already.
    let (left, mut warnings) = (target.ban_left(&decider).unwrap_or_default(), Vec::new());
    if !has_known_keys(&target, &decider) {
        tracing::warn!(domain = ?target.domain, keys = ?target.keys(), "no rule has the keys of the ban");
        warnings.push("no rule has these keys; the ban applies only if a proxy sends exactly this descriptor".into());
    }
    if target.entries.iter().any(is_unlikely) {
        tracing::warn!(domain = ?target.domain, keys = ?target.keys(), "a value of the ban names no single client");
        warnings.push("a value names no single client; the ban applies only if a proxy sends exactly this text".into());
    }
    Ban { banned_for_seconds: Some(seconds(left)), warnings }.answer(&uri)
}

pub(super) async fn unban(State(decider): State<Arc<Decider>>, uri: Uri) -> Answer {
    let target = Target::of(&uri, ROUTE, &decider).await?;
    let left = target.ban_left(&decider);
    // Also without a known ban, because a peer's ban may still be on its way.
    target.spellings.iter().try_for_each(|entries| decider.unban(&target.domain, entries))?;
    left.ok_or(AdminError::NotBanned)?;
    tracing::info!(domain = ?target.domain, keys = ?target.keys(), "ban lifted");
    Ban::default().answer(&uri)
}

/// Returns whether the rules have an item for the target's keys, whatever the values are.
fn has_known_keys(target: &Target, decider: &Decider) -> bool {
    let rules = decider.rules();
    let mut levels = Vec::from_iter(rules.domain(&target.domain));
    for entry in &target.entries {
        levels = levels.iter().flat_map(|level| level.items(&entry.key)).map(|(_, node)| &node.next).collect();
    }
    !levels.is_empty()
}

/// Returns whether a value is a wildcard, or is no client's address although its key calls for one.
fn is_unlikely(entry: &Entry) -> bool {
    let is_client = parse_range(&entry.value).is_some_and(|range| is_address(range) || range.prefix_len() == 64);
    entry.value.contains(&b'*') || (entry.key.ends_with(b"remote_address") && !is_client)
}

fn duration(uri: &Uri) -> Result<Duration, AdminError> {
    let mut parameters = parameters(uri).filter(|(name, value)| (&**name, &**value) != JSON);
    match (parameters.next(), parameters.next()) {
        (Some((name, text)), None) if name == "duration" => {
            humantime::parse_duration(&text).map_err(|error| AdminError::Duration(text.into(), error))
        }
        _ => Err(AdminError::NoDuration),
    }
}
