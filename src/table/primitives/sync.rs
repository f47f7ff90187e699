//! Locks and atomics of the table. The loom models in `models/` replace them with the types of loom.
//!
//! All modules of `table` import these types from here, except for statistics and for the state of rules and bans.

pub(crate) use std::sync::{OnceLock, atomic};

pub(crate) use crossbeam_utils::Backoff;
pub(crate) use parking_lot::{Mutex, MutexGuard, RwLock};
