//! Frames of deltas.

use std::time::Duration;

use super::*;
use crate::gossip::wire::frame::SEAL_ROOM;

fn written(deltas: &[Delta]) -> Vec<Vec<u8>> {
    let mut writer = DeltaWriter::default();
    deltas.iter().for_each(|delta| writer.push(delta, Duration::from_millis(7)));
    writer.finish()
}

proptest! {
    #![proptest_config(config(200))]

    #[test]
    #[ignore = "takes seconds"]
    fn deltas_round_trip_and_no_body_is_too_long(deltas in some_deltas(300)) {
        let mut back = Vec::new();
        for body in written(&deltas) {
            prop_assert!(!body.is_empty());
            prop_assert!(HEADER_LEN + body.len() + SEAL_ROOM <= MAX_DATAGRAM, "a body of {} bytes", body.len());
            let frame = DeltaFrame::decode(&body).expect("was just written");
            // The frame's version range matches its deltas exactly.
            prop_assert_eq!(frame.from.checked_add(frame.deltas.len() as u64), Some(frame.to));
            prop_assert_eq!(frame.deltas.first().map(|delta| delta.version), frame.from.checked_add(1));
            prop_assert_eq!(frame.deltas.last().map(|delta| delta.version), Some(frame.to));
            back.extend(frame.deltas);
        }
        prop_assert_eq!(back, deltas);
    }
}

#[test]
fn empty_list_of_deltas_produces_no_frames() {
    assert!(written(&[]).is_empty());
}

fn typical(count: u64) -> Vec<Delta> {
    let hasher = DigestKey::PUBLIC.hasher("default");
    let scope = ScopeId::of("default");
    let one = |n: u64| Delta {
        scope,
        digest: hasher.digest(&n.to_le_bytes()),
        epoch: Epoch::from_raw(0),
        from: n * 50,
        to: n * 50 + n % 20 + 1,
        version: Version::from_raw(1_000 + n),
    };
    (1..=count).map(one).collect()
}

#[test]
fn delta_in_a_full_frame_takes_at_most_22_bytes() {
    let bodies = written(&typical(1_000));
    let full = &bodies[..bodies.len() - 1];
    assert!(!full.is_empty());
    for body in full {
        let cells = DeltaFrame::decode(body).expect("was just written").deltas.len();
        let bytes = encode_frame(cluster(), RunId::from_raw(1), Tag::Deltas, body).len();
        assert!(bytes <= 22 * cells, "{bytes} bytes for {cells} cells");
    }
}

#[test]
fn writer_fills_each_datagram_before_starting_the_next() {
    let bodies = written(&typical(1_000));
    for body in &bodies[..bodies.len() - 1] {
        let left = MAX_DATAGRAM - HEADER_LEN - SEAL_ROOM - body.len();
        // The frame is full: it has no room for another delta and a new group header.
        assert!(left < 9 + 16 + 3 + 9 + 9, "{left} bytes were left");
    }
}

#[test]
fn thousands_of_deltas_in_one_scope_survive_encoding() {
    // The one-byte delta count cannot overflow, because a datagram fills up before it holds 255 deltas.
    let deltas = typical(2_000);
    let back: Vec<Delta> =
        written(&deltas).iter().flat_map(|body| DeltaFrame::decode(body).expect("was just written").deltas).collect();
    assert_eq!(back, deltas);
}

#[test]
fn invalid_bodies_are_rejected() {
    let good = &written(&typical(2))[0];
    assert!(DeltaFrame::decode(good).is_ok());
    assert_eq!(DeltaFrame::decode(&[]), Err(FrameError::Malformed));
    // A group without deltas.
    let mut none = good.clone();
    none[2 + 3 + 8] = 0;
    assert_eq!(DeltaFrame::decode(&none), Err(FrameError::Malformed));
    // A group that claims to have one more delta than it has.
    let mut more = good.clone();
    more[2 + 3 + 8] += 1;
    assert_eq!(DeltaFrame::decode(&more), Err(FrameError::Malformed));
    // A delta that claims to have added 4 permits, although the new total is only 3.
    let mut gained = vec![0; 2 + 1];
    gained.extend([0; 8]);
    gained.push(1);
    gained.extend([0; 16]);
    gained.extend([0, 3, 3]);
    assert!(DeltaFrame::decode(&gained).is_ok());
    gained.pop();
    gained.push(4);
    assert_eq!(DeltaFrame::decode(&gained), Err(FrameError::Malformed));
    // Versions that overflow.
    let mut last = vec![0, 0, 0xfd];
    last.extend([0xff; 8]);
    last.extend([0; 8]);
    last.push(1);
    last.extend([0; 16]);
    last.extend([0, 1, 1]);
    assert_eq!(DeltaFrame::decode(&last), Err(FrameError::Malformed));
    last[3] = 0xfe;
    assert_eq!(DeltaFrame::decode(&last).map(|frame| frame.to), Ok(Version::from_raw(u64::MAX)));
    // A frame without deltas is valid, although `DeltaWriter` never produces one.
    assert_eq!(DeltaFrame::decode(&[0, 0, 7]).map(|frame| (frame.from, frame.to, frame.deltas.len())), {
        let seven = Version::from_raw(7);
        Ok((seven, seven, 0))
    });
}

#[test]
fn ages_in_a_frame_stay_within_the_tolerance_in_any_order() {
    let mut writer = DeltaWriter::default();
    for (delta, age) in typical(4).iter().zip([600, 400, 200, 0].map(Duration::from_millis)) {
        writer.separate_age(age, Duration::from_millis(250));
        writer.push(delta, age);
    }
    let ages = writer.finish().into_iter().map(|body| DeltaFrame::decode(&body).unwrap().age.as_millis());
    assert_eq!(Vec::from_iter(ages), [400, 0]);
}
