//! Values with a `*`, and the search for those that match a text.

use std::{cmp::Reverse, collections::BTreeSet, ptr, sync::Arc};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use foldhash::fast::RandomState;
use indexmap::IndexMap;

use crate::FastMap;

use super::{Node, Values, parse_range};

/// The most bytes of one wildcard in an [`Index`].
const MAX_PIECE: usize = 64;

/// The wildcards of one key, and their items, in the order of the files.
pub(super) type Wildcards = IndexMap<Arc<str>, Arc<Node>, RandomState>;

/// Finds the items of one key that match a value, without trying each wildcard.
pub(super) struct Index<'a> {
    values: &'a Values,
    /// Finds the pieces of `groups`. `None` without wildcards.
    searcher: Option<AhoCorasick>,
    /// The positions of the wildcards, each under a piece of the text that all its values contain.
    groups: IndexMap<&'a [u8], Vec<usize>, RandomState>,
}

impl<'a> Index<'a> {
    pub(super) fn new(values: &'a Values) -> Self {
        let mut uses = FastMap::<_, usize>::default();
        for piece in values.wildcards.keys().flat_map(|pattern| pieces(pattern)) {
            *uses.entry(piece).or_default() += 1;
        }
        let mut groups = IndexMap::<_, Vec<_>, _>::default();
        for (position, pattern) in values.wildcards.keys().enumerate() {
            let rarest = pieces(pattern).min_by_key(|piece| (uses[piece], Reverse(piece.len())));
            groups.entry(rarest.unwrap_or_default()).or_default().push(position);
        }
        #[allow(clippy::expect_used, reason = "the build fails only for billions of states")]
        let build = || {
            AhoCorasick::builder()
                .kind(Some(AhoCorasickKind::NoncontiguousNFA))
                .prefilter(false)
                .build(groups.keys())
                .expect("the number and the length of the pieces are bounded")
        };
        Self { values, searcher: (!groups.is_empty()).then(build), groups }
    }

    /// Returns the items whose wildcards match a value, in the order of the files.
    pub(super) fn matching(&self, value: &[u8]) -> impl Iterator<Item = &'a Node> {
        let found = self.searcher.iter().flat_map(|searcher| searcher.find_overlapping_iter(value));
        let groups: BTreeSet<_> = found.map(|found| found.pattern().as_usize()).collect();
        let mut candidates: Vec<_> = groups.into_iter().flat_map(|group| &self.groups[group]).collect();
        candidates.sort();
        let items = candidates.into_iter().filter_map(|position| self.values.wildcards.get_index(*position));
        items.filter(|(pattern, _)| matches(pattern.as_bytes(), value)).map(|(_, item)| &**item)
    }

    /// Returns the item that would apply to the value of `item`, if `item` did not exist.
    pub(super) fn without(&self, value: &[u8], item: &Node) -> Option<&'a Node> {
        let range = || self.values.ranges.as_ref()?.around(parse_range(value)?.supernet()?).map(Arc::as_ref);
        let wildcard = || self.matching(value).find(|other| !ptr::eq(*other, item));
        range().or_else(wildcard).or(self.values.any.as_deref())
    }
}

fn pieces(pattern: &str) -> impl Iterator<Item = &[u8]> {
    pattern.split('*').flat_map(|part| part.as_bytes().chunks(MAX_PIECE))
}

/// Returns whether a value matches a pattern with at least one `*`, which stands for any bytes.
pub(super) fn matches(pattern: &[u8], value: &[u8]) -> bool {
    let mut parts = pattern.split(|byte| *byte == b'*');
    let prefix = parts.next().unwrap_or_default();
    let suffix = parts.next_back().unwrap_or_default();
    let middle = value.strip_circumfix(prefix, suffix);
    // The first occurrence of each part leaves the most room for the others, so one pass is enough.
    middle.and_then(|middle| parts.try_fold(middle, after)).is_some()
}

fn after<'a>(text: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    memchr::memmem::find(text, part).map(|start| &text[start + part.len()..])
}
