//! The commands for many users, each of which has used a different part of its quota.

use std::{cmp::Ordering, num::NonZeroUsize};

use peerlimit::Limiter;
use tokio::task::yield_now;

/// The gossip task shares the thread, and gets a turn after this many keys.
const KEYS_PER_TURN: usize = 256;

#[derive(Debug)]
pub(crate) enum Command {
    Fill { first: usize, end: usize, step: NonZeroUsize },
    Audit { end: usize },
}

impl Command {
    pub(crate) fn parse(word: &str, numbers: &[&str]) -> Result<Self, String> {
        let numbers: Option<Vec<usize>> = numbers.iter().map(|number| number.parse().ok()).collect();
        let command = match (word, numbers.as_deref()) {
            ("fill", Some(&[first, end, step])) => NonZeroUsize::new(step).map(|step| Self::Fill { first, end, step }),
            ("audit", Some(&[end])) => Some(Self::Audit { end }),
            _ => None,
        };
        command.ok_or_else(|| "usage: fill FIRST END STEP or audit END, with whole numbers and a positive STEP".into())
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

/// Calls `visit` with the key and the cost of each user.
async fn for_users(users: impl Iterator<Item = usize>, mut visit: impl FnMut(&str, u64)) {
    for (done, user) in users.enumerate() {
        visit(&format!("user{user}"), 1 + user as u64 % 97);
        if done % KEYS_PER_TURN == 0 {
            yield_now().await;
        }
    }
}
