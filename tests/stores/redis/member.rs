//! The servers of a Redis Cluster, and what an operator does with them.

use ::redis::{FromRedisValue, Value};
use peerlimit_testkit::servers::Server;

use super::{
    cluster::{self, SLOTS},
    support::{self, Raw, eventually},
};

/// The slots of these keys belong to the first, the second and the last of three masters.
pub const ON_FIRST: &str = "sam";
pub const ON_SECOND: &str = "ann";
pub const ON_LAST: &str = "bob";

/// No server changes its role by itself, and slots without a master affect no other slot.
pub const OPTIONS: [[&str; 2]; 6] = [
    ["--cluster-node-timeout", "600000"],
    ["--cluster-require-full-coverage", "no"],
    ["--cluster-allow-replica-migration", "no"],
    ["--cluster-announce-ip", "127.0.0.1"],
    ["--repl-diskless-sync-delay", "0"],
    ["--repl-ping-replica-period", "1"],
];

pub struct Member {
    pub server: Server,
    /// The port for clients and for `MIGRATE`. With TLS, it differs from the port of `server`.
    pub port: u16,
    pub id: String,
    /// Whether the server pings the others ten times a second. Redis 7.0 lacks that setting.
    has_quick_gossip: bool,
    raw: Raw,
}

/// Starts masters that share all slots evenly, and waits until they work.
pub async fn masters(count: u32, more: &[&str]) -> Vec<Member> {
    let mut masters = Vec::new();
    for index in 0..count {
        let master = Member::start(more).await;
        let (first, end) = (index * SLOTS / count, (index + 1) * SLOTS / count);
        master.run(&format!("CLUSTER ADDSLOTSRANGE {first} {}", end - 1)).await;
        master.run(&format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1)).await;
        masters.push(master);
    }
    agree(&masters).await;
    masters
}

/// Waits until the members know each other, list the same slots, and accept calls.
pub async fn agree<'a>(members: impl IntoIterator<Item = &'a Member>) {
    let members: Vec<_> = members.into_iter().collect();
    let (first, others) = (members[0], &members[1..]);
    if first.has_quick_gossip {
        // If two servers of Valkey meet that know each other, their link can break for a tenth of the node timeout.
        for other in others {
            if !other.has("CLUSTER NODES", &first.id).await {
                other.meet(&[first]).await;
            }
        }
        await_handshakes(&members).await;
    } else {
        // A server takes the role and the slots only from a member that it knows, so they meet twice.
        for _ in 0..2 {
            for member in &members {
                member.meet(&members).await;
            }
            await_handshakes(&members).await;
        }
    }
    eventually("the same view of the cluster", async || {
        let mut views = Vec::new();
        for member in &members {
            if !member.has("CLUSTER INFO", "cluster_state:ok").await {
                return false;
            }
            views.push(member.slots().await);
        }
        views.iter().all(|view| *view == views[0])
    })
    .await;
}

async fn await_handshakes(members: &[&Member]) {
    for member in members {
        let knows_all = async || {
            let nodes: String = member.ask("CLUSTER NODES").await;
            members.iter().all(|other| nodes.contains(&other.id)) && !nodes.contains("handshake")
        };
        eventually("the handshakes", knows_all).await;
    }
}

impl Member {
    /// Starts a server without slots, with these additional arguments.
    pub async fn start(more: &[&str]) -> Self {
        let server = cluster::start_one(&[OPTIONS.as_flattened(), more].concat());
        let port = server.port;
        Self::of(server, port).await
    }

    pub async fn of(server: Server, port: u16) -> Self {
        let mut raw = Raw::connect(&server).await;
        let has_quick_gossip = !raw.ask::<Vec<String>>("CONFIG GET cluster-ping-interval").await.is_empty();
        if has_quick_gossip {
            raw.ask::<()>("CONFIG SET cluster-ping-interval 100").await;
        }
        Self { server, port, id: raw.ask("CLUSTER MYID").await, has_quick_gossip, raw }
    }

    pub fn url(&self) -> String {
        support::url(&self.server)
    }

    pub async fn ask<T: FromRedisValue>(&self, words: &str) -> T {
        self.raw.clone().ask(words).await
    }

    pub async fn run(&self, words: &str) {
        self.ask::<()>(words).await;
    }

    pub async fn has(&self, words: &str, text: &str) -> bool {
        self.raw.clone().has(words, text).await
    }

    pub async fn calls(&self, command: &str) -> u64 {
        self.raw.clone().calls(command).await
    }

    /// Returns the slot of a limiter's key.
    pub async fn slot_of(&self, key: &str) -> u16 {
        self.ask(&format!("CLUSTER KEYSLOT ={key}")).await
    }

    /// Returns the ranges of slots, each with its master, but without its replicas.
    async fn slots(&self) -> Vec<Vec<Value>> {
        let mut ranges: Vec<Vec<Value>> = self.ask("CLUSTER SLOTS").await;
        ranges.iter_mut().for_each(|range| range.truncate(3));
        ranges
    }

    /// Sends this member's role and slots to the others at once. Their usual gossip would take seconds.
    async fn meet(&self, members: &[&Self]) {
        for other in members.iter().filter(|other| other.id != self.id) {
            let [_, bus]: [String; 2] = other.ask("CONFIG GET cluster-port").await;
            self.run(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", other.port)).await;
        }
    }

    /// Joins `members` as the replica of `master`, and waits until they all list this server.
    pub async fn replicate(&self, master: &Self, members: &[Self]) {
        agree(members.iter().chain([self])).await;
        self.run(&format!("CLUSTER REPLICATE {}", master.id)).await;
        let has_data = async || {
            self.has("INFO replication", "master_link_status:up").await
                && !self.has("INFO replication", "slave_repl_offset:0\r").await
        };
        eventually("replication", has_data).await;
        if !self.has_quick_gossip {
            self.meet(&Vec::from_iter(members)).await;
        }
        for member in members {
            let is_listed = async || format!("{:?}", member.ask::<Value>("CLUSTER SLOTS").await).contains(&self.id);
            eventually("the replica in the list of slots", is_listed).await;
        }
        let is_linked = async || {
            let nodes: String = self.ask("CLUSTER NODES").await;
            !nodes.contains("disconnected") && !nodes.contains("handshake")
        };
        eventually("the links of the replica", is_linked).await;
    }

    /// Lets this server announce a port to clients, and waits until all `members` list that port.
    pub async fn announce(&self, port: u16, members: &[Self]) {
        self.run(&format!("CONFIG SET cluster-announce-port {port}")).await;
        let address = format!(":{port}@");
        for member in members {
            eventually("the announced port", async || member.has("CLUSTER NODES", &address).await).await;
        }
    }

    /// Lets this replica replace its master. `how` is an option of `CLUSTER FAILOVER`, or empty.
    pub async fn promote(&self, how: &str) {
        self.run(&format!("CLUSTER FAILOVER {how}")).await;
        eventually("the promotion", async || self.has("INFO replication", "role:master").await).await;
    }

    /// Begins to move a slot of this master. Calls for the keys that this master lacks then get an `ASK`.
    pub async fn begin_move(&self, slot: u16, to: &Self) {
        to.run(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", self.id)).await;
        self.run(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", to.id)).await;
    }

    /// Moves one key of a slot, and returns whether there was one.
    pub async fn move_key(&self, slot: u16, to: &Self) -> bool {
        let Some(key) = self.ask::<Vec<String>>(&format!("CLUSTER GETKEYSINSLOT {slot} 1")).await.pop() else {
            return false;
        };
        self.run(&format!("MIGRATE 127.0.0.1 {} {key} 0 20000", to.port)).await;
        true
    }

    /// Moves the remaining keys of a slot, and then the slot.
    pub async fn end_move(&self, slot: u16, to: &Self) {
        while self.move_key(slot, to).await {}
        for master in [to, self] {
            master.run(&format!("CLUSTER SETSLOT {slot} NODE {}", to.id)).await;
        }
    }

    /// Takes this server out of the cluster. It keeps its connections, and answers each call with `CLUSTERDOWN`.
    pub async fn leave(&self, others: &[Self]) {
        self.run("CLUSTER RESET HARD").await;
        for other in others {
            other.run(&format!("CLUSTER FORGET {}", self.id)).await;
        }
    }
}
