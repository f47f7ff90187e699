//! Exact scopes: each key has an owner, which decides on the requests of all members.
//!
//! Owners are chosen by rendezvous hashing (Thaler and Ravishankar, 1998): the available member with the highest
//! [`weight`] owns the key. Gossip replicates every bucket, so a new owner continues where the old one stopped. While
//! members disagree about the owner, several nodes decide independently, as in an ordinary scope.
//!
//! Requests may be lost, repeated or late, but each is performed at most once while the owner remembers it:
//!
//! 1. Simultaneous requests to the same owner share a datagram. Each datagram has a random id, so that attackers
//!    cannot withdraw or answer a datagram that they have not seen.
//! 2. The owner remembers which requests of a datagram consumed permits. If the datagram arrives again, the owner only
//!    repeats its answers.
//! 3. If no answer arrives in time, the sender withdraws the datagram. The owner then refunds the permits that the
//!    requests consumed. If the withdrawal arrives before the requests, the owner ignores them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    mem,
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    bucket::{Decision, Tat, Timestamp},
    crdt::{Digest, RunId, ScopeId},
    rate_limiter::Op,
    table::Rule,
};

use super::{
    super::{
        peer::Peer,
        wire::{AnswerFrame, Frame, FrameError, MAX_REQUESTS, OwnerAnswer, OwnerRequest, RequestFrame, Tag},
    },
    Engine, Phase, Transmit,
};

/// An id by which the engine and its driver identify a request. It is never sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId(pub u64);

/// The result of a request in an exact scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The owner performed the operation.
    Decided(Decision),
    /// No member decided on the request, so the caller falls back to its local bucket. This can happen while members
    /// join or leave, or while some of them do not have the scope yet.
    NoOwner,
    /// The owner did not answer in time. This node asks it to refund any permits that the request consumed.
    TimedOut,
}

/// The state of exact scopes: this node's requests to owners, and the requests of other members to this node.
#[derive(Debug)]
pub(super) struct ExactState {
    /// Generates datagram ids, which attackers must not be able to predict.
    numbers: StdRng,
    /// This node's outstanding requests, by datagram id.
    sent: BTreeMap<u64, Sent>,
    /// The next deadline and the id of each entry of `sent`, earliest first.
    due: BTreeSet<(Timestamp, u64)>,
    /// Unsent datagrams with room for more requests, by owner, scope and timeout.
    open: BTreeMap<(RunId, ScopeId, Duration), u64>,
    performed: Performed,
    /// A separate, bounded, low-priority send queue, so that a flood of requests cannot delay failure detection.
    pub(super) transmits: VecDeque<Transmit>,
    replies: VecDeque<(RequestId, Reply)>,
}

/// A datagram with requests to one owner.
#[derive(Debug)]
struct Sent {
    owner: RunId,
    timeout: Duration,
    /// At least one request. All are for the same scope.
    requests: Vec<OwnerRequest>,
    /// The ids of all `requests`, in the same order. Empty once this node no longer waits for answers.
    waiting: Vec<RequestId>,
    /// Progress of the retries. Below `SENDS`, the next transmission carries the requests. From `SENDS` on, it
    /// withdraws them.
    steps: u32,
    due: Timestamp,
}

/// Remembers the requests that this node has handled for its peers, so that a repeated datagram does not consume
/// permits twice.
#[derive(Debug, Default)]
struct Performed {
    /// Maps a datagram (sender and id) to a bit set. Bit `i` is set if request `i` consumed permits.
    consumed: HashMap<(RunId, u64), u32>,
    /// The keys of `consumed`, oldest first.
    order: VecDeque<(RunId, u64)>,
}

impl ExactState {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            numbers: StdRng::seed_from_u64(seed),
            sent: BTreeMap::new(),
            due: BTreeSet::new(),
            open: BTreeMap::new(),
            performed: Performed::default(),
            transmits: VecDeque::new(),
            replies: VecDeque::new(),
        }
    }

    /// Returns when to call [`Engine::send_requests`] next.
    pub(super) fn next_timeout(&self) -> Timestamp {
        self.due.first().map_or(Timestamp::MAX, |(due, _)| *due)
    }
}

const _: () = assert!(MAX_REQUESTS <= u32::BITS as usize);

impl Performed {
    /// Maximum number of remembered datagrams (5 MB in total). Even under full load, each is kept for over a second.
    const MAX: usize = 1 << 16;

    /// Records which requests of a datagram consumed permits. Returns the previous record of this datagram, if any.
    fn replace(&mut self, datagram: (RunId, u64), consumed: u32) -> Option<u32> {
        let before = self.consumed.insert(datagram, consumed);
        if before.is_none() {
            self.order.push_back(datagram);
        }
        if self.order.len() > Self::MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.consumed.remove(&oldest);
        }
        before
    }
}

impl Engine {
    /// Number of times that a datagram with requests is sent before it times out.
    const SENDS: u32 = 8;
    /// How many times a withdrawal is sent to the owner, in case of packet loss.
    const WITHDRAWALS: u32 = 4;
    /// Capacity of the send queue for exact scopes, in datagrams.
    const MAX_EXACT_TRANSMITS: usize = 1 << 12;
    /// A member counts as unresponsive after this many unanswered datagrams in a row, including retries. A healthy
    /// member practically never reaches this number, even with 10 % packet loss.
    const SILENT_AFTER: u32 = 12;
    /// How long a member is skipped as an owner after it declined a request or failed to answer.
    const AVOID_FOR: Duration = Duration::from_secs(1);

    /// Passes a local request in an exact scope to the key's owner. [`poll_reply`](Self::poll_reply) returns the reply
    /// within `timeout`. The engine does not limit the number of waiting requests; the driver must do that.
    pub fn handle_request(&mut self, now: Timestamp, id: RequestId, request: OwnerRequest, timeout: Duration) {
        self.notice_scopes(now);
        let owner = self.owner_of(&request, now);
        let Some(owner) = owner.filter(|owner| *owner != self.config.run) else {
            let decision = owner.and_then(|_| self.perform(&request, now));
            self.handle_urgent(now);
            return self.exact.replies.push_back((id, decision.map_or(Reply::NoOwner, Reply::Decided)));
        };
        let exact = &mut self.exact;
        let number = *exact.open.entry((owner, request.scope, timeout)).or_insert_with(|| {
            let number = exact.numbers.random();
            exact.due.insert((now, number));
            number
        });
        let new = || Sent { owner, timeout, requests: Vec::new(), waiting: Vec::new(), steps: 0, due: now };
        let sent = exact.sent.entry(number).or_insert_with(new);
        sent.requests.push(request);
        sent.waiting.push(id);
        if sent.requests.len() == MAX_REQUESTS {
            exact.open.remove(&(owner, request.scope, timeout));
        }
    }

    /// Returns the next reply, and the id of the request that it answers.
    pub fn poll_reply(&mut self) -> Option<(RequestId, Reply)> {
        self.exact.replies.pop_front()
    }

    /// Returns the owner of a key, which may be this node. Returns `None` if this node has left the cluster, or if no
    /// member can decide on the key at the moment.
    fn owner_of(&self, request: &OwnerRequest, now: Timestamp) -> Option<RunId> {
        if self.phase == Phase::Left {
            return None;
        }
        let is_avoided = |peer: &Peer| peer.avoided.get(&request.scope).is_some_and(|until| now < *until);
        let peers = self.roster.peers.iter().filter(|(_, peer)| !is_avoided(peer) && !peer.is_leaving);
        let own = self.decides().then_some(self.config.run);
        peers.map(|(run, _)| *run).chain(own).max_by_key(|run| weight(*run, request.digest))
    }

    /// Returns whether this node can act as an owner. A joining node cannot, because it lacks the cluster's state.
    fn decides(&self) -> bool {
        self.phase == Phase::Ready
    }

    /// Sends new requests to owners, repeats unanswered ones, and withdraws those that got no answer in time.
    pub(super) fn send_requests(&mut self, now: Timestamp) {
        while let Some((_, number)) = self.exact.due.first().filter(|(due, _)| *due <= now).copied() {
            self.exact.due.pop_first();
            let Some(mut sent) = self.exact.sent.remove(&number) else { continue };
            let recipient = (sent.owner, sent.requests[0].scope, sent.timeout);
            if self.exact.open.get(&recipient) == Some(&number) {
                self.exact.open.remove(&recipient);
            }
            if !sent.waiting.is_empty() && (self.is_silent(now, &sent) || sent.steps == Self::SENDS) {
                self.give_up(now, &mut sent);
            }
            if !self.roster.peers.contains_key(&sent.owner) || sent.steps == Self::SENDS + Self::WITHDRAWALS {
                continue;
            }
            let tag = if sent.steps < Self::SENDS { Tag::Requests } else { Tag::Withdrawal };
            sent.steps += 1;
            let frame = RequestFrame { number, requests: sent.requests };
            self.send_exact(sent.owner, tag, &frame.encode());
            sent.requests = frame.requests;
            sent.due = now.saturating_add(sent.timeout / Self::SENDS);
            self.exact.due.insert((sent.due, number));
            self.exact.sent.insert(number, sent);
        }
    }

    /// Returns whether these requests need a new owner, because the current one is unresponsive or no longer a member.
    /// Also updates the owner's count of unanswered datagrams.
    fn is_silent(&mut self, now: Timestamp, sent: &Sent) -> bool {
        let Some(peer) = self.roster.peers.get_mut(&sent.owner) else { return true };
        peer.unanswered += u32::from(sent.steps > 0);
        // Wait for at least half of the timeout, in case the network is just slow.
        let is_silent = peer.unanswered >= Self::SILENT_AFTER && sent.steps >= Self::SENDS / 2;
        if is_silent {
            // A member that has never contacted this node may not exist. Skip it until it sends a message.
            let until = if peer.is_confirmed { now.saturating_add(Self::AVOID_FOR) } else { Timestamp::MAX };
            peer.avoided.insert(sent.requests[0].scope, until);
        }
        is_silent
    }

    /// Gives up on an owner, and retries the requests with a new one if there is time left. The caller must withdraw
    /// the requests from the old owner. Otherwise, their permits may be consumed twice.
    fn give_up(&mut self, now: Timestamp, sent: &mut Sent) {
        let left = sent.timeout / Self::SENDS * (Self::SENDS - sent.steps);
        let was_sent = mem::replace(&mut sent.steps, Self::SENDS) > 0;
        for (id, request) in sent.waiting.drain(..).zip(&sent.requests) {
            // Do not send a refund to a new owner: the old one may have applied it, even if no answer arrived.
            if left.is_zero() || (was_sent && request.op == Op::Refund) {
                self.stats.owner_timeouts += 1;
                self.exact.replies.push_back((id, Reply::TimedOut));
            } else {
                self.handle_request(now, id, *request, left);
            }
        }
    }

    fn send_exact(&mut self, to: RunId, tag: Tag, body: &[u8]) {
        let Some(to) = self.roster.peers.get(&to).map(|peer| peer.addr) else { return };
        if self.exact.transmits.len() >= Self::MAX_EXACT_TRANSMITS {
            self.stats.drops.backlog += 1;
        } else if let Some(payload) = self.seal.datagram(tag, body) {
            self.stats.frames_out += 1;
            self.stats.bytes_out += payload.len() as u64;
            self.exact.transmits.push_back(Transmit { to, payload });
        }
    }

    /// Handles a datagram of exact scopes: requests, a withdrawal of requests, or answers.
    pub(super) fn handle_exact(&mut self, now: Timestamp, frame: &Frame<'_>) -> Result<(), FrameError> {
        match frame.tag {
            Tag::Answers => self.handle_answers(now, frame.sender, AnswerFrame::decode(frame.body)?),
            Tag::Withdrawal => self.handle_withdrawal(now, frame.sender, &RequestFrame::decode(frame.body)?),
            _ => self.handle_requests(now, frame.sender, &RequestFrame::decode(frame.body)?),
        }
        Ok(())
    }

    fn handle_answers(&mut self, now: Timestamp, sender: RunId, frame: AnswerFrame) {
        let Some(peer) = self.roster.peers.get_mut(&sender) else { return };
        if mem::take(&mut peer.unanswered) >= Self::SILENT_AFTER {
            // The member is responsive again, so it can be chosen as an owner.
            peer.avoided.clear();
        }
        let is_answer = |sent: &&Sent| sent.owner == sender && sent.requests.len() == frame.answers.len();
        let Some(sent) = self.exact.sent.get(&frame.number).filter(is_answer) else { return };
        if frame.answers.contains(&None) {
            peer.avoided.insert(sent.requests[0].scope, now.saturating_add(Self::AVOID_FOR));
        }
        if sent.waiting.is_empty() {
            // The answers are too late: this node has already stopped waiting for them.
            return;
        }
        if sent.steps > 1 && frame.answers.iter().all(Option::is_none) {
            // The owner may have declined an early attempt and performed a later one, so withdraw the requests.
            let Some(sent) = self.exact.sent.get_mut(&frame.number) else { return };
            sent.steps = Self::SENDS;
            return self.exact.replies.extend(sent.waiting.drain(..).map(|id| (id, Reply::NoOwner)));
        }
        self.exact.due.remove(&(sent.due, frame.number));
        let Some(sent) = self.exact.sent.remove(&frame.number) else { return };
        let left = sent.timeout / Self::SENDS * (Self::SENDS - 1);
        for ((id, request), answer) in sent.waiting.into_iter().zip(&sent.requests).zip(frame.answers) {
            match answer.and_then(|answer| self.decision_of(request, answer, now)) {
                Some(decision) => self.exact.replies.push_back((id, Reply::Decided(decision))),
                // The member declined the first attempt, so at least 7/8 of the timeout is left. Ask another member.
                None if sent.steps == 1 => self.handle_request(now, id, *request, left),
                None => self.exact.replies.push_back((id, Reply::NoOwner)),
            }
        }
    }

    fn handle_requests(&mut self, now: Timestamp, sender: RunId, frame: &RequestFrame) {
        let datagram = (sender, frame.number);
        let before = self.exact.performed.consumed.get(&datagram).copied();
        let (mut consumed, mut answers) = (0, Vec::with_capacity(frame.requests.len()));
        for (place, request) in frame.requests.iter().enumerate() {
            let decision = match before {
                Some(consumed) => self.repeat(request, consumed & 1 << place != 0, now),
                None => self.perform(request, now),
            };
            let answer = decision.map(|Decision { allowed, reset_after, .. }| OwnerAnswer { allowed, reset_after });
            let consumes = answer.is_some_and(|answer| match request.op {
                Op::Decide { .. } => answer.allowed,
                // A charge that hits the debt limit may be applied only in part. Never refund such a charge on
                // withdrawal, because the applied amount is not recorded.
                Op::Charge => self
                    .rule_of(request.scope)
                    .is_some_and(|rule| answer.reset_after < rule.gcra.latest(now).until_full(now)),
                Op::Peek | Op::Refund => false,
            });
            consumed |= u32::from(consumes) << place;
            answers.push(answer);
        }
        // If every request was declined, do not remember the datagram, so that a retry gets a fresh decision.
        if before.is_none() && answers.iter().any(Option::is_some) {
            self.exact.performed.replace(datagram, consumed);
        }
        // Publish keys that are close to their limit before answering. If this node then crashes, the next owner
        // usually knows about the consumed permits already.
        self.handle_urgent(now);
        self.send_exact(sender, Tag::Answers, &AnswerFrame { number: frame.number, answers }.encode());
    }

    /// Cancels requests whose sender received no answer in time, and refunds the permits that they consumed.
    fn handle_withdrawal(&mut self, now: Timestamp, sender: RunId, frame: &RequestFrame) {
        // The cancelled requests may still be in transit. Mark them as handled, so that they are ignored on arrival.
        let consumed = self.exact.performed.replace((sender, frame.number), 0).unwrap_or_default();
        for (place, request) in frame.requests.iter().enumerate() {
            if consumed & 1 << place != 0
                && let Some(rule) = self.rule_of(request.scope)
            {
                let _state = self.replica.table.refund(&rule, request.digest, request.permits, now);
            }
        }
        self.handle_urgent(now);
    }

    /// Performs an operation on a bucket. Returns `None` if the scope is unknown, or this node is joining or leaving.
    fn perform(&mut self, request: &OwnerRequest, now: Timestamp) -> Option<Decision> {
        let OwnerRequest { scope, digest, op, permits } = *request;
        let rule = self.rule_of(scope).filter(|_| self.decides())?;
        Some(match op {
            Op::Decide { keep } => self.replica.table.decide(&rule.keeping(keep), digest, permits, now),
            Op::Peek => self.replica.table.peek(&rule, digest, permits, now),
            Op::Charge => self.replica.table.spend(&rule, digest, permits, now),
            Op::Refund => self.replica.table.refund(&rule, digest, permits, now),
        })
    }

    /// Returns the answer to a repeated request, without performing the request again. `consumed` tells whether the
    /// request consumed permits the first time.
    fn repeat(&mut self, request: &OwnerRequest, consumed: bool, now: Timestamp) -> Option<Decision> {
        let rule = self.rule_of(request.scope)?;
        let state = self.replica.table.peek(&rule, request.digest, request.cost(), now);
        let allowed = if matches!(request.op, Op::Decide { .. }) { consumed } else { state.allowed };
        Some(Decision { allowed, ..state })
    }

    /// Converts an owner's answer to a decision, clamping the reported debt to one burst.
    fn decision_of(&mut self, request: &OwnerRequest, answer: OwnerAnswer, now: Timestamp) -> Option<Decision> {
        let rule = self.rule_of(request.scope)?;
        let gcra = rule.gcra.keeping(request.op.keep());
        let tat = Tat::full_at(now.saturating_add(answer.reset_after)).min(gcra.latest(now));
        let decision = if answer.allowed { gcra.allowed(tat, now) } else { gcra.refused(tat, now, request.cost()) };
        Some(decision.by(rule.name))
    }

    fn rule_of(&mut self, scope: ScopeId) -> Option<Rule> {
        self.replica.table.scopes().find(scope).filter(|spec| !spec.is_learned()).map(|spec| spec.rule())
    }
}

/// Returns a member's rendezvous hash for a key. It is the same on every node, and uniformly distributed because
/// digests and run ids are.
fn weight(run: RunId, digest: Digest) -> u64 {
    // The finalizer of MurmurHash3. It is a bijection, so members with different run ids get different weights.
    let mixed = run.raw() ^ digest.word();
    let mixed = (mixed ^ mixed >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    let mixed = (mixed ^ mixed >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    mixed ^ mixed >> 33
}
