use std::time::Duration;

use crate::{
    bucket::{Quota, Window},
    crdt::{Delta, Version},
    gossip::{
        tests::{Parts, addr, at, run},
        wire::DeltaFrame,
    },
    table::{KeyQuota, Unpublished},
};

use super::schedule::Kind;

/// Runs the timers, and returns the total of each delta that is sent.
fn sent_at(node: &mut Parts, millis: u64) -> Vec<u64> {
    node.publisher().handle_timeout(at(millis));
    let transmits = node.transmits();
    let frames = transmits.iter().map(|transmit| node.decode(transmit));
    let deltas = frames.flat_map(|frame| DeltaFrame::decode_as(frame.tag, frame.body).unwrap().deltas);
    deltas.map(|delta| delta.to).collect()
}

#[test]
fn key_far_from_its_limit_waits_for_the_flush() {
    let mut node = Parts::new(1, &[2]);
    node.consume(1);
    assert_eq!(node.publish.next_timeout(&node.core), at(200));
    assert_eq!([199, 200, 400].map(|millis| sent_at(&mut node, millis)), [vec![], vec![1], vec![]]);
}

#[test]
fn urgent_key_is_pushed_at_once_and_repeated_twice() {
    let mut node = Parts::new(1, &[2]);
    node.consume(90);
    assert_eq!([0, 5, 10, 15].map(|millis| sent_at(&mut node, millis)), [vec![90], vec![90], vec![90], vec![]]);
    assert_eq!((node.core.stats.pushes, node.core.stats.published), (1, 90));
}

#[test]
fn forced_flush_sends_one_frame_to_each_peer() {
    let mut node = Parts::new(1, &[2, 3]);
    node.consume(1);
    node.publisher().flush_now(at(0));
    let [one, other] = node.transmits().try_into().unwrap();
    assert_eq!((one.to, other.to), (addr(2), addr(3)));
    assert_eq!(one.payload, other.payload);
}

/// Publishes one update for each quota and age. Returns the frames; the total of each delta is its age.
fn frames_of(updates: &[(Quota, u64)]) -> Vec<DeltaFrame> {
    let mut node = Parts::new(1, &[2]);
    let scopes = node.core.replica.table.scopes();
    let update = |&(quota, millis): &(Quota, u64)| {
        let scope = scopes.get_or_add(&quota.to_string(), quota);
        Unpublished {
            scope: scope.index(),
            digest: scope.digest(&millis.to_be_bytes()),
            quota: Some(KeyQuota::new(None, quota)),
            permits: millis,
            is_refund: false,
            age: Duration::from_millis(millis),
        }
    };
    let updates = updates.iter().map(update).collect();
    flush(&mut node, updates)
}

fn flush(node: &mut Parts, updates: Vec<Unpublished>) -> Vec<DeltaFrame> {
    node.publisher().publish(Kind::Flush, updates, at(5_000));
    let transmits = node.transmits();
    let frames = transmits.iter().map(|transmit| node.decode(transmit));
    frames.map(|frame| DeltaFrame::decode_as(frame.tag, frame.body).unwrap()).collect()
}

#[test]
fn flush_has_two_headers_for_each_plan_with_a_window() {
    let quotas = [Window::Minute, Window::Month].map(|window| Quota::per_calendar(1_000, window));
    let updates: Vec<_> = (1..200).step_by(16).flat_map(|age| quotas.map(|quota| (quota, age))).collect();
    let headers = frames_of(&updates).into_iter().map(|frame| frame.quotas.chunk_by(PartialEq::eq).count());
    assert_eq!(headers.sum::<usize>(), 4);
}

#[test]
fn refunds_share_their_headers_and_stay_with_their_admissions() {
    let mut node = Parts::new(1, &[2]);
    let quota = Quota::per_calendar(1_000, Window::Month);
    let scope = node.core.replica.table.scopes().get_or_add("month", quota);
    let [_, frames] = [false, true].map(|is_refund| {
        let update = |key: u32| Unpublished {
            scope: scope.index(),
            digest: scope.digest(&key.to_be_bytes()),
            quota: Some(KeyQuota::new(None, quota)),
            permits: 3,
            is_refund,
            age: Duration::ZERO,
        };
        flush(&mut node, (0..200).map(update).collect())
    });
    assert_eq!((frames.len(), frames.iter().map(|frame| frame.deltas.len()).sum()), (9, 400));
    for frame in frames {
        let (repeats, refunds): (Vec<&Delta>, _) = frame.deltas.iter().partition(|delta| delta.scope == scope.id());
        let is_alone = |refund: &&&Delta| repeats.iter().all(|repeat| repeat.digest != refund.digest);
        // The end of a frame can fall between the two deltas of one refund.
        assert!(refunds.iter().filter(is_alone).count() <= 1, "{frame:?}");
    }
}

/// A step that spills into one more frame pays a whole frame of the budget for a few deltas.
#[test]
fn step_fits_into_its_frames_despite_the_headers_of_refunds_and_scopes() {
    let quota = Quota::per_calendar(1_000, Window::Month);
    for (scopes, is_refund) in [(1, false), (1, true), (40, false)] {
        let mut node = Parts::new(1, &[2]);
        // At the pace of 16 nodes, a step has two frames.
        node.publish.set_peers(15);
        let updates = |node: &Parts, keys: usize, is_refund| {
            let update = |key: usize| {
                // Each scope has ten keys in a row.
                let scope = node.core.replica.table.scopes().get_or_add(&(key / 10 % scopes).to_string(), quota);
                let (digest, quota) = (scope.digest(&key.to_be_bytes()), Some(KeyQuota::new(None, quota)));
                Unpublished { scope: scope.index(), digest, quota, permits: 3, is_refund, age: Duration::ZERO }
            };
            (0..keys).map(update).collect()
        };
        for is_refund in [false, is_refund] {
            let updates = updates(&node, 400, is_refund);
            flush(&mut node, updates);
        }
        let step = node.publisher().filled(0);
        let updates = updates(&node, step, is_refund);
        assert_eq!(flush(&mut node, updates).len(), 2, "{scopes} scopes, refunds: {is_refund}");
    }
}

/// A refund that waits on a peer cancels only admissions that seem at most 250 ms later.
#[test]
fn no_frame_makes_an_admission_seem_later_than_the_tolerance() {
    let quotas = [Quota::per_calendar(5_000, Window::Month), Quota::per_day(5_000)];
    for step in [7, 53, 97, 131] {
        let ages = (1..2_000_u32).step_by(step).rev().map(u64::from);
        for frame in frames_of(&quotas.into_iter().cycle().zip(ages).collect::<Vec<_>>()) {
            assert!(frame.deltas.iter().all(|delta| u128::from(delta.to) <= frame.age.as_millis() + 250), "{frame:?}");
        }
    }
}

#[test]
fn only_a_repeated_recall_gets_a_recent_frame_again_with_its_new_age() {
    let mut node = Parts::new(1, &[2, 3]);
    node.core.replica.table.close_share(node.scope.digest(b"key"), at(0));
    for _ in 0..3 {
        node.consume(1);
        node.publisher().flush_now(at(0));
    }
    assert_eq!(node.transmits().len(), 6);
    let mut resent = |(recall, millis)| {
        node.publisher().send_recalled(run(3), recall, Version::from_raw(2), at(millis));
        let transmit = node.transmits().pop()?;
        let frame = DeltaFrame::decode(node.decode(&transmit).body).unwrap();
        Some((transmit.to, frame.to.raw(), frame.age.as_millis()))
    };
    assert_eq!([(7, 1), (7, 4), (8, 9)].map(&mut resent), [None; 3]);
    assert_eq!([(7, 10), (8, 300), (8, 301)].map(&mut resent), [Some((addr(3), 2, 10)), Some((addr(3), 2, 300)), None]);
}

/// A refund that waits on a peer cancels only admissions that are older than the refund.
#[test]
fn queued_permits_from_before_a_stall_keep_their_age() {
    let mut node = Parts::new(1, &[2]);
    let ages = [Duration::from_secs(2), Duration::ZERO];
    for (key, age) in [b"old", b"new"].into_iter().zip(ages) {
        let digest = node.scope.digest(key);
        let update = Unpublished { scope: node.scope.index(), digest, quota: None, permits: 1, is_refund: false, age };
        node.publisher().publish_soon(&update, at(2_000));
    }
    node.publisher().send_queued(at(2_000));
    let transmits = node.transmits();
    let frames = transmits.iter().map(|transmit| DeltaFrame::decode(node.decode(transmit).body).unwrap());
    assert_eq!(frames.map(|frame| frame.age).collect::<Vec<_>>(), ages);
}
