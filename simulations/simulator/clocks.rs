//! Clocks that jump or stop, and processes that are stopped for a while.

use peerlimit::Quota;
use peerlimit_testkit::sim::{
    play, play_long,
    scenario::{Load, Outcome, Scenario, Spread, Step},
};

use crate::simulator::promises::{BELOW, membership_is_complete, no_wrong_refusals};

fn no_wrong_refusals_and_one_cluster(outcome: &mut Outcome) {
    no_wrong_refusals(outcome);
    membership_is_complete(outcome);
}

#[test]
fn process_stopped_for_a_minute_causes_no_wrong_refusals() {
    let scenario = Scenario {
        check: no_wrong_refusals_and_one_cluster,
        ..Scenario::new("process_stopped_for_a_minute_causes_no_wrong_refusals", 5, 110)
    }
    .load(Load::even("key", BELOW, 2, 110))
    .at(20.0, Step::Freeze(1))
    .at(80.0, Step::Thaw(1));
    play_long(&scenario);
}

#[test]
fn briefly_stopped_process_causes_no_wrong_refusals() {
    let mut scenario = Scenario {
        check: no_wrong_refusals_and_one_cluster,
        ..Scenario::new("briefly_stopped_process_causes_no_wrong_refusals", 5, 40)
    }
    .load(Load::even("key", BELOW, 2, 40));
    for stop in 0..6 {
        let at = 10.0 + 4.0 * f64::from(stop);
        scenario = scenario.at(at, Step::Freeze(1)).at(at + 1.3, Step::Thaw(1));
    }
    play(&scenario);
}

#[test]
fn resumed_process_admits_at_most_one_extra_burst() {
    let scenario = Scenario {
        check: |outcome| {
            membership_is_complete(outcome);
            // The resumed node starts with a full bucket, because it does not know what the other nodes admitted.
            let excess = outcome.tally().excess;
            assert!(excess <= 1.2, "seed {}: quota exceeded by {excess} times the burst", outcome.seed);
        },
        ..Scenario::new("resumed_process_admits_at_most_one_extra_burst", 5, 60)
    }
    .load(Load::even("key", 400.0, 2, 60))
    .at(10.0, Step::Freeze(1))
    .at(40.0, Step::Thaw(1));
    play_long(&scenario);
}

#[test]
fn resumed_process_learns_which_permits_were_spent() {
    let scenario = Scenario {
        quota: Quota::per_hour(10),
        check: |outcome| {
            assert_eq!(outcome.tally().admitted, 10, "seed {}", outcome.seed);
        },
        ..Scenario::new("resumed_process_learns_which_permits_were_spent", 5, 110)
    }
    .load(Load::exactly("key", 3, 5.0).spread(Spread::Node(1)))
    .at(20.0, Step::Freeze(1))
    .load(Load::exactly("key", 4, 50.0).spread(Spread::Node(2)))
    .at(80.0, Step::Thaw(1))
    .load(Load::exactly("key", 20, 90.0).spread(Spread::Node(1)));
    play_long(&scenario);
}

#[test]
fn clock_jump_causes_no_wrong_refusals() {
    let scenario = Scenario {
        check: no_wrong_refusals_and_one_cluster,
        ..Scenario::new("clock_jump_causes_no_wrong_refusals", 5, 60)
    }
    .load(Load::even("key", BELOW, 2, 60))
    .at(20.0, Step::ClockJumps(1, 3600));
    play_long(&scenario);
}

#[test]
fn clock_jump_admits_at_most_one_extra_burst() {
    let scenario = Scenario {
        check: |outcome| {
            membership_is_complete(outcome);
            let excess = outcome.tally().excess;
            assert!(excess <= 1.2, "seed {}: quota exceeded by {excess} times the burst", outcome.seed);
        },
        ..Scenario::new("clock_jump_admits_at_most_one_extra_burst", 5, 60)
    }
    .load(Load::even("key", 400.0, 2, 60))
    .at(20.0, Step::ClockJumps(1, 3600));
    play_long(&scenario);
}

/// When the system's monotonic clock jumps back, a real node pauses its own clock (see `node::clock`). This test
/// simulates that pause.
#[test]
fn clock_set_back_briefly_causes_no_wrong_refusals() {
    let scenario = Scenario {
        check: no_wrong_refusals_and_one_cluster,
        ..Scenario::new("clock_set_back_briefly_causes_no_wrong_refusals", 5, 60)
    }
    .load(Load::even("key", 15.0, 2, 60))
    .at(20.0, Step::ClockStops(1))
    .at(21.6, Step::ClockResumes(1));
    play_long(&scenario);
}
