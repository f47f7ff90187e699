//! The locks, atomics and lock-free values that the table is built from. They know nothing of buckets.

mod filter;
mod shared_words;
mod striped;
// The loom models in the folder `models` use loom's locks and atomics instead.
#[cfg_attr(peerlimit_models, path = "../../../models/src/sync.rs")]
pub(super) mod sync;

pub(super) use filter::Filter;
pub(super) use shared_words::SharedWords;
#[cfg(test)]
pub(crate) use shared_words::interrupts;
pub(super) use striped::StripedLock;
pub use striped::{Striped, StripedArc};
