//! The rules for single keys, as their author has written them.

use std::{collections::HashMap, sync::Arc};

use crate::bucket::Quota;

/// What a rule says about its key.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Assign(Arc<str>),
    QuotaFor(Quota),
    Exempt,
    Block,
}

/// Rules in their order. A scope keeps them beside the rules in force, so each takes only 16 bytes and its key.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct KeyList {
    /// All keys, one after the other.
    keys: Vec<u8>,
    /// For each rule, the length of its key, and its index in `kinds`.
    rules: Vec<(usize, usize)>,
    /// Has each kind once.
    kinds: Vec<Kind>,
    /// The index of each kind, until the list [is complete](Self::complete).
    indexes: HashMap<Kind, usize>,
}

impl KeyList {
    pub(super) fn len(&self) -> usize {
        self.rules.len()
    }

    pub(super) fn push(&mut self, key: &[u8], kind: Kind) {
        let index = *self.indexes.entry(kind).or_insert_with_key(|kind| {
            self.kinds.push(kind.clone());
            self.kinds.len() - 1
        });
        self.keys.extend(key);
        self.rules.push((key.len(), index));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &Kind)> {
        self.rules
            .iter()
            .scan(&self.keys[..], |keys, (length, index)| Some((keys.split_off(..*length)?, &self.kinds[*index])))
    }

    /// Frees the memory that only further rules would need.
    pub(super) fn complete(&mut self) {
        self.indexes = HashMap::new();
        self.keys.shrink_to_fit();
        self.rules.shrink_to_fit();
        self.kinds.shrink_to_fit();
    }
}

impl Kind {
    /// Returns the name of the method that adds such a rule.
    pub(super) fn method(&self) -> &'static str {
        match self {
            Self::Assign(_) => "assign",
            Self::QuotaFor(_) => "quota_for",
            Self::Exempt => "exempt",
            Self::Block => "block",
        }
    }
}
