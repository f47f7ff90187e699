use crate::{
    crdt::{DigestKey, ScopeId, ScopedDigest},
    gossip::{
        tests::{addr, at},
        wire::SumKind,
    },
};

use super::*;

const TIMING: Timing = Timing { repeat: Duration::from_millis(100), probe: Duration::from_secs(1) };

fn report(kind: SumKind) -> Report {
    let key = ScopedDigest { scope: ScopeId::of(""), digest: DigestKey::PUBLIC.digest(b"ann") };
    Report { entry: SumEntry { key, quota: None, kind, amount: 1, age: Duration::ZERO }, at: at(0), fallback: None }
}

/// Returns the numbers of the frames that are due, and how many reports the link gives up.
fn poll(link: &mut Link, now: u64) -> (Vec<u64>, usize) {
    let mut frames = Vec::new();
    let mut returned = Vec::new();
    link.poll(TIMING, at(now), &mut frames, &mut returned);
    let number = |frame| if let SumMessage::Reports(number, _) = frame { number } else { unreachable!("{frame:?}") };
    (frames.into_iter().map(number).collect(), returned.len())
}

fn acknowledge(link: &mut Link, number: u64, now: u64) {
    let mut received = ReceivedReports::default();
    received.insert(number);
    link.acknowledge(received, at(now));
}

/// Returns a link that has sent this many frames at the time 0, each with one report.
fn link_with(frames: u64) -> Link {
    let mut link = Link::new(addr(1), at(0));
    for number in 0..frames {
        link.push(report(SumKind::Admitted));
        assert_eq!(poll(&mut link, 0), (vec![number], 0));
    }
    link
}

#[test]
fn frame_is_repeated_until_it_is_acknowledged() {
    let mut link = link_with(2);
    acknowledge(&mut link, 1, 10);
    assert_eq!([99, 100, 199].map(|now| poll(&mut link, now).0), [vec![], vec![0], vec![]]);
    assert!(link.is_delivering());
    acknowledge(&mut link, 0, 199);
    assert_eq!(poll(&mut link, 1_000), (vec![], 0));
    assert!(!link.is_delivering() && !link.is_busy());
}

#[test]
fn frame_has_current_ages_and_admissions_first() {
    let mut link = link_with(0);
    let mut frames = Vec::new();
    [SumKind::Refunded, SumKind::Admitted].into_iter().for_each(|kind| link.push(report(kind)));
    link.poll(TIMING, at(30), &mut frames, &mut Vec::new());
    let aged = |kind| SumEntry { age: Duration::from_millis(30), ..report(kind).entry };
    assert_eq!(frames, [SumMessage::Reports(0, vec![aged(SumKind::Admitted), aged(SumKind::Refunded)])]);
}

#[test]
fn silent_summer_gets_reports_again_after_a_timely_answer() {
    let mut link = link_with(1);
    assert_eq!([299, 300, 500].map(|now| poll(&mut link, now)), [(vec![0], 0), (vec![1], 1), (vec![], 0)]);
    acknowledge(&mut link, 1, 500);
    assert!(!link.accepts_reports());
    assert_eq!(poll(&mut link, 1_300), (vec![2], 0));
    acknowledge(&mut link, 2, 1_310);
    assert!(link.accepts_reports());
}

#[test]
fn frame_that_the_summer_leaves_out_is_given_up() {
    let mut link = link_with(2);
    acknowledge(&mut link, 1, 550);
    assert_eq!([599, 600].map(|now| poll(&mut link, now).1), [0, 1]);
}

#[test]
fn ending_link_returns_the_rest_at_its_first_deadline() {
    let mut link = link_with(2);
    link.push(report(SumKind::Admitted));
    [500, 900].into_iter().for_each(|deadline| link.end_at(at(deadline)));
    acknowledge(&mut link, 0, 10);
    assert_eq!([499, 500].map(|now| poll(&mut link, now)), [(vec![], 0), (vec![], 2)]);
}

#[test]
fn frames_stay_within_the_span_of_an_acknowledgement() {
    let mut link = link_with(ReceivedReports::SPAN);
    link.push(report(SumKind::Admitted));
    assert!(link.is_congested());
    assert_eq!(poll(&mut link, 1), (vec![], 0));
    acknowledge(&mut link, 0, 2);
    assert_eq!(poll(&mut link, 2), (vec![ReceivedReports::SPAN], 0));
}

#[test]
fn levels_leave_half_of_the_queue_to_reports() {
    let mut link = link_with(0);
    for accepts_reports in [true, false] {
        (0..Link::MAX_QUEUED / 2).for_each(|_| link.push(report(SumKind::Level)));
        assert_eq!([link.accepts_levels(), link.accepts_reports()], [false, accepts_reports]);
    }
}
