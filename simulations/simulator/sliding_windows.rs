//! Sliding windows in a cluster.

use std::time::Duration;

use peerlimit::Quota;
use peerlimit_testkit::{
    log::Log,
    sim::{
        cluster::{Cluster, Contract, EXACT},
        play_seeds,
    },
};

use crate::simulator::{
    fixed_windows::{MARCH, always_sum, exact_admissions, offer, restart_all, secs, start},
    windows::replace,
};

const PERIOD: Duration = secs(10);
const SHORT: Quota = Quota::per_sliding(100, PERIOD);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn most_in_a_period(mut dates: Vec<Duration>) -> usize {
    dates.sort_unstable();
    (0..dates.len())
        .map(|first| dates[first..].partition_point(|date| *date < dates[first] + PERIOD))
        .max()
        .unwrap_or(0)
}

fn allows(cluster: &mut Cluster, node: usize, cost: u64) -> bool {
    cluster.decide_on(node, ("", None, "ann"), cost).allowed
}

#[test]
fn five_nodes_keep_any_period_through_a_deploy() {
    play_seeds("five_nodes_keep_any_period", 20, |seed, _| {
        let mut cluster = start(seed, 5, SHORT, if seed % 2 == 0 { always_sum } else { |_| {} });
        let mut admitted = offer(&mut cluster, secs(25));
        for old in 0..5 {
            cluster.seeds = cluster.running_nodes();
            cluster.start(old + 5);
            admitted.extend(offer(&mut cluster, secs(3)));
            cluster.leave(old);
            admitted.extend(offer(&mut cluster, secs(4)));
        }
        assert!(admitted.len() >= 550 && exact_admissions(&cluster).len() >= 550, "seed {seed}");
        let [ordinary, exact] = [admitted, exact_admissions(&cluster)].map(most_in_a_period);
        println!("seed {seed}: {ordinary}, exact {exact}");
        assert!(ordinary <= 105 && exact == 100, "seed {seed}: {ordinary}, exact {exact}");
    });
}

#[test]
fn even_client_below_its_limit_is_never_refused() {
    let mut cluster = start(1, 5, SHORT, |_| {});
    for request in 0..500 {
        assert!(allows(&mut cluster, request % 5, 1));
        cluster.request(request % 5, "ann");
        cluster.run_for(millis(125));
    }
    assert_eq!(exact_admissions(&cluster).len(), 500);
}

#[test]
fn unpublished_permits_of_an_ended_segment_become_urgent() {
    let mut cluster = start(1, 5, SHORT, |config| config.pace.sync_interval = secs(2));
    cluster.run_until(millis(10_950));
    assert!((1..5).all(|node| allows(&mut cluster, node, 7)));
    cluster.run_until(millis(11_050));
    let admitted = (0..100).filter(|_| {
        cluster.run_for(millis(3));
        allows(&mut cluster, 0, 1)
    });
    assert_eq!(admitted.count(), 72);
}

#[test]
fn voucher_passes_once_whatever_quota_its_owner_has() {
    const ONCE: Quota = Quota::per_sliding(1, PERIOD);
    let names: Vec<&'static str> = (0..400).map(|key| &*key.to_string().leak()).collect();
    play_seeds("voucher_passes_once_whatever_quota", 20, |seed, _| {
        for (of_scope, contract) in [
            (Quota::per_second(1_000), Contract { quota: Some(ONCE), ..Contract::default() }),
            (SHORT, Contract { limit: Some(1), ..Contract::default() }),
            (ONCE, Contract::default()),
        ] {
            for skew in [0, 300, 2_500] {
                let mut cluster = start(seed, 3, of_scope, |_| {});
                cluster.contract_of = Box::new(move |_, _| contract);
                // The third node only owns keys, and its rules lag.
                cluster.set_quota(2, EXACT, Quota::per_second(1_000));
                cluster.set_date(1, MARCH + cluster.now + millis(skew));
                // A step counts until the next vote.
                cluster.run_until_true("the clock is outvoted", secs(10), |cluster| {
                    let time = |node| cluster.table(node).calendar().wall_at(cluster.local(node));
                    time(1).abs_diff(time(0)) < millis(10)
                });
                for (at, name) in names.iter().enumerate() {
                    [at % 2, 1 - at % 2].into_iter().for_each(|node| cluster.request(node, name));
                    cluster.run_for(millis(10));
                }
                cluster.run_for(secs(1));
                let mut passed: Vec<_> = cluster.requests.iter().filter(|it| it.allowed).map(|it| it.key).collect();
                passed.sort_by_key(|key| key.parse::<u32>().ok());
                assert!(passed == names, "{} passed with {contract:?} and a skew of {skew} ms", passed.len());
            }
        }
    });
}

#[test]
fn segments_survive_refunds_a_pause_a_deploy_and_a_restart() {
    let log = Log::default();
    // A segment lasts three days, and one ends in the second 20.
    let mut cluster = start(1, 3, Quota::per_sliding(100, secs(30 * 86_400)), |config| config.expects_snapshots = true);
    (0..9).for_each(|node| cluster.set_date(node, MARCH + secs(2 * 86_400 - 10)));
    cluster.freeze(2);
    for (node, cost) in [(0, 60), (1, 30)] {
        assert!((0..2_000).all(|key| cluster.decide_on(node, ("", None, &key.to_string()), cost).allowed));
        cluster.run_for(secs(15));
    }
    assert_eq!(cluster.table(0).stats().keys, 4_000);
    for key in 0..2_000 {
        cluster.on_terms(0, ("", None, &key.to_string()), |terms, now| _ = terms.refund(key % 90, || now));
    }
    cluster.thaw(2);
    cluster.run_for(secs(30));
    let _capture = log.capture_thread();
    (0..3).for_each(|old| replace(&mut cluster, old, old + 3));
    restart_all(&mut cluster, 6..9);
    cluster.run_for(secs(130));
    for (node, key) in (6..9).flat_map(|node| (0..2_000).map(move |key| (node, key))) {
        assert_eq!(cluster.peek_quietly(node, ("", None, &key.to_string())).remaining, 10 + key % 90);
    }
    assert_eq!(log.take().lines().find(|line| line.contains(" WARN ")), None);
}
