//! Tests of a few engines that need optimisation. The others are in `tests/engine/` of the library.

mod extreme_values;
mod isolation;
mod joins;
mod reports;
mod settings;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use peerlimit::{
    bucket::{Quota, Timestamp},
    crdt::{Count, Delta, Epoch, KeyRecord, RunCell, RunId, Version},
    gossip::{
        wire::{NodeName, RecordBatch, SyncMessage, Tag, encode_frame},
        *,
    },
};
use peerlimit_testkit::net::*;
