//! An operator changes a Redis Cluster at random, under calls of each kind. No connection is lost, so no call may fail,
//! and each count must be exact.
//!
//! A seed fixes the operator's steps, but not their timing. `PEERLIMIT_FIRST_SEED` and `PEERLIMIT_SEEDS` choose the seeds.

use std::{
    collections::BTreeMap,
    env,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use peerlimit::{Configured, Exact, Quota, RateLimiter as _, stores::redis::Redis};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{task::JoinSet, time::sleep};

use crate::redis::{
    member::{self, Member},
    support,
    tls::Authority,
};

use super::{QUOTAS, strict, used};

const KEYS: usize = 8;
const STEPS: usize = 8;
/// A limit that soon refuses, so that a request under two limits refunds the other one.
const SMALL: &str = "20 per fixed 7d";

fn key(index: usize) -> String {
    format!("k{}", index % KEYS)
}

/// A cluster that has only the slots of the keys, so that a master is drained in a few moves.
struct Operator {
    /// With an authority, the servers have TLS, and the client has only the permissions that the guide prints.
    authority: Option<Authority>,
    masters: Vec<Member>,
    /// The id of each slot's master.
    owners: BTreeMap<u16, String>,
    /// The servers that have left the cluster. They run on, so that no connection is lost.
    retired: Vec<Member>,
    /// Slots that no key has.
    spare_slots: Range<u16>,
    rng: StdRng,
}

impl Operator {
    async fn start(seed: u64, authority: Option<Authority>) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        let (masters, owners, retired) = Default::default();
        let mut operator = Self { authority, masters, owners, retired, spare_slots: 0..100, rng };
        for epoch in 1..=2 {
            let master = operator.start_server().await;
            master.run(&format!("CLUSTER SET-CONFIG-EPOCH {epoch}")).await;
            for index in (epoch - 1..KEYS).step_by(2) {
                let slot = master.slot_of(&key(index)).await;
                master.run(&format!("CLUSTER ADDSLOTS {slot}")).await;
                operator.owners.insert(slot, master.id.clone());
            }
            operator.masters.push(master);
        }
        member::agree(&operator.masters).await;
        operator
    }

    async fn start_server(&self) -> Member {
        let Some(authority) = &self.authority else { return Member::start(&[]).await };
        let options = [member::OPTIONS.as_flattened(), &["--tls-replication", "yes"]].concat();
        let (server, port) = authority.start_member("127.0.0.1", &options);
        let member = Member::of(server, port).await;
        member.run(&format!("ACL SETUSER app on >hush {} +cluster|slots +asking", support::documented_acl())).await;
        member
    }

    fn connect(&self) -> Redis {
        let port = self.masters[0].port;
        let builder = match &self.authority {
            Some(authority) => authority.mutual(Redis::cluster([format!("rediss://app:hush@127.0.0.1:{port}/")])),
            None => Redis::cluster([self.masters[0].url()]),
        };
        support::with_long_timeouts(builder).build().unwrap()
    }

    async fn step(&mut self) {
        let slot = *self.owners.keys().nth(self.rng.random_range(0..KEYS)).unwrap();
        let owner = self.owner_of(slot);
        match (self.rng.random_range(0..4), self.masters.len()) {
            (0, _) | (_, 1) => {
                println!("adding a master for slot {slot}");
                self.masters.push(self.start_server().await);
                member::agree(&self.masters).await;
                self.move_slot(slot, self.masters.len() - 1).await;
            }
            (1, _) => {
                println!("draining master {owner}");
                let slots = self.owners.keys().filter(|slot| self.owner_of(**slot) == owner);
                for slot in slots.copied().collect::<Vec<_>>() {
                    self.move_elsewhere(slot).await;
                }
                self.retire(owner).await;
            }
            (2, _) => {
                println!("failing over from master {owner}");
                let successor = self.start_server().await;
                successor.replicate(&self.masters[owner], &self.masters).await;
                successor.promote("").await;
                for id in self.owners.values_mut().filter(|id| **id == self.masters[owner].id) {
                    id.clone_from(&successor.id);
                }
                self.masters.push(successor);
                member::agree(&self.masters).await;
                self.retire(owner).await;
            }
            _ => {
                println!("moving slot {slot}");
                self.move_elsewhere(slot).await;
            }
        }
    }

    fn owner_of(&self, slot: u16) -> usize {
        self.masters.iter().position(|master| master.id == self.owners[&slot]).unwrap()
    }

    async fn move_elsewhere(&mut self, slot: u16) {
        let count = self.masters.len();
        let to = (self.owner_of(slot) + self.rng.random_range(1..count)) % count;
        self.move_slot(slot, to).await;
    }

    async fn move_slot(&mut self, slot: u16, to: usize) {
        let (from, to) = (&self.masters[self.owner_of(slot)], &self.masters[to]);
        // Redis takes it for a failover if a master gets all slots of another one, and has none besides.
        let slots_of = |master: &Member| self.owners.values().filter(|id| **id == master.id).count();
        if (slots_of(from), slots_of(to)) == (1, 0) {
            to.run(&format!("CLUSTER ADDSLOTS {}", self.spare_slots.next().unwrap())).await;
        }
        let pause = Duration::from_millis(self.rng.random_range(0..60));
        from.begin_move(slot, to).await;
        while from.move_key(slot, to).await {
            sleep(pause).await;
        }
        from.end_move(slot, to).await;
        self.owners.insert(slot, to.id.clone());
        member::agree(&self.masters).await;
    }

    async fn retire(&mut self, index: usize) {
        let server = self.masters.remove(index);
        server.leave(&self.masters).await;
        self.retired.push(server);
    }
}

/// Calls for one key until `has_ended`, and then compares each count with the permits that the calls have kept.
async fn call(redis: Redis, index: usize, has_ended: Arc<AtomicBool>) {
    let (key, other_key) = (key(index), key(index + 1));
    let handles = QUOTAS.map(|quota| strict(&redis, quota));
    let small = strict(&redis, SMALL);
    let yearly = Quota::new(10_000, Duration::from_secs(365 * 86_400)).unwrap();
    let plain = [redis.token_bucket("plain", yearly), redis.sliding_log("plain", yearly)];
    let (mut kept, mut kept_small, mut kept_plain) = ([0; QUOTAS.len()], 0, 0);
    let mut rng = StdRng::seed_from_u64(index as u64);
    while !has_ended.load(Relaxed) {
        let kind = rng.random_range(0..QUOTAS.len());
        let handle = &handles[kind];
        match rng.random_range(0..4) {
            0 => kept[kind] += u64::from(handle.check(&key).await.unwrap().allowed),
            1 => {
                let (decision, reservation) = handle.reserve(key.as_bytes(), 5).await.unwrap();
                assert!(decision.allowed);
                reservation.settle(2).await;
                kept[kind] += 2;
            }
            2 => {
                let [first, second] = [handle, &small].map(|handle: &Exact| Configured::from(handle.clone()));
                let decision = Configured::check_all(&[(&first, &key), (&second, &other_key)]).await.unwrap();
                kept[kind] += u64::from(decision.allowed);
                kept_small += u64::from(decision.allowed);
            }
            _ => {
                kept_plain += 1;
                for limiter in &plain {
                    assert_eq!(limiter.decide(key.as_bytes(), 1).await.unwrap().remaining, 10_000 - kept_plain);
                }
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
    for ((handle, kept), quota) in handles.iter().zip(kept).zip(QUOTAS) {
        assert_eq!(used(handle, &key).await, kept, "{key} under {quota}");
    }
    assert_eq!(used(&small, &other_key).await, kept_small, "{other_key} under {SMALL}");
}

async fn play(first_seed: u64, authority: fn() -> Option<Authority>) {
    let number = |name| env::var(name).ok().map(|number| number.parse::<u64>().unwrap());
    let first_seed = number("PEERLIMIT_FIRST_SEED").unwrap_or(first_seed);
    for seed in first_seed..first_seed + number("PEERLIMIT_SEEDS").unwrap_or(1) {
        println!("seed {seed}");
        let mut operator = Operator::start(seed, authority()).await;
        let (redis, has_ended) = (operator.connect(), Arc::new(AtomicBool::new(false)));
        let callers: JoinSet<_> = (0..KEYS).map(|index| call(redis.clone(), index, Arc::clone(&has_ended))).collect();
        for _ in 0..STEPS {
            operator.step().await;
        }
        has_ended.store(true, Relaxed);
        callers.join_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_are_exact_while_the_masters_change() {
    play(0, || None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_are_exact_with_tls_and_the_documented_permissions() {
    play(1, || Some(Authority::new())).await;
}
