//! Tests that `Arena` behaves like a map.

use super::*;
use crate::crdt::arena::Arena;

#[derive(Clone, Debug)]
enum Step {
    /// Inserts this many values.
    Insert(usize),
    /// Skips `from` values, and then removes every second one of the next `count` values.
    Remove { from: usize, count: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let insert = (0..1_500_usize).prop_map(Step::Insert);
    let remove = (0..3_000_usize, 0..1_500_usize).prop_map(|(from, count)| Step::Remove { from, count });
    prop::collection::vec(prop_oneof![insert, remove], 0..12)
}

proptest! {
    #![proptest_config(config(64))]

    #[test]
    #[ignore = "takes seconds"]
    fn arena_values_keep_their_index(steps in steps()) {
        let (mut arena, mut model) = (Arena::default(), BTreeMap::new());
        let (mut next, mut most) = (0_u64, 0);
        for step in steps {
            match step {
                Step::Insert(count) => for _ in 0..count {
                    let at = arena.insert(next).expect("the arena has room for a few thousand values");
                    prop_assert_eq!(model.insert(at, next), None, "number {} is already in use", at);
                    next += 1;
                },
                Step::Remove { from, count } => {
                    let gone: Vec<u32> = model.keys().copied().skip(from).take(count).step_by(2).collect();
                    for at in gone {
                        prop_assert_eq!(arena.remove(at), model.remove(&at));
                        prop_assert_eq!(arena.remove(at), None);
                    }
                }
            }
            most = most.max(model.len());
            prop_assert_eq!(arena.len(), model.len());
            for at in 0..4_096 {
                prop_assert_eq!(arena.get(at), model.get(&at));
                prop_assert_eq!(arena.get_mut(at), model.get_mut(&at));
            }
            // The arena reuses free slots before it adds new ones.
            prop_assert!(model.keys().all(|at| (*at as usize) < most));
        }
        prop_assert_eq!(arena.get(u32::MAX), None);
    }
}
