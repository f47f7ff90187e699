//! Callers whose futures are no longer polled.
//!
//! Such a caller never collects its slot, so the others would wait for it in vain. If a slot stays uncollected, all
//! callers of its key are woken. Those that have not polled by the next sweep are *absent*: they lose their slots, and
//! leave the queue. An absent caller that polls again returns to its former rank.

use std::{collections::BTreeSet, time::Duration};

use crate::bucket::Timestamp;

use super::{Ledger, Slots, Ticket, key::Caller};

/// A slot that its caller has not collected yet.
#[derive(Debug)]
pub(super) struct Uncollected {
    pub(super) caller: Caller,
    /// The sweeps that have found it. Its age would prove nothing after a pause of the process.
    pub(super) sweeps: u8,
}

impl Uncollected {
    const WAKES_AT: u8 = 2;
    const LAPSES_AT: u8 = 3;
}

impl Slots {
    /// The shortest time between two sweeps.
    pub const SWEEP_GAP: Duration = Duration::from_millis(100);

    /// Passes on the slots of absent callers. The engine and the waiting callers call it now and then.
    pub fn sweep(&self, now: Timestamp) {
        self.with(|ledger| ledger.sweep(now));
    }
}

impl Ledger {
    pub(super) fn sweep(&mut self, now: Timestamp) {
        if now < self.next_sweep || self.mailbox.uncollected.is_empty() {
            return;
        }
        self.next_sweep = now.saturating_add(Slots::SWEEP_GAP);
        let mut suspect = BTreeSet::new();
        let mut lapsed = Vec::new();
        for (number, slot) in &mut self.mailbox.uncollected {
            slot.sweeps += 1;
            match slot.sweeps {
                Uncollected::WAKES_AT => _ = suspect.insert(slot.caller.digest()),
                Uncollected::LAPSES_AT => lapsed.push(Ticket { digest: slot.caller.digest(), number: *number }),
                _ => {}
            }
        }
        // The queues come first, so that the slots go to callers that are present.
        for digest in lapsed.iter().map(|ticket| ticket.digest).collect::<BTreeSet<_>>() {
            self.update(now, digest, |key, mailbox| key.remove_absent(mailbox));
        }
        for Ticket { digest, number } in lapsed {
            self.mailbox.outcomes.remove(&number);
            self.mailbox.absent.extend(self.mailbox.uncollected.remove(&number).map(|slot| (number, slot.caller)));
            self.update(now, digest, |key, _| key.release(now));
        }
        for digest in suspect {
            self.update(now, digest, |key, mailbox| key.wake_all(mailbox));
        }
    }
}
