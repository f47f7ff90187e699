//! Tests that digests are the same on every member, on every platform and in every version.

use super::*;

fn hex(digest: Digest) -> String {
    digest.to_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The expected values come from an independent implementation of SipHash-1-3-128.
#[test]
fn keyed_digests_are_the_same_in_every_release() {
    let pinned: [(&str, &[u8], &str); 8] = [
        ("default", b"", "94130a97de14c6128901a1c8c66c94a4"),
        ("default", b"\0", "8767fade432de7c2779e6c0cab33488f"),
        ("default", b"12345678", "42158d84375a15c5af2274f85ddb834b"),
        ("default", b"user-42", "faccb15bd98ce000032c89f4d69f433d"),
        ("login", b"user-42", "5c541cdcfe4f0605d2dcabc902db8365"),
        ("", b"", "19d2ca83eaf66993c62591847186b27b"),
        ("\u{fc}n\u{ef}", "schl\u{fc}ssel".as_bytes(), "69a42b7af9617b03d9bb93f27a8fe344"),
        ("default", &[b'a'; 1 << 20], "7f4ff87b5ec0b6983db31c13b68d2517"),
    ];
    for (scope, key, expected) in pinned {
        assert_eq!(
            hex(DigestKey::PUBLIC.of_scope(scope).digest(key)),
            expected,
            "{scope:?}, a key of {} bytes",
            key.len()
        );
    }
}

/// The expected values come from independent implementations of `SipHash` (which derives the secret) and XXH3. The key
/// lengths are chosen to exercise XXH3's different code paths.
#[test]
fn xxh3_digests_are_the_same_in_every_release() {
    let pinned: [(&str, &[u8], &str); 12] = [
        ("default", b"", "a1323e4f784b5817833588d5272479c3"),
        ("default", b"\0", "8e66dae4f667db3deac33a631c0b4301"),
        ("default", b"abc", "4f57720369703ce44d9e676c9c0e8486"),
        ("default", b"12345678", "a0d6471aec6159da700eb6805a869a07"),
        ("default", b"user-42", "6e2008d7e595164dea92e558c5cecaad"),
        ("login", b"user-42", "bbfd233a141dee2d30ab1fb1172a1e78"),
        ("", b"", "93e5830d50c94eccaf3b6f7bb4d0c003"),
        ("\u{fc}n\u{ef}", "schl\u{fc}ssel".as_bytes(), "1f821aa25b8aac73386e0138373b2e35"),
        ("default", b"0123456789abcdef0", "e08a29b297c1adddff2b6467e05a589d"),
        ("default", &[b'x'; 129], "f4df17d25aff037901959a9c3940fca5"),
        ("default", &[b'y'; 300], "c0518070acb30d1eff476fbdd3da733f"),
        ("default", &[b'a'; 1 << 20], "40b6f9d9fdf39cb43f133d4f966a02b9"),
    ];
    for (scope, key, expected) in pinned {
        assert_eq!(hex(DigestKey::PUBLIC.hasher(scope).digest(key)), expected, "{scope:?}, {} bytes", key.len());
    }
}

#[test]
fn scope_ids_never_change() {
    let pinned = [
        ("", 0xbcfc_7b1c_dbcd_f32f),
        ("default", 0xbd94_af97_1f46_f753),
        ("login", 0x6dd0_df7e_d669_1ce8),
        ("pro-tier", 0x333d_b48f_d190_7518),
        ("\u{fc}n\u{ef}", 0xb7f3_53ef_d21b_5c22),
    ];
    for (name, expected) in pinned {
        assert_eq!(ScopeId::of(name), ScopeId::from_raw(expected), "{name:?}");
    }
}

#[test]
fn equal_keys_of_two_scopes_have_different_digests() {
    let one = DigestKey::PUBLIC.hasher("one");
    let two = DigestKey::PUBLIC.hasher("two");
    for number in 0..1_000_u64 {
        let a = one.digest(&number.to_le_bytes());
        let b = two.digest(&number.to_le_bytes());
        assert!(a.word() != b.word() && a.other_word() != b.other_word());
    }
}

#[test]
fn debug_output_shows_no_secret() {
    let key = DigestKey::PUBLIC;
    assert_eq!(format!("{key:?} {:?} {:?}", key.hasher("one"), salt()), "DigestKey KeyHasher Salt");
}

/// Uses patterns that an attacker might try to cause collisions: evenly spaced digests, equal low bits, equal halves.
#[test]
fn salted_hash_spreads_hostile_digests_evenly() {
    const SLOTS: usize = 1 << 9;
    let patterns: [fn(u64) -> Digest; 5] = [
        |number| Digest::from_words(number, 0),
        |number| Digest::from_words(0, number << 48),
        |number| Digest::from_words(number << 20, 7),
        |number| Digest::from_words(number, number),
        |number| Digest::from_words(number.wrapping_mul(0x1_0000_0001), !number),
    ];
    for seed in 0..200 {
        let salt = Salt::new([seed, 77]);
        for (pattern, digest) in patterns.iter().enumerate() {
            let mut load = [0; SLOTS];
            (0..SLOTS as u64 * 4).for_each(|number| load[salt.hash(digest(number)) as usize % SLOTS] += 1);
            // On average, a slot of the hash table gets 4 keys. With random digests, the probability that any slot gets
            // 22 keys or more is below one in a million.
            let most = load.iter().max().copied().unwrap_or_default();
            assert!(most < 22, "seed {seed}, pattern {pattern}: {most} keys in one slot");
        }
    }
}

proptest! {
    #![proptest_config(config(256))]

    #[test]
    fn digest_bytes_round_trip(bytes in any::<[u8; 16]>()) {
        let digest = Digest::from_bytes(bytes);
        prop_assert_eq!(digest.to_bytes(), bytes);
        prop_assert_eq!(digest.word().to_le_bytes(), &bytes[..8]);
        prop_assert_eq!(digest.other_word().to_le_bytes(), &bytes[8..]);
    }

    #[test]
    fn different_keys_have_different_digests(a in prop::collection::vec(any::<u8>(), 0..40), b in prop::collection::vec(any::<u8>(), 0..40)) {
        let (key, hasher) = (DigestKey::PUBLIC, DigestKey::PUBLIC.hasher("default"));
        prop_assert_eq!(a == b, hasher.digest(&a) == hasher.digest(&b));
        prop_assert_eq!(a == b, key.digest(&a) == key.digest(&b));
    }
}
