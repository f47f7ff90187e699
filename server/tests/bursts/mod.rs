//! Concurrent calls on three instances, in virtual time.
//!
//! `scripted` has single situations, and `model` judges random bursts by the manual.

mod cluster;
mod draw;
mod judge;
mod model;
mod scripted;
