//! Quota mode: a request needs only one of several quotas, such as those of two models.
//!
//! The descriptors in quota mode form groups. A group is spent if one of its descriptors is over its limit, and the
//! groups refuse the request if all of them are spent.

use crate::proto::{Descriptor, Entry};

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

/// Returns whether the request has groups, and each of them is spent. For each of its limits, `limits` has the group,
/// and whether the request is over that limit.
pub(super) fn are_all_spent(limits: impl Iterator<Item = (Option<u8>, bool)>) -> bool {
    let mut all = 0_u128;
    let mut spent = 0_u128;
    for (group, is_over) in limits {
        let Some(group) = group else { continue };
        all |= 1 << group;
        spent |= u128::from(is_over) << group;
    }
    all != 0 && all == spent
}
