//! Bans reach every node, do not add up, and end on time.

use peerlimit::{Reason, Rules};
use peerlimit_testkit::sim::network::Cut;

use super::*;

const BAN: Duration = secs(20);

fn service(seed: u64, size: usize) -> Service {
    Service::with_rules(seed, size, DAILY, &rules())
}

fn rules() -> Rules {
    Rules::new().longest_ban(secs(3_600))
}

impl Service {
    /// Returns how many nodes refuse the key because of a ban.
    fn banning(&mut self, key: &str) -> usize {
        let bans = |node: &&usize| self.cluster.peek_on(**node, (PAID, None, key)).reason() == Some(Reason::Banned);
        self.nodes.iter().filter(bans).count()
    }

    fn unban(&mut self, node: usize, key: &str) {
        self.cluster.on_terms(node, (PAID, None, key), |terms, now| terms.unban(|| now)).expect("the scope has bans");
    }

    /// Checks that all nodes ban the key until a second before `end`, and that none does a second after it.
    #[track_caller]
    fn assert_ban_ends(&mut self, key: &str, end: Duration) {
        self.cluster.run_until(end - secs(1));
        assert_eq!(self.banning(key), self.nodes.len(), "seed {}", self.seed);
        self.cluster.run_until(end + secs(1));
        assert_eq!(self.banning(key), 0, "seed {}", self.seed);
    }
}

#[test]
fn ban_reaches_ten_nodes_and_a_newcomer() {
    play("ban_reaches_ten_nodes_and_a_newcomer", |seed| {
        let mut service = service(seed, 10);
        let end = service.cluster.now + BAN;
        service.cluster.link = Link::LAN.with_loss(0.02);
        service.cluster.ban(seed as usize % 10, PAID, "key", BAN);
        service.run(millis(50));
        assert_eq!((service.banning("key"), service.banning("other")), (10, 0), "seed {seed}");
        service.cluster.link = Link::LAN;
        service.run(secs(7));
        let newcomer = service.add_node();
        service.cluster.set_rules(newcomer, PAID, &rules());
        assert_eq!(service.banning("key"), 11, "seed {seed}");
        service.assert_ban_ends("key", end);
    });
}

#[test]
fn simultaneous_bans_do_not_add_up() {
    play("simultaneous_bans_do_not_add_up", |seed| {
        let mut service = service(seed, 10);
        let end = service.cluster.now + BAN;
        (0..10).for_each(|node| service.cluster.ban(node, PAID, "key", BAN));
        service.assert_ban_ends("key", end);
    });
}

#[test]
fn lockout_on_all_nodes_ends_on_time_despite_requests() {
    play("lockout_on_all_nodes_ends_on_time_despite_requests", |seed| {
        let mut service = Service::with_rules(seed, 5, Quota::per_minute(5), &Rules::new().lockout(BAN));
        assert!(service.cluster.decide_on(0, (PAID, None, "key"), 5).allowed);
        service.run(millis(50));
        let end = service.cluster.now + BAN;
        while service.cluster.now < end - secs(2) {
            for node in 0..5 {
                let refused = service.cluster.decide_on(node, (PAID, None, "key"), 1);
                let error = refused.retry_after.map(|wait| wait.abs_diff(end - service.cluster.now));
                assert!(error.is_some_and(|error| error < millis(50)), "seed {seed}: {refused:?}");
            }
            service.run(millis(300));
        }
        service.assert_ban_ends("key", end);
        assert!(service.cluster.decide_on(3, (PAID, None, "key"), 1).allowed, "seed {seed}");
    });
}

#[test]
fn bans_survive_deploys_through_nodes_without_rules() {
    play("bans_survive_deploys_through_nodes_without_rules", |seed| {
        let mut service = service(seed, 3);
        let end = service.cluster.now + secs(60);
        (0..2_000).for_each(|key| service.cluster.ban(0, PAID, &key.to_string(), secs(60)));
        service.deploy(|_, _| {});
        service.deploy(|cluster, node| cluster.set_rules(node, PAID, &rules()));
        assert!((0..2_000).all(|key| service.banning(&key.to_string()) == 3), "seed {seed}");
        service.assert_ban_ends("7", end);
    });
}

#[test]
fn unban_and_a_shorter_ban_outlast_a_partition() {
    play("unban_and_a_shorter_ban_outlast_a_partition", |seed| {
        let mut service = service(seed, 4);
        ["lifted", "shortened"].into_iter().for_each(|key| service.cluster.ban(0, PAID, key, secs(3_600)));
        let from = service.cluster.now.as_secs() + 1;
        service.cluster.cuts.push(Cut::between(from, from + 3, [0, 1], [2, 3]));
        service.cluster.run_until(secs(from + 1));
        ["lifted", "shortened"].into_iter().for_each(|key| service.unban(2, key));
        service.cluster.ban(2, PAID, "shortened", secs(40));
        service.cluster.ban(1, PAID, "new", secs(40));
        service.run(millis(50));
        assert_eq!((service.banning("lifted"), service.banning("new")), (2, 2), "seed {seed}");
        service.run(secs(35));
        assert_eq!((service.banning("lifted"), service.banning("new")), (0, 4), "seed {seed}");
        service.assert_ban_ends("shortened", secs(from + 41));
    });
}

#[test]
fn short_ban_outlasts_an_earlier_unban_that_is_in_transit() {
    play("short_ban_outlasts_an_earlier_unban_that_is_in_transit", |seed| {
        let mut service = service(seed, 3);
        service.cluster.ban(0, PAID, "key", 3 * BAN);
        service.run(secs(1));
        let now = service.cluster.now;
        service.cluster.cuts.push(Cut { from: now, until: now + secs(1), a: vec![2], b: vec![0, 1], one_way: false });
        service.unban(1, "key");
        service.run(millis(500));
        service.cluster.ban(2, PAID, "key", BAN);
        service.run(secs(10));
        assert_eq!(service.banning("key"), 3, "seed {seed}");
    });
}

#[test]
fn no_peer_bans_for_longer_than_the_longest_ban() {
    play("no_peer_bans_for_longer_than_the_longest_ban", |seed| {
        let mut service = Service::with_rules(seed, 3, DAILY, &Rules::new().longest_ban(BAN));
        service.cluster.set_rules(0, PAID, &Rules::new().longest_ban(Rules::MAX_BAN));
        let end = service.cluster.now + BAN;
        service.cluster.ban(0, PAID, "key", Rules::MAX_BAN);
        service.nodes.remove(0);
        service.assert_ban_ends("key", end);
        service.run(secs(10));
        assert_eq!(service.banning("key"), 0, "seed {seed}");
        // The former ban must not hide a new one.
        let end = service.cluster.now + BAN;
        service.cluster.ban(1, PAID, "key", BAN);
        service.assert_ban_ends("key", end);
    });
}

#[test]
fn paused_node_ends_a_ban_on_time() {
    play("paused_node_ends_a_ban_on_time", |seed| {
        let mut service = service(seed, 3);
        service.cluster.freeze(2);
        service.run(secs(3));
        let end = service.cluster.now + BAN;
        service.cluster.ban(0, PAID, "key", BAN);
        service.run(secs(3));
        service.cluster.thaw(2);
        service.assert_ban_ends("key", end);
    });
}
