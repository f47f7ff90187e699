//! What a node reports about itself: counters, lasting faults, and the rare paths that it has taken.

mod overload;
mod problem;
mod rare_paths;
mod stats;

pub use overload::Overload;
pub use problem::{Problem, ProblemKind};
pub use rare_paths::RarePath;
pub use stats::{Drops, Evictions, ExactStatus, Stats};
