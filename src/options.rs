//! Values for optional settings, such as a clock for tests or the behaviour in a network partition.
//!
//! | Type | Pass it to |
//! |---|---|
//! | [`Clock`], [`ManualClock`] | [`Limiter::local_with_clock`](crate::Limiter::local_with_clock) |
//! | [`Wait`] | [`Limiter::until_ready_n`](crate::Limiter::until_ready_n) |
//! | [`PartitionPolicy`] | [`Builder::on_partition`](crate::Builder::on_partition) |
//! | [`Preset`] | [`Builder::preset`](crate::Builder::preset) |
//! | [`Summing`] | [`Builder::summing`](crate::Builder::summing) |
//! | [`OnBadSnapshot`] | [`Builder::on_bad_snapshot`](crate::Builder::on_bad_snapshot) |
//! | [`Sealing`] | [`Secrets::at_stage`](crate::Secrets::at_stage) |
//!
//! Each type can also be imported from the crate's root, as in `use peerlimit::ManualClock`.

#[doc(alias = "FakeRelativeClock")]
pub use crate::node::ManualClock;
pub use crate::{
    gossip::{PartitionPolicy, Preset, Sealing, Summing},
    limiter::Wait,
    node::Clock,
    snapshot::OnBadSnapshot,
};
