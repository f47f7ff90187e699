//! The charges and refunds that are under way, so that `close` can wait for them.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::rate_limiter::Op;

use super::tasks::log;

/// The unfinished charges and refunds of one limiter.
#[derive(Debug, Default)]
pub(crate) struct Corrections {
    /// These calls need the node, so they must end before it leaves.
    pub(crate) at_members: Arc<OpenCalls>,
    pub(crate) in_store: Arc<OpenCalls>,
}

#[derive(Debug, Default)]
pub(crate) struct OpenCalls {
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    next_number: u64,
    /// Each entry belongs to a live [`UnderWay`].
    by_number: BTreeMap<u64, Call>,
}

#[derive(Debug)]
struct Call {
    scope: &'static str,
    op: Op,
    permits: u64,
}

/// Delays `close` until it is dropped.
pub(crate) struct UnderWay {
    calls: Arc<OpenCalls>,
    number: u64,
}

/// The calls that had begun at some time. Waiting for later calls too would never end in a busy service.
pub(super) struct Begun<'a> {
    calls: &'a OpenCalls,
    below: u64,
}

impl OpenCalls {
    pub(crate) fn begin(self: &Arc<Self>, scope: &'static str, op: Op, permits: u64) -> UnderWay {
        let mut state = self.state.lock();
        let number = state.next_number;
        state.next_number += 1;
        state.by_number.insert(number, Call { scope, op, permits });
        UnderWay { calls: Arc::clone(self), number }
    }

    /// Returns the calls that are under way now, if there are any.
    pub(super) fn begun(&self) -> Option<Begun<'_>> {
        let state = self.state.lock();
        (!state.by_number.is_empty()).then(|| Begun { calls: self, below: state.next_number })
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.calls.state.lock().by_number.remove(&self.number);
        self.calls.ended.notify_waiters();
    }
}

impl Begun<'_> {
    pub(super) async fn ended(&self) {
        loop {
            let ended = self.calls.ended.notified();
            if self.calls.state.lock().by_number.keys().next().is_none_or(|oldest| *oldest >= self.below) {
                return;
            }
            ended.await;
        }
    }

    /// Logs the calls that have not ended. They go on, but delay no further `close`.
    pub(super) fn give_up(self) {
        let mut open: Vec<Call> = Vec::new();
        let mut state = self.calls.state.lock();
        while let Some(oldest) = state.by_number.first_entry().filter(|oldest| *oldest.key() < self.below) {
            open.push(oldest.remove());
        }
        drop(state);
        self.calls.ended.notify_waiters();
        while let Some(&Call { scope, .. }) = open.first() {
            let calls: Vec<_> = open.extract_if(.., |call| call.scope == scope).collect();
            let sum =
                |op| calls.iter().filter(|call| call.op == op).map(|call| call.permits).fold(0, u64::saturating_add);
            log!(
                warn,
                scope,
                calls = calls.len(),
                unrefunded_permits = sum(Op::Refund),
                uncharged_permits = sum(Op::Charge),
                "charges or refunds did not finish in time; closing without them; counts may be wrong by these permits"
            );
        }
    }
}
