//! A limit in a store gives the same answer by every way in, and the same as in memory. `peerlimit_testkit::ways`
//! describes the comparison.

use peerlimit_testkit::ways::{Play, Stores, assert_ways_agree};

use crate::{memcached, redis::support};

fn with_stores(test: impl FnOnce(Option<&Stores>)) {
    let (redis, memcached) = (support::start(), memcached::start());
    test(Some(&Stores::new(support::url(&redis), memcached.addr())));
}

#[test]
fn ways_agree_in_a_stored_scope() {
    with_stores(|stores| assert_ways_agree(Play::Stored, 150, stores));
}

#[test]
fn ways_agree_in_a_burst_in_a_stored_scope() {
    with_stores(|stores| assert_ways_agree(Play::StoredBurst, 100, stores));
}

#[test]
fn ways_agree_on_the_limiters_of_stores() {
    with_stores(|stores| assert_ways_agree(Play::Bare, 150, stores));
}
