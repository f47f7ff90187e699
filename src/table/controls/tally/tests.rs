use std::{sync::Arc, thread};

use super::*;

#[test]
fn requests_of_many_threads_are_all_counted() {
    let tally = Arc::new(Tally::default());
    let count = |tally: Arc<Tally>| move || (0..10_000).for_each(|_| tally.count(Outcome::Refused));
    let threads: Vec<_> = (0..20).map(|_| thread::spawn(count(Arc::clone(&tally)))).collect();
    threads.into_iter().for_each(|thread| thread.join().unwrap());
    tally.count(Outcome::Exempt);
    assert_eq!(tally.totals(), [0, 200_000, 0, 1]);
}
