use super::*;
use crate::node::ManualClock;

const KEY: Digest = Digest::from_words(1, 2);

#[test]
fn queue_is_removed_when_its_last_caller_leaves() {
    let queues = WaitQueues::default();
    let clock = ManualClock::new().into();
    let mut first = queues.ticket(&clock, &[KEY], smallvec![3]);
    let mut second = queues.ticket(&clock, &[Digest::from_words(3, 4), KEY], smallvec![1, 2]);
    assert!(first.follow(None).is_none());
    assert!(second.follow(None).is_some(), "the second caller did not wait for the first");
    assert_eq!(second.queued_permits()[..], [1, 5]);
    drop(first);
    assert!(queues.is_awaited(KEY));
    drop(second);
    assert!(queues.by_key.lock().is_empty());
}

#[test]
fn backlog_of_new_callers_removes_no_place() {
    let queues = WaitQueues::default();
    let time = ManualClock::new();
    let clock = time.clone().into();
    let mut callers: Vec<_> = (0..20).map(|_| queues.ticket(&clock, &[KEY], smallvec![1])).collect();
    for (rank, caller) in callers.iter_mut().enumerate() {
        assert_eq!(caller.follow(None).is_none(), rank == 0);
        time.advance(2 * GRACE);
    }
    assert_eq!(callers[0].queued_permits()[..], [20]);
}
