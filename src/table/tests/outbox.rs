//! Tests of the outbox, which holds the unpublished permits of keys without a bucket.

use super::{super::outbox::Outbox, *};

#[test]
fn new_keys_do_not_delay_older_keys_in_the_outbox() {
    let (_, spec) = table_of(1, true, Quota::per_second(1));
    let scope = spec.index();
    let at = Timestamp::from_millis;
    let outbox = Outbox::new(1);
    let most = 1 << 12;
    (0..2 * most).for_each(|key| outbox.add(scope, digest(&spec, key), 1, at(key)));
    assert_eq!(outbox.permits(), most, "a full outbox must drop new keys");
    let mut waiting: Vec<u64> = (0..most).collect();
    for round in 0..16 {
        for unpublished in outbox.take(512, at(10_000)) {
            if let Some(found) = waiting.iter().position(|key| digest(&spec, *key) == unpublished.digest) {
                assert_eq!(unpublished.age, Duration::from_millis(10_000 - waiting.swap_remove(found)));
            }
        }
        (0..512).for_each(|key| outbox.add(scope, digest(&spec, 10_000 + round * 512 + key), 1, at(10_000)));
    }
    assert_eq!(waiting, Vec::<u64>::new());
    assert_eq!(outbox.take(usize::MAX, at(10_000)).len() as u64, most);
    outbox.add(scope, digest(&spec, 0), u64::MAX, at(1_000));
    outbox.add(scope, digest(&spec, 0), 1, at(1_000));
    assert_eq!(outbox.permits(), 2 * Quota::MAX_BURST);
}
