//! Golden bytes of sealed frames. The constants come from a second implementation, which was written from the
//! description of the format.

use super::*;
use crate::crdt::DigestKey;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn counted() -> Secrets {
    Secrets::new([std::array::from_fn(|at| at as u8)]).expect("one secret")
}

/// The first 22 bytes of a sealed frame, in hexadecimal: wire version 1, the hash of the empty cluster label, `RUN`,
/// tag 5, and the id of the secret. The secret consists of the bytes 00, 01, … 1f.
const FROM_RUN: &str = "012ff3cddb1c7bfcbc88776655443322110534b32d68";
const FROM_OTHER: &str = "012ff3cddb1c7bfcbc00ffeeddccbbaa990534b32d68";

#[test]
fn sealed_datagram_matches_its_golden_bytes() {
    let mut seal = Seal::new(cluster(), RUN, Some(&counted()));
    let first = seal.datagram(Tag::Deltas, b"body").expect("nonces not exhausted");
    assert_eq!(hex(&first), format!("{FROM_RUN}0000000000000000c7505139335a67c35fc145ce229fb5b9cd4e8f3394"));
    let second = seal.datagram(Tag::Leave, &[]).expect("nonces not exhausted");
    assert_eq!(hex(&second), format!("{FROM_RUN}0100000000000000f0a0833c1ffe7f0af0745530634f4ea346"));
    assert_eq!(first.len(), HEADER_LEN + 4 + SEAL_LEN);
}

#[test]
fn sealed_stream_frames_match_their_golden_bytes() {
    let mut one = Seal::new(cluster(), RUN, Some(&counted()));
    let mut two = Seal::new(cluster(), OTHER, Some(&counted()));
    let mut near = Channel::default();
    let mut far = Channel::default();
    let mut scratch = Vec::new();
    let now = Timestamp::ZERO;
    let hello = one.stream_frame(&mut near, Tag::Sync, b"body").expect("stream is ready to send");
    assert_eq!(hex(&hello), format!("{FROM_RUN}000000000000000042dd0f24e2800ed04e26e47e8f1ded3185f696a032"));
    two.open_stream(now, &mut far, &hello, &mut scratch).expect("opens");
    let answer = two.stream_frame(&mut far, Tag::Sync, b"body").expect("stream is ready to send");
    assert_eq!(hex(&answer), format!("{FROM_OTHER}0000000000000000276bebf679d090e588f7720efbc503b1589fbb3f1c"));
    let more = two.stream_frame(&mut far, Tag::Sync, b"body").expect("stream is ready to send");
    assert_eq!(hex(&more), format!("{FROM_OTHER}01000000000000009c90781bac479b4cc2cab86e70b6aec48b108b83b8"));
    one.open_stream(now, &mut near, &answer, &mut scratch).expect("opens");
    let next = one.stream_frame(&mut near, Tag::Sync, b"body").expect("stream is ready to send");
    assert_eq!(hex(&next), format!("{FROM_RUN}010000000000000047d2f0ab2578fe883f585dad4a82bf5d6d1a1b6cca"));
}

#[test]
fn digest_key_is_derived_from_the_first_secret() {
    let secrets = Secrets::new([*b"0123456789abcdef0123456789abcdef", [7; 32]]).expect("two secrets");
    let expected = DigestKey::from_bytes(*b"\x9e\x42\x5b\xa6\xe9\xdf\xca\x1a\x0f\x89\x6d\x75\x7b\x93\x29\x48");
    assert_eq!(secrets.digest_key(), Some(expected));
    assert_eq!(secrets.at_stage(Sealing::Preferred).digest_key(), Some(expected));
    assert_eq!(secrets.at_stage(Sealing::Prepared).digest_key(), None);
}
