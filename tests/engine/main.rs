//! Quick tests that drive a few engines, the state machines of the gossip, by hand and without sockets.
//!
//! These tests are not optimised. A flood, or minutes of virtual time, belong in `simulations/engines/`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a panic fails the test")]

mod agreement;
mod counts;
mod declines;
mod exact;
mod handover;
mod hostile;
mod in_flight;
mod interop;
mod lifecycle;
mod plans;
mod receipts;
mod refunds;
mod restarts;
mod sealed;
mod shares;
mod streams;
mod turns;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use peerlimit::{
    bucket::{Decision, Quota, Timestamp},
    crdt::{Count, Delta, Epoch, KeyRecord, RunCell, RunId, Version},
    gossip::{
        wire::{DeltaWriter, NodeName, RecordBatch, SyncMessage, Tag, encode_frame},
        *,
    },
    table::PeerUsage,
};
use peerlimit_testkit::net::*;
