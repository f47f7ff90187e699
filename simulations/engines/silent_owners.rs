//! Refunds and withdrawals whose owner does not answer. Node 0 calls, and node 1 owns the key.

use peerlimit::{
    Op, Window,
    crdt::Digest,
    gossip::wire::OwnerRequest,
    table::{Named, WallOffset},
};

use super::*;

const DECIDE: Op = Op::Decide { keep: 0 };
const TIMEOUT: Duration = Duration::from_millis(80);
const DAILY: Quota = Quota::per_day(100);
const RESET: u64 = u64::MAX;
/// 1 March 2027, at midnight in UTC.
const MARCH: Duration = Duration::from_secs(1_803_859_200);

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

struct Pair {
    net: Net,
    is_strict: bool,
    key: u64,
    last_id: u64,
}

impl Pair {
    /// Returns two nodes whose key has used 50 permits. A month ends five seconds later.
    fn new(quota: Quota, is_strict: bool) -> Self {
        let node = |id| {
            let node = Node::with_quota(id, at(1_000), quota, |_| {});
            node.table.prepare_window(&node.spec);
            let wall = WallOffset::default();
            wall.set(MARCH - millis(5_000), at(12_000));
            node.table.calendar().follow(wall);
            if is_strict {
                node.engine.strict_callers().announce();
            }
            node
        };
        let mut net = Net::joined(vec![node(1), node(2)], |_, frame| vec![frame.clone()]);
        net.run_until(at(12_000));
        let mut pair = Self { net, is_strict, key: 0, last_id: 0 };
        // Only the owner of a key can reply without a datagram.
        loop {
            pair.send(Op::Peek, 0);
            if pair.replies().is_empty() {
                break;
            }
            pair.key += 1;
        }
        pair.send(DECIDE, 50);
        pair.run_for(millis(300));
        assert_eq!((pair.replies().len(), pair.counts()[0] != 0), (2, true));
        pair
    }

    fn digest(&self) -> Digest {
        let (Node { table, spec, .. }, key) = (&self.net.nodes[0], self.key.to_le_bytes());
        table.terms(spec, Named::default(), &key, spec.digest(&key), 0, || self.net.now).digest
    }

    fn send(&mut self, op: Op, permits: u64) -> RequestId {
        self.send_request(self.request(op, permits))
    }

    fn request(&self, op: Op, permits: u64) -> OwnerRequest {
        let (Node { table, spec, .. }, key) = (&self.net.nodes[0], self.key.to_le_bytes());
        let scope = table.terms(spec, Named::default(), &key, spec.digest(&key), 0, || self.net.now).request_id();
        OwnerRequest { scope, digest: self.digest(), op, permits, is_turn: false, is_settlement: false, limit: 0 }
    }

    fn send_request(&mut self, request: OwnerRequest) -> RequestId {
        self.last_id += 1;
        let handle = if self.is_strict { Engine::handle_strict_request } else { Engine::handle_request };
        let engine = &mut self.net.nodes[0].engine;
        handle(engine, self.net.now, RequestId(self.last_id), request, TIMEOUT);
        engine.handle_timeout(self.net.now);
        RequestId(self.last_id)
    }

    fn run_for(&mut self, time: Duration) {
        self.net.settle();
        self.net.run_until(self.net.now.saturating_add(time));
    }

    fn replies(&mut self) -> Vec<(RequestId, Reply)> {
        std::iter::from_fn(|| self.net.nodes[0].engine.poll_reply()).collect()
    }

    fn replies_to(&mut self, id: RequestId) -> Vec<Reply> {
        self.replies().into_iter().filter(|(of, _)| *of == id).map(|(_, reply)| reply).collect()
    }

    /// Sets a wire that loses the requests to node 1, and lets node 0 notice its silence.
    fn silence(&mut self, wire: fn(usize, &Bytes) -> Vec<Bytes>) {
        self.net.wire = wire;
        // A turn causes no probes, so the owner becomes overdue without being bypassed.
        self.send_request(OwnerRequest { is_turn: !self.is_strict, ..self.request(Op::Peek, 0) });
        self.run_for(millis(11));
    }

    /// Loses the datagrams of exact scopes. Node 1 stays a member.
    fn silence_owner(&mut self) {
        self.silence(|_, frame| {
            let is_lost = [Tag::Requests, Tag::Withdrawal].into_iter().any(|tag| has_tag(frame, tag));
            if is_lost { vec![] } else { vec![frame.clone()] }
        });
    }

    fn heal(&mut self) {
        self.net.wire = |_, frame| vec![frame.clone()];
        self.run_for(millis(300));
    }

    fn counts(&self) -> [u64; 2] {
        [0, 1].map(|index| {
            let Node { table, spec, .. } = &self.net.nodes[index];
            let (key, now) = (self.key.to_le_bytes(), self.net.now);
            let state = table.terms(spec, Named::default(), &key, spec.digest(&key), 0, || now).peek(0, || now);
            state.limit - state.remaining
        })
    }

    /// Lets the owner admit permits for its own caller.
    fn admit_at_owner(&mut self, permits: u64) {
        let (Node { table, spec, .. }, key, now) = (&self.net.nodes[1], self.key.to_le_bytes(), self.net.now);
        assert!(
            table.terms(spec, Named::default(), &key, spec.digest(&key), 0, || now).decide(permits, || now).allowed
        );
    }
}

fn with_both_policies(quota: Quota, test: impl Fn(&mut Pair)) {
    for is_strict in [false, true] {
        println!("{quota}, strict: {is_strict}");
        test(&mut Pair::new(quota, is_strict));
    }
}

#[test]
fn refund_waits_until_its_silent_owner_answers() {
    let fixed = Quota::per_fixed(100, Duration::from_secs(7 * 3_600));
    let month = Quota::per_calendar(100, Window::Month);
    for quota in [DAILY, fixed, month, Quota::per_sliding(100, Duration::from_secs(60))] {
        with_both_policies(quota, |pair| {
            pair.silence_owner();
            let refund = pair.send(Op::Refund, 40);
            let patience = if pair.is_strict { TIMEOUT } else { TIMEOUT / 2 };
            pair.run_for(patience - millis(1));
            assert_eq!(pair.replies_to(refund), []);
            pair.run_for(millis(1));
            assert_eq!(pair.replies_to(refund), [Reply::Postponed]);
            pair.run_for(millis(3_000));
            assert_eq!(pair.counts(), [50; 2]);
            pair.heal();
            assert!(matches!(pair.replies_to(refund)[..], [Reply::Decided(_)]));
            assert_eq!(pair.counts(), [10; 2]);
        });
    }
}

#[test]
fn caller_gets_the_result_if_the_owner_answers_in_time() {
    with_both_policies(DAILY, |pair| {
        pair.silence_owner();
        let refund = pair.send(Op::Refund, 40);
        pair.run_for(millis(20));
        pair.net.wire = |_, frame| vec![frame.clone()];
        pair.run_for(millis(10));
        assert!(matches!(pair.replies_to(refund)[..], [Reply::Decided(state)] if state.remaining == 90));
        pair.run_for(TIMEOUT);
        assert_eq!(pair.replies(), []);
        assert_eq!(pair.net.nodes[0].engine.stats().owner_timeouts, 0);
    });
}

#[test]
fn request_finds_the_permits_of_an_earlier_refund_that_has_waited() {
    for (permits, is_allowed, count) in [(90, true, 100), (91, false, 10)] {
        // Further datagrams change the random ids, and so the order among those that are due at once.
        for probes in 0..8 {
            with_both_policies(DAILY, |pair| {
                pair.silence_owner();
                (0..probes).for_each(|_| _ = pair.send(Op::Peek, 0));
                pair.send(Op::Refund, 40);
                pair.run_for(millis(2));
                pair.net.wire = |_, frame| vec![frame.clone()];
                let request = pair.send(DECIDE, permits);
                pair.run_for(millis(300));
                let replies = pair.replies_to(request);
                assert!(matches!(replies[..], [Reply::Decided(of)] if of.allowed == is_allowed), "{replies:?}");
                assert_eq!(pair.counts(), [count; 2]);
            });
        }
    }
}

#[test]
fn request_that_bypasses_an_owner_finds_the_permits_of_an_earlier_refund() {
    let mut pair = Pair::new(DAILY, false);
    pair.silence_owner();
    pair.run_for(TIMEOUT);
    pair.send(Op::Refund, 40);
    let requests = [30; 3].map(|permits| pair.send(DECIDE, permits));
    pair.run_for(millis(300));
    let is_admitted = |(id, reply): &(_, _)| requests.contains(id) && matches!(reply, Reply::Decided(of) if of.allowed);
    assert_eq!(pair.replies().into_iter().filter(is_admitted).count(), 3);
    assert_eq!(pair.counts(), [100; 2]);
}

#[test]
fn distant_owner_is_not_taken_for_silent() {
    let mut pair = Pair::new(DAILY, false);
    // The first answer takes 60 ms, so the second one is not overdue after 51 ms.
    pair.silence_owner();
    pair.run_for(millis(40));
    pair.heal();
    pair.silence_owner();
    pair.run_for(millis(40));
    let refund = pair.send(Op::Refund, 40);
    pair.run_for(TIMEOUT / 2);
    assert!(!pair.replies_to(refund).contains(&Reply::Postponed));
}

#[test]
fn refund_goes_to_the_successor_of_a_crashed_owner() {
    with_both_policies(DAILY, |pair| {
        pair.silence(|_, _| vec![]);
        let refund = pair.send(Op::Refund, 40);
        pair.run_for(millis(10_000));
        assert!(matches!(pair.replies_to(refund)[..], [Reply::Postponed, Reply::Decided(_)]));
        assert_eq!(pair.counts()[0], 10);
    });
}

#[test]
fn refund_goes_to_the_next_member_once_its_owner_is_bypassed() {
    let mut pair = Pair::new(DAILY, false);
    pair.silence_owner();
    pair.send(Op::Refund, 40);
    pair.send(DECIDE, 5);
    pair.run_for(millis(300));
    assert_eq!(pair.counts(), [15; 2]);
    pair.heal();
    assert_eq!(pair.counts(), [15; 2]);
}

#[test]
fn node_makes_a_refund_itself_after_30_seconds() {
    with_both_policies(DAILY, |pair| {
        pair.silence_owner();
        pair.send(Op::Refund, 40);
        pair.run_for(millis(29_900));
        assert_eq!(pair.counts(), [50; 2]);
        pair.run_for(millis(400));
        assert_eq!(pair.counts(), [10; 2]);
        pair.heal();
        assert_eq!(pair.counts(), [10; 2]);
    });
}

#[test]
fn node_makes_the_refunds_itself_that_find_no_room() {
    let mut pair = Pair::new(Quota::per_calendar(100_000, Window::Month), true);
    pair.admit_at_owner(20_000);
    pair.run_for(millis(300));
    pair.silence_owner();
    (0..17_000).for_each(|_| _ = pair.send(Op::Refund, 1));
    assert_eq!(pair.counts()[0], 20_050 - (17_000 - 16_384));
    pair.heal();
    assert_eq!(pair.counts(), [3_050; 2]);
}

#[test]
fn leaving_node_makes_its_postponed_refunds() {
    for leave in [Engine::leave, Engine::leave_at_once] {
        with_both_policies(DAILY, |pair| {
            pair.silence_owner();
            pair.send(Op::Refund, 40);
            pair.run_for(millis(200));
            leave(&mut pair.net.nodes[0].engine, pair.net.now);
            pair.run_for(millis(3_000));
            assert_eq!(pair.counts(), [10; 2]);
        });
    }
}

#[test]
fn postponed_refund_ends_with_a_reset_of_its_key() {
    let through_owner = |pair: &mut Pair| {
        pair.send(Op::Refund, RESET);
        // The owner gets the reset, but its answer is lost.
        pair.net.wire = |_, frame| if has_tag(frame, Tag::Answers) { vec![] } else { vec![frame.clone()] };
    };
    let in_own_table = |pair: &mut Pair| {
        let (node, now) = (&pair.net.nodes[0], pair.net.now);
        let _state = node.table.refund_in(&node.spec, &node.spec.meter(), pair.digest(), RESET, now);
    };
    for reset in [through_owner, in_own_table] {
        with_both_policies(DAILY, |pair| {
            pair.silence_owner();
            pair.send(Op::Refund, 40);
            pair.run_for(millis(200));
            reset(pair);
            pair.run_for(millis(500));
            pair.admit_at_owner(30);
            pair.heal();
            assert_eq!(pair.counts(), [30; 2]);
        });
    }
}

#[test]
fn earlier_reset_does_not_end_a_postponed_refund() {
    let mut pair = Pair::new(DAILY, true);
    pair.silence_owner();
    pair.send(Op::Refund, 40);
    let (node, now) = (&pair.net.nodes[0], pair.net.now);
    let _state = node.table.refund_in(&node.spec, &node.spec.meter(), pair.digest(), RESET, now);
    assert!(node.table.decide(&node.spec.meter(), pair.digest(), 30, now).allowed);
    pair.send(Op::Refund, 20);
    pair.run_for(millis(300));
    pair.heal();
    assert_eq!(pair.counts(), [10; 2]);
}

#[test]
fn postponed_refund_frees_no_newer_permits() {
    // After a timely refund, the first bucket would have 5 permits left to refill, and the others none.
    let cases = [
        (Quota::per_minute(30).burst(100), 35),
        (Quota::per_second(1).burst(100), 30),
        (Quota::per_second(10).burst(100), 30),
        (Quota::per_calendar(100, Window::Month), 30),
        (Quota::per_sliding(100, Duration::from_secs(10)), 30),
    ];
    for (quota, count) in cases {
        with_both_policies(quota, |pair| {
            pair.silence_owner();
            pair.send(Op::Refund, 40);
            pair.run_for(millis(11_300));
            pair.admit_at_owner(30);
            pair.net.wire = |_, frame| vec![frame.clone()];
            pair.run_for(millis(50));
            // A permit that is refilling counts for the customer.
            assert!((count - 1..=count).contains(&pair.counts()[1]), "{:?}", pair.counts());
        });
    }
}

#[test]
fn withdrawal_is_repeated_when_its_silent_owner_answers() {
    with_both_policies(DAILY, |pair| {
        pair.net.wire = |_, frame| {
            let is_lost = [Tag::Answers, Tag::Withdrawal].into_iter().any(|tag| has_tag(frame, tag));
            if is_lost { vec![] } else { vec![frame.clone()] }
        };
        let request = pair.send(DECIDE, 6);
        pair.run_for(millis(2_000));
        // An ordinary request bypasses its owner, and node 0 admits it too.
        let right = if pair.is_strict { 50 } else { 56 };
        assert_eq!((pair.replies_to(request) == [Reply::TimedOut], pair.counts()), (pair.is_strict, [right + 6; 2]));
        pair.heal();
        assert_eq!(pair.counts(), [right; 2]);
    });
}

#[test]
fn owner_that_returns_from_a_pause_charges_no_request_that_has_timed_out() {
    for pause in [2_000, 20_000] {
        let mut pair = Pair::new(DAILY, false);
        pair.net.wire = |_, _| vec![];
        pair.net.datagrams.clear();
        let request = pair.send(DECIDE, 6);
        pair.run_for(millis(pause));
        assert!(matches!(pair.replies_to(request)[..], [Reply::Decided(by_next)] if by_next.remaining == 44));
        // The socket had room only for the first datagram. A paused owner declares no peer down.
        let (.., buffered) = pair.net.datagrams.iter().find(|(.., of)| has_tag(of, Tag::Requests)).unwrap().clone();
        pair.net.wire = |_, frame| if has_tag(frame, Tag::Requests) { vec![] } else { vec![frame.clone()] };
        while !pair.net.nodes[1].engine.has_peer(pair.net.nodes[0].run()) {
            pair.run_for(millis(100));
        }
        let before = pair.counts()[1];
        pair.net.nodes[1].engine.handle_datagram(pair.net.now, &buffered);
        assert_eq!(pair.counts()[1], before + 6);
        pair.heal();
        pair.run_for(millis(3_000));
        assert_eq!(pair.counts(), [56; 2], "after {pause} ms");
    }
}
