//! The calls of scopes that are [stored in Redis](crate::Exact::stored_in). Each call brings its quota.

mod bucket;
mod log;
mod window;

use std::{
    fmt::{Display, Write as _},
    sync::Arc,
    time::Duration,
};

use ::redis::{Cmd, Value};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    bucket::Gcra,
    node::unguessable_u64,
    rate_limiter::Op,
    stores::{failover::breaker::Breaker, key},
};

use super::{
    Redis, RedisError,
    limiter::{Script, malformed},
    link::Request,
};

pub(crate) use window::apply_to_count;

/// One operation on a key of a scope.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) scope: &'a str,
    pub(crate) key: &'a [u8],
    pub(crate) op: Op,
    pub(crate) permits: u64,
    /// The quota, less the permits that a request must leave.
    pub(crate) gcra: Gcra,
    /// The least age of the permits that a refund returns to a sliding log.
    pub(crate) age: Option<Duration>,
    pub(crate) timeout: Duration,
    /// Whether the caller can do without an answer. Only such calls use the breaker: for the others, it would prolong
    /// a short pause, and spread the outage of one server to the keys of a whole cluster.
    pub(crate) has_fallback: bool,
}

/// The circuit breaker that all scopes on one connection share.
#[derive(Debug)]
pub(super) struct Circuit {
    /// Tells this connection from the others of the process.
    id: u64,
    /// The breaker, and the last error that it has counted.
    state: Mutex<(Breaker, Arc<RedisError>)>,
}

impl Circuit {
    /// Short, because limits are approximate while the breaker is open.
    const COOL_OFF: Duration = Duration::from_millis(500);

    pub(super) fn new(timeout: Duration) -> Self {
        let state = (Breaker::new(Self::COOL_OFF, timeout), Arc::new(RedisError::Timeout { after: timeout }));
        Self { id: unguessable_u64(), state: Mutex::new(state) }
    }
}

impl Redis {
    pub(crate) fn timeout(&self) -> Duration {
        self.link.timeout
    }

    /// Returns a number that stands for the connection and the prefix.
    pub(crate) fn key_space(&self) -> u64 {
        xxh3_64_with_seed(self.prefix.as_bytes(), self.circuit.id)
    }

    /// Returns the name of a call's state on the server. `kind` has no colon, and no other part has a brace.
    fn name_of(&self, call: &Call<'_>, kind: impl Display) -> String {
        let mut name = String::with_capacity(128);
        name.push_str(&self.prefix);
        name.push_str(":{");
        key::write(call.key, &mut name);
        let _infallible = write!(name, "}}:{kind}:");
        key::write(call.scope.as_bytes(), &mut name);
        name
    }

    /// Sends `cmd`, which runs `script` for the key `name`. `read` returns `None` for a malformed answer.
    async fn run<T>(
        &self,
        call: &Call<'_>,
        (script, name, cmd): (&Script, &str, Cmd),
        read: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<T, RedisError> {
        let Self { link, circuit, .. } = self;
        let ticket = call.has_fallback.then(|| {
            let (breaker, last) = &mut *circuit.state.lock();
            breaker.ask(link.clock.now()).0.ok_or_else(|| RedisError::Unavailable { cause: last.clone() })
        });
        let ticket = ticket.transpose()?;
        // The cluster client repeats a request that takes much longer than its timeout, and each copy would count.
        let timeout = if link.is_cluster() { call.timeout.min(link.timeout) } else { call.timeout };
        let request = Request { cmd, key: Some(name), script: Some(script), is_repeatable: call.op != Op::Refund };
        let answer = link.answer(request, timeout).await;
        let answer = answer.and_then(|answer| read(&answer).ok_or_else(|| malformed(&answer)));
        link.outages.note(&answer);
        if let Some(ticket) = ticket {
            let (breaker, last) = &mut *circuit.state.lock();
            match &answer {
                // An error in an answer delays no caller, and may concern a single key.
                Ok(_) | Err(RedisError::Server { .. }) => breaker.succeeded(ticket, link.clock.now()),
                Err(error) => {
                    *last = Arc::new(error.clone());
                    breaker.failed(ticket, link.clock.now(), unguessable_u64())
                }
            };
        }
        answer
    }
}
