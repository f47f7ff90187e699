//! The owner's side with late, repeated and forged datagrams.

use std::collections::BTreeSet;

use super::*;
use crate::{
    crdt::Digest,
    gossip::wire::{Claim, Inventory},
};

const VIEW: u64 = 7;
const ONE: RunId = RunId::from_raw(1);
const OTHER: RunId = RunId::from_raw(2);

fn registry() -> Registry {
    let mut registry = Registry::default();
    registry.set_holders(&BTreeSet::from([ONE, OTHER]));
    registry
}

/// Returns a datagram with one claim under a limit of 1.
fn claim(number: u64, key: u64, held: u32, wanted: u32) -> Claims {
    let claims = vec![(Digest::from_words(key, 0), Claim { held, wanted, limit: 1, waits: false })];
    Claims { number, base: number.saturating_sub(10), claims, inventory: None }
}

fn send(registry: &mut Registry, sender: RunId, claims: &Claims) -> Handled {
    registry.handle_claims(Timestamp::ZERO, sender, claims, VIEW, |_| true)
}

fn granted(slots: u32) -> Handled {
    Handled::Answer(vec![Some(slots)])
}

#[test]
fn repeated_datagram_is_applied_once() {
    let mut registry = registry();
    assert_eq!(send(&mut registry, ONE, &claim(1, 1, 0, 1)), granted(1));
    assert_eq!(send(&mut registry, ONE, &claim(2, 1, 0, 0)), granted(0));
    assert_eq!(send(&mut registry, ONE, &claim(1, 1, 0, 1)), granted(1));
    assert_eq!(registry.len(), 0);
}

#[test]
fn late_release_does_not_free_a_later_slot() {
    let mut registry = registry();
    assert_eq!(send(&mut registry, ONE, &claim(2, 1, 0, 1)), granted(1));
    send(&mut registry, ONE, &claim(1, 1, 0, 0));
    assert_eq!(send(&mut registry, OTHER, &claim(1, 1, 0, 1)), granted(0));
}

#[test]
fn inventory_frees_omitted_slots_only_under_the_same_view() {
    let mut registry = registry();
    send(&mut registry, ONE, &claim(1, 1, 1, 0));
    for (number, view, entries) in [(2, VIEW + 1, 2), (3, VIEW, 1)] {
        let inventory = Some(Inventory { since: number, round: 0, view });
        send(&mut registry, ONE, &Claims { inventory, ..claim(number, 2, 1, 0) });
        assert_eq!(registry.len(), entries);
    }
}

#[test]
fn forged_number_does_not_block_a_holder_for_long() {
    let mut registry = registry();
    send(&mut registry, ONE, &claim(u64::MAX, 1, u32::MAX, u32::MAX));
    assert!((0..100).any(|_| send(&mut registry, ONE, &claim(5, 1, 0, 1)) == Handled::Reset));
    assert_eq!(send(&mut registry, ONE, &claim(5, 1, 0, 1)), granted(1));
}

#[test]
#[ignore = "takes seconds"]
fn full_registry_declines_new_keys_and_stops_growing() {
    let mut registry = registry();
    let mut numbers = 1..;
    let mut fill = |registry: &mut Registry, keys: std::ops::Range<usize>| {
        let claims = keys.flat_map(|key| claim(0, key as u64, 1, 0).claims).collect();
        send(registry, ONE, &Claims { claims, ..claim(numbers.next().expect("numbers are left"), 0, 0, 0) });
    };
    fill(&mut registry, 0..Registry::MAX_GRANTING);
    assert!(!registry.is_short);
    assert_eq!(send(&mut registry, OTHER, &claim(1, u64::MAX, 0, 1)), Handled::Answer(vec![None]));
    assert!(registry.is_short);
    fill(&mut registry, Registry::MAX_GRANTING..Registry::MAX + 10);
    assert_eq!(registry.len(), Registry::MAX);
}

#[test]
fn no_slot_is_kept_for_a_member_whose_limit_is_reached() {
    let mut registry = registry();
    let under = |limit, held, number| {
        let claims = vec![(Digest::from_words(1, 0), Claim { held, wanted: 1, limit, waits: true })];
        Claims { claims, ..claim(number, 1, 0, 0) }
    };
    assert_eq!(send(&mut registry, ONE, &under(2, 0, 1)), granted(1));
    assert_eq!(send(&mut registry, OTHER, &under(1, 0, 1)), granted(0));
    assert_eq!(send(&mut registry, ONE, &under(2, 1, 2)), granted(1));
}
