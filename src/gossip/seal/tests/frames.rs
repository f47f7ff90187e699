//! Sealed datagrams: valid, damaged, replayed and forged ones.

use super::*;

proptest! {
    #![proptest_config(config(64))]

    #[test]
    fn sealed_frames_are_accepted_once(body in prop::collection::vec(any::<u8>(), 0..1_150)) {
        let (mut from, mut to) = (sealer(RUN, &[1]), sealer(OTHER, &[1]));
        let bytes = from.datagram(Tag::Deltas, &body).expect("nonces not exhausted");
        prop_assert!(body.len() + HEADER_LEN + SEAL_LEN == bytes.len());
        prop_assert_eq!(open(&mut to, &bytes), Ok((RUN, Tag::Deltas, body.clone())));
        prop_assert_eq!(open(&mut to, &bytes), Err(FrameError::Duplicate));
        // Sealing the same body again gives a different frame.
        let again = from.datagram(Tag::Deltas, &body).expect("nonces not exhausted");
        prop_assert!(again != bytes && open(&mut to, &again).is_ok());
        // The body does not appear in the clear.
        prop_assert!(body.len() < 8 || !bytes.windows(body.len()).any(|window| window == body));
    }

    #[test]
    fn arbitrary_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut seal = sealer(OTHER, &[1]);
        prop_assert!(open(&mut seal, &bytes).is_err());
        let mut headed = encode_frame(cluster(), RUN, Tag::Sealed, &[]).to_vec();
        headed.extend(&bytes);
        prop_assert!(open(&mut seal, &headed).is_err());
        prop_assert_eq!(seal.inbound.len(), 0);
    }
}

#[test]
fn frames_with_a_flipped_bit_are_rejected() {
    let mut from = sealer(RUN, &[1]);
    for known in [false, true] {
        let mut to = sealer(OTHER, &[1]);
        if known {
            let first = from.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
            open(&mut to, &first).expect("opens");
        }
        let good = from.datagram(Tag::Deltas, b"some deltas").expect("nonces not exhausted");
        for bit in 0..8 * good.len() {
            let mut bad = good.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            let outcome = open(&mut to, &bad).expect_err("a tampered frame must be rejected");
            let expected = match bit / 8 {
                0 => FrameError::Version(bad[0]),
                1..9 => FrameError::ForeignCluster,
                17 => match bad[17] {
                    // The flipped bit has turned the tag `Sealed` into the tag of an unsealed frame.
                    1 | 4 | 7 | 21 => FrameError::Unsealed,
                    tag => FrameError::UnknownTag(tag),
                },
                18..22 => FrameError::UnknownSecret,
                // Flipping a bit in the frame number can make a known sender's frame look like a duplicate or a replay.
                _ => FrameError::NotAuthentic,
            };
            let seen_or_old =
                matches!(outcome, FrameError::Duplicate | FrameError::Replayed) && (22..30).contains(&(bit / 8));
            assert!(outcome == expected || (known && seen_or_old), "bit {bit}: {outcome:?} is not {expected:?}");
        }
        assert_eq!(to.inbound.len(), usize::from(known));
        assert_eq!(open(&mut to, &good), Ok((RUN, Tag::Deltas, b"some deltas".to_vec())));
    }
}

#[test]
fn truncated_frames_are_rejected() {
    let mut from = sealer(RUN, &[1]);
    let mut to = sealer(OTHER, &[1]);
    let good = from.datagram(Tag::Deltas, b"some deltas").expect("nonces not exhausted");
    for length in 0..good.len() {
        let outcome = open(&mut to, &good[..length]).expect_err("a truncated frame must be rejected");
        let expected = match length {
            0..18 => FrameError::TooShort,
            18..47 => FrameError::Malformed,
            _ => FrameError::NotAuthentic,
        };
        assert_eq!(outcome, expected, "{length} bytes");
    }
    let longer = [&good[..], &[0]].concat();
    assert_eq!(open(&mut to, &longer), Err(FrameError::NotAuthentic));
}

#[test]
fn reordered_frames_are_accepted_once() {
    let mut from = sealer(RUN, &[1]);
    let mut to = sealer(OTHER, &[1]);
    let frames: Vec<Bytes> =
        (0..3_000_u32).map(|n| from.datagram(Tag::Deltas, &n.to_le_bytes()).expect("nonces not exhausted")).collect();
    for frame in frames[1_000..2_000].iter().rev() {
        assert!(open(&mut to, frame).is_ok());
    }
    assert!(open(&mut to, &frames[0]).is_ok());
    for frame in frames[1_000..2_000].iter().chain([&frames[0]]) {
        assert_eq!(open(&mut to, frame), Err(FrameError::Duplicate));
    }
    assert!(open(&mut to, &frames[2_999]).is_ok());
    assert!(open(&mut to, &frames[2_999 - 2_047]).is_ok());
    // This frame is so old that the window of received frames no longer covers it.
    assert_eq!(open(&mut to, &frames[1]), Err(FrameError::Replayed));
}

#[test]
fn frame_returned_to_its_sender_is_dropped() {
    let mut from = sealer(RUN, &[1]);
    let frame = from.datagram(Tag::Deltas, b"mine").expect("nonces not exhausted");
    assert_eq!(open(&mut from, &frame), Err(FrameError::Replayed));
}

#[test]
fn decryption_needs_the_right_secret_and_cluster_label() {
    let frame = sealer(RUN, &[1]).datagram(Tag::Deltas, b"data").expect("nonces not exhausted");
    assert_eq!(open(&mut sealer(OTHER, &[2, 3]), &frame), Err(FrameError::UnknownSecret));
    assert_eq!(open(&mut Seal::new(cluster(), OTHER, None), &frame), Err(FrameError::UnknownSecret));
    assert!(open(&mut sealer(OTHER, &[2, 1]), &frame).is_ok());
    let elsewhere = ClusterId::new("elsewhere");
    let mut foreign = Seal::new(elsewhere, OTHER, Some(&secrets(&[1])));
    assert_eq!(open(&mut foreign, &frame), Err(FrameError::ForeignCluster));
    // An attacker relabels the frame for another cluster that uses the same secret. The frame is still rejected,
    // because secret ids differ between clusters.
    let mut relabelled = frame.to_vec();
    relabelled[1..9].copy_from_slice(&elsewhere.to_bytes());
    assert_eq!(open(&mut foreign, &relabelled), Err(FrameError::UnknownSecret));
}

#[test]
fn introducing_a_secret_in_steps_drops_no_frames() {
    let none = || Seal::new(cluster(), RUN, None);
    let at = |stage, run| Seal::new(cluster(), run, Some(&secrets(&[1]).at_stage(stage)));
    let stages = [Sealing::Prepared, Sealing::Preferred, Sealing::Required];
    for (place, stage) in stages.into_iter().enumerate() {
        for (other, stage_of_other) in stages.into_iter().enumerate() {
            let frame = at(stage, RUN).datagram(Tag::Leave, &[]).expect("nonces not exhausted");
            let read = open(&mut at(stage_of_other, OTHER), &frame);
            let neighbours = place.abs_diff(other) <= 1;
            assert!(read.is_ok() || !neighbours, "{stage:?} to {stage_of_other:?}: {read:?}");
            assert_eq!(read == Err(FrameError::Unsealed), place == 0 && other == 2, "{stage:?} to {stage_of_other:?}");
        }
        let frame = at(stage, RUN).datagram(Tag::Leave, &[]).expect("nonces not exhausted");
        assert_eq!(open(&mut none(), &frame).is_ok(), place == 0, "{stage:?} to none");
        let frame = none().datagram(Tag::Leave, &[]).expect("nonces not exhausted");
        assert_eq!(open(&mut at(stage, OTHER), &frame).is_ok(), place < 2, "none to {stage:?}");
    }
}

#[test]
fn new_secrets_do_not_reset_frame_numbers_or_replay_checks() {
    let mut from = sealer(RUN, &[1]);
    let mut to = sealer(OTHER, &[1]);
    let old = from.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
    assert!(open(&mut to, &old).is_ok());
    to.set_secrets(&secrets(&[1, 2]));
    from.set_secrets(&secrets(&[2, 1]));
    let new = from.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
    assert_eq!(new[22..30], 1_u64.to_le_bytes());
    assert!(open(&mut to, &new).is_ok());
    assert_eq!(open(&mut to, &old), Err(FrameError::Duplicate));
    to.set_secrets(&secrets(&[2]));
    from.set_secrets(&secrets(&[1]));
    let late = from.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
    assert_eq!(open(&mut to, &late), Err(FrameError::UnknownSecret));
}

#[test]
fn sealing_stops_before_frame_numbers_overflow() {
    let mut from = sealer(RUN, &[1]);
    from.next_datagram = (1 << 63) - 1;
    assert!(from.datagram(Tag::Leave, &[]).is_some());
    assert!(from.datagram(Tag::Leave, &[]).is_none());
    assert!(from.datagram(Tag::Leave, &[]).is_none());
}

#[test]
fn flood_of_unknown_senders_costs_little_time_and_no_memory() {
    let mut from = sealer(RUN, &[1]);
    let mut to = sealer(OTHER, &[1]);
    let known = from.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
    assert!(open(&mut to, &known).is_ok());
    let mut forged = from.datagram(Tag::Leave, &[]).expect("nonces not exhausted").to_vec();
    let mut outcome = std::collections::BTreeMap::new();
    for run in 0..20_000_u64 {
        forged[9..17].copy_from_slice(&run.to_le_bytes());
        *outcome.entry(format!("{:?}", open(&mut to, &forged))).or_insert(0) += 1;
    }
    assert_eq!(outcome["Err(NotAuthentic)"], 4_095, "{outcome:?}");
    assert_eq!(outcome["Err(UnknownSenders)"], 20_000 - 4_095, "{outcome:?}");
    assert_eq!(to.inbound.len(), 1);
    // Frames of known senders are still accepted.
    assert!(open(&mut to, &from.datagram(Tag::Leave, &[]).expect("nonces not exhausted")).is_ok());
}

#[test]
fn full_list_of_senders_evicts_non_members_first() {
    let mut to = sealer(OTHER, &[1]);
    let of = |run: u64, to: &mut Seal, millis| {
        let frame = sealer(RunId::from_raw(run), &[1]).datagram(Tag::Leave, &[]).expect("nonces not exhausted");
        let mut scratch = Vec::new();
        to.open(Timestamp::from_millis(millis), &frame, &mut scratch).map(|_| ())
    };
    to.set_member(RunId::from_raw(1), true);
    to.set_member(RunId::from_raw(2), true);
    to.set_member(RunId::from_raw(2), false);
    // This non-member is the oldest sender, but it keeps sending.
    let mut active = sealer(RUN, &[1]);
    let first = active.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
    assert!(open(&mut to, &first).is_ok());
    for run in 1..=MAX_RUNS as u64 + 500 {
        if run % 100 == 0 {
            let frame = active.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
            assert!(to.open(Timestamp::from_millis(run), &frame, &mut Vec::new()).is_ok());
        }
        assert_eq!(of(run, &mut to, run), Ok(()));
        assert!(to.inbound.len() <= MAX_RUNS);
    }
    assert_eq!(open(&mut to, &first), Err(FrameError::Duplicate));
    assert_eq!(of(1, &mut to, 9_000), Err(FrameError::Duplicate));
    assert_eq!(of(MAX_RUNS as u64 + 500, &mut to, 9_000), Err(FrameError::Duplicate));
    // The node has evicted its entry for this sender, so it accepts the same frame a second time.
    assert_eq!(of(3, &mut to, 9_000), Ok(()));
}
