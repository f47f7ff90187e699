//! The commands for an in-flight limit.

use std::{
    error::Error,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use peerlimit::{InFlight, Limiter, OnTimeout, Slot};
use tokio::{task::JoinSet, time::sleep};

use crate::emit;

const USAGE: &str = "usage: slots hold KEY LIMIT, slots release, or slots work KEYS LIMIT SECONDS, with KEYS <= 1000";
/// The time that one operation of `slots work` takes.
const OPERATION: Duration = Duration::from_millis(20);

/// The slots that the node holds between commands.
#[derive(Debug, Default)]
pub(crate) struct Slots(Vec<Slot>);

impl Slots {
    /// Executes a command. `words` follow the word `slots`.
    pub(crate) async fn run(&mut self, limiter: &Limiter, words: &str) -> Result<(), Box<dyn Error>> {
        let slots = limiter.in_flight("slots", 1).timeout(Duration::from_secs(1))?.on_timeout(OnTimeout::Refuse);
        let words: Vec<_> = words.split_whitespace().collect();
        let numbers: Vec<Option<u32>> = words.iter().map(|word| word.parse().ok()).collect();
        let answer = match (&words[..], &numbers[..]) {
            (["hold", key, _], [.., Some(limit)]) => match slots.with_limit(*limit).acquire(key).await {
                Ok(slot) => {
                    self.0.push(slot);
                    "held".to_owned()
                }
                Err(error) => format!("refused {}", error.as_str()),
            },
            (["release"], _) => format!("released {}", self.0.drain(..).count()),
            (["work", ..], [_, Some(keys @ ..=1_000), Some(limit), Some(seconds)]) => {
                let end = Instant::now() + Duration::from_secs((*seconds).into());
                let slots = slots.with_limit(*limit).max_wait(5 * OPERATION);
                let clients: JoinSet<_> = (0..2 * keys).map(|client| work(slots.clone(), client / 2, end)).collect();
                let operations = clients.join_all().await.into_iter().sum::<std::io::Result<u64>>()?;
                format!("worked operations={operations}")
            }
            _ => format!("error: {USAGE}"),
        };
        Ok(emit(&answer)?)
    }
}

/// Runs one operation after the other, and prints each with its Unix times. Returns their number.
async fn work(slots: InFlight, key: u32, end: Instant) -> std::io::Result<u64> {
    let micros = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    let mut operations = 0;
    while Instant::now() < end {
        let slot = slots.acquire(key.to_string()).await;
        let from = micros();
        sleep(OPERATION).await;
        if slot.is_ok() {
            emit(&format!("ran key={key} from_us={from} to_us={}", micros()))?;
            operations += 1;
        }
    }
    Ok(operations)
}
