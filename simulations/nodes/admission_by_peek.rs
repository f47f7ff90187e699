//! A program that admits with a plain peek and then charges, when the slow quota of its keys has ended.

use std::time::Duration;

use peerlimit::{
    Builder, Exact, Limiter, OnTimeout, Quota, RateLimiter, Rules,
    gossip::wire::{HEADER_LEN, Tag},
};
use peerlimit_testkit::{sim::play_some_or_all, virtual_net::Network, wait_async::eventually};
use tokio::{task::JoinSet, time::sleep};

use super::shop::in_virtual_time;

const MS: fn(u64) -> Duration = Duration::from_millis;
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
/// A bucket refills within 11 ms. The rest is for updates that are still on their way.
const REFILL: Duration = Duration::from_millis(150);

fn builder() -> Builder {
    Limiter::builder(Quota::per_second(1_000).burst(10))
}

async fn join(network: &Network, member: &Limiter) -> Limiter {
    let (node, _) = network.start(builder().discover(Vec::from_iter(member.local_addr()))).await;
    node.wait_for_counts().await;
    node
}

/// Returns the two nodes of a deploy that has ended the penalty of all keys.
async fn after_the_penalty(network: &Network) -> [Limiter; 2] {
    let (old, _) = network.start(builder()).await;
    old.wait_for_counts().await;
    let penalties = KEYS.iter().fold(Rules::new(), |all, key| all.quota_for(key, Quota::per_day(20)));
    old.default_scope().set_rules(penalties).unwrap();
    KEYS.iter().for_each(|key| old.charge(key, 1));
    let nodes = [join(network, &old).await, join(network, &old).await];
    old.close().await;
    eventually("the new nodes remain", || nodes.iter().all(|node| node.members().len() == 2)).await;
    nodes
}

fn exact(node: &Limiter) -> Exact {
    node.default_scope().exact().timeout(MS(60_000)).unwrap()
}

async fn has_permits(api: &Exact, key: &str) -> bool {
    RateLimiter::peek(api, key.as_bytes()).await.unwrap().allowed
}

async fn charge_burst(api: Exact, key: &str) {
    let _state = RateLimiter::charge(&api, key.as_bytes(), 10).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn penalty_ends_if_a_newcomer_takes_the_key_between_its_move_and_its_charge() {
    let network = Network::new(0);
    let nodes = after_the_penalty(&network).await;
    let api = exact(&nodes[0]);
    for key in KEYS {
        assert!(has_permits(&api, key).await);
    }
    network.intercept(|datagram| {
        let is_answer = datagram.payload[HEADER_LEN - 1] == Tag::Answers as u8;
        datagram.delay = Some(MS(if is_answer { 3_000 } else { 1 }));
    });
    let charges: JoinSet<_> = KEYS.iter().map(|key| charge_burst(api.clone(), key)).collect();
    sleep(MS(10)).await;
    let _newcomer = join(&network, &nodes[0]).await;
    charges.join_all().await;
    sleep(REFILL).await;
    for key in KEYS {
        assert!(has_permits(&api, key).await, "{key}");
    }
}

/// The first strict call starts a hand-over, and so moves keys. Exchanges carry the former quota.
#[test]
fn penalty_ends_while_older_updates_are_on_their_way() {
    play_some_or_all("penalty_ends_while", [200, 2_000], |seed, _| {
        in_virtual_time(async {
            let network = Network::new(seed);
            let nodes = after_the_penalty(&network).await;
            network.set_delay_millis(1..=[1, 5, 20, 50][seed as usize % 4]);
            sleep(MS(seed * 37 % 6_000)).await;
            let api = exact(&nodes[0]).on_timeout(OnTimeout::Fail);
            for (key, burst) in KEYS.into_iter().flat_map(|key| (0..5).map(move |burst| (key, burst))) {
                assert!(has_permits(&api, key).await, "burst {burst} of {key}");
                charge_burst(api.clone(), key).await;
                sleep(REFILL).await;
            }
        });
    });
}
