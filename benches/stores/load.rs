//! Sends many requests concurrently.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio::{runtime::Runtime, task::JoinSet};

/// The number of keys, large enough to avoid a hot key.
pub const KEYS: usize = 1_000;

/// Returns realistic keys, such as `user:000042`.
pub fn keys() -> Arc<[String]> {
    (0..KEYS).map(|index| format!("user:{index:06}")).collect()
}

/// Sends the given number of requests, and returns the elapsed time. `width` is the concurrency, and `ask(n)` sends the
/// `n`th request.
pub fn run<F>(
    runtime: &Runtime,
    requests: usize,
    width: usize,
    ask: impl Fn(usize) -> F + Clone + Send + 'static,
) -> Duration
where
    F: Future<Output = ()> + Send + 'static,
{
    let next = Arc::new(AtomicUsize::new(0));
    let begin = Instant::now();
    runtime.block_on(async {
        let mut tasks = JoinSet::new();
        for _ in 0..width {
            let (next, ask) = (Arc::clone(&next), ask.clone());
            tasks.spawn(async move {
                loop {
                    let mine = next.fetch_add(1, Relaxed);
                    if mine >= requests {
                        break;
                    }
                    ask(mine).await;
                }
            });
        }
        while let Some(ended) = tasks.join_next().await {
            ended.unwrap();
        }
    });
    begin.elapsed()
}
