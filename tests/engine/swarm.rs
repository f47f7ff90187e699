//! A few seeds of the swarm, which tests all features and faults together. `cargo sim swarm` runs many more.

#[test]
fn two_seeds_end_with_the_central_counts() {
    for seed in 1..3 {
        peerlimit_testkit::swarm::play(seed, false);
    }
}
