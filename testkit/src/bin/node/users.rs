//! The commands for many users, each of which has used a different part of its quota.

use std::{
    cmp::Ordering,
    mem,
    num::NonZeroUsize,
    sync::{Mutex, PoisonError},
};

use peerlimit::Limiter;
use tokio::task::yield_now;

/// The gossip task shares the thread, and gets a turn after this many keys.
const KEYS_PER_TURN: usize = 256;
/// The permits that a reservation takes in addition to the user's cost.
const ESTIMATE: u64 = 500;

/// The keys whose reservations are open.
static RESERVED: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(Debug)]
pub(crate) enum Command {
    Fill { first: usize, end: usize, step: NonZeroUsize },
    Reserve { first: usize, end: usize, step: NonZeroUsize },
    Audit { end: usize },
}

impl Command {
    pub(crate) fn parse(word: &str, numbers: &[&str]) -> Result<Self, String> {
        let numbers: Option<Vec<usize>> = numbers.iter().map(|number| number.parse().ok()).collect();
        let command = match (word, numbers.as_deref()) {
            ("fill", Some(&[first, end, step])) => NonZeroUsize::new(step).map(|step| Self::Fill { first, end, step }),
            ("reserve", Some(&[first, end, step])) => {
                NonZeroUsize::new(step).map(|step| Self::Reserve { first, end, step })
            }
            ("audit", Some(&[end])) => Some(Self::Audit { end }),
            _ => None,
        };
        command.ok_or_else(|| {
            "usage: fill or reserve FIRST END STEP, or audit END, with whole numbers and a positive STEP".into()
        })
    }

    /// Returns the line to print.
    pub(crate) async fn run(self, limiter: &Limiter) -> String {
        match self {
            Self::Fill { first, end, step } => {
                let mut refused = 0;
                for_users((first..end).step_by(step.get()), |key, cost| {
                    refused += u64::from(!limiter.check_n(key, cost).allowed);
                })
                .await;
                format!("fill refused={refused}")
            }
            Self::Reserve { first, end, step } => {
                let (mut refused, mut reserved) = (0, Vec::new());
                for_users((first..end).step_by(step.get()), |key, cost| {
                    if limiter.check_n(key, cost + ESTIMATE).allowed {
                        reserved.push(key.to_owned());
                    } else {
                        refused += 1;
                    }
                })
                .await;
                RESERVED.lock().unwrap_or_else(PoisonError::into_inner).extend(reserved);
                format!("reserve refused={refused}")
            }
            Self::Audit { end } => {
                let (mut fewer, mut more) = (0_u64, 0_u64);
                for_users(0..end, |key, cost| {
                    let state = limiter.peek(key);
                    match (state.limit - state.remaining).cmp(&cost) {
                        Ordering::Less => fewer += 1,
                        Ordering::Equal => {}
                        Ordering::Greater => more += 1,
                    }
                })
                .await;
                format!("audit fewer={fewer} more={more}")
            }
        }
    }
}

/// Settles all open reservations at the users' costs, as a service does when it finishes its last requests.
pub(crate) fn settle_all(limiter: &Limiter) {
    for key in mem::take(&mut *RESERVED.lock().unwrap_or_else(PoisonError::into_inner)) {
        limiter.refund(key, ESTIMATE);
    }
}

/// Calls `visit` with the key and the cost of each user.
async fn for_users(users: impl Iterator<Item = usize>, mut visit: impl FnMut(&str, u64)) {
    for (done, user) in users.enumerate() {
        visit(&format!("user{user}"), 1 + user as u64 % 97);
        if done % KEYS_PER_TURN == 0 {
            yield_now().await;
        }
    }
}
