//! The messages of summing, and the flag that announces them.

use std::time::Duration;

use foca::Identity as _;

use super::*;
use crate::{
    Quota,
    crdt::{Digest, RunId, ScopeId, ScopedDigest},
    gossip::wire::frame::SEAL_ROOM,
    table::KeyQuota,
};

fn entry(scope: u64, kind: SumKind, amount: u64) -> SumEntry {
    let key = ScopedDigest { scope: ScopeId::from_raw(scope), digest: Digest::from_bytes([7; 16]) };
    SumEntry { key, quota: None, kind, amount, age: Duration::from_millis(300) }
}

#[test]
fn bytes_of_the_messages_do_not_change() {
    let group = |kind: u8| [&[5, 0, 0, 0, 0, 0, 0, 0, kind, 0, 1][..], &[7; 16], &[9, 251, 44, 1]].concat();
    let mut received = ReceivedReports::default();
    assert!(received.insert(2) && received.insert(4));
    for (message, bytes) in [
        (SumMessage::Reports(3, vec![entry(5, SumKind::Refunded, 9)]), [vec![0, 3], vec![0; 7], group(2)].concat()),
        (SumMessage::Received(received), [vec![1, 4], vec![0; 7], vec![0b101], vec![0; 15]].concat()),
        (SumMessage::Levels(vec![entry(5, SumKind::Level, 9)]), [vec![2], group(0)].concat()),
    ] {
        assert_eq!(message.encode(), bytes);
        assert_eq!(SumMessage::decode(&bytes), Ok(message));
        assert_eq!(SumMessage::decode(&bytes[..bytes.len() - 1]), Err(FrameError::Malformed));
    }
    // Permits in a broadcast would be counted by every member, and again with each copy.
    assert_eq!(SumMessage::decode(&[vec![2], group(1)].concat()), Err(FrameError::Malformed));
    assert_eq!(SumMessage::decode(&[3]), Err(FrameError::UnknownTag(3)));
}

proptest! {
    #![proptest_config(config(100))]

    #[test]
    fn fitting_entries_fit_into_a_sealed_datagram(
        parts in prop::collection::vec((0..2_u64, prop_oneof![0..300_u64, any::<u64>()], any::<bool>()), 1..100),
    ) {
        let quota = KeyQuota::new(Some(ScopeId::from_raw(1)), Quota::per_day(1_000_000));
        let entries = parts.into_iter().map(|(scope, amount, has_quota)| SumEntry {
            quota: has_quota.then_some(quota),
            ..entry(scope, SumKind::Admitted, amount)
        });
        let mut entries: Vec<_> = entries.collect();
        entries.truncate(SumEntry::fitting(entries.iter().copied()));
        prop_assert!(!entries.is_empty());
        let message = SumMessage::Reports(u64::MAX, entries);
        prop_assert!(HEADER_LEN + message.encode().len() + SEAL_ROOM <= MAX_DATAGRAM);
        prop_assert_eq!(SumMessage::decode(&message.encode()), Ok(message));
    }
}

#[test]
fn each_number_of_a_report_is_accepted_once() {
    let mut received = ReceivedReports::default();
    assert_eq!(
        [1_000, 998, 998, 1_000, 873, 872].map(|number| received.insert(number)),
        [true, true, false, false, true, false]
    );
    // A frame that is too old to tell is not acknowledged either.
    assert_eq!([998, 999, 872, 1_001].map(|number| received.contains(number)), [true, false, false, false]);
    assert!(received.insert(u64::MAX) && !received.contains(1_000));
}

#[test]
fn renewal_neither_sets_nor_clears_the_flag_of_summing() {
    let unknown = Identity { run: RunId::from_raw(1), ..Identity::unknown(([10, 0, 0, 1], 1).into()) };
    for renewals in [0, Identity::CAN_SUM - 1, Identity::CAN_SUM, u32::MAX] {
        let identity = Identity { renewals, ..unknown.clone() };
        let renewed = identity.renew().expect("an identity can always be renewed");
        assert_eq!(renewed.can_sum(), identity.can_sum());
        assert!(renewed.win_addr_conflict(&identity));
    }
    assert_eq!(Identity { renewals: Identity::CAN_SUM, ..unknown }.renew().map(|renewed| renewed.started), Some(1));
}
