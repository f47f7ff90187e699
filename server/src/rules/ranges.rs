//! Values that are IP addresses or ranges.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;

use super::Node;

/// The longest text of a range, in bytes.
const MAX_LEN: usize = 49;

/// The items of a list whose values are addresses or ranges.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    items: HashMap<IpNet, Arc<Node>>,
    /// The prefix lengths that occur in `items`.
    lengths: BTreeSet<u8>,
}

impl Ranges {
    /// Adds an item, unless an earlier one has the same range. Returns whether it did.
    pub(super) fn insert(&mut self, range: IpNet, node: Arc<Node>) -> bool {
        self.lengths.insert(range.prefix_len());
        let Entry::Vacant(entry) = self.items.entry(range) else { return false };
        entry.insert(node);
        true
    }

    /// Returns the item with the smallest range that contains all of `inner`.
    pub(super) fn around(&self, inner: IpNet) -> Option<&Arc<Node>> {
        let mut lengths = self.lengths.range(..=inner.prefix_len()).rev();
        lengths.find_map(|length| self.items.get(&IpNet::new(inner.addr(), *length).ok()?.trunc()))
    }
}

/// Parses a range such as `10.0.0.0/8`, or an address as a range of one. `::ffff:10.0.0.1` is an IPv4 address.
pub(crate) fn parse_range(text: &[u8]) -> Option<IpNet> {
    let text = str::from_utf8(Some(text).filter(|text| text.len() <= MAX_LEN)?).ok()?;
    let range = match text.split_once('/') {
        Some((address, length)) => IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()?.trunc(),
        None => text.parse::<IpAddr>().ok()?.into(),
    };
    match range.addr().to_canonical() {
        address if address == range.addr() => Some(range),
        address => IpNet::new(address, range.prefix_len().checked_sub(96)?).ok(),
    }
}
