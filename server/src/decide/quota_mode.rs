//! Quota mode: a request needs only one of several quotas, such as those of two models.
//!
//! The descriptors in quota mode form groups. A group is spent if one of its descriptors is over its limit, and the
//! groups refuse the request if all of them are spent.

use crate::proto::{Descriptor, Entry};

use super::{Outcome, Status, count::Check};

/// Descriptors with the same values under these keys are in one group. Envoy AI Gateway sends them.
const GROUP_KEYS: [&[u8]; 2] = [b"backend_name", b"model_name_override"];

/// Returns the group of the descriptor at `position`: the position of the first descriptor that belongs with it.
#[cold]
pub(super) fn group(descriptors: &[Descriptor], position: usize) -> u8 {
    let own = &descriptors[position].entries;
    let own_model = model(own);
    let belongs = |other: &Descriptor| match own_model {
        [[], []] => other.entries == *own,
        _ => model(&other.entries) == own_model,
    };
    // A request has at most 128 descriptors.
    descriptors.iter().position(belongs).unwrap_or(position) as u8
}

fn model(entries: &[Entry]) -> [&[u8]; 2] {
    GROUP_KEYS.map(|key| entries.iter().rfind(|entry| entry.key == key).map_or(&[][..], |entry| &entry.value))
}

/// Returns whether the request has groups, and each of them has a check that `is_over`.
pub(super) fn are_all_spent<'a>(checks: &[Check<'a>], is_over: impl Fn(&Check<'a>) -> bool) -> bool {
    let mut all = 0_u128;
    let mut spent = 0_u128;
    for (check, group) in checks.iter().filter_map(|check| Some((check, check.group?))) {
        all |= 1 << group;
        spent |= u128::from(is_over(check)) << group;
    }
    all != 0 && all == spent
}

/// Keeps the spent quotas from refusing the request, unless all groups are spent.
#[cold]
pub(super) fn conclude(checks: &[Check<'_>], statuses: &mut [Status]) {
    let is_refused = are_all_spent(checks, Check::is_over);
    for check in checks.iter().filter(|check| check.group.is_some() && check.is_over()) {
        let status = &mut statuses[check.index];
        status.quota_group = check.group;
        status.outcome = if is_refused { Outcome::Refused } else { Outcome::QuotaSpent };
    }
}
