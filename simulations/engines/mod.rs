//! One or a few engines that a test drives by hand, with floods, random input or minutes of virtual time.
//!
//! An engine is the state machine of a node's gossip. Its quick tests are in `tests/engine/` of the library.

mod allocations;
mod discovery;
mod extreme_values;
mod forgotten_runs;
mod fuzz;
mod isolation;
mod joins;
mod networks;
mod non_members;
mod problems;
mod reports;
mod settings;
mod silent_owners;
mod starts;
mod sweeps;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use peerlimit::{
    bucket::{Quota, Timestamp},
    crdt::{Count, Delta, Epoch, KeyRecord, RunCell, RunId, Version},
    gossip::{
        wire::{ClusterId, NodeName, RecordBatch, SyncMessage, Tag, encode_frame},
        *,
    },
};
use peerlimit_testkit::net::*;
