//! Tests of the replica log with fixed examples.

use super::*;

fn counts() -> impl Strategy<Value = Count> {
    let permits = prop_oneof![0..4_u64, any::<u64>(), Just(u64::MAX)];
    (0..4_u32, permits).prop_map(|(epoch, permits)| Count { epoch: Epoch::from_raw(epoch), permits })
}

proptest! {
    #![proptest_config(config(512))]

    #[test]
    fn merge_is_idempotent_commutative_and_associative(a in counts(), b in counts(), c in counts()) {
        prop_assert_eq!(a.merge(a), a);
        prop_assert_eq!(a.merge(b), b.merge(a));
        prop_assert_eq!(a.merge(b).merge(c), a.merge(b.merge(c)));
        prop_assert!(a.merge(b) >= a && a.merge(b) >= b);
        if a.epoch > b.epoch {
            prop_assert_eq!(a.merge(b), a);
        }
    }
}

#[test]
fn publishing_raises_the_count_and_the_version() {
    let mut log = log(1);
    assert_eq!(log.publish(key(1), 3, at(1)), delta(1, 0, 3, 1));
    assert_eq!(log.publish(key(2), 1, at(1)), delta(2, 0, 1, 2));
    assert_eq!(log.publish(key(1), 4, at(2)), delta(1, 3, 7, 3));
    assert_eq!((log.cells(), log.own_version()), (2, version(3)));
    check(&log, (0..4).map(key));
}

#[test]
fn only_anti_entropy_closes_a_gap_below_a_doubtful_delta() {
    let mut log = log(1);
    log.require_exchange(run(2), version(2));
    log.cover(run(2), version(1), version(2), at(1));
    assert!(!log.cover(run(2), version(0), version(1), at(1)));
    assert_eq!(log.version_of(run(2)), Version::NONE);
    // This peer's level lacks the doubtful delta, so a later one has to bring it.
    log.fill(run(2), Version::NONE, version(1), None);
    assert_eq!(log.version_of(run(2)), version(1));
    log.fill(run(2), version(1), version(2), None);
    assert!(log.cover(run(2), version(2), version(3), at(2)));
    assert_eq!(log.version_of(run(2)), version(3));
}

#[test]
fn known_permits_are_not_counted_again() {
    let mut log = log(1);
    let new_permits = |recent, missed, secs| Some(NewPermits { recent, missed, gap: Duration::from_secs(secs) });
    // The first delta from this peer raises its count from 100 to 103. The first 100 may be old, so only 3 are new.
    let first = log.apply_delta(run(2), &delta(1, 100, 103, 9), at(1));
    assert_eq!(first, Some(NewPermits { recent: 3, ..NewPermits::default() }));
    assert_eq!(log.apply_delta(run(2), &delta(1, 103, 105, 10), at(2)), new_permits(2, 0, 1));
    // The delta from 105 to 110 is missing.
    assert_eq!(log.apply_delta(run(2), &delta(1, 110, 112, 12), at(7)), new_permits(2, 5, 5));
    // The missing delta arrives late, and then a second time. The last delta also arrives a second time.
    for late in [delta(1, 105, 110, 11), delta(1, 105, 110, 11), delta(1, 110, 112, 12)] {
        assert_eq!(log.apply_delta(run(2), &late, at(8)), Some(NewPermits::default()));
    }
    // The record reports 120 permits, but the deltas so far reported only 112. So this node has missed 8 permits.
    let cell = cell(2, 120, 15, 0);
    assert_eq!(log.apply_record(key(1), &cell, at(9)), new_permits(0, 8, 2));
    check(&log, [key(1)]);
}

#[test]
fn first_record_from_an_unknown_peer_reports_no_new_permits() {
    let mut log = log(1);
    let update = cell(2, 120, 15, 30);
    assert_eq!(log.apply_record(key(1), &update, at(100)), Some(NewPermits::default()));
    // The cell keeps its age.
    assert_eq!(log.cells_of(key(1)).next().map(|cell| cell.published_at), Some(at(70)));
    assert!(
        matches!(log.apply_delta(run(2), &delta(1, 120, 121, 16), at(101)), Some(new_permits) if new_permits.charge(Duration::MAX) == 1)
    );
    check(&log, [key(1)]);
}

#[test]
fn missed_permits_older_than_the_refill_time_are_not_charged() {
    let new_permits = NewPermits { recent: 3, missed: 10, gap: Duration::from_secs(5) };
    assert_eq!(new_permits.charge(Duration::MAX), 13);
    assert_eq!(new_permits.charge(Duration::from_secs(5)), 13);
    assert_eq!(new_permits.charge(Duration::from_nanos(4_999_999_999)), 3);
    assert_eq!(NewPermits { recent: u64::MAX, missed: 5, gap: Duration::ZERO }.charge(Duration::MAX), u64::MAX);
    assert_eq!(NewPermits::default().charge(Duration::MAX), 0);
}

#[test]
fn peers_cannot_update_the_cells_of_this_node() {
    let mut log = log(1);
    log.publish(key(1), 3, at(1));
    assert_eq!(log.apply_delta(run(1), &delta(1, 0, u64::MAX, 9), at(2)), None);
    assert_eq!(log.apply_delta(run(1), &delta(2, 0, 9, 9), at(2)), None);
    let forged = cell(1, u64::MAX, 9, 0);
    assert_eq!(log.apply_record(key(1), &forged, at(2)), None);
    assert_eq!((log.cells(), log.own_version()), (1, version(1)));
    assert_eq!(log.publish(key(1), 1, at(3)), delta(1, 3, 4, 2));
    check(&log, (0..4).map(key));
}

#[test]
fn update_with_the_version_of_another_cell_is_rejected() {
    let mut log = log(1);
    let _new_permits = log.apply_delta(run(2), &delta(1, 0, 3, 5), at(1));
    let _new_permits = log.apply_delta(run(2), &delta(2, 0, 3, 6), at(1));
    let _new_permits = log.apply_delta(run(3), &delta(4, 0, 3, 5), at(1));
    let before = [1, 2, 3, 4].map(|number| log.cells_of(key(number)).collect::<Vec<_>>());
    // The peer already used version 5 for key 1. Updates that reuse it for another key, known or not, are forged and
    // must be rejected.
    for forged in [delta(3, 0, 1, 5), delta(4, 0, 1, 5), delta(2, 3, 9, 5)] {
        assert_eq!(log.apply_delta(run(2), &forged, at(2)), None, "{forged:?}");
    }
    let forged = cell(2, 99, 5, 0);
    assert_eq!(log.apply_record(key(2), &forged, at(2)), None);
    assert_eq!([1, 2, 3, 4].map(|number| log.cells_of(key(number)).collect::<Vec<_>>()), before);
    check(&log, (0..6).map(key));
}

#[test]
fn counts_saturate_instead_of_overflowing() {
    let mut ours = log(1);
    ours.publish(key(1), u64::MAX - 1, at(1));
    assert_eq!(ours.publish(key(1), 5, at(1)), delta(1, u64::MAX - 1, u64::MAX, 2));
    assert_eq!(ours.publish(key(1), u64::MAX, at(1)), delta(1, u64::MAX, u64::MAX, 3));
    let mut theirs = log(2);
    let _new_permits = theirs.apply_delta(run(1), &delta(1, 0, 1, 1), at(1));
    let Some(new_permits) = theirs.apply_delta(run(1), &delta(1, u64::MAX, u64::MAX, 3), at(2)) else {
        panic!("the delta was rejected");
    };
    assert_eq!((new_permits.recent, new_permits.missed), (0, u64::MAX - 1));
    // A delta that decreases the count must not cause a panic.
    assert!(
        matches!(theirs.apply_delta(run(1), &delta(2, 9, 3, 4), at(2)), Some(new_permits) if new_permits.recent == 0)
    );
    check(&theirs, (0..4).map(key));
}

#[test]
fn peers_accept_a_permit_count_that_restarts_at_0() {
    let mut ours = log(1);
    let mut theirs = log(2);
    let update = ours.publish(key(1), 1_000, at(1));
    let _new_permits = theirs.apply_delta(run(1), &update, at(1));
    let swept = ours.sweep(at(700), 100);
    assert_eq!((swept.dropped, ours.cells()), (1, 0));
    let again = ours.publish(key(1), 3, at(701));
    assert!(again.epoch > update.epoch);
    assert_eq!((again.from, again.to), (0, 3));
    let Some(new_permits) = theirs.apply_delta(run(1), &again, at(701)) else { panic!("the delta was rejected") };
    assert_eq!(new_permits.charge(Duration::ZERO), 3);
    // A late delta of the former epoch adds no permits.
    let late = Delta { from: 1_000, to: 2_000, version: version(9), ..update };
    assert_eq!(theirs.apply_delta(run(1), &late, at(702)), Some(NewPermits::default()));
    // New cells of other keys begin in the new epoch too. Existing cells keep their epoch.
    assert_eq!(ours.publish(key(2), 1, at(703)).epoch, again.epoch);
    check(&theirs, (0..4).map(key));
    check(&ours, (0..4).map(key));
}

#[test]
fn missed_permits_of_a_new_epoch_are_detected() {
    let mut theirs = log(2);
    let _new_permits = theirs.apply_delta(run(1), &delta(1, 0, 1_000, 1), at(1));
    let fresh = Delta { epoch: Epoch::from_raw(5), ..delta(1, 10, 12, 8) };
    let Some(new_permits) = theirs.apply_delta(run(1), &fresh, at(2)) else { panic!("the delta was rejected") };
    assert_eq!((new_permits.recent, new_permits.missed), (2, 10));
}

#[test]
fn cell_created_after_the_last_sync_is_charged_in_full() {
    let mut log = log(1);
    log.cover(run(2), version(0), version(3), at(10));
    let missed = |missed, secs| NewPermits { recent: 2, missed, gap: Duration::from_secs(secs) };
    assert_eq!(log.apply_delta(run(2), &delta(1, 5, 7, 9), at(14)), Some(missed(5, 4)));
    // The log drops its copy of the peer's cell. The peer keeps counting, and its next delta raises the count from 9 to
    // 11. This node may have charged the first 9 permits already, so only the other 2 count as new.
    assert_eq!(log.sweep(at(1_000), 100).dropped, 1);
    let again = delta(1, 9, 11, 12);
    assert_eq!(log.apply_delta(run(2), &again, at(1_001)), Some(NewPermits { recent: 2, ..NewPermits::default() }));
    // The log has dropped only cells of epoch 0, so a cell of epoch 1 must be new. All of its 7 permits are new.
    let later = Delta { epoch: Epoch::from_raw(1), ..delta(2, 5, 7, 13) };
    assert_eq!(log.apply_delta(run(2), &later, at(1_010)), Some(missed(5, 1_000)));
}

#[test]
fn count_of_an_expired_cell_restarts_at_0() {
    let mut log = log(1);
    let first = log.publish(key(1), 5, at(1));
    let soon = log.publish(key(1), 5, at(600));
    assert_eq!((soon.epoch, soon.from, soon.to), (first.epoch, 5, 10));
    let late = log.publish(key(1), 5, at(1_200));
    assert!(late.epoch > first.epoch);
    assert_eq!((late.from, late.to, log.cells()), (0, 5, 1));
    check(&log, [key(1)]);
}

/// Returns the log of node 1, with ten cells from each of the nodes 1, 2 and 3. Each node published one cell per
/// second, starting at second 1.
fn aged() -> ReplicaLog {
    let mut log = ReplicaLog::new(run(1), NO_LIMITS, Duration::from_secs(100), salt());
    for number in 1..=10 {
        log.publish(key(number), 1, at(number));
        let _new_permits = log.apply_delta(run(2), &delta(number, 0, 1, number), at(number));
        let _new_permits = log.apply_delta(run(3), &delta(number + 100, 0, 1, number), at(number));
    }
    for id in [2, 3] {
        log.cover(run(id), version(0), version(10), at(10));
    }
    log
}

#[test]
fn sweep_drops_the_cells_that_had_expired_at_the_horizon() {
    let mut log = aged();
    // A member that was last in sync at second 20 may still need all cells.
    log.set_horizon(at(20));
    assert_eq!(log.sweep(at(200), usize::MAX >> 1).dropped, 0);
    log.set_horizon(at(105));
    let swept = log.sweep(at(200), usize::MAX >> 1);
    // The first five cells of each run had expired by then.
    assert_eq!((swept.dropped, swept.more), (15, false));
    assert_eq!(log.cells(), 15);
    assert!(log.cells_of(key(1)).next().is_none() && log.cells_of(key(105)).next().is_none());
    assert_eq!(log.cells_of(key(6)).count(), 2);
    check(&log, (0..200).map(key));
    // The log still remembers that it received the dropped cells. Otherwise, this node would request them again.
    assert_eq!(log.version_of(run(2)), version(10));
    // Four seconds later, four more cells per run have expired.
    log.set_horizon(at(200));
    assert_eq!(log.sweep(at(109), usize::MAX >> 1).dropped, 3 * 4);
    check(&log, (0..200).map(key));
}

#[test]
fn refilled_cells_go_although_a_member_is_absent() {
    let mut log = aged();
    log.set_horizon(at(20));
    assert_eq!(log.sweep_refilled(at(200), usize::MAX >> 1, |digest| digest != key(2)).dropped, 28);
    assert_eq!((log.cells(), log.all_dropped().count()), (2, 0));
    assert!(!log.has_baseline(key(1), run(2), Epoch::default()));
    check(&log, (0..200).map(key));
}

#[test]
fn cell_that_is_removed_for_a_peers_gap_is_not_new_again() {
    let mut log = log(1);
    let late = Delta { epoch: Epoch::from_raw(1), ..delta(1, 0, 5, 1) };
    log.apply_delta(run(2), &late, at(1));
    log.cover(run(2), version(0), version(1), at(1));
    log.note_dropped(Dropped { run: run(2), epoch: Epoch::default(), version: version(2) });
    assert!(!log.has_baseline(key(1), run(2), late.epoch));
}

#[test]
fn expired_cells_are_dropped_once_all_members_are_in_sync() {
    let mut log = log(1);
    for ended in 2..50 {
        log.apply_delta(run(ended), &delta(1, 0, 5, 1), at(100));
    }
    let later = at(100).saturating_add(TTL);
    log.set_horizon(at(101));
    assert_eq!(log.sweep(later, 1_000).dropped, 0);
    log.set_horizon(later);
    assert_eq!(log.sweep(later, 1_000).dropped, 48, "the bucket is not full, but it holds the count");
    log.forget_runs(later, 0, |_| false);
    assert_eq!((log.cells(), log.runs()), (0, 1));
}

#[test]
fn cell_that_a_member_may_lack_continues_after_it_expires() {
    let mut log = log(1);
    log.set_horizon(at(1));
    log.publish(key(1), 5, at(2));
    assert_eq!(log.publish(key(1), 1, at(5_000)), delta(1, 5, 6, 2));
}

#[test]
fn unacknowledged_cell_continues_although_this_node_is_in_sync() {
    let mut log = log(1);
    log.set_acknowledged(Version::NONE);
    log.publish(key(1), 5, at(2));
    assert_eq!(log.publish(key(1), 1, at(5_000)), delta(1, 5, 6, 2));
}

#[test]
fn full_log_drops_the_oldest_cells_of_any_run() {
    let mut log = ReplicaLog::new(run(1), LogLimits { max_cells: 20, ..NO_LIMITS }, TTL, salt());
    for number in 0..100 {
        if number % 3 == 0 {
            log.publish(key(number), 2, at(number));
        } else {
            let applied = log.apply_delta(run(1 + number % 3), &delta(number, 7, 9, number), at(number));
            assert_eq!(applied, Some(NewPermits { recent: 2, ..NewPermits::default() }));
        }
    }
    let held: Vec<u64> = (0..100).filter(|number| log.cells_of(key(*number)).len() != 0).collect();
    assert_eq!(held, Vec::from_iter(80..100));
    assert_eq!(log.dropped_version(run(2)), version(79));
    check(&log, (0..100).map(key));
}

/// A log of this size drops up to four cells at once.
const FOUR_DROPS: LogLimits = LogLimits { max_cells: 1_024, ..NO_LIMITS };

#[test]
fn full_log_drops_only_cells_of_the_same_age_together() {
    for (old, dropped) in [(1, 1), (3, 3), (10, 4)] {
        let mut log = ReplicaLog::new(run(1), FOUR_DROPS, TTL, salt());
        for number in 1..=1_025 {
            // The highest epoch is not that of the last dropped cell.
            let delta =
                Delta { epoch: Epoch::from_raw(if number == 1 { 7 } else { 2 }), ..delta(number, 0, 1, number) };
            assert!(log.apply_delta(run(2), &delta, at(if number <= old { 1 } else { 2 })).is_some());
        }
        assert!((1..=1_025).filter(|number| log.cells_of(key(*number)).len() == 0).eq(1..=dropped));
        assert_eq!((log.drops(), log.dropped_version(run(2))), (dropped, version(dropped)));
        assert_eq!(log.dropped(run(2)), Some(Epoch::from_raw(7)));
        check(&log, (1..=1_025).map(key));
    }
}

#[test]
fn own_cells_dropped_together_restart_in_a_later_epoch() {
    let mut log = ReplicaLog::new(run(1), FOUR_DROPS, TTL, salt());
    log.publish(key(1), 1, at(1));
    log.renew_epoch();
    let before = log.publish(key(2), 5, at(1));
    for number in 3..=1_025 {
        log.publish(key(number), 1, at(1));
    }
    let after = log.publish(key(2), 1, at(1));
    assert_eq!((log.drops(), after.from, after.epoch), (4, 0, before.epoch.next()));
    check(&log, (1..=1_025).map(key));
}

#[test]
fn ended_runs_never_take_the_room_of_new_ones() {
    let mut log = ReplicaLog::new(run(1), LogLimits { max_runs: 1_000, ..NO_LIMITS }, TTL, salt());
    for id in 2..2_000 {
        let applied = log.apply_delta(run(id), &delta(id, 0, 2, 1), Timestamp::from_millis(id));
        assert_eq!(applied.map(|new| new.recent), Some(2), "run {id}");
        log.forget_runs(at(2), 0, |alive| alive == run(id));
    }
    assert_eq!(log.runs(), ReplicaLog::MAX_ENDED_RUNS + 2);
    assert!(log.has_cells_of(run(1_998)) && !log.has_cells_of(run(2)));
    check(&log, (0..2_000).map(key));
}

#[test]
fn runs_that_ended_last_stay_whenever_they_started() {
    let mut log = log(1);
    for id in 2..20 {
        log.apply_delta(run(id), &delta(id, 0, 2, 1), at(id));
        // Run 2 has the oldest update, and outlives all others.
        log.note_in_sync(run(id), Version::NONE, at(if id == 2 { 30 } else { id }));
    }
    assert_eq!(log.forget_runs(at(30), 3, |_| false), [], "runs with cells stay");
    let expired = at(30).saturating_add(TTL);
    log.sweep(expired, 1_000);
    assert_eq!(log.forget_runs(expired, 3, |_| false).len(), 15);
    assert_eq!(log.versions().map(|(id, _)| id).collect::<Vec<_>>(), [1, 2, 18, 19].map(run));
}

#[test]
fn run_that_has_just_ended_stays_without_cells() {
    let mut log = log(1);
    // A newcomer gets only the version, because its host has dropped the cells.
    log.fill(run(2), version(0), version(9), Some(Epoch::default()));
    log.note_in_sync(run(2), version(9), at(30));
    assert_eq!(log.forget_runs(at(31), 0, |_| false), []);
    assert_eq!(log.forget_runs(at(30).saturating_add(TTL), 0, |_| false), [run(2)]);
}

#[test]
fn cell_is_no_baseline_once_a_level_has_overtaken_it() {
    let mut log = log(1);
    log.apply_delta(run(2), &delta(1, 0, 5, 1), at(1));
    log.cover(run(2), version(0), version(1), at(1));
    // A peer's level includes the update from 5 to 50, whose cell the peer has dropped.
    log.note_dropped(Dropped { run: run(2), epoch: Epoch::default(), version: version(2) });
    let applied = log.apply_delta(run(2), &delta(1, 50, 51, 3), at(2));
    assert_eq!(applied.map(|new| new.charge(Duration::MAX)), Some(1));
}

#[test]
fn sweep_continues_where_its_last_step_ended() {
    for budget in 1..20 {
        let mut log = aged();
        let mut calls = 0;
        let mut dropped = 0;
        loop {
            let swept = log.sweep(at(109), budget);
            assert!(swept.dropped <= budget);
            check(&log, (0..200).map(key));
            dropped += swept.dropped;
            calls += 1;
            assert!(calls < 100, "a sweep with a budget of {budget} never ends");
            if !swept.more {
                break;
            }
        }
        assert_eq!(dropped, 3 * 9, "with a budget of {budget}");
    }
}

#[test]
fn sweep_works_while_the_log_changes() {
    let mut log = aged();
    assert!(log.sweep(at(200), 3).more);
    // Update key 3 in the middle of the sweep, just after the sweep has visited it.
    log.publish(key(3), 1, at(200));
    let mut rounds = 0;
    while log.sweep(at(200), 3).more {
        // This may remove the run that the sweep's cursor points to. The sweep must still finish.
        log.forget_runs(at(500), 0, |_| false);
        rounds += 1;
        assert!(rounds < 100, "the sweep never ends");
    }
    while log.sweep(at(200), 3).more {}
    assert_eq!((log.cells_of(key(3)).count(), log.cells()), (1, 1));
    check(&log, (0..200).map(key));
}

#[test]
fn published_cell_survives_the_next_sweep() {
    let mut log = aged();
    log.publish(key(1), 1, at(100));
    let _new_permits = log.apply_delta(run(2), &delta(1, 1, 2, 11), at(100));
    log.sweep(at(150), 1_000);
    assert_eq!((log.cells(), log.cells_of(key(1)).count()), (2, 2));
    check(&log, (0..200).map(key));
}

#[test]
fn run_without_cells_is_forgotten() {
    let mut log = aged();
    log.forget_runs(at(500), 0, |_| false);
    assert_eq!(log.versions().count(), 3, "runs with cells stay");
    log.sweep(at(500), 1_000);
    assert_eq!(log.cells(), 0);
    log.forget_runs(at(500), 0, |id| id == run(3));
    assert_eq!(log.versions().map(|(id, _)| id).collect::<Vec<_>>(), [run(1), run(3)]);
    assert_eq!(log.version_of(run(2)), Version::NONE);
    log.forget_runs(at(500), 0, |_| false);
    assert_eq!(log.versions().map(|(id, _)| id).collect::<Vec<_>>(), [run(1)]);
    // The log never forgets its own run, so the next version is 11, not 1.
    assert_eq!(log.publish(key(1), 1, at(501)).version, version(11));
}

#[test]
fn new_senders_are_ignored_once_max_runs_is_reached() {
    let mut log = ReplicaLog::new(run(1), LogLimits { max_runs: 4, ..NO_LIMITS }, TTL, salt());
    for id in 2..20 {
        let applied = log.apply_delta(run(id), &delta(1, 0, 2, 1), at(1));
        // A full log cannot detect duplicates from a new sender, so it ignores the sender to avoid charging twice.
        let expected = if log.versions().any(|(known, _)| known == run(id)) { 2 } else { 0 };
        assert!(matches!(applied, Some(new_permits) if new_permits.recent == expected), "{applied:?}");
        log.cover(run(id), version(0), version(1), at(1));
        log.cover(run(id + 100), version(0), version(1), at(1));
        log.note_in_sync(run(id + 200), Version::NONE, at(1));
        assert!(log.versions().count() <= 4);
    }
    check(&log, (0..20).map(key));
    assert!(!log.has_gap(run(19)) && !log.has_cells_of(run(19)));
}

#[test]
fn full_log_replaces_the_oldest_cell_of_this_node() {
    let mut log = ReplicaLog::new(run(1), LogLimits { max_cells: 5, ..NO_LIMITS }, TTL, salt());
    let mut peer = ReplicaLog::new(run(2), NO_LIMITS, TTL, salt());
    for number in 0..100 {
        let delta = log.publish(key(number), 3, at(1));
        assert!(log.cells() <= 5);
        let _new_permits = peer.apply_delta(run(1), &delta, at(1));
        peer.cover(run(1), version(number), version(number + 1), at(1));
    }
    check(&log, (0..100).map(key));
    // This node has evicted its cell of key 0, so the count restarts from 0. The peer still stores the old count, 3.
    // The peer must charge the 2 new permits, although the new count is lower than the old one.
    let delta = log.publish(key(0), 2, at(1));
    assert_eq!((delta.from, delta.to), (0, 2));
    assert_eq!(peer.apply_delta(run(1), &delta, at(1)), Some(NewPermits { recent: 2, ..NewPermits::default() }));
    check(&log, (0..100).map(key));
}

#[test]
fn only_permits_that_are_certainly_new_are_charged() {
    let mut log = log(1);
    let origin = run(2);
    // This node syncs with a peer that has dropped some cells. Then a delta raises an unknown key's count from 40 to
    // 42. Only 2 permits count as new, because the first 40 may belong to a dropped cell.
    log.fill(origin, version(0), version(100), Some(Epoch::default()));
    log.note_in_sync(origin, version(100), at(10));
    let applied = log.apply_delta(origin, &delta(7, 40, 42, 101), at(11));
    assert_eq!(applied, Some(NewPermits { recent: 2, ..NewPermits::default() }));
}

#[test]
fn cell_without_a_version_is_rejected() {
    let mut log = log(1);
    assert_eq!(log.apply_delta(run(2), &delta(1, 0, 1, 0), at(1)), None);
    assert_eq!(log.cells(), 0);
}
