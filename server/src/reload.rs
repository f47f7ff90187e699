//! Reloading the rule files.
//!
//! The server reads the files again and compares their contents. Unlike notifications, this works for every way to
//! change them: in place, by renaming, by swapping a symbolic link at any level, and on network volumes.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use crate::{
    decide::Decider,
    disk_watch::DiskWatch,
    quoted,
    rules::{Dialect, Files, LoadError, RuleSet},
    tasks,
};

/// The time between two reads.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
/// A change is loaded if a second read after this time agrees. A single read may see a half-written file, or some files
/// from before a swap and some from after it.
const SETTLE: Duration = Duration::from_millis(200);
/// More rules get a warning about their metrics.
const MANY_RULES: usize = 10_000;

const RELOADS: &str = "peerlimit_server_reloads_total";
const STALE: &str = "peerlimit_server_rules_stale";
const FINGERPRINT: &str = "peerlimit_server_rules_fingerprint";

/// The result of a read: the fingerprint of the files, or the reason why they cannot be read.
type Reading = Result<u64, LoadError>;

/// Why the rules in force may be older than the files.
#[derive(Default)]
pub(crate) struct Staleness {
    rejection: Mutex<Option<String>>,
    /// Guards no other data, so `Relaxed` is enough.
    is_read_hanging: AtomicBool,
}

impl Staleness {
    /// Returns `None` if the rules are those of the files.
    pub(crate) fn cause(&self) -> Option<String> {
        if self.is_read_hanging.load(Relaxed) {
            return Some("reading the files hangs; check the disk".to_owned());
        }
        self.rejection.lock().clone()
    }
}

pub(crate) struct Reloader {
    pub(crate) staleness: Arc<Staleness>,
    paths: Vec<PathBuf>,
    dialect: Dialect,
    /// The fingerprint of the rules in force.
    in_force: u64,
    /// The last reading that was loaded or rejected, so that each is logged once.
    handled: Reading,
    /// The skipped files that have been logged.
    skipped: Vec<PathBuf>,
}

impl Reloader {
    pub(crate) fn new(paths: Vec<PathBuf>, dialect: Dialect) -> Result<(Self, RuleSet), LoadError> {
        let files = Files::read(&paths)?;
        let in_force = files.fingerprint();
        let mut this =
            Self { staleness: Arc::default(), paths, dialect, in_force, handled: Ok(in_force), skipped: Vec::new() };
        log_skipped(&files, &mut this.skipped);
        Ok((this, files.parse(dialect)?))
    }

    /// Follows the files until the process ends.
    pub(crate) fn spawn(mut self, decider: Arc<Decider>) -> std::io::Result<()> {
        describe_counter!(RELOADS, "Changes of the rule files, by outcome");
        describe_gauge!(
            STALE,
            "1 while the rule files are invalid or their disk hangs, and older rules are in force, else 0"
        );
        describe_gauge!(FINGERPRINT, "Hash of the rule files in force; equal on instances with equal files");
        for outcome in ["loaded", "rejected"] {
            counter!(RELOADS, "outcome" => outcome).increment(0);
        }
        self.log_loaded(&decider);
        self.record();
        let staleness = Arc::clone(&self.staleness);
        let disk = DiskWatch::start("rules".to_owned(), move || {
            staleness.is_read_hanging.store(true, Relaxed);
            gauge!(STALE).set(1.0);
        })?;
        tasks::every("reload", INTERVAL, move || {
            self.staleness.is_read_hanging.store(false, Relaxed);
            // First, so that the gauges are also set if each poll panics.
            self.record();
            self.poll(&decider, &disk);
        })
    }

    fn poll(&mut self, decider: &Decider, disk: &DiskWatch) {
        let is_new = |files: &Result<Files, LoadError>| {
            if let Ok(files) = files {
                log_skipped(files, &mut self.skipped);
            }
            reading(files) != self.handled
        };
        let Some(files) = read_change(disk, || Files::read(&self.paths), is_new) else { return };
        self.handled = reading(&files);
        let previous = decider.rules();
        let load = || {
            let files = files?;
            decider.load(files.parse(self.dialect)?)?;
            anyhow::Ok(files.fingerprint())
        };
        let result = load();
        *self.staleness.rejection.lock() = result.as_ref().err().map(ToString::to_string);
        match result {
            Ok(fingerprint) => {
                self.in_force = fingerprint;
                counter!(RELOADS, "outcome" => "loaded").increment(1);
                self.record();
                for domain in previous.domain_names().filter(|domain| !decider.has_domain(domain)) {
                    tracing::warn!(domain = %quoted(domain), "no rule file has this domain any more; its limits are gone");
                }
                self.log_loaded(decider);
            }
            Err(error) => {
                counter!(RELOADS, "outcome" => "rejected").increment(1);
                self.record();
                for error in error.to_string().lines() {
                    tracing::error!(%error, "rule files rejected; keeping the previous rules");
                }
            }
        }
    }

    /// Sets the gauges. The recorder drops those that are not set regularly.
    fn record(&self) {
        gauge!(STALE).set(f64::from(self.handled != Ok(self.in_force)));
        gauge!(FINGERPRINT).set(self.in_force as f64);
    }

    fn log_loaded(&self, decider: &Decider) {
        let set = decider.rules();
        for warning in set.warnings() {
            tracing::warn!(%warning, "rule is probably a mistake; loading it as written");
        }
        let domains = set.domain_count();
        let rules = set.rules().len();
        if rules > MANY_RULES && !decider.settings().hide_rule_values {
            tracing::warn!(rules, "each rule in use adds series to the metrics; to merge them, set --hide-rule-values");
        }
        tracing::info!(domains, rules, fingerprint = self.in_force, "rule files loaded");
    }
}

/// Reads files, and returns their content if it is new, and a second read after [`SETTLE`] agrees.
pub(crate) fn read_change<T: PartialEq>(
    disk: &DiskWatch,
    read: impl Fn() -> T,
    is_new: impl FnOnce(&T) -> bool,
) -> Option<T> {
    let first = disk.during(&read);
    if !is_new(&first) {
        return None;
    }
    thread::sleep(SETTLE);
    (disk.during(&read) == first).then_some(first)
}

fn reading(files: &Result<Files, LoadError>) -> Reading {
    files.as_ref().map(Files::fingerprint).map_err(LoadError::clone)
}

fn log_skipped(files: &Files, logged: &mut Vec<PathBuf>) {
    for file in files.skipped.iter().filter(|file| !logged.contains(file)) {
        tracing::warn!(?file, "name does not end in .yaml or .yml; skipping the file");
    }
    logged.clone_from(&files.skipped);
}
