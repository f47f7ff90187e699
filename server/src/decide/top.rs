//! The descriptors with the most permits and the most refusals in the current hour.
//!
//! Each instance finds them in its own traffic, and keeps their names to itself. It adds the amounts of the largest to
//! the cluster's [hourly](crate::hourly) numbers. So a flood of different descriptors takes no room from the counts.

use std::{cmp::Reverse, collections::HashMap, mem, sync::OnceLock, time::SystemTime};

use parking_lot::Mutex;
use peerlimit::{Limiter, ScopeError};

use crate::{
    hourly::{Hourly, Topic},
    proto::{Descriptor, Override},
};

use super::key::{self, key};

/// The most descriptors in a list. As many are published.
pub const MAX_LISTED: usize = 100;
/// A descriptor with more than one part in this many of a list's total is always tracked.
const ROOM: usize = 1_024;
/// The longest key of a tracked descriptor, in bytes.
const MAX_KEY_LEN: usize = 1_024;
const TOPICS: [Topic; 2] = [Topic::Permits, Topic::Refusals];

/// Descriptors with their amounts in the cluster, highest first.
pub type Ranking = Vec<(Descriptor, u64)>;

/// The rankings of a domain.
#[derive(Debug)]
pub struct Rankings {
    /// The start of the hour.
    pub since: SystemTime,
    /// By the permits that descriptors have asked for, whether they got them or not.
    pub permits: Ranking,
    /// By refused requests, including those that shadow mode has admitted.
    pub refusals: Ranking,
}

#[derive(Debug, Default)]
pub(super) struct Top {
    state: Mutex<State>,
    /// Set by the first publication.
    hourly: OnceLock<Hourly>,
}

#[derive(Debug, Default)]
struct State {
    /// The hour of the sketches, from their first publication.
    hour: Option<SystemTime>,
    /// One sketch for each of [`TOPICS`]. Only the domains of rule files get here.
    domains: HashMap<Box<str>, [Sketch; 2]>,
}

/// The keys with the highest amounts: Space-Saving (Metwally, Agrawal, El Abbadi, 2005), which evicts half at a time.
#[derive(Debug, Default)]
struct Sketch {
    /// At most twice [`ROOM`].
    tracked: HashMap<Box<[u8]>, Tracked>,
    /// No evicted key had a higher amount.
    floor: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tracked {
    /// The floor when the key was added: the most that it may have had before.
    inherited: u64,
    /// The amount since then.
    counted: u64,
    /// The part of `counted` that the cluster's number lacks.
    unpublished: u64,
    /// The limit inside the last descriptor.
    limit: Option<Override>,
}

impl Top {
    pub(super) fn note(&self, domain: &str, descriptor: &Descriptor, permits: u64, is_refused: bool) {
        let key = key(domain, &descriptor.entries, &[]);
        if key.len() > MAX_KEY_LEN {
            return;
        }
        let add = |sketches: &mut [Sketch; 2]| {
            sketches[0].add(&key, descriptor.limit, permits);
            sketches[1].add(&key, descriptor.limit, is_refused.into());
        };
        let hour = self.hourly.get().map(Hourly::since);
        let mut state = self.state.lock();
        // Another thread may have entered the next hour since this one has read the clock.
        let _ended = hour.filter(|_| hour > state.hour).and_then(|hour| state.enter(hour));
        match state.domains.get_mut(domain) {
            Some(sketches) => add(sketches),
            None => add(state.domains.entry(domain.into()).or_default()),
        }
        // The names of an ended hour are freed without the lock.
        drop(state);
    }

    /// Adds the new amounts of the largest descriptors to the cluster's numbers, and starts again in a new hour.
    pub(super) fn publish(&self, limiter: &Limiter) -> Result<(), ScopeError> {
        let domains: Vec<_> = self.state.lock().domains.keys().cloned().collect();
        if domains.is_empty() {
            return Ok(());
        }
        let hourly = Hourly::of(limiter)?;
        let hourly = self.hourly.get_or_init(|| hourly);
        // Decisions wait for only one domain at a time.
        for domain in domains {
            let mut state = self.state.lock();
            let hour = hourly.since();
            if let Some(_ended) = state.enter(hour) {
                // The names are freed without the lock.
                drop(state);
                break;
            }
            for (sketch, topic) in state.domains.get_mut(&domain).into_iter().flatten().zip(TOPICS) {
                sketch.publish(|key, amount| hourly.add(topic, key, amount));
            }
        }
        Ok(())
    }

    /// Returns the first `most` descriptors of each ranking for which `is_shown` holds.
    pub(super) fn rankings(
        &self,
        limiter: &Limiter,
        domain: &str,
        most: usize,
        is_shown: impl Fn(&Descriptor) -> bool,
    ) -> Result<Rankings, ScopeError> {
        self.publish(limiter)?;
        let hourly = Hourly::of(limiter)?;
        let [permits, refusals] = [0, 1].map(|list| {
            let tracked = self.state.lock().domains.get(domain).map(|sketches| sketches[list].tracked.clone());
            let with_amount = |(key, own): (Box<[u8]>, Tracked)| {
                (Reverse(hourly.get(TOPICS[list], &key).saturating_add(own.unpublished)), key, own.limit)
            };
            let mut all: Vec<_> = tracked.into_iter().flatten().map(with_amount).collect();
            all.sort_unstable_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
            let named = all.into_iter().map(|(Reverse(amount), key, limit)| {
                (Descriptor { limit, ..Descriptor::new(key::entries(&key)) }, amount)
            });
            named.filter(|(descriptor, _)| is_shown(descriptor)).take(most).collect()
        });
        Ok(Rankings { since: hourly.since(), permits, refusals })
    }
}

impl State {
    /// Starts again if the sketches are from another hour, and returns them.
    fn enter(&mut self, hour: SystemTime) -> Option<Self> {
        let has_ended = *self.hour.get_or_insert(hour) != hour;
        has_ended.then(|| mem::replace(self, Self { hour: Some(hour), ..Self::default() }))
    }
}

impl Sketch {
    fn add(&mut self, key: &[u8], limit: Option<Override>, amount: u64) {
        if amount == 0 {
            return;
        }
        if let Some(tracked) = self.tracked.get_mut(key) {
            tracked.counted = tracked.counted.saturating_add(amount);
            tracked.unpublished = tracked.unpublished.saturating_add(amount);
            tracked.limit = limit;
            return;
        }
        if self.tracked.len() == 2 * ROOM {
            let highest = |tracked: &Tracked| tracked.inherited.saturating_add(tracked.counted);
            let mut amounts: Vec<_> = self.tracked.values().map(highest).collect();
            self.floor = *amounts.select_nth_unstable(ROOM).1;
            self.tracked.retain(|_, tracked| highest(tracked) > self.floor);
        }
        self.tracked.insert(key.into(), Tracked { inherited: self.floor, counted: amount, unpublished: amount, limit });
    }

    fn publish(&mut self, add: impl Fn(&[u8], u64)) {
        // A key below the floor may be one of a flood.
        let mut large: Vec<_> = self.tracked.iter_mut().filter(|(_, it)| it.counted > it.inherited).collect();
        if large.len() > MAX_LISTED {
            large.select_nth_unstable_by_key(MAX_LISTED, |(_, tracked)| Reverse(tracked.counted));
        }
        for (key, tracked) in large.into_iter().take(MAX_LISTED) {
            add(key, mem::take(&mut tracked.unpublished));
        }
    }
}
