//! Tests of a few engines that need optimisation. The others are unit tests, in `src/gossip/tests/`.

mod extreme_values;
mod isolation;
mod joins;
#[path = "../../src/gossip/tests/net.rs"]
#[allow(dead_code, reason = "the unit tests use the other helpers")]
mod net;
mod reports;
mod settings;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use net::*;
use peerlimit::{
    bucket::{Decision, Quota, Timestamp},
    crdt::{Cell, Count, Delta, Digest, Epoch, KeyRecord, RunCell, RunId, ScopedDigest, Version},
    gossip::{
        wire::{ClusterId, DeltaWriter, NodeName, RecordBatch, SyncMessage, Tag, encode_frame},
        *,
    },
    table::{ScopeSpec, Table, TableOptions},
};
