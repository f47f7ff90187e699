//! A limit gives the same answer by every way in. `peerlimit_testkit::ways` describes the comparison.

use peerlimit_testkit::ways::{Play, assert_each_intended_difference_exists, assert_ways_agree};

#[test]
fn ways_agree_on_a_local_limiter() {
    assert_ways_agree(Play::Local, 120, None);
}

#[test]
fn ways_agree_on_a_node_that_a_file_has_started() {
    assert_ways_agree(Play::Started, 30, None);
}

#[test]
fn ways_agree_in_a_cluster() {
    assert_ways_agree(Play::Cluster, 8, None);
}

#[test]
fn ways_agree_in_a_burst() {
    assert_ways_agree(Play::Burst, 40, None);
}

#[test]
fn ways_agree_on_a_node_that_is_cut_off() {
    assert_ways_agree(Play::Outage, 100, None);
}

#[test]
#[ignore = "takes seconds of CPU time, so `.ci/slow-tests` runs it"]
fn each_intended_difference_exists() {
    assert_each_intended_difference_exists();
}
