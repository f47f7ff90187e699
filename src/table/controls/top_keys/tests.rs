use super::*;

fn digest(key: u64) -> Digest {
    crate::crdt::DigestKey::PUBLIC.hasher("").digest(&key.to_le_bytes())
}

fn note(top: &mut TopKeys, key: u64, cost: u64, passed: bool) {
    top.note(digest(key), &key.to_le_bytes(), cost, passed);
}

#[test]
fn counts_are_exact_while_the_list_has_room_for_all_keys() {
    let mut top = TopKeys::default();
    top.restart(3);
    note(&mut top, 1, 5, true);
    note(&mut top, 2, 1, true);
    note(&mut top, 2, 7, false);
    note(&mut top, 3, 0, true);
    let entry = |key: u64, asked, admitted| TopKey { key: key.to_le_bytes().to_vec(), asked, admitted, uncertain: 0 };
    assert_eq!(top.list(9), [entry(2, 8, 1), entry(1, 5, 5)]);
    assert_eq!(top.list(1), [entry(2, 8, 1)]);
    top.restart(0);
    note(&mut top, 1, 5, true);
    assert!(top.list(9).is_empty());
}

#[test]
#[ignore = "a flood"]
fn busiest_keys_are_listed_after_a_flood_of_other_keys() {
    let mut top = TopKeys::default();
    top.restart(20);
    // Three busy keys each make a tenth of all requests. A hundred thousand other keys make one request each.
    for other in 0..100_000 {
        note(&mut top, 1_000 + other, 1, true);
        if other % 7 == 0 {
            (1..=3).for_each(|heavy| note(&mut top, heavy, 1, true));
        }
    }
    let listed = top.list(3);
    for heavy in 1..=3_u64 {
        let entry = listed.iter().find(|entry| entry.key == heavy.to_le_bytes()).unwrap();
        assert!((entry.asked - entry.uncertain..=entry.asked).contains(&14_286), "{entry:?}");
    }
    assert_eq!((top.by_digest.len(), top.by_asked.len()), (20, 20));
}

#[test]
fn long_key_is_truncated() {
    let mut top = TopKeys::default();
    top.restart(1);
    top.note(digest(1), &[b'k'; 10_000], 1, true);
    assert_eq!(top.list(1)[0].key, [b'k'; 256]);
}
