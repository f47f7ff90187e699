//! Reloads the key ring from its file, which Kubernetes replaces whenever the Secret changes.

use std::{path::PathBuf, time::Duration};

use peerlimit::{Limiter, Secrets};
use tokio::{fs, time::sleep};

/// How often to poll the file. Faster polling would not help: the kubelet can take a minute to update it.
const PERIOD: Duration = Duration::from_secs(1);

/// Loads the secrets from the file, and reloads them after each change of the file. Never returns. If the file is
/// missing or invalid, logs an error and keeps the current secrets.
pub(crate) async fn follow(path: PathBuf, limiter: Limiter) {
    let mut loaded = None;
    loop {
        // Kubernetes writes a new file for each change, so the mtime is a reliable signal. Read it before the contents,
        // so that a change between the two reads triggers another reload.
        let modified = fs::metadata(&path).await.and_then(|file| file.modified()).ok();
        if modified != loaded {
            loaded = modified;
            match Secrets::from_file(&path) {
                Ok(secrets) => {
                    let count = secrets.len();
                    limiter.set_secrets(secrets).await;
                    tracing::info!(count, "key ring loaded");
                }
                Err(error) => {
                    let error: &dyn std::error::Error = &error;
                    tracing::error!(error, path = %path.display(), "cannot load the key ring; keeping the old one");
                }
            }
        }
        sleep(PERIOD).await;
    }
}
