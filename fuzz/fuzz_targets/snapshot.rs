#![no_main]

use peerlimit_testkit::fuzz;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| fuzz::snapshot::restore(bytes));
