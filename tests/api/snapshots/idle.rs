//! A file that is still current is not written again.

use std::{
    fs,
    time::{Duration, UNIX_EPOCH},
};

use peerlimit::{Builder, Limiter, ManualClock, Rules};
use peerlimit_testkit::{scratch::Scratch, wait::eventually};

use super::{DAILY, MONTHLY, left};

const HOUR: Duration = Duration::from_secs(3_600);

fn builder(folder: &Scratch) -> Builder {
    Limiter::builder(DAILY).snapshot_file(folder.0.join("counts")).snapshot_interval(Duration::from_millis(100))
}

/// Returns the file after a save that has begun after this call. Each written file has its time in its header.
fn next_file(limiter: &Limiter, folder: &Scratch) -> Vec<u8> {
    let saves = || limiter.health().snapshots.unwrap().saves;
    let before = saves();
    eventually("two more saves", || saves() >= before + 2);
    fs::read(folder.0.join("counts")).unwrap()
}

#[test]
fn idle_file_counts_as_saved_and_restores_after_hours() {
    let (folder, clock) = (Scratch::new(), ManualClock::new());
    let limiter = builder(&folder).start_local_with_clock(clock.clone()).unwrap();
    assert!(limiter.check_n("ann", 80).allowed && limiter.scope("month", MONTHLY).check_n("ann", 7).allowed);
    let file = next_file(&limiter, &folder);
    clock.advance(13 * HOUR);
    assert_eq!(next_file(&limiter, &folder), file);
    assert_eq!(limiter.health().snapshots.unwrap().age, Duration::ZERO);

    let restored = Limiter::builder(DAILY).restore(file).start_local_with_clock(clock).unwrap();
    assert_eq!((left(restored.default_scope(), "ann"), restored.scope("month", MONTHLY).usage("ann").used), (74, 7));
}

#[test]
fn each_kind_of_change_is_saved() {
    let (folder, clock) = (Scratch::new(), ManualClock::new());
    let limiter = builder(&folder).start_local_with_clock(clock.clone()).unwrap();
    let scope = limiter.default_scope();
    scope.set_rules(Rules::new().longest_ban(HOUR)).unwrap();
    let changes: [&dyn Fn(); 7] = [
        &|| scope.charge("ann", 80),
        &|| scope.refund("ann", 1),
        &|| scope.set_quota(DAILY.burst(90)),
        &|| scope.ban("bob", HOUR).unwrap(),
        &|| scope.unban("bob").unwrap(),
        &|| clock.set_date(UNIX_EPOCH + HOUR),
        &|| fs::remove_file(folder.0.join("counts")).unwrap(),
    ];
    let mut file = next_file(&limiter, &folder);
    for (number, change) in changes.iter().enumerate() {
        clock.advance(Duration::from_millis(1));
        change();
        assert_ne!(std::mem::replace(&mut file, next_file(&limiter, &folder)), file, "change {number}");
    }
}

#[test]
fn syncs_of_an_idle_cluster_change_no_file() {
    let folder = Scratch::new();
    let start = |builder: Builder| {
        let builder = builder.bind(([127, 0, 0, 1], 0).into()).anti_entropy_interval(Duration::from_millis(100));
        builder.start_on_thread().unwrap()
    };
    let node = start(builder(&folder));
    let peer = start(Limiter::builder(DAILY).discover(Vec::from_iter(node.local_addr())));
    peer.wait_for_counts_blocking();
    assert!(peer.check_n("ann", 30).allowed && node.check_n("ann", 5).allowed);
    eventually("the update has arrived", || node.peek("ann").remaining == 65);
    eventually("the file outlasts a sync", || {
        let (file, syncs) = (next_file(&node, &folder), node.stats().syncs);
        eventually("further syncs", || node.stats().syncs > syncs + 2);
        next_file(&node, &folder) == file
    });
    [node, peer].iter().for_each(Limiter::simulate_crash);
    assert_eq!(start(builder(&folder)).peek("ann").remaining, 65);
}
