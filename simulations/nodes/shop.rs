//! The shop: a whole service, with the guide's recipes, under random events. `peerlimit_testkit::shop` describes it.

use peerlimit_testkit::{
    shop::{Size, play},
    sim::play_some_or_all,
};

/// Returns a new runtime, whose clock is paused.
pub fn virtual_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime")
}

pub fn in_virtual_time<T>(run: impl Future<Output = T>) -> T {
    virtual_runtime().block_on(run)
}

#[test]
fn clients_get_their_quota_and_pay_for_that() {
    play_some_or_all("shop::clients", [30, 200], |seed, _| _ = in_virtual_time(play(seed, Size::Full)));
}

#[test]
fn seed_determines_each_answer_and_each_byte() {
    play_some_or_all("shop::seed", [4, 20], |seed, _| {
        let [first, again] = [seed; 2].map(|seed| in_virtual_time(play(seed, Size::Full)));
        assert_eq!(first, again, "seed {seed}");
    });
}

#[test]
fn shop_keeps_its_promises_and_repeats_a_seed() {
    let [first, again, second, third] = [0, 0, 2, 3].map(|seed| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(play(seed, Size::Brief))
    });
    assert!(first == again && first != second && second != third);
}
