//! Generated runs, in which the quotas of many customers change at the moment of an event.
//!
//! Once each node has a change, and the old count has refilled, an obedient customer is served on every node. No count
//! is lost or doubled. A customer that is served late is only reported, because a node can refuse the request that
//! brings it the new quota.
//!
//! | module | holds |
//! |---|---|
//! | `offer` | a scope, with the change of its quota, and the way in which its nodes learn of that |
//! | `program` | the programs that the guide teaches |
//! | `fleet` | the nodes, and their events |
//! | `customer` | the calls for one key |
//! | `judge` | the faults that these calls and the final counts show |

mod customer;
mod fleet;
mod judge;
mod offer;
mod program;

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use peerlimit_testkit::{sim::play_some_or_all, virtual_net::Network};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{task::JoinSet, time::sleep};

use crate::nodes::shop::in_virtual_time;

use customer::Customer;
use fleet::{Event, Fleet};
use judge::Fault;
use offer::{KEYS, Offer};

pub use program::{Answer, Program};

const SCOPES: usize = 12;
/// The time of the event, since the start of the first node.
const AIM: Duration = millis(15_000);

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns the fleet and its customers, once all updates have arrived.
async fn play(seed: u64) -> (Fleet, Vec<Customer>) {
    let random = &mut StdRng::seed_from_u64(seed);
    let nodes = random.random_range(3..=6);
    let event = Event::draw(random, nodes);
    // Every second seed has only returns to the scope's quota, which are the hardest changes.
    let draw = if seed.is_multiple_of(2) { Offer::draw_return } else { Offer::draw };
    let times = AIM - millis(700)..AIM + event.length(nodes) + millis(200);
    let offers = (0..SCOPES).map(|_| draw(random, times.clone())).collect();
    let network = Network::new(seed);
    network.set_delay_millis(1..=*[1, 2, 5].choose(random).unwrap());
    let fleet = Fleet::start(network, nodes, offers).await;
    fleet.sleep_until(AIM - millis(5_000)).await;
    fleet.network.set_loss(*[0.0, 0.0, 0.01, 0.05, 0.2].choose(random).unwrap());

    let story = tokio::spawn(fleet.clone().play(event, StdRng::from_rng(random)));
    let mut customers = JoinSet::new();
    for (scope, key) in (0..SCOPES).flat_map(|scope| (0..KEYS.len()).map(move |key| (scope, key))) {
        customers.spawn(Customer::new(scope, key).visit(fleet.clone(), StdRng::from_rng(random)));
    }
    story.await.unwrap();
    let customers = customers.join_all().await;
    fleet.network.set_loss(0.0);
    sleep(millis(6_000)).await;
    (fleet, customers)
}

#[test]
fn customers_are_served_on_every_node_and_keep_their_counts() {
    let (all, late) = (AtomicUsize::new(0), AtomicUsize::new(0));
    play_some_or_all("plan_changes::aimed::customers", [30, 200], |seed, _| {
        in_virtual_time(async {
            let (fleet, customers) = play(seed).await;
            all.fetch_add(customers.len(), Relaxed);
            for customer in &customers {
                let offer = fleet.offer(customer.scope);
                match judge::faults(&fleet, customer)[..] {
                    [] => {}
                    [Fault::Late] => {
                        late.fetch_add(1, Relaxed);
                        println!("seed {seed}: {} is served late under {offer:?}", KEYS[customer.key]);
                    }
                    ref faults => panic!("seed {seed}: {faults:?} under {offer:?}, in {fleet:?}: {customer:?}"),
                }
            }
        });
    });
    println!("{late:?} of {all:?} customers are served late");
}

#[tokio::test(start_paused = true)]
async fn judge_finds_a_lost_and_a_doubled_call() {
    let (fleet, customers) = play(1).await;
    let mut judged = 0;
    for customer in customers.iter().filter(|customer| judge::knows_count(&fleet, customer)) {
        let limit = fleet.nodes()[0].limit(customer.scope);
        let (key, cost) = (KEYS[customer.key], customer.calls[1].cost);
        limit.scope().charge(key, cost);
        assert_eq!(judge::faults(&fleet, customer), [Fault::Doubled], "{customer:?}");
        limit.scope().refund(key, 2 * cost);
        assert_eq!(judge::faults(&fleet, customer), [Fault::Lost], "{customer:?}");
        judged += 1;
    }
    assert!(judged > 0, "this seed has no customer whose count is certain");
}
