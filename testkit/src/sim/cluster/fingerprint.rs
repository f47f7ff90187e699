//! A hash of every frame that a cluster has sent. A change that keeps the behaviour keeps this hash.

use std::{env, fs::OpenOptions, io::Write as _, time::Duration};

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// If this variable names a file, each cluster appends its hash to it.
const FILE: &str = "PEERLIMIT_FINGERPRINTS";

#[derive(Debug, Default)]
pub struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn add(&mut self, at: Duration, [from, to]: [usize; 2], frame: &[u8]) {
        let route = [at.as_nanos() as u64, from as u64, to as u64].map(u64::to_le_bytes);
        self.0 = xxh3_64_with_seed(frame, xxh3_64_with_seed(route.as_flattened(), self.0));
    }

    pub fn value(&self) -> u64 {
        self.0
    }
}

impl Drop for Fingerprint {
    fn drop(&mut self) {
        if let Some(path) = env::var_os(FILE) {
            let mut file = OpenOptions::new().create(true).append(true).open(path).expect(FILE);
            // One write, so that the lines of several threads do not mix.
            file.write_all(format!("{:016x}\n", self.0).as_bytes()).expect(FILE);
        }
    }
}
