//! Clusters whose nodes come and go, with and without their volumes.

use std::{ops::Range, time::Duration};

use peerlimit::{
    Quota,
    gossip::{EngineConfig, wire::Tag},
};
use peerlimit_testkit::sim::{network::Cut, play_seeds};
use rand::RngExt;

use super::{
    DAILY, Service, millis, play,
    restarts::slices,
    secs,
    snapshots::{KEYS, busy, with_snapshots},
};

impl Service {
    fn request_at_random(&mut self, keys: Range<u64>) {
        let node = self.nodes[self.cluster.rng.random_range(0..self.nodes.len())];
        let key = self.cluster.rng.random_range(keys);
        self.request(node, key, 1);
    }

    fn serve_at_random(&mut self, keys: Range<u64>, time: Duration) {
        for _ in 0..time.as_millis() / 10 {
            self.request_at_random(keys.clone());
            self.run(millis(10));
        }
    }

    /// Starts nodes at the addresses from 3 on, while the running ones keep serving these keys. The new processes compete
    /// for the CPU, so each of them often waits for some milliseconds.
    fn scale_up(&mut self, files: &[Option<&[u8]>], keys: Range<u64>) {
        let new: Vec<usize> = (3..).take(files.len()).collect();
        self.cluster.seeds = [self.nodes.clone(), new.clone()].concat();
        new.iter().zip(files).for_each(|(node, file)| self.cluster.start_with(*node, *file));
        for _ in 0..100 {
            let ready = self.cluster.serving().into_iter().filter(|node| !self.nodes.contains(node));
            ready.collect::<Vec<_>>().into_iter().for_each(|node| self.create_scope(node));
            (0..10).for_each(|_| self.request_at_random(keys.clone()));
            let waiting: Vec<_> = (0..3 + new.len()).filter(|_| self.cluster.rng.random_bool(0.5)).collect();
            waiting.iter().for_each(|node| self.cluster.freeze(*node));
            self.run(millis(15));
            waiting.iter().for_each(|node| self.cluster.thaw(*node));
        }
        assert!(new.iter().all(|node| self.nodes.contains(node)), "seed {}: not all nodes are ready", self.seed);
    }

    /// Starts and closes this many nodes, one at a time. Each admits a request.
    fn come_and_go(&mut self, runs: u64) {
        for turn in 0..runs {
            self.next_address = 3 + turn as usize % 20;
            let node = self.add_node();
            assert!(self.request(node, KEYS + turn, 1));
            self.close(&[node]);
        }
    }
}

#[test]
fn old_volumes_undo_no_reset_in_a_scale_up() {
    play_seeds("old_volumes_undo_no_reset_in_a_scale_up", 10, |seed, _| {
        let mut service = busy(seed, 3, 2);
        let mut files = Vec::new();
        for day in 0..2 {
            let volumes = if files.is_empty() { vec![None; 17] } else { slices(&files) };
            service.scale_up(&volumes, KEYS..2 * KEYS);
            service.check_sums();
            files = service.close(&(10..20).collect::<Vec<_>>());
            service.serve_at_random(KEYS..2 * KEYS, secs(1));
            files.extend(service.close(&(3..10).collect::<Vec<_>>()));
            (day * 10..day * 10 + 10).for_each(|key| service.refund(0, key, u64::MAX));
            service.run(secs(60));
        }
    });
}

#[test]
fn peer_that_loads_in_mid_exchange_spreads_no_old_count() {
    // Each seed lets the first newcomer reach the cluster at another moment of its exchange with the second one.
    play_seeds("peer_that_loads_in_mid_exchange_spreads_no_old_count", 100, |seed, _| {
        let mut service = busy(seed, 3, 2);
        service.scale_up(&[None, None], 0..KEYS);
        let files = service.close(&[3, 4]);
        service.run(secs(1));
        // The resets are the first refunds. Half of the seeds make them in a run that neither file lists.
        service.next_address = 5;
        let node = if seed % 2 == 0 { 0 } else { service.add_node() };
        (0..20).for_each(|key| service.refund(node, key, u64::MAX));
        if node != 0 {
            service.close(&[node]);
        }
        service.run(secs(60));

        let (near, far, now, healing) = (7, 11, service.cluster.now, millis(500 + seed / 2 % 20 * 50));
        service.cluster.blocked_streams = Some((near, far));
        service.cluster.distant = Some((far, millis(120)));
        for (node, until) in [(near, healing), (far, secs(4))] {
            service.cluster.cuts.push(Cut {
                from: now,
                until: now + until,
                a: vec![node],
                b: vec![0, 1, 2],
                one_way: false,
            });
        }
        service.cluster.seeds = vec![0, 1, 2, near, far];
        [near, far].into_iter().zip(&files).for_each(|(node, file)| service.cluster.start_with(node, [&**file]));
        service.run(healing);
        service.cluster.discover(near);
        service.run(secs(20));
        [near, far].into_iter().for_each(|node| service.create_scope(node));
        service.check_sums();
    });
}

#[test]
fn nodes_that_outlive_hundreds_of_others_restart_exactly() {
    play("nodes_that_outlive_hundreds_of_others_restart_exactly", |seed| {
        let mut service = busy(seed, 3, 2);
        service.come_and_go(270);
        service.run(secs(30));
        let mut files = Vec::new();
        for node in 0..3 {
            service.spend(node, 0..KEYS, 10);
            if node == 2 {
                (0..20).for_each(|key| service.refund(node, key, u64::MAX));
            }
            service.run(secs(1));
            files.extend(service.close(&[node]));
        }
        service.run(secs(60));
        service.next_address = 0;
        for file in slices(&files) {
            service.restart(&[file], |_| {});
            service.run(secs(2));
        }
        service.check_sums();
    });
}

#[test]
fn healthy_scale_up_reports_no_partial_merge() {
    play_seeds("healthy_scale_up_reports_no_partial_merge", 10, |seed, _| {
        let without_snapshots = |config: &mut EngineConfig| config.key_ttl = secs(20);
        let mut service = Service::new(seed, 3, DAILY, if seed % 4 == 3 { with_snapshots } else { without_snapshots });
        service.serve_at_random(0..KEYS, secs(45));
        for _ in 0..2 {
            service.scale_up(&[None; 17], 0..KEYS);
            service.check_sums();
            service.close(&(3..20).collect::<Vec<_>>());
            service.serve_at_random(0..KEYS, secs(3));
        }
    });
}

#[test]
fn idle_traffic_does_not_grow_with_past_deploys() {
    fn idle_bytes(service: &mut Service) -> u64 {
        // The nodes forget a run up to `key_ttl` after its end. While their lists differ, an exchange has all ended runs.
        service.run(secs(25));
        let before = service.cluster.traffic.bytes;
        service.run(secs(60));
        service.cluster.traffic.bytes - before
    }
    // With the shorter `key_ttl`, the nodes forget runs during the replacements.
    for tune in [|config: &mut EngineConfig| config.expects_snapshots = true, with_snapshots] {
        let mut service = Service::new(0, 3, DAILY, tune);
        service.spend(0, 0..KEYS, 1);
        let at_first = idle_bytes(&mut service);
        for turn in 0..300 {
            service.next_address = (3 + turn) % 20;
            let node = service.add_node();
            assert!(service.request(node, turn as u64, 1));
            service.close(&[service.nodes[0]]);
        }
        service.cluster.seeds.clone_from(&service.nodes);
        let later = idle_bytes(&mut service);
        println!("bytes for each node and second: {} at first, {} after 300 replacements", at_first / 180, later / 180);
        assert!(later <= at_first * 6 / 5);
        service.check_sums();
        service.run(secs(1_800));
        for &node in &service.nodes {
            assert_eq!(service.cluster.engine(node).stats().runs, (EngineConfig::KEPT_RUNS + 3) as u64);
        }
    }
}

#[test]
fn nodes_fetch_all_counts_at_most_twice_after_a_stop_of_all() {
    const NODES: usize = 20;
    let mut service = Service::new(0, NODES, DAILY, with_snapshots);
    (0..NODES).for_each(|node| service.spend(node, node as u64 * 1_000..(node as u64 + 1) * 1_000, 10));
    service.run(secs(60));
    let streamed = |service: &Service| service.cluster.traffic.stream_bytes as f64;
    let before = streamed(&service);
    service.add_node();
    let one_fetch = streamed(&service) - before;

    let files = service.close(&service.nodes.clone());
    let before = streamed(&service);
    service.start_together(&slices(&files[..NODES]));
    service.check_sums();
    let fetches = (streamed(&service) - before) / one_fetch / NODES as f64;
    println!("each node has fetched all counts {fetches:.1} times");
    assert!(fetches <= 2.0);
}

#[test]
fn refilled_scope_in_the_files_undoes_no_reset() {
    play_seeds("refilled_scope_in_the_files_undoes_no_reset", 50, |seed, _| {
        let mut service = busy(seed, 2, 2);
        let old = service.close(&[1]).remove(0);
        (0..20).for_each(|key| service.refund(0, key, u64::MAX));
        service.run(secs(60));
        service.cluster.create_scope(0, "fast", Quota::per_second(10));
        (0..50).for_each(|key| assert!(service.cluster.spend(0, "fast", &key.to_string(), 1)));
        // In half of the seeds, these buckets are full before the save, and otherwise before the restore.
        service.run(secs(seed % 2));
        let last = service.close(&[0]).remove(0);
        service.run(secs(2));
        service.start_together(&[None, None, None, Some(&old), Some(&last)]);
        service.check_sums();
    });
}

#[test]
fn refund_that_precedes_its_scope_hides_no_earlier_refund() {
    play_seeds("refund_that_precedes_its_scope_hides_no_earlier_refund", 10, |seed, _| {
        let mut service = Service::new(seed, 1, DAILY, |config| config.expects_snapshots = true);
        let file = service.save(0);
        service.add_node();
        service.spend(0, 0..KEYS, 40);
        service.run(secs(1));
        (0..KEYS).for_each(|key| service.refund(1, key, 9));
        service.run(secs(1));
        // The newcomer gets some of the second refunds as deltas, before it knows their scope or their cells.
        service.cluster.link = service.cluster.link.with_delay(millis(100));
        service.cluster.seeds = vec![0, 1, 2];
        service.cluster.start_with(2, [&*file]);
        for key in 0..KEYS {
            service.refund(1, key, 5);
            service.run(millis(5));
        }
        service.await_ready(2);
        service.create_scope(2);
        service.check_sums();
    });
}

#[test]
fn refund_that_overtakes_a_waiting_frame_after_a_pause_cancels_it() {
    play_seeds("refund_that_overtakes_a_waiting_frame_after_a_pause_cancels_it", 50, |seed, _| {
        let mut service = Service::new(seed, 3, DAILY, |_| {});
        service.cluster.freeze(2);
        // The paused node misses a frame, so the one with the second admission waits for it.
        service.cluster.lost_tag = Some(Tag::Deltas);
        service.spend(0, 1..2, 1);
        service.run(millis(300));
        service.cluster.lost_tag = None;
        for cost in [3, 12] {
            service.spend(0, 0..1, cost);
            service.run(millis(300));
        }
        service.refund(1, 0, 11);
        service.run(millis(300));
        service.cluster.thaw(2);
        service.check_sums();
    });
}

#[test]
fn newest_snapshot_keeps_the_permits_before_a_first_delta() {
    play("newest_snapshot_keeps_the_permits_before_a_first_delta", |seed| {
        let mut service = busy(seed, 2, 2);
        let older = service.close(&[1]).remove(0);
        service.correct(0);
        service.run(secs(60));
        let newest = service.close(&[0]).remove(0);
        let first = service.restart(&[Some(&older)], |_| {});
        service.spend(first, 100..KEYS, 4);
        service.run(secs(1));
        // The second node gets deltas of the first one before their first exchange, in which it is ahead.
        service.cluster.blocked_streams = Some((first, 9));
        service.cluster.seeds = vec![first, 9];
        service.cluster.start_with(9, [&*newest]);
        service.run(millis(50));
        service.spend(first, 100..KEYS, 1);
        service.await_ready(9);
        service.create_scope(9);
        service.check_sums();
    });
}
