//! Tests of a few engines in virtual time and without sockets. The simulator tests whole clusters.
//!
//! Unit tests are not optimised, so a test that takes seconds belongs in `tests/simulation/engines/`.

mod agreement;
mod discovery;
mod exact;
mod handover;
mod hostile;
mod in_flight;
mod interop;
mod lifecycle;
mod net;
mod networks;
mod non_members;
mod plans;
mod sealed;
mod streams;
mod timers;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    wire::{ClusterId, DeltaWriter, NodeName, RecordBatch, SyncMessage, Tag, encode_frame},
    *,
};
use crate::{
    bucket::{Decision, Quota, Timestamp},
    crdt::{Cell, Count, Delta, Digest, Epoch, KeyRecord, RunCell, RunId, ScopedDigest, Version},
    table::{Charge, ScopeSpec, Table, TableOptions},
};
use net::*;
