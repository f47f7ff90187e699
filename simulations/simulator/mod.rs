//! Clusters of many engines in the simulator, which compares their counts with those of one central bucket.
//!
//! Use this folder for the gossip, and for scale. `peerlimit_testkit::sim` has the simulator.

mod accuracy;
mod bursts;
mod chaos;
mod churn;
mod clocks;
mod exact;
mod fixed_windows;
mod fleet;
mod in_flight;
mod joins;
mod late_owners;
mod long_quotas;
mod membership;
mod memory;
mod mostly_local;
mod neighbours;
mod own_limits;
mod partitions;
mod priorities;
mod promises;
mod refunds;
mod scale;
mod secrets;
mod sharing;
mod sliding_windows;
mod stalls;
mod summing;
mod swarm;
mod vouchers;
mod wan;
mod windows;
