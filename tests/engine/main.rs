//! Tests of a few engines in virtual time and without sockets. The simulator tests whole clusters.
//!
//! These tests are not optimised, so a test that takes seconds belongs in `testkit/tests/simulation/engines/`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a panic fails the test")]

mod agreement;
mod counts;
mod declines;
mod discovery;
mod exact;
mod forgotten_runs;
mod handover;
mod hostile;
mod in_flight;
mod interop;
mod lifecycle;
mod networks;
mod non_members;
mod plans;
mod problems;
mod receipts;
mod refunds;
mod restarts;
mod sealed;
mod shares;
mod silent_owners;
mod starts;
mod streams;
mod swarm;
mod turns;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use peerlimit::{
    bucket::{Decision, Quota, Timestamp},
    crdt::{Count, Delta, Epoch, KeyRecord, RunCell, RunId, Version},
    gossip::{
        wire::{ClusterId, DeltaWriter, NodeName, RecordBatch, SyncMessage, Tag, encode_frame},
        *,
    },
    table::PeerUsage,
};
use peerlimit_testkit::net::*;
