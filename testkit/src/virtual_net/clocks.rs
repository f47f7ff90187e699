//! Nodes on hosts with wrong wall clocks, and the time by which a node chooses its windows.

use std::time::Duration;

use peerlimit::{Limiter, Quota, Secrets, Window};
use tokio::time::sleep;

use crate::wait_async::eventually;

use super::{DATE, DELIVERY_TIME, Network, Process};

/// The error of a clock that shows a time in the first minutes of 1970 when a network begins, in milliseconds.
pub const IN_1970: i64 = 100_000 - DATE.as_millis() as i64;

const SECOND: Duration = Duration::from_secs(1);

/// A node and its process.
#[derive(Clone, Debug)]
pub struct Machine {
    pub node: Limiter,
    pub process: Process,
}

impl Network {
    /// Starts a node whose wall clock is `error` milliseconds ahead, and waits until it has the counts of its `peers`.
    pub async fn join(&self, peers: &[Machine], error: i64) -> Machine {
        let process = self.process();
        process.set_clock_error(error);
        let peers: Vec<_> = peers.iter().map(|peer| peer.process.addr()).collect();
        let builder = Limiter::builder(Quota::per_second(100)).secret(Secrets::new([[7; 32]]).expect("a valid secret"));
        let node = process.start(builder.discover(peers)).await;
        node.wait_for_counts().await;
        Machine { node, process }
    }

    /// Starts a node for each error of a wall clock, one after the other, and waits until all know each other.
    pub async fn machines(&self, errors: &[i64]) -> Vec<Machine> {
        let mut machines = Vec::new();
        for error in errors {
            machines.push(self.join(&machines, *error).await);
        }
        eventually("all nodes are members", || machines.iter().all(|of| of.node.members().len() == errors.len())).await;
        sleep(DELIVERY_TIME).await;
        machines
    }

    /// Returns by how many milliseconds the time that a node's callers see is ahead. The node then counts in windows.
    ///
    /// A node continues its window if its clock is set back, so such a step shows only after up to a second.
    pub fn time_error(&self, node: &Limiter) -> i64 {
        let usage = node.scope("time", Quota::per_calendar(1, Window::Second)).usage("");
        let time = usage.window.expect("a calendar window").end - usage.reset_after;
        let millis = |error: Duration| error.as_millis() as i64;
        time.duration_since(self.date()).map_or_else(|behind| -millis(behind.duration()), millis)
    }

    /// Returns whether a node chooses its windows by the true time, apart from the round trips of an exchange.
    pub fn has_true_time(&self, node: &Limiter) -> bool {
        let longest_delay = *self.state().delay_millis.end();
        self.time_error(node).unsigned_abs() <= 4 * longest_delay + 1
    }

    /// Waits until all these nodes [have the true time](Self::has_true_time), and returns how long that took.
    /// It takes at least a second.
    pub async fn until_true_time(&self, machines: &[Machine]) -> Duration {
        let have_true_time = || machines.iter().all(|of| self.has_true_time(&of.node));
        sleep(SECOND).await;
        SECOND + eventually("all nodes have the true time", have_true_time).await
    }
}
