#![no_main]

#[path = "../../tests/simulation/fuzz/snapshot.rs"]
mod snapshot;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| snapshot::restore(bytes));
