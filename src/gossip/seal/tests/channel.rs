//! Sealed streams, and attempts to replay recorded ones.

use super::*;

struct Pair {
    one: Seal,
    two: Seal,
    near: Channel,
    far: Channel,
}

type Read = Result<(RunId, Vec<u8>), FrameError>;

fn read(seal: &mut Seal, channel: &mut Channel, bytes: &[u8]) -> Read {
    let mut scratch = Vec::new();
    let frame = seal.open_stream(Timestamp::ZERO, channel, bytes, &mut scratch)?;
    Ok((frame.sender, frame.body.to_vec()))
}

impl Pair {
    fn new(one: Seal, two: Seal) -> Self {
        Self { one, two, near: Channel::default(), far: Channel::default() }
    }

    fn sealed() -> Self {
        Self::new(sealer(RUN, &[1]), sealer(OTHER, &[1]))
    }

    fn again(&mut self) {
        (self.near, self.far) = (Channel::default(), Channel::default());
    }

    fn send_near(&mut self, body: &[u8]) -> Bytes {
        self.one.stream_frame(&mut self.near, Tag::Sync, body).expect("stream is ready to send")
    }

    fn send_far(&mut self, body: &[u8]) -> Bytes {
        self.two.stream_frame(&mut self.far, Tag::Sync, body).expect("stream is ready to send")
    }

    fn read_near(&mut self, bytes: &[u8]) -> Read {
        read(&mut self.one, &mut self.near, bytes)
    }

    fn read_far(&mut self, bytes: &[u8]) -> Read {
        read(&mut self.two, &mut self.far, bytes)
    }

    fn swap(&mut self) -> [Bytes; 4] {
        let hello = self.send_near(b"hello");
        assert_eq!(self.read_far(&hello), Ok((RUN, b"hello".to_vec())));
        let answer = self.send_far(b"answer");
        assert_eq!(self.read_near(&answer), Ok((OTHER, b"answer".to_vec())));
        let ours = self.send_near(b"ours");
        let theirs = self.send_far(b"theirs");
        assert_eq!(self.read_far(&ours), Ok((RUN, b"ours".to_vec())));
        assert_eq!(self.read_near(&theirs), Ok((OTHER, b"theirs".to_vec())));
        [hello, answer, ours, theirs]
    }
}

#[test]
fn streams_work_with_and_without_a_secret() {
    let frames = Pair::sealed().swap();
    assert!(frames.iter().all(|frame| frame[17] == Tag::Sealed as u8));
    let frames = Pair::new(Seal::new(cluster(), RUN, None), Seal::new(cluster(), OTHER, None)).swap();
    assert!(frames.iter().all(|frame| frame[17] == Tag::Sync as u8));
}

#[test]
fn connecting_node_decides_whether_a_stream_is_sealed() {
    let at = |stage, run| Seal::new(cluster(), run, Some(&secrets(&[1]).at_stage(stage)));
    let none = |run| Seal::new(cluster(), run, None);
    use Sealing::{Preferred, Prepared, Required};
    let sealed = |frames: [Bytes; 4]| frames.iter().all(|frame| frame[17] == Tag::Sealed as u8);
    assert!(!sealed(Pair::new(none(RUN), at(Prepared, OTHER)).swap()));
    assert!(!sealed(Pair::new(at(Prepared, RUN), none(OTHER)).swap()));
    assert!(!sealed(Pair::new(at(Prepared, RUN), at(Preferred, OTHER)).swap()));
    assert!(sealed(Pair::new(at(Preferred, RUN), at(Prepared, OTHER)).swap()));
    assert!(sealed(Pair::new(at(Preferred, RUN), at(Required, OTHER)).swap()));
    assert!(sealed(Pair::new(at(Required, RUN), at(Preferred, OTHER)).swap()));
    let hello = none(RUN).stream_frame(&mut Channel::default(), Tag::Sync, b"hello").expect("stream is ready to send");
    assert_eq!(read(&mut at(Required, OTHER), &mut Channel::default(), &hello), Err(FrameError::Unsealed));
}

#[test]
fn streams_survive_a_rotation_of_secrets() {
    Pair::new(sealer(RUN, &[1, 2]), sealer(OTHER, &[2, 1])).swap();
    let mut pair = Pair::sealed();
    let hello = pair.send_near(b"hello");
    pair.read_far(&hello).expect("opens");
    pair.one.set_secrets(&secrets(&[2, 1]));
    pair.two.set_secrets(&secrets(&[1, 2]));
    let answer = pair.send_far(b"answer");
    pair.read_near(&answer).expect("opens");
    pair.one.set_secrets(&secrets(&[2]));
    pair.two.set_secrets(&secrets(&[2]));
    let ours = pair.send_near(b"ours");
    assert_eq!(pair.read_far(&ours), Ok((RUN, b"ours".to_vec())));
}

#[test]
fn recorded_streams_cannot_be_replayed() {
    let mut pair = Pair::sealed();
    let old = pair.swap();
    // Replay the frames to their original receiver on a new stream. It rejects all of them.
    pair.again();
    for frame in &old {
        pair.far = Channel::default();
        assert!(pair.read_far(frame).is_err());
    }
    // Replay the stream to another node. That node accepts the first frame, which is encrypted for all members. It
    // rejects the later frames, which are encrypted for the original receiver.
    let third = RunId::from_raw(3);
    pair.two = sealer(third, &[1]);
    pair.far = Channel::default();
    assert_eq!(pair.read_far(&old[0]), Ok((RUN, b"hello".to_vec())));
    assert!(pair.read_far(&old[2]).is_err());
    // The third node has now accepted the first frame once. It rejects the same frame on another stream.
    pair.far = Channel::default();
    assert_eq!(pair.read_far(&old[0]), Err(FrameError::Replayed));
    // Replay the old frames as answers to a node that opens a new stream. The node rejects all of them.
    pair.again();
    let _hello = pair.send_near(b"hello");
    for frame in &old {
        assert!(pair.read_near(frame).is_err());
    }
}

#[test]
fn stream_rejects_repeated_reordered_and_reflected_frames() {
    let mut pair = Pair::sealed();
    let [hello, answer, ours, theirs] = pair.swap();
    for frame in [&hello, &answer, &ours, &theirs] {
        assert!(pair.read_far(frame).is_err());
        assert!(pair.read_near(frame).is_err());
    }
    let first = pair.send_near(b"first");
    let second = pair.send_near(b"second");
    assert_eq!(pair.read_far(&second), Err(FrameError::Replayed));
    assert_eq!(pair.read_near(&first), Err(FrameError::Replayed), "reflected");
    // Reflect the frame back to its sender again, this time with the sender field forged to name the peer.
    let mut turned = first.to_vec();
    turned[9..17].copy_from_slice(&OTHER.raw().to_le_bytes());
    assert!(pair.read_near(&turned).is_err());
    assert!(pair.read_far(&first).is_ok());
    assert!(pair.read_far(&second).is_ok());
    let plain = encode_frame(cluster(), RUN, Tag::Sync, b"plain");
    assert_eq!(pair.read_far(&plain), Err(FrameError::Unsealed));
}

#[test]
fn node_rejects_its_own_first_frame_on_a_new_stream() {
    let mut pair = Pair::sealed();
    let hello = pair.send_near(b"hello");
    assert_eq!(read(&mut pair.one, &mut Channel::default(), &hello), Err(FrameError::Replayed));
    assert_eq!(pair.read_far(&hello), Ok((RUN, b"hello".to_vec())));
}

#[test]
fn sealed_stream_rejects_plain_frames() {
    let at = |run| Seal::new(cluster(), run, Some(&secrets(&[1]).at_stage(Sealing::Preferred)));
    let mut pair = Pair::new(at(RUN), at(OTHER));
    let plain = encode_frame(cluster(), OTHER, Tag::Sync, b"plain");
    let hello = pair.send_near(b"hello");
    assert_eq!(pair.read_near(&plain), Err(FrameError::Unsealed));
    pair.read_far(&hello).expect("opens");
    assert_eq!(pair.read_far(&encode_frame(cluster(), RUN, Tag::Sync, b"plain")), Err(FrameError::Unsealed));
}

#[test]
fn connecting_node_waits_for_the_handshake_answer() {
    let mut pair = Pair::sealed();
    let _hello = pair.send_near(b"hello");
    assert!(pair.one.stream_frame(&mut pair.near, Tag::Sync, b"more").is_none());
}

proptest! {
    #![proptest_config(config(100))]

    #[test]
    fn stream_rejects_a_frame_with_a_flipped_bit(which in 0..4_usize, at in any::<prop::sample::Index>(), bit in 0..8) {
        let mut pair = Pair::sealed();
        let mut frame = pair.send_near(b"hello");
        for turn in 0..4 {
            if turn == which {
                let mut bad = frame.to_vec();
                bad[at.index(frame.len())] ^= 1_u8 << bit;
                let read = if turn % 2 == 0 { pair.read_far(&bad) } else { pair.read_near(&bad) };
                prop_assert!(read.is_err());
                return Ok(());
            }
            frame = if turn % 2 == 0 {
                pair.read_far(&frame).expect("opens");
                pair.send_far(b"far")
            } else {
                pair.read_near(&frame).expect("opens");
                pair.send_near(b"near")
            };
        }
    }
}
