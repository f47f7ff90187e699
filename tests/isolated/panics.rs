//! Tests the location that a panic reports. The panic hook belongs to the whole process.

use std::{panic, sync::mpsc, time::Duration};

use peerlimit::{Quota, Window};
use peerlimit_testkit::process::in_own_process;

#[test]
fn invalid_quota_panics_in_the_line_of_the_caller() {
    in_own_process(|| {
        let calls: [(u32, fn() -> Quota); 11] = [
            (line!(), || Quota::per_second(0)),
            (line!(), || Quota::per_minute(0)),
            (line!(), || Quota::per_hour(0)),
            (line!(), || Quota::per_day(0)),
            (line!(), || Quota::every(Duration::ZERO)),
            (line!(), || Quota::per_day(1).burst(0)),
            (line!(), || Quota::per_day(1).starting_on(1)),
            (line!(), || Quota::per_calendar(0, Window::Day)),
            (line!(), || Quota::per_fixed(1, Duration::ZERO)),
            (line!(), || Quota::per_fixed_months(1, 0)),
            (line!(), || Quota::per_sliding(1, Duration::ZERO)),
        ];
        let (sender, locations) = mpsc::channel();
        panic::set_hook(Box::new(move |info| {
            let location = info.location().unwrap();
            sender.send((location.file().to_owned(), location.line())).unwrap();
        }));
        let _panics = calls.map(|(_, call)| panic::catch_unwind(call));
        drop(panic::take_hook());
        assert_eq!(Vec::from_iter(locations), calls.map(|(line, _)| (file!().to_owned(), line)));
    });
}
