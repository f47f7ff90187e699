//! Refunds of summed keys.

use peerlimit::{Quota, Rules, Summing, Window, gossip::EngineConfig};
use peerlimit_testkit::sim::{cluster::Cluster, network::Cut, play_seeds};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{MINUTE, NODES, always, count, counts, millis, roles, spend, start};

#[test]
fn refunds_reach_the_sum_from_any_node() {
    play_seeds("refunds_reach_the_sum", 10, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (summer, others) = roles(&cluster, "ann");
        let refund = |cluster: &mut Cluster, node, permits| {
            cluster.on_terms(node, ("", None, "ann"), |terms, now| _ = terms.refund(permits, || now));
            cluster.run_for(millis(300));
        };
        // The members exchange all levels when they first learn of a scope.
        spend(&mut cluster, &others, "bob", 1);
        cluster.run_for(millis(4_000));
        spend(&mut cluster, &others[..2], "ann", 30);
        refund(&mut cluster, others[0], 20);
        assert_eq!([summer, others[0], others[1]].map(|node| count(&cluster, node, "ann")), [40, 10, 10]);
        // This node has none of the admissions.
        refund(&mut cluster, others[2], 15);
        assert_eq!(count(&cluster, summer, "ann"), 25);

        // Once all members have a level, they also get the refunds.
        assert!(cluster.decide_on(others[3], ("", None, "ann"), 275).allowed);
        // They deduct the last refund from the first level, so the summer sends another one.
        cluster.run_for(millis(700));
        assert_eq!(counts(&cluster, "ann"), [300; NODES]);
        refund(&mut cluster, others[3], 250);
        assert_eq!(counts(&cluster, "ann"), [50; NODES]);
    });
}

#[test]
fn refund_on_another_node_reaches_the_admitting_one() {
    let mut cluster = start(0, MINUTE, always);
    let (summer, others) = roles(&cluster, "ann");
    assert!(cluster.decide_on(others[0], ("", None, "ann"), 11).allowed);
    cluster.run_for(millis(300));
    cluster.on_terms(others[1], ("", None, "ann"), |terms, now| _ = terms.refund(11, || now));
    cluster.run_for(millis(300));
    assert_eq!([summer, others[0]].map(|node| count(&cluster, node, "ann")), [0, 0]);
}

#[test]
fn refund_reaches_all_members_that_have_got_a_level() {
    let mut cluster = start(0, Quota::per_second(5).burst(100), always);
    let (_, others) = roles(&cluster, "ann");
    // The members exchange all levels when they first learn of a scope.
    spend(&mut cluster, &others, "bob", 1);
    cluster.run_for(millis(4_000));
    others[..3].iter().for_each(|node| assert!(cluster.decide_on(*node, ("", None, "ann"), 20).allowed));
    cluster.run_for(millis(2_600));
    assert!(counts(&cluster, "ann").iter().all(|count| (40..50).contains(count)), "{:?}", counts(&cluster, "ann"));
    for &node in &others[..3] {
        cluster.on_terms(node, ("", None, "ann"), |terms, now| _ = terms.refund(20, || now));
    }
    cluster.run_for(millis(500));
    assert_eq!(counts(&cluster, "ann"), [0; NODES]);
}

#[test]
fn level_that_crosses_a_refund_does_not_undo_it() {
    play_seeds("level_that_crosses_a_refund", 25, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (summer, others) = roles(&cluster, "ann");
        assert!(cluster.decide_on(others[0], ("", None, "ann"), 250).allowed);
        cluster.run_for(millis(4_000));
        assert!(cluster.decide_on(summer, ("", None, "ann"), 100).allowed);
        cluster.on_terms(others[0], ("", None, "ann"), |terms, now| _ = terms.refund(250, || now));
        cluster.run_for(millis(1_000));
        assert_eq!(counts(&cluster, "ann").into_iter().max(), Some(100));
    });
}

#[test]
fn refund_that_overtakes_its_report_cancels_only_that() {
    play_seeds("refund_that_overtakes_its_report", 25, |seed, _| {
        let mut cluster = start(seed, MINUTE, always);
        let (summer, others) = roles(&cluster, "ann");
        assert!(cluster.decide_on(others[0], ("", None, "ann"), 11).allowed);
        cluster.on_terms(others[1], ("", None, "ann"), |terms, now| _ = terms.refund(20, || now));
        cluster.run_for(millis(800));
        assert_eq!(counts(&cluster, "ann"), [0; NODES]);
        spend(&mut cluster, &others, "ann", 1);
        assert_eq!(count(&cluster, summer, "ann"), 7);
    });
}

/// Each key makes `requests` that reserve `estimate` tokens, and settle at 100 after about `lasts` ms. It then takes
/// what is left. Returns the tokens of each key.
fn tokens_after_reservations(mut cluster: Cluster, seed: u64, [requests, estimate, lasts]: [u64; 3]) -> Vec<u64> {
    const KEYS: usize = 50;
    let (mut rng, mut events) = (StdRng::seed_from_u64(seed), Vec::new());
    for (key, turn) in (0..KEYS).flat_map(|key| (0..requests).map(move |turn| (key, turn))) {
        let at = 6_000 + turn * (36_000 - lasts) / requests + rng.random_range(0..500);
        let (node, lasts) = (rng.random_range(0..NODES), rng.random_range(lasts * 3 / 4..lasts * 5 / 4));
        events.extend([(at, key, node, false), (at + lasts, key, node, true)]);
    }
    events.sort_unstable();
    for (at, key, node, settles) in events {
        cluster.run_until(millis(at));
        cluster.on_terms(node, ("", None, &key.to_string()), |terms, now| match settles {
            true => _ = terms.refund(estimate - 100, || now),
            false => assert!(terms.decide(estimate, || now).allowed, "key {key} at {at} ms"),
        });
    }
    cluster.run_for(millis(2_000));
    let mut totals = vec![100 * requests; KEYS];
    for turn in 0..140 {
        for (key, total) in totals.iter_mut().enumerate() {
            *total += 100 * u64::from(cluster.decide_on(turn % NODES, ("", None, &key.to_string()), 100).allowed);
        }
        cluster.run_for(millis(70));
    }
    totals
}

#[test]
fn reservations_get_as_much_as_without_summing() {
    let tunes: [fn(&mut EngineConfig); 2] = [|config| config.summing = Summing::Off, always];
    play_seeds("reservations_get_as_much", 15, |seed, _| {
        for quota in [Quota::per_calendar(10_000, Window::Minute), Quota::per_minute(10_000)] {
            for load in [[30, 1_000, 2_000], [10, 600, 15_000], [30, 1_000, 8]] {
                let [off, summed] = tunes.map(|tune| tokens_after_reservations(start(seed, quota, tune), seed, load));
                let ratios = off.iter().zip(summed).map(|(off, summed)| summed as f64 / *off as f64);
                let (least, most) = ratios.fold((f64::MAX, 0.0), |(least, most), of| (of.min(least), of.max(most)));
                println!("{quota}, {load:?}: {least:.3} to {most:.3} of the tokens without summing");
                assert!(least >= 0.99 && most <= 1.1, "{quota}, {load:?}: {least} to {most}");
            }
        }
    });
}

#[test]
fn refund_of_a_daily_plan_waits_in_a_summed_scope() {
    let mut cluster = start(0, Quota::per_minute(100), always);
    (0..NODES).for_each(|node| cluster.set_rules(node, "", &Rules::new().plan("pro", Quota::per_day(100))));
    cluster.cuts.push(Cut::between(0, 8, [0], [1, 2, 3, 4, 5, 6, 7]));
    assert!(cluster.decide_on(0, ("", Some("pro"), "ann"), 30).allowed);
    cluster.on_terms(1, ("", Some("pro"), "ann"), |terms, now| _ = terms.refund(20, || now));
    cluster.run_for(millis(15_000));
    assert_eq!(counts(&cluster, "ann"), [10; NODES]);
}

#[test]
fn surplus_refunds_do_not_hold_up_a_spent_key() {
    let mut cluster = start(0, MINUTE, |config| (config.summing, config.pace.datagram_budget) = (Summing::Always, 200));
    for key in 0..4_000 {
        cluster.on_terms(0, ("", None, &key.to_string()), |terms, now| _ = terms.refund(1, || now));
    }
    cluster.run_for(millis(210));
    assert!(cluster.decide_on(0, ("", None, "ann"), 800).allowed);
    cluster.run_for(millis(100));
    assert_eq!(counts(&cluster, "ann"), [800; NODES]);
}
