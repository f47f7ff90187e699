//! Many nodes with a monthly quota and snapshots.

use peerlimit::{Quota, Window};
use rand::seq::SliceRandom;

use super::{Service, millis, play, restarts::slices, secs};

const NODES: usize = 100;
const KEYS: u64 = 5_000;
const MONTHLY: Quota = Quota::per_calendar(1_000, Window::Month);

impl Service {
    /// Uses every key on one of these nodes, and refunds a part of every tenth request.
    fn serve(&mut self, nodes: &[usize]) {
        let mut nodes = nodes.to_vec();
        nodes.shuffle(&mut self.cluster.rng);
        for (key, node) in (0..KEYS).zip(nodes.into_iter().cycle()) {
            self.spend(node, key..key + 1, 10);
            if key % 10 == 0 {
                self.run(millis(2));
                self.refund(node, key, 7);
            }
        }
    }
}

#[test]
#[ignore = "takes minutes"]
fn hundred_nodes_keep_monthly_counts() {
    play("hundred_nodes_keep_monthly_counts", |seed| {
        let mut service = Service::new(seed, NODES, MONTHLY, |config| config.expects_snapshots = true);

        // The pause is long enough for the others to declare the node down.
        let nodes = service.nodes.clone();
        service.serve(&nodes);
        service.cluster.freeze(nodes[0]);
        service.serve(&nodes[1..]);
        service.run(secs(20));
        service.cluster.thaw(nodes[0]);
        service.run(secs(20));
        service.check_sums();

        for _ in 0..10 {
            for _ in 0..NODES / 10 {
                service.add_node();
            }
            service.serve(&service.nodes.clone());
            (0..NODES / 10).for_each(|_| service.remove_oldest());
            service.run(secs(2));
        }
        service.check_sums();

        // All nodes close while their last updates are pending.
        let nodes = service.nodes.clone();
        service.serve(&nodes);
        let files = service.close(&nodes);
        service.run(secs(60));
        service.start_together(&slices(&files));
        service.check_sums();
    });
}
