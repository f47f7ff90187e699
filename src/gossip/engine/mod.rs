//! The gossip engine of one node.

mod anti_entropy;
mod datagrams;
mod deltas;
mod eviction;
mod exact;
mod join;
mod members;
mod push;
mod streams;

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};

use crate::{
    bucket::Timestamp,
    crdt::{ReplicaLog, RunId, ScopeId},
    table::{ScopeSpec, Table},
};

use super::{
    Drops, EngineConfig, Member, MemberState, PeerHealth, Secrets, Stats, membership::Membership,
    non_members::NonMembers, partition::Partition, pauses::Pauses, peer::Peer, seal::Seal, state_exchange::Exchange,
    wire::Identity,
};

pub use exact::{Reply, RequestId};

use eviction::SweepRound;
use exact::ExactState;
use join::Join;
use push::Push;

/// The gossip engine of one node: membership, pushes of local admissions, anti-entropy, and eviction.
///
/// It has no clock, no sockets and no source of randomness of its own. Its methods are of three kinds:
///
/// - **Inputs**, `handle_*`, [`accept_stream`](Self::accept_stream) and [`leave`](Self::leave): report something that
///   happened at `now`. Several inputs may have the same `now`. If `now` goes back, timers fire late.
/// - **Outputs**, `poll_*`: the caller drains all of them after every input, in any order.
///   [`poll_timeout`](Self::poll_timeout) returns when to call [`handle_timeout`](Self::handle_timeout) next. Earlier
///   or additional calls are harmless.
/// - **Getters**.
pub struct Engine {
    config: EngineConfig,
    table: Arc<Table>,
    log: ReplicaLog,
    membership: Membership,
    rng: Xoshiro256PlusPlus,
    /// Members that SWIM considers alive, except this node. Updated whenever `membership` changes.
    peers: BTreeMap<RunId, Peer>,
    /// Former peers, each with the end of the grace period in which its late deltas are still accepted.
    departed: BTreeMap<RunId, Timestamp>,
    seal: Seal,
    /// Buffer for the contents of decrypted frames.
    scratch: Vec<u8>,
    non_members: NonMembers,
    pauses: Pauses,
    partition: Partition,
    push: Push,
    exact: ExactState,
    exchanges: BTreeMap<StreamId, Exchange>,
    next_stream: u64,
    join: Join,
    /// Whether this node is in contact with the cluster. Reset when it loses all peers or renews its identity.
    connected: bool,
    /// Addresses from the last discovery round that found other nodes. While this node is not connected, it keeps
    /// announcing itself to these addresses.
    found: Vec<SocketAddr>,
    /// The run id that this process had before its engine panicked; `None` if there was no panic.
    former_run: Option<RunId>,
    deadlines: Deadlines,
    sweep: SweepRound,
    left: bool,
    transmits: VecDeque<Transmit>,
    commands: VecDeque<StreamCommand>,
    events: VecDeque<Event>,
    stats: Stats,
}

/// A datagram to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The recipient.
    pub to: SocketAddr,
    /// The contents: at most [`MAX_DATAGRAM`](super::wire::MAX_DATAGRAM) bytes. All recipients of one frame share the
    /// same buffer.
    pub payload: Bytes,
}

/// Identifies a stream to the engine and its driver. It is never sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u64);

/// A command to the driver about a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamCommand {
    /// Connect, then call [`Engine::handle_stream_writable`], or [`Engine::handle_stream_closed`] if connecting fails.
    Open(StreamId, SocketAddr),
    /// Send this frame, then call [`Engine::handle_stream_writable`].
    Send(StreamId, Bytes),
    /// Send what is queued, then close the stream. This is the last command for the stream.
    Close(StreamId),
    /// Discard what is queued, and close the stream immediately, because its exchange was aborted. This is the last
    /// command for the stream.
    Cut(StreamId),
}

/// An event that an operator may want to know about.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The node has finished starting up: it fetched the cluster's state, found no cluster, or timed out. Emitted once.
    Ready,
    /// No peer answered, so the node starts alone and keeps trying to join. Holds the number of discovered addresses,
    /// or 0 if discovery has not answered yet.
    NoPeersReachable(usize),
    /// A member joined or came back.
    MemberUp(Member),
    /// A member left or was declared down.
    MemberDown(Member),
    /// This node was declared down by mistake and has rejoined.
    Rejoined,
    /// [`Engine::leave`] has finished and queued its last messages. Drain the outputs and stop.
    Left,
}

#[derive(Debug)]
struct Deadlines {
    flush: Timestamp,
    anti_entropy: Timestamp,
    sweep: Timestamp,
    announce: Timestamp,
    left: Timestamp,
}

impl Engine {
    /// Creates the engine of a node that does not know any other member yet.
    pub fn new(mut config: EngineConfig, table: Arc<Table>, now: Timestamp) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(config.seed);
        table.scopes().set_secret(config.digest_key.or_else(|| config.secrets.as_ref()?.digest_key()));
        let identity = Identity {
            addr: config.advertise,
            run: config.run,
            started: config.started,
            renewals: 0,
            name: config.name.clone(),
        };
        let foca_rng = Xoshiro256PlusPlus::from_rng(&mut rng);
        // Nodes of one roll-out start at the same time. Random delays spread their first flushes, exchanges and sweeps.
        let mut spread = |interval: Duration| now.saturating_add(interval.mul_f64(rng.random_range(0.5..1.0)));
        let deadlines = Deadlines {
            flush: spread(config.pace.sync_interval),
            anti_entropy: spread(config.pace.anti_entropy_interval),
            sweep: spread(config.sweep_interval()),
            announce: Timestamp::MAX,
            left: Timestamp::MAX,
        };
        Self {
            log: ReplicaLog::new(config.run, config.limits, config.key_ttl, table.salt()),
            membership: Membership::new(identity, &config, foca_rng),
            partition: Partition::new(config.on_partition),
            push: Push::new(config.pace.push_gap, config.pace.datagram_budget),
            // Move the secrets out of `config`, so that no copy of them outlives a rotation.
            seal: Seal::new(config.cluster, config.run, config.secrets.take().as_ref()),
            scratch: Vec::new(),
            non_members: NonMembers::new(),
            pauses: Pauses::new(config.pace.sync_interval, now),
            exact: ExactState::new(config.seed),
            config,
            table,
            rng,
            peers: BTreeMap::new(),
            departed: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            next_stream: 0,
            join: Join::Searching(now),
            connected: false,
            found: Vec::new(),
            former_run: None,
            deadlines,
            sweep: SweepRound::default(),
            left: false,
            transmits: VecDeque::new(),
            commands: VecDeque::new(),
            events: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    /// Inherits the counters and the list of unreachable members from the engine being replaced. Both engines use the
    /// same table.
    pub fn take_over(&mut self, former: Self) {
        self.stats = former.stats;
        self.former_run = Some(former.config.run);
        self.partition = former.partition;
        // The new log starts empty, so newcomers can learn of earlier admissions only from the buckets.
        self.log.note_incomplete();
        self.peers_changed();
    }

    // --- inputs ---

    /// Replaces the encryption secrets. Without [`EngineConfig::digest_key`], the first secret is also used to hash the
    /// keys of clients, so the digests of all keys may change.
    pub fn set_secrets(&mut self, secrets: &Secrets) {
        self.table.scopes().set_secret(self.config.digest_key.or_else(|| secrets.digest_key()));
        self.seal.set_secrets(secrets);
    }

    /// Runs all timers that are due at `now`. Does nothing if none are due.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        if self.left {
            return;
        }
        self.notice_pause(now);
        if self.membership.next_timeout().is_some_and(|deadline| deadline <= now) {
            self.membership.handle_timeout(now);
            self.after_membership(now);
        }
        self.send_requests(now);
        self.handle_urgent(now);
        let repeated = self.push.repeat(now);
        self.send_to_peers(&repeated);
        if self.deadlines.flush <= now {
            self.deadlines.flush = now.saturating_add(self.config.pace.sync_interval);
            self.push.begin_flush(now);
        }
        self.flush_step(now);
        if self.deadlines.anti_entropy <= now {
            self.start_exchange(now);
        }
        if self.deadlines.announce <= now {
            self.announce(now);
        }
        if self.deadlines.sweep <= now {
            self.sweep(now);
        }
        self.abort_exchanges(now, |exchange| exchange.deadline() <= now);
        if self.partition.give_up(now) {
            self.peers_changed();
        }
        self.check_ready(now);
        if self.deadlines.left <= now {
            self.finish_leaving(now);
        }
    }

    // --- outputs ---

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front().or_else(|| self.exact.transmits.pop_front())
    }

    /// Returns the next command for a stream.
    pub fn poll_stream(&mut self) -> Option<StreamCommand> {
        self.commands.pop_front()
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns when to call [`Engine::handle_timeout`] next.
    pub fn poll_timeout(&self) -> Timestamp {
        if self.left {
            return Timestamp::MAX;
        }
        let Deadlines { flush, anti_entropy, sweep, announce, left } = self.deadlines;
        let swim = self.membership.next_timeout().unwrap_or(Timestamp::MAX);
        let push = self.push.next_timeout(self.table.is_urgent());
        let stalled = self.exchanges.values().map(Exchange::deadline).min();
        let (ready, given_up) = (self.ready_at(), self.partition.next_timeout());
        let requests = self.exact.next_timeout();
        [
            requests,
            flush,
            anti_entropy,
            sweep,
            announce,
            left,
            swim,
            push,
            ready,
            given_up,
            stalled.unwrap_or(Timestamp::MAX),
        ]
        .into_iter()
        .fold(Timestamp::MAX, Timestamp::min)
    }

    // --- getters ---

    /// Returns the other members that this node considers alive. They are sorted by their [`run`](Member::run) id.
    pub fn members(&self) -> Vec<Member> {
        let mut members: Vec<_> = self.membership.members().collect();
        members.sort_by_key(|member| member.run);
        members
    }

    /// Returns the members considered alive, except this node, and how promptly their updates arrive.
    pub fn peers(&self, now: Timestamp) -> Vec<PeerHealth> {
        let health = |member: Member| {
            let sync_age = self.log.in_sync(member.run).map(|at| now.saturating_since(at));
            let merge_lag = self.peers.get(&member.run).map_or(Duration::ZERO, |peer| peer.lag.greatest(now));
            PeerHealth::new(member, sync_age, merge_lag)
        };
        self.members().into_iter().map(health).collect()
    }

    /// Returns this node as a [`Member`].
    pub fn identity(&self) -> Member {
        Member::new(self.membership.identity(), MemberState::Alive, true)
    }

    /// Returns the engine's counters, and the current numbers of cells, runs and members.
    pub fn stats(&self) -> Stats {
        Stats {
            cells: self.log.cells() as u64,
            runs: self.log.runs() as u64,
            members: self.peers.len() as u64 + 1,
            ..self.stats
        }
    }

    /// Returns the counters of dropped frames.
    pub fn drops(&self) -> &Drops {
        &self.stats.drops
    }

    /// Returns the log of all cells.
    pub fn log(&self) -> &ReplicaLog {
        &self.log
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("identity", self.membership.identity()).finish_non_exhaustive()
    }
}

/// What a cell counts: the admitted permits of a scope, or its refunds.
struct Subject {
    /// The scope of the bucket that the cell belongs to.
    spec: Arc<ScopeSpec>,
    is_refund: bool,
}

/// Finds the scope with the identifier `id`, if this node has it.
fn find_subject(table: &Table, id: ScopeId) -> Option<Subject> {
    let find = |id, is_refund| table.scopes().find(id).map(|spec| Subject { spec, is_refund });
    find(id, false).or_else(|| find(id.of_refunds(), true))
}
