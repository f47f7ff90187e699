//! Tests of foca's timers: no timer is lost, and late timers are delivered in the order that foca needs.

use foca::Timer;

use super::*;

fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

fn member() -> Identity {
    Identity::unknown(SocketAddr::from(([10, 0, 0, 9], 1)))
}

#[test]
fn timers_with_equal_deadline_and_kind_are_all_delivered() {
    let mut timers = Timers::default();
    for _ in 0..3 {
        timers.push(at(10), Timer::PeriodicGossip(1));
        timers.push(at(10), Timer::ProbeRandomMember(1));
        timers.push(at(10), Timer::RemoveDown(member()));
    }
    assert_eq!(timers.next_deadline(), Some(at(10)));
    assert_eq!(timers.take_due(at(9)), []);
    let due = timers.take_due(at(10));
    for kind in [Timer::PeriodicGossip(1), Timer::ProbeRandomMember(1), Timer::RemoveDown(member())] {
        assert_eq!(due.iter().filter(|timer| **timer == kind).count(), 3, "{kind:?}");
    }
    assert_eq!((due.len(), timers.next_deadline()), (9, None));
    assert_eq!(timers.take_due(Timestamp::MAX), []);
}

#[test]
fn late_timers_are_delivered_in_the_order_that_foca_needs() {
    let probe = || Timer::SendIndirectProbe { probed_id: member(), token: 1 };
    let kinds = [Timer::PeriodicAnnounce(1), Timer::ProbeRandomMember(1), probe(), Timer::PeriodicGossip(1)];
    let mut sorted = kinds.to_vec();
    sorted.sort();
    // When several timers with different deadlines are overdue, foca needs them sorted by kind, not by deadline.
    for first in 0..kinds.len() {
        let mut timers = Timers::default();
        for (place, kind) in kinds.iter().cycle().skip(first).take(kinds.len()).enumerate() {
            timers.push(at(10 + place as u64), kind.clone());
        }
        assert_eq!(timers.take_due(at(100)), sorted);
    }
}

#[test]
fn timers_are_delivered_at_their_deadlines() {
    let mut timers = Timers::default();
    for millis in [30, 10, 20] {
        timers.push(at(millis), Timer::PeriodicGossip(millis as u8));
    }
    for millis in [10, 20, 30] {
        assert_eq!(timers.next_deadline(), Some(at(millis)));
        assert_eq!(timers.take_due(at(millis)), [Timer::PeriodicGossip(millis as u8)]);
    }
}
