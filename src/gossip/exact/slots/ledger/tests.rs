//! The ledger of a cluster's node, with the test in the place of the engine.

use super::*;
use crate::gossip::wire::Claim;

const KEY: Digest = Digest::from_words(1, 1);

fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

fn request(limit: u32, max_wait: u64, when_silent: WhenSilent) -> SlotRequest {
    let max_wait = Duration::from_millis(max_wait);
    let timeout = Duration::from_millis(100);
    SlotRequest { digest: KEY, limit: Arc::new(limit.into()), max_wait, max_waiting: 2, timeout, when_silent }
}

fn joined() -> Slots {
    let slots = Slots::of_engine();
    slots.note_joined(at(0));
    slots
}

fn enter(slots: &Slots, limit: u32, max_wait: u64) -> Ticket {
    slots.enter(at(0), request(limit, max_wait, WhenSilent::Wait)).expect_err("only the owner can grant a slot")
}

fn poll(slots: &Slots, millis: u64, ticket: Ticket) -> Result<SlotOutcome, Timestamp> {
    slots.poll(at(millis), ticket, Waker::noop())
}

#[test]
fn refusal_does_not_apply_to_a_caller_that_came_later() {
    let slots = joined();
    let early = enter(&slots, 2, 0);
    let ask = slots.ask(KEY);
    let late = enter(&slots, 2, 0);
    assert_eq!(slots.answer(at(1), KEY, ask, Some(0)), FollowUp::Now);
    assert_eq!([poll(&slots, 1, early), poll(&slots, 1, late)], [Ok(SlotOutcome::Busy), Err(at(101))]);
}

#[test]
fn grant_for_a_cancelled_caller_is_given_back() {
    for cancels_first in [true, false] {
        let slots = joined();
        let ticket = enter(&slots, 1, 0);
        let ask = slots.ask(KEY);
        slots.take_changes();
        if cancels_first {
            slots.cancel(at(1), ticket);
            assert_eq!(slots.answer(at(1), KEY, ask, Some(1)), FollowUp::Now);
        } else {
            assert_eq!(slots.answer(at(1), KEY, ask, Some(1)), FollowUp::Never);
            slots.cancel(at(1), ticket);
        }
        assert_eq!((slots.take_changes(), slots.ask(KEY).claim), (vec![(KEY, false)], Claim::default()));
    }
}

#[test]
fn owner_cannot_grant_more_than_was_requested() {
    let slots = joined();
    let first = enter(&slots, 3, 0);
    let ask = slots.ask(KEY);
    let second = enter(&slots, 3, 0);
    slots.answer(at(1), KEY, ask, Some(u32::MAX));
    assert_eq!([poll(&slots, 1, first), poll(&slots, 1, second)], [Ok(SlotOutcome::Granted), Err(at(101))]);
}

#[test]
fn grant_under_a_higher_limit_does_not_go_to_a_lower_one() {
    let slots = joined();
    let large = enter(&slots, 5, 0);
    let small = enter(&slots, 2, 0);
    let ask = slots.ask(KEY);
    assert_eq!(ask.claim, Claim { held: 0, wanted: 1, limit: 5, waits: false });
    slots.cancel(at(0), large);
    assert_eq!(slots.answer(at(1), KEY, ask, Some(1)), FollowUp::Now);
    assert_eq!(poll(&slots, 1, small), Err(at(101)));
}

#[test]
fn queue_is_bounded_after_a_refusal() {
    let slots = joined();
    let tickets = [(); 4].map(|()| enter(&slots, 4, 1_000));
    slots.answer(at(1), KEY, slots.ask(KEY), Some(0));
    assert_eq!(
        tickets.map(|ticket| poll(&slots, 1, ticket).ok()),
        [None, None, Some(SlotOutcome::QueueFull), Some(SlotOutcome::QueueFull)]
    );
    assert_eq!(slots.enter(at(1), request(4, 1_000, WhenSilent::Wait)), Ok(SlotOutcome::QueueFull));
    assert_eq!(slots.enter(at(1), request(4, 0, WhenSilent::Wait)), Ok(SlotOutcome::Busy), "no caller overtakes");
}

#[test]
fn silent_owner_is_handled_by_the_policy() {
    let cases = [
        (WhenSilent::Decide, 100, SlotOutcome::GrantedAlone),
        (WhenSilent::Wait, 500, SlotOutcome::TimedOut),
        (WhenSilent::GiveUp, 100, SlotOutcome::TimedOut),
    ];
    for (when_silent, end, outcome) in cases {
        let slots = joined();
        let ticket = slots.enter(at(0), request(1, 500, when_silent)).expect_err("the caller asks the owner");
        // Declining is no answer.
        assert!(matches!(slots.answer(at(50), KEY, slots.ask(KEY), None), FollowUp::At(_)));
        assert_eq!([poll(&slots, end - 1, ticket), poll(&slots, end, ticket)], [Err(at(end)), Ok(outcome)]);
        assert_eq!(slots.status(at(end)), InFlightStatus::OwnerTimeouts);
    }
}

#[test]
fn node_that_decides_alone_keeps_the_limit() {
    let slots = joined();
    let tickets = [(); 3].map(|()| slots.enter(at(0), request(2, 500, WhenSilent::Decide)).expect_err("no answer"));
    assert_eq!(poll(&slots, 100, tickets[2]), Err(at(500)), "two callers are ahead");
    assert_eq!([0, 1].map(|caller| poll(&slots, 100, tickets[caller])), [Ok(SlotOutcome::GrantedAlone); 2]);
    assert_eq!(poll(&slots, 500, tickets[2]), Ok(SlotOutcome::Busy));
}

#[test]
fn closing_ends_the_wait_for_the_owner() {
    let slots = joined();
    let strict = enter(&slots, 1, 1_000);
    let lenient = slots.enter(at(0), request(1, 1_000, WhenSilent::Decide)).expect_err("the caller waits");
    slots.close(at(1));
    assert_eq!(
        [poll(&slots, 1, strict), poll(&slots, 1, lenient)],
        [Ok(SlotOutcome::TimedOut), Ok(SlotOutcome::GrantedAlone)]
    );
}

#[test]
fn callers_are_bounded() {
    let slots = joined();
    let request = SlotRequest { max_waiting: u32::MAX, ..request(1, 1_000, WhenSilent::Wait) };
    assert!((0..Slots::MAX).all(|_| slots.enter(at(0), request.clone()).is_err()));
    assert_eq!(slots.enter(at(0), request), Ok(SlotOutcome::NoRoom));
}

#[test]
fn status_shows_that_a_closed_node_grants_alone() {
    let slots = joined();
    slots.close(at(0));
    assert_eq!(slots.enter(at(0), request(1, 0, WhenSilent::Decide)), Ok(SlotOutcome::GrantedAlone));
    assert_eq!(slots.status(at(1)), InFlightStatus::OwnerTimeouts);
}

#[test]
fn timeout_begins_when_the_node_has_joined_or_after_five_seconds() {
    for (joins, end) in [(true, 1_100), (false, 5_100)] {
        let slots = Slots::of_engine();
        let ticket = slots.enter(at(0), request(1, 0, WhenSilent::Decide)).expect_err("the caller asks the owner");
        assert_eq!(poll(&slots, 1_000, ticket), Err(at(5_100)));
        if joins {
            slots.note_joined(at(1_000));
        }
        assert_eq!([end - 1, end].map(|now| poll(&slots, now, ticket)), [Err(at(end)), Ok(SlotOutcome::GrantedAlone)]);
    }
}

#[test]
fn refused_caller_does_not_hold_back_a_higher_limit() {
    let slots = joined();
    let small = enter(&slots, 1, 1_000);
    slots.answer(at(0), KEY, slots.ask(KEY), Some(0));
    for (granted, outcome) in [(0, SlotOutcome::Busy), (1, SlotOutcome::Granted)] {
        let large = enter(&slots, 10, 0);
        assert_eq!(slots.ask(KEY).claim, Claim { held: 0, wanted: 1, limit: 10, waits: false });
        slots.answer(at(0), KEY, slots.ask(KEY), Some(granted));
        assert_eq!(poll(&slots, 0, large), Ok(outcome));
    }
    slots.release(at(1), KEY);
    slots.answer(at(1), KEY, slots.ask(KEY), Some(1));
    assert_eq!(poll(&slots, 1, small), Ok(SlotOutcome::Granted));
}
