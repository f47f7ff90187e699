//! Counts survive deploys: scopes and quotas that are set late, large transfers, and thousands of earlier starts.

use peerlimit::crdt::ScopeId;

use super::*;

#[test]
fn vouchers_stay_spent_in_a_scope_created_after_ready() {
    play("vouchers_stay_spent_in_a_scope_created_after_ready", |seed| {
        let mut service = Service::new(seed, 3, Quota::per_day(1), small_log);
        service.spend(0, 0..3_000, 1);
        service.deploy(|_, _| {});
        service.check();
    });
}

#[test]
fn scope_has_its_counts_after_nodes_that_never_created_it() {
    play("scope_has_its_counts_after_nodes_that_never_created_it", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |config| config.key_ttl = secs(5));
        service.spend(0, 0..3_000, 60);
        for _ in 0..2 {
            for old in service.cluster.running_nodes() {
                let node = service.start();
                service.await_ready(node);
                service.run(secs(3));
                service.cluster.leave(old);
            }
            service.run(secs(10));
        }
        service.nodes.clear();
        service.cluster.running_nodes().into_iter().for_each(|node| service.create_scope(node));
        // No time passes, so the counts must be there at once.
        service.check();
    });
}

#[test]
fn scope_has_the_counts_of_a_peer_that_has_just_created_it() {
    // The larger number of updates does not fit into the queue for unknown scopes.
    for keys in [300, 5_000] {
        play("scope_has_the_counts_of_a_peer_that_has_just_created_it", |seed| {
            let mut service = Service::new(seed, 0, DAILY, small_log);
            let nodes = [(); 3].map(|()| service.start());
            service.run(secs(8));
            service.create_scope(nodes[0]);
            service.spend(nodes[0], 0..keys, 60);
            service.create_scope(nodes[1]);
            service.run(secs(6));
            service.create_scope(nodes[2]);
            service.check();
        });
    }
}

#[test]
fn counts_survive_a_quota_that_is_raised_after_ready() {
    const RAISED: Quota = Quota::per_day(1_000);
    for is_created_early in [false, true] {
        play("counts_survive_a_quota_that_is_raised_after_ready", |seed| {
            let mut service = Service::new(seed, 3, RAISED, |_| {});
            service.spend(0, 0..1_000, 900);
            for _ in 0..3 {
                let node = service.start();
                if is_created_early {
                    service.cluster.create_scope(node, PAID, DAILY);
                }
                service.await_ready(node);
                service.cluster.create_scope(node, PAID, DAILY);
                service.cluster.set_quota(node, PAID, RAISED);
                service.nodes.push(node);
                service.run(millis(500));
                service.remove_oldest();
            }
            service.check();
        });
    }
}

#[test]
fn ready_waits_for_a_slow_transfer() {
    let mut service = Service::new(1, 2, DAILY, small_log);
    service.spend(0, 0..200_000, 50);
    service.run(secs(5));
    // At this speed, the transfer takes longer than any fixed timeout of a join or an exchange.
    service.cluster.stream_bandwidth = 33e3;
    let begin = service.cluster.now;
    service.add_node();
    assert!(service.cluster.now - begin > secs(120), "the transfer was too fast for this test");
    service.check();
}

#[test]
fn node_that_started_alone_fetches_the_counts_of_forgotten_runs() {
    play("node_that_started_alone_fetches_the_counts_of_forgotten_runs", |seed| {
        let mut service = Service::new(seed, 2, DAILY, |config| config.key_ttl = secs(5));
        service.spend(0, 0..1_000, 60);
        service.deploy(|_, _| {});
        service.run(secs(20));
        let now = service.cluster.now.as_secs();
        service.cluster.cuts.push(peerlimit_testkit::sim::network::Cut::between(now, now + 4, [4], [2, 3]));
        let node = service.add_node();
        assert_eq!(service.cluster.remaining_in(node, PAID, "0"), 100, "the node was not cut off");
        service.run(secs(15));
        service.check();
    });
}

#[test]
fn node_that_was_paused_during_a_deploy_catches_up() {
    play("node_that_was_paused_during_a_deploy_catches_up", |seed| {
        let mut service = Service::new(seed, 3, DAILY, |config| config.key_ttl = secs(10));
        let paused = service.nodes.remove(0);
        service.cluster.freeze(paused);
        service.run(secs(10));
        service.spend(1, 0..1_000, 60);
        service.deploy(|_, _| {});
        service.run(secs(30));
        service.cluster.seeds = service.cluster.running_nodes();
        service.cluster.thaw(paused);
        service.nodes.push(paused);
        service.run(secs(20));
        service.check();
    });
}

#[test]
fn limits_are_shared_after_thousands_of_starts() {
    const STARTS: u64 = 1_700;
    let mut service = Service::new(1, 1, DAILY, |_| {});
    service.cluster.seeds = vec![0];
    service.next_address = 5;
    for start in (0..STARTS).step_by(4) {
        (1..=4).for_each(|node| service.cluster.start(node));
        service.run(millis(150));
        for node in 1..=4 {
            service.cluster.create_scope(node, PAID, DAILY);
            assert!(service.request(node, 1_000 + start + node as u64, 100));
            service.cluster.leave(node);
        }
        service.run(millis(600));
    }
    (0..3).for_each(|_| _ = service.add_node());
    service.remove_oldest();
    service.run(secs(6));
    let nodes = service.nodes.clone();
    nodes.iter().for_each(|node| service.spend(*node, 0..100, 20));
    service.run(secs(1));
    service.check();

    service.cluster.add_scope("api", Quota::per_second(100).burst(50));
    let mut admitted = 0;
    for _ in 0..1_000 {
        admitted += nodes.iter().filter(|node| service.cluster.spend(**node, "api", "key", 1)).count();
        service.run(millis(5));
    }
    assert!((545..=555).contains(&admitted), "{admitted} admitted in 5 s");
    let most = peerlimit::crdt::ReplicaLog::MAX_ENDED_RUNS + nodes.len();
    assert!(nodes.iter().all(|node| service.cluster.engine(*node).log().runs() <= most));
}

#[test]
fn node_follows_the_quotas_and_the_shadow_mode_of_scopes_that_only_a_peer_has() {
    play("node_follows_the_quotas_and_the_shadow_mode_of_scopes_that_only_a_peer_has", |seed| {
        let (mut service, names) = (Service::new(seed, 2, DAILY, |_| {}), ["a", "b", "c", "d"]);
        let (cluster, raised) = (&mut service.cluster, Quota::per_day(1_000));
        for name in names {
            cluster.create_scope(0, name, DAILY);
            assert!(cluster.spend(0, name, "key", 1));
        }
        cluster.run_for(secs(3));
        names.iter().for_each(|name| cluster.set_quota(0, name, raised));
        let scope_a = |cluster: &Cluster, node| cluster.table(node).scopes().find(ScopeId::of("a")).expect("a scope");
        scope_a(cluster, 0).controls().set_shadow(true);
        cluster.run_for(secs(3));
        assert!(scope_a(cluster, 1).controls().is_shadow(), "its keys would evict those of enforced scopes");
        assert!(names.iter().all(|name| cluster.spend(0, name, "key", 899)));
        cluster.leave(0);
        cluster.run_for(secs(3));
        for name in names {
            cluster.create_scope(1, name, raised);
            assert_eq!(cluster.remaining_in(1, name, "key"), 100, "seed {seed}, scope {name}");
        }
        assert!(!scope_a(cluster, 1).controls().is_shadow(), "a scope that this node creates is enforced");
    });
}

#[test]
fn newcomers_warn_if_the_node_with_the_counts_is_paused() {
    play("newcomers_warn_if_the_node_with_the_counts_is_paused", |seed| {
        let mut service = Service::new(seed, 1, DAILY, |_| {});
        service.spend(0, 0..500, 60);
        service.run(secs(1));
        service.cluster.freeze(0);
        service.cluster.seeds = vec![0, 1, 2];
        (1..3).for_each(|node| service.cluster.start(node));
        service.run(secs(5));
        assert_eq!(service.cluster.blind_starts, 2);
        service.cluster.thaw(0);
        (1..3).for_each(|node| service.create_scope(node));
        service.run(secs(15));
        service.check();
    });
}
