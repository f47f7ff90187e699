//! Runs the discoverers for as long as the node runs.

use std::{collections::BTreeSet, error::Error, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::discovery::{DynDiscoverer, why_unreachable};

use super::{handle::Status, tasks::catch_panic};

/// Timeout for one call to a discoverer. Long enough that a `DnsDiscoverer` always hits its own timeout first.
const ROUND_TIMEOUT: Duration = Duration::from_secs(70);

/// Polls each discoverer, pausing for `interval` between calls. Whenever one answers, sends the combined addresses of
/// all discoverers to the channel. A discoverer that fails or hangs is retried, and does not delay the others. Returns
/// when the receiver is dropped.
///
/// An empty list is held back until all discoverers have answered, because it makes a starting node stop waiting for
/// peers.
pub(super) async fn find(
    discoverers: Vec<Box<dyn DynDiscoverer>>,
    interval: Duration,
    found: mpsc::Sender<Vec<SocketAddr>>,
    shared: Arc<Status>,
) {
    if discoverers.is_empty() {
        // An error means that the receiver was dropped.
        let _no_receiver = found.send(Vec::new()).await;
        return;
    }
    let mut known: Vec<Option<Vec<SocketAddr>>> = vec![None; discoverers.len()];
    let (answers, mut answered) = mpsc::channel(discoverers.len());
    // Dropping the set aborts its tasks, so they end together with this function.
    let mut asking = JoinSet::new();
    for (index, discoverer) in discoverers.into_iter().enumerate() {
        asking.spawn(ask(index, discoverer, interval, answers.clone(), Arc::clone(&shared)));
    }
    loop {
        let answer = tokio::select! {
            answer = answered.recv() => answer,
            () = found.closed() => return,
        };
        // `recv` never returns `None`, because this function holds a sender.
        let Some((discoverer, addrs)) = answer else { return };
        known[discoverer] = Some(addrs);
        let all = known.iter().flatten().flatten().copied().filter(|addr| why_unreachable(*addr).is_none());
        let all: BTreeSet<SocketAddr> = all.collect();
        let is_complete = known.iter().all(Option::is_some);
        if (is_complete || !all.is_empty()) && found.send(all.into_iter().collect()).await.is_err() {
            return;
        }
    }
}

/// Returns the text of an error and of its cause.
fn with_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

/// Calls one discoverer regularly, until the receiver is dropped. Sends each answer with the discoverer's `index`.
async fn ask(
    index: usize,
    discoverer: Box<dyn DynDiscoverer>,
    interval: Duration,
    answers: mpsc::Sender<(usize, Vec<SocketAddr>)>,
    shared: Arc<Status>,
) {
    let mut was_failing = false;
    loop {
        let outcome = match catch_panic(timeout(ROUND_TIMEOUT, async { discoverer.discover_dyn().await })).await {
            Ok(Ok(Ok(addrs))) => Ok(addrs),
            Ok(Ok(Err(error))) => Err(with_cause(&error)),
            Ok(Err(_)) => Err(format!("no answer within {ROUND_TIMEOUT:?}")),
            Err(panic) => {
                shared.count_panic();
                Err(format!("panicked: {panic}"))
            }
        };
        let is_failing = outcome.is_err();
        match outcome {
            Ok(addrs) => {
                if was_failing {
                    tracing::info!("discovery works again");
                }
                if answers.send((index, addrs)).await.is_err() {
                    return;
                }
            }
            Err(error) if was_failing => tracing::debug!(error, "discovery still failing"),
            Err(error) => tracing::warn!(error, "discovery failed; retrying"),
        }
        was_failing = is_failing;
        sleep(interval).await;
    }
}
