//! Tests that `VersionIndex` behaves like a sorted map.

use super::*;
use crate::crdt::version_index::VersionIndex;

#[derive(Clone, Debug)]
enum Step {
    /// Inserts evenly spaced versions, in ascending or descending order.
    Row { from: u64, count: u64, stride: u64, up: bool },
    /// Removes the versions at the indices `(from..from + count).step_by(every)`.
    Remove { from: usize, count: usize, every: usize },
    /// Removes up to this many of the lowest versions.
    RemoveOldest(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let from = prop_oneof![4 => 1..2_000_u64, 1 => any::<u64>().prop_map(|from| from.max(1))];
    let stride = prop_oneof![4 => 1..4_u64, 1 => 1..1_u64 << 40];
    let row = (from, 0..300_u64, stride, any::<bool>());
    let row = row.prop_map(|(from, count, stride, up)| Step::Row { from, count, stride, up });
    let remove = (0..2_000_usize, 0..600_usize, 1..5_usize);
    let remove = remove.prop_map(|(from, count, every)| Step::Remove { from, count, every });
    prop::collection::vec(prop_oneof![3 => row, 2 => remove, 1 => (0..200_usize).prop_map(Step::RemoveOldest)], 0..20)
}

fn agree(order: &VersionIndex, model: &BTreeMap<u64, u32>) -> Result<(), TestCaseError> {
    prop_assert_eq!((order.len(), order.is_empty()), (model.len(), model.is_empty()));
    prop_assert!(order.newest().eq(model.values().rev().copied()));
    prop_assert!(order.oldest().eq(model.values().copied()));
    let near = model.keys().flat_map(|at| [at.saturating_sub(1), *at, at.saturating_add(1)]);
    for at in near.chain([0, 1, 1_000, u64::MAX]) {
        let plain = |(at, cell): (&u64, &u32)| (version(*at), *cell);
        prop_assert_eq!(order.get(version(at)), model.get(&at).copied());
        prop_assert_eq!(order.first_from(version(at)), model.range(at..).next().map(plain));
        prop_assert_eq!(order.last_below(version(at)), model.range(..at).next_back().map(plain));
    }
    Ok(())
}

proptest! {
    #![proptest_config(config(256))]

    #[test]
    #[ignore = "takes seconds"]
    fn version_index_behaves_like_a_sorted_map(steps in steps()) {
        let (mut order, mut model) = (VersionIndex::default(), BTreeMap::new());
        let mut cell = 0;
        for step in steps {
            match step {
                Step::Row { from, count, stride, up } => for nth in 0..count {
                    let by = stride.saturating_mul(nth);
                    let at = if up { from.saturating_add(by) } else { from.saturating_sub(by).max(1) };
                    if let std::collections::btree_map::Entry::Vacant(vacant) = model.entry(at) {
                        vacant.insert(cell);
                        order.insert(version(at), cell);
                        cell += 1;
                    }
                },
                Step::Remove { from, count, every } => {
                    let gone: Vec<u64> = model.keys().copied().skip(from).take(count).step_by(every).collect();
                    for at in gone {
                        prop_assert_eq!(order.remove(version(at)), model.remove(&at));
                        prop_assert_eq!(order.remove(version(at)), None);
                    }
                }
                Step::RemoveOldest(count) => {
                    order.remove_oldest(count);
                    model = model.into_iter().skip(count).collect();
                }
            }
            agree(&order, &model)?;
        }
    }
}

#[test]
fn oldest_versions_are_removed_across_blocks() {
    for count in [0, 1, 63, 64, 65, 128, 199, 200, usize::MAX] {
        let entries = (1..=200_u32).map(|cell| (u64::from(cell), cell));
        let mut order = VersionIndex::default();
        entries.clone().for_each(|(at, cell)| order.insert(version(at), cell));
        order.remove_oldest(count);
        agree(&order, &entries.skip(count).collect()).unwrap();
        assert!(order.blocks.values().all(|block| !block.is_empty()), "removing {count} leaves an empty block");
    }
}

/// Builds an index from the given versions, and returns `(number of blocks, number of versions)`.
fn blocks_of(versions: impl Iterator<Item = u64>) -> (usize, usize) {
    let mut order = VersionIndex::default();
    versions.for_each(|at| order.insert(version(at), 0));
    (order.blocks.len(), order.len())
}

#[test]
fn consecutive_versions_are_stored_in_few_blocks() {
    // Try three insertion orders: ascending, descending, and both ends before the middle.
    assert_eq!(blocks_of(1..=6_400), (100, 6_400));
    let (blocks, len) = blocks_of((1..=6_400).rev());
    assert!(blocks <= 110, "{len} versions take up {blocks} blocks");
    let (blocks, len) = blocks_of((1..=640).chain(9_361..=10_000).chain((641..=9_360).rev()));
    assert!(blocks <= 180, "{len} versions take up {blocks} blocks");
    // Interleave two descending sequences, as when two peers send the same run's cells at once.
    let (blocks, len) = blocks_of((1..=3_200).rev().flat_map(|at| [at, at + 3_200]));
    assert!(blocks <= 120, "{len} versions take up {blocks} blocks");
}

#[test]
fn large_gaps_between_versions_waste_little_memory() {
    let capacity = |order: &VersionIndex| order.blocks.values().map(Vec::capacity).sum::<usize>();
    let mut order = VersionIndex::default();
    (1..=64).for_each(|at| order.insert(version(at), 0));
    (1..=1_000).rev().for_each(|at| order.insert(version(at << 32), 0));
    assert!(capacity(&order) <= 2 * order.len(), "capacity {} for {} versions", capacity(&order), order.len());
}

#[test]
fn blocks_in_use_stay_more_than_half_full() {
    let mut order = VersionIndex::default();
    let mut at_version: Vec<u64> = (1..=10_000).collect();
    at_version.iter().for_each(|at| order.insert(version(*at), 0));
    let mut cell = 0;
    for next in 10_001..110_000 {
        cell = (cell * 1_103_515_245 + 12_345) % (1 << 31);
        let index = (cell >> 8) % at_version.len();
        assert!(order.remove(version(at_version[index])).is_some());
        at_version[index] = next;
        order.insert(version(next), 0);
    }
    let blocks = order.blocks.len();
    assert!(10_000 > 38 * blocks, "10,000 versions take up {blocks} blocks");
}
