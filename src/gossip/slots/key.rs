//! The slots of one key on this node, and the queue of its callers.
//!
//! Every caller without an outcome is in the queue. A caller that does not wait has a deadline in the past, and stays
//! only until the owner has answered once.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    task::Waker,
    time::Duration,
};

use crate::{bucket::Timestamp, gossip::wire::Claim};

use super::{Mode, SlotOutcome, SlotRequest, WhenSilent};

#[derive(Debug, Default)]
pub(super) struct Key {
    /// Includes slots whose callers have not collected their outcome yet.
    held: u32,
    /// Ordered by ticket.
    queue: VecDeque<Caller>,
    /// Whether the owner has refused callers that are still in the queue.
    is_refused: bool,
    /// While this node requests slots, the time from which the owner owes an answer.
    answer_due: Timestamp,
}

#[derive(Debug)]
struct Caller {
    ticket: u64,
    since: Timestamp,
    request: SlotRequest,
    waker: Option<Waker>,
}

/// What the ledger has for its callers.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    /// The outcomes of callers that have left their queue, by ticket.
    pub(super) outcomes: BTreeMap<u64, SlotOutcome>,
    pub(super) woken: Vec<Waker>,
    pub(super) unused: Vec<Waker>,
}

/// A claim, and the callers for which it requests slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in super::super) struct Ask {
    pub(in super::super) claim: Claim,
    /// The ticket of the last of these callers. A refusal does not apply to later ones: they may follow a release.
    last: u64,
}

/// When to send the next claim for a key, even if the key does not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum FollowUp {
    Never,
    Now,
    At(Timestamp),
}

/// The claim of a key, and the ticket at the head of its queue.
pub(super) type Summary = (Ask, Option<u64>);

impl Caller {
    fn limit(&self) -> u32 {
        self.request.limit.load(Relaxed)
    }

    fn deadline(&self) -> Timestamp {
        self.since.saturating_add(self.request.max_wait)
    }

    /// Compares durations, because the clock may go back a little.
    fn is_overdue(&self, now: Timestamp) -> bool {
        now.saturating_since(self.since) >= self.request.max_wait
    }

    fn wake(&mut self, mailbox: &mut Mailbox) {
        mailbox.woken.extend(self.waker.take());
    }

    fn finish(&mut self, outcome: SlotOutcome, mailbox: &mut Mailbox) {
        mailbox.outcomes.insert(self.ticket, outcome);
        self.wake(mailbox);
    }
}

impl Key {
    /// Maximum number of slots that one claim requests. It bounds the time for which a caller holds the ledger's lock.
    const MAX_WANTED: u32 = 256;
    /// Time between two claims for waiting callers. The owner offers free slots earlier, but an offer may be lost.
    const REPEAT: Duration = Duration::from_millis(200);
    /// Shortest and longest time before a declined claim is repeated.
    const RETRY: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));

    pub(super) fn callers(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn is_unused(&self) -> bool {
        self.held == 0 && self.queue.is_empty()
    }

    pub(super) fn waits_under(&self, limit: &Arc<AtomicU32>) -> bool {
        self.queue.iter().any(|caller| Arc::ptr_eq(&caller.request.limit, limit))
    }

    /// Returns the claim. It covers the first callers, as far as they have the same limit and this node is below it.
    pub(super) fn ask(&self) -> Ask {
        let limit = self.queue.front().map_or(0, Caller::limit);
        let room = limit.saturating_sub(self.held).min(Self::MAX_WANTED);
        let mut ask = Ask { claim: Claim { held: self.held, ..Claim::default() }, last: 0 };
        for caller in self.queue.iter().take(room as usize).take_while(|caller| caller.limit() == limit) {
            let waits = ask.claim.waits || !caller.request.max_wait.is_zero();
            ask = Ask { claim: Claim { wanted: ask.claim.wanted + 1, limit, waits, ..ask.claim }, last: caller.ticket };
        }
        ask
    }

    pub(super) fn summary(&self) -> Summary {
        (self.ask(), self.queue.front().map(|head| head.ticket))
    }

    fn has_room_for_head(&self) -> bool {
        self.queue.front().is_some_and(|head| self.held < head.limit())
    }

    /// Returns whether the callers in the queue are known to wait for a release.
    fn is_blocked(&self) -> bool {
        self.is_refused || (!self.queue.is_empty() && !self.has_room_for_head())
    }

    /// Returns how many callers wait for a release ahead of a new request, or `None` if a slot may be free for it.
    pub(super) fn waiting_ahead_of(&self, request: &SlotRequest) -> Option<usize> {
        let room = request.limit.load(Relaxed).saturating_sub(self.held);
        self.queue.len().checked_sub(if self.is_blocked() { 0 } else { room as usize })
    }

    pub(super) fn take_slot(&mut self) {
        self.held += 1;
    }

    pub(super) fn release(&mut self, now: Timestamp) {
        debug_assert!(self.held != 0, "a slot was released twice");
        self.held = self.held.saturating_sub(1);
        self.answer_due = self.answer_due.min(now);
    }

    pub(super) fn enqueue(&mut self, now: Timestamp, ticket: u64, request: SlotRequest) {
        self.queue.push_back(Caller { ticket, since: now, request, waker: None });
    }

    fn position(&self, ticket: u64) -> Option<usize> {
        self.queue.binary_search_by_key(&ticket, |caller| caller.ticket).ok()
    }

    pub(super) fn dequeue(&mut self, ticket: u64, mailbox: &mut Mailbox) {
        let caller = self.position(ticket).and_then(|position| self.queue.remove(position));
        mailbox.unused.extend(caller.and_then(|caller| caller.waker));
    }

    /// Has all callers poll again, because their limit or the mode has changed.
    pub(super) fn review(&mut self, now: Timestamp, mailbox: &mut Mailbox) {
        self.answer_due = now;
        self.queue.iter_mut().for_each(|caller| caller.wake(mailbox));
    }

    /// Applies the deadlines of a caller. If it stays in the queue, returns its next deadline.
    pub(super) fn poll(
        &mut self,
        now: Timestamp,
        mode: Mode,
        ticket: u64,
        waker: &Waker,
        mailbox: &mut Mailbox,
    ) -> Result<SlotOutcome, Timestamp> {
        let is_asking = mode == Mode::Cluster && self.has_room_for_head();
        let Some(position) = self.position(ticket) else { return Ok(SlotOutcome::Busy) };
        let caller = &mut self.queue[position];
        let silent_at = is_asking.then(|| self.answer_due.max(caller.since).saturating_add(caller.request.timeout));
        let (is_silent, is_overdue) = (silent_at.is_some_and(|at| at <= now), caller.is_overdue(now));
        let outcome = match caller.request.when_silent {
            WhenSilent::Wait | WhenSilent::GiveUp if mode == Mode::Closed => SlotOutcome::TimedOut,
            WhenSilent::GiveUp if is_silent => SlotOutcome::TimedOut,
            WhenSilent::Wait if is_silent && is_overdue => SlotOutcome::TimedOut,
            WhenSilent::Decide if is_silent && position < caller.limit().saturating_sub(self.held) as usize => {
                self.held += 1;
                SlotOutcome::GrantedAlone
            }
            _ if is_overdue && (is_silent || !is_asking || self.is_refused) => SlotOutcome::Busy,
            _ => {
                if caller.waker.as_ref().is_none_or(|known| !known.will_wake(waker)) {
                    mailbox.unused.extend(caller.waker.replace(waker.clone()));
                }
                let deadlines =
                    silent_at.filter(|_| !is_silent).into_iter().chain((!is_overdue).then(|| caller.deadline()));
                return Err(deadlines.min().unwrap_or(Timestamp::MAX));
            }
        };
        self.dequeue(ticket, mailbox);
        Ok(outcome)
    }

    /// Gives a slot to the head of the queue, if this node is below its limit and `may` accepts it.
    fn grant(&mut self, mailbox: &mut Mailbox, may: impl Fn(&Caller) -> bool) -> bool {
        let grants = self.has_room_for_head() && self.queue.front().is_some_and(may);
        if grants && let Some(mut head) = self.queue.pop_front() {
            self.held += 1;
            head.finish(SlotOutcome::Granted, mailbox);
        }
        grants
    }

    /// Completes a change. `before` is the summary from before it.
    pub(super) fn advance(&mut self, now: Timestamp, mode: Mode, (asked, head): Summary, mailbox: &mut Mailbox) {
        let decides = |head: &Caller| mode == Mode::Local || head.request.when_silent == WhenSilent::Decide;
        while mode != Mode::Cluster && self.grant(mailbox, decides) {}
        self.is_refused &= mode == Mode::Cluster && !self.queue.is_empty();
        if self.queue.capacity() > 4 * self.queue.len() {
            self.queue.shrink_to(2 * self.queue.len());
        }
        let begins_to_ask = asked.claim.wanted == 0 && self.has_room_for_head();
        if begins_to_ask {
            self.answer_due = now;
        }
        // The head must watch the owner's timeout. When it leaves, the next caller takes over.
        if let Some(first) = self.queue.front_mut().filter(|first| begins_to_ask || head != Some(first.ticket)) {
            first.wake(mailbox);
        }
    }

    /// Applies the owner's answer to `ask`.
    pub(super) fn answer(&mut self, now: Timestamp, ask: Ask, granted: Option<u32>, mailbox: &mut Mailbox) -> FollowUp {
        let Claim { held, wanted, limit, waits } = ask.claim;
        let gained = granted.unwrap_or(0).min(wanted);
        let is_decided = granted.is_some() && wanted != 0;
        let repeat = batched(now, Self::REPEAT);
        if is_decided {
            // The callers may have changed. A slot that was granted under a higher limit is of no use to them.
            (0..gained).all(|_| self.grant(mailbox, |head| head.limit() >= limit));
            if gained < wanted {
                self.turn_away(mailbox, |caller| caller.ticket <= ask.last && caller.is_overdue(now));
            }
            self.is_refused = gained < wanted && self.queue.front().is_some_and(|head| head.ticket <= ask.last);
            if self.is_blocked() {
                self.turn_away(mailbox, |caller| caller.is_overdue(now));
                self.shorten_queue(mailbox);
            }
            self.answer_due = if self.is_refused { repeat } else { now };
        }
        let is_in_line = waits && is_decided && gained < wanted;
        match self.has_room_for_head() {
            _ if self.held != held.saturating_add(gained) => FollowUp::Now,
            false if is_in_line => FollowUp::Now,
            false => FollowUp::Never,
            true if granted.is_none() => {
                let (shortest, longest) = Self::RETRY;
                FollowUp::At(batched(now, (now.saturating_since(self.answer_due) / 4).clamp(shortest, longest)))
            }
            true if is_decided && self.is_refused => FollowUp::At(repeat),
            true => FollowUp::Now,
        }
    }

    fn turn_away(&mut self, mailbox: &mut Mailbox, is_refused: impl Fn(&Caller) -> bool) {
        self.retain(mailbox, |caller, _| is_refused(caller).then_some(SlotOutcome::Busy));
    }

    /// Enforces `max_waiting` for the callers that have entered while a slot seemed to be free.
    fn shorten_queue(&mut self, mailbox: &mut Mailbox) {
        self.retain(mailbox, |caller, ahead| (ahead >= caller.request.max_waiting).then_some(SlotOutcome::QueueFull));
    }

    /// Removes the callers for which `judge` has an outcome. It also gets the number of callers that stay ahead.
    fn retain(&mut self, mailbox: &mut Mailbox, judge: impl Fn(&Caller, u32) -> Option<SlotOutcome>) {
        let mut ahead = 0;
        self.queue.retain_mut(|caller| {
            let outcome = judge(caller, ahead);
            match outcome {
                Some(outcome) => caller.finish(outcome, mailbox),
                None => ahead += 1,
            }
            outcome.is_none()
        });
    }
}

/// Returns a time about `delay` from now. It is rounded up, so that the claims of many keys share a datagram.
fn batched(now: Timestamp, delay: Duration) -> Timestamp {
    let step = (delay.as_nanos() as u64 / 8).next_power_of_two();
    Timestamp::from_nanos(now.saturating_add(delay).as_nanos().checked_next_multiple_of(step).unwrap_or(u64::MAX))
}
