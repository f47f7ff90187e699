use std::thread;

use super::*;

#[test]
fn readers_never_see_a_partial_write() {
    let words = |change: u64| [change, change.wrapping_mul(3), !change, change << 7];
    let shared = SharedWords::new(words(0));
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut last = 0;
                while last < 200_000 {
                    let read = shared.read();
                    assert_eq!(read, words(read[0]));
                    assert!(read[0] >= last, "a read returned an older value than the previous read");
                    last = read[0];
                }
            });
        }
        for change in 1..=200_000 {
            shared.write(words(change));
        }
    });
}
