//! What the servers of a cluster answer about their slots: the list of `CLUSTER SLOTS`, and redirects.

use std::{collections::BTreeSet, ops::RangeInclusive};

use ::redis::{RedisError, Value, from_redis_value_ref};

const SLOTS: u16 = 16_384;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
}

/// A master or a replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub(super) address: Address,
    /// `None` behind some proxies.
    pub(super) id: Option<String>,
}

/// An answer to `CLUSTER SLOTS`, without its malformed parts, and without the servers whose host is unknown.
#[derive(Default)]
pub(super) struct SlotList {
    /// Each range of slots, with its master.
    pub(super) ranges: Vec<(RangeInclusive<u16>, Address)>,
    /// In the order of their slots, without repeats.
    pub(super) members: Vec<Member>,
    /// The host that has answered. It stands for each host that the cluster leaves empty.
    host: String,
}

/// How the servers of a new list differ from those of the former list.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The servers are the same, or there was no list.
    None,
    /// Servers have joined, left, or moved to other addresses.
    Partial,
    /// The lists have no server in common.
    Total,
}

/// Returns the slot of a key, or of its hash tag. No key of this crate has an empty tag, or other braces.
pub(in crate::stores::redis) fn slot_of(key: &str) -> u16 {
    let tag = key.as_bytes().split(|byte| matches!(byte, b'{' | b'}')).nth(1).unwrap_or(key.as_bytes());
    crc16::State::<crc16::XMODEM>::calculate(tag) % SLOTS
}

impl SlotList {
    pub(super) fn parse(answer: &Value, host: &str) -> Self {
        let mut list = Self { host: host.to_owned(), ..Self::default() };
        let mut seen = BTreeSet::new();
        for range in answer.as_sequence().unwrap_or_default() {
            let Some([first, last, servers @ ..]) = range.as_sequence() else { continue };
            let members: Vec<_> = servers.iter().map(|server| list.member(server)).collect();
            if let (Ok(first), Ok(last)) = (from_redis_value_ref(first), from_redis_value_ref(last))
                && first <= last
                && last < SLOTS
                && let Some(Some(master)) = members.first()
            {
                list.ranges.push((first..=last, master.address.clone()));
            }
            list.members.extend(members.into_iter().flatten().filter(|member| seen.insert(member.clone())));
        }
        list
    }

    /// Returns whether the list has this server. A server keeps its id if its address changes.
    pub(super) fn has(&self, server: &Member) -> bool {
        self.members.iter().any(|member| if server.id.is_some() { member.id == server.id } else { member == server })
    }

    pub(super) fn change_to(&self, new: &Self) -> Change {
        if self.members.is_empty() || BTreeSet::from_iter(&self.members) == BTreeSet::from_iter(&new.members) {
            Change::None
        } else if new.members.iter().any(|member| self.has(member)) {
            Change::Partial
        } else {
            Change::Total
        }
    }

    /// Returns the address that a `MOVED` or an `ASK` names.
    pub(super) fn target_of(&self, redirect: &RedisError) -> Option<Address> {
        let (host, port) = redirect.redirect_node()?.0.rsplit_once(':')?;
        self.address(host.trim_matches(['[', ']']), port.parse().ok()?)
    }

    fn member(&self, server: &Value) -> Option<Member> {
        let [host, port, rest @ ..] = server.as_sequence()? else { return None };
        let host: Option<String> = from_redis_value_ref(host).ok()?;
        let address = self.address(&host.unwrap_or_default(), from_redis_value_ref(port).ok()?)?;
        Some(Member { address, id: rest.first().and_then(|id| from_redis_value_ref(id).ok()) })
    }

    fn address(&self, host: &str, port: u16) -> Option<Address> {
        match (host, port) {
            ("?", _) | (_, 0) => None,
            ("" | "0.0.0.0" | "::", _) => Some(Address { host: self.host.clone(), port }),
            _ => Some(Address { host: host.to_owned(), port }),
        }
    }
}

#[cfg(test)]
mod tests {
    use ::redis::cluster_routing::Slot;
    use serde_json::Value as Json;

    use super::*;

    /// Parses an answer of the host `seed`, which is written as JSON.
    fn list(json: &str) -> SlotList {
        fn value(json: &Json) -> Value {
            match json {
                Json::Array(items) => Value::Array(items.iter().map(value).collect()),
                Json::Number(number) => Value::Int(number.as_i64().unwrap()),
                Json::String(text) => Value::BulkString(text.as_bytes().to_vec()),
                _ => Value::Nil,
            }
        }
        SlotList::parse(&value(&serde_json::from_str(json).unwrap()), "seed")
    }

    fn text(Address { host, port }: &Address) -> String {
        format!("{host}/{port}")
    }

    #[test]
    fn slots_are_those_of_the_redis_client() {
        for key in ["app:{=ann}:level:=a", "a:{#0_-}:log-60s:#x", "app:{ping}:bucket", "a:{=}:b", "=ann"] {
            assert_eq!(Slot::new(slot_of(key)), Some(Slot::for_key(key)), "{key}");
        }
    }

    #[test]
    fn lists_give_the_masters_that_have_an_address() {
        for (answer, expected) in [
            (r#"[[0, 9, ["a", 1, "x"], ["b", 2, "y"]], [10, 16383, ["c", 3, "z", []]]]"#, "0..=9 a/1, 10..=16383 c/3"),
            (r#"[[0, 9, [null, 1, "x"]], [10, 19, ["", 2, "y"]]]"#, "0..=9 seed/1, 10..=19 seed/2"),
            (r#"[[0, 9, ["0.0.0.0", 1, "x"]], [10, 19, ["::", 2, "y"]]]"#, "0..=9 seed/1, 10..=19 seed/2"),
            (r#"[[0, 9, ["?", 1, "x"], ["replica", 2, "y"]], [10, 19, ["c", 3, "z"]]]"#, "10..=19 c/3"),
            (r#"[[0, 9, ["fd00::1", 1, "x"]]]"#, "0..=9 fd00::1/1"),
            (r#"[[0, 9, ["a", 1]]]"#, "0..=9 a/1"),
            (r#"[[500, 500, ["a", 1, "x"]], [7, 9, ["b", 2, "y"]]]"#, "500..=500 a/1, 7..=9 b/2"),
            (r#"[7, [], [0], [0, 9], [0, 9, "a"], [0, 9, ["a"]], [10, 19, ["b", 2]]]"#, "10..=19 b/2"),
            (r#"[[9, 0, ["a", 1]], [-1, 9, ["a", 1]], [0, 16384, ["a", 1]], [null, 9, ["a", 1]]]"#, ""),
            (r#"[[0, 9, ["a", 0]], [0, 9, ["a", 65536]], [0, 9, ["a", "port"]], [0, 9, [[], 1]]]"#, ""),
            ("[]", ""),
            ("null", ""),
            (r#""OK""#, ""),
        ] {
            let ranges = list(answer).ranges.into_iter().map(|(slots, master)| format!("{slots:?} {}", text(&master)));
            assert_eq!(ranges.collect::<Vec<_>>().join(", "), expected, "{answer}");
        }
    }

    #[test]
    fn members_include_the_replicas_once() {
        let list = list(r#"[[0, 0, ["b", 1, "x"], ["a", 2]], [1, 1, ["?", 3], ["c", 4]], [2, 2, ["b", 1, "x"]]]"#);
        assert_eq!(list.members.iter().map(|member| text(&member.address)).collect::<Vec<_>>(), ["b/1", "a/2", "c/4"]);
    }

    #[test]
    fn member_is_known_by_its_id_or_else_by_its_address() {
        let known = list(r#"[[0, 9, ["a", 1, "x"], ["b", 2]]]"#);
        for (server, expected) in
            [(r#"["new", 7, "x"]"#, true), (r#"["a", 1, "y"]"#, false), (r#"["b", 2]"#, true), (r#"["c", 2]"#, false)]
        {
            assert_eq!(known.has(&list(&format!("[[0, 9, {server}]]")).members[0]), expected, "{server}");
        }
    }

    #[test]
    fn change_concerns_the_servers_and_not_their_slots() {
        let old = list(r#"[[0, 9, ["a", 1, "x"], ["b", 2, "y"]]]"#);
        assert_eq!(list("[]").change_to(&old), Change::None);
        for (new, expected) in [
            (r#"[[0, 4, ["b", 2, "y"]], [5, 9, ["a", 1, "x"]]]"#, Change::None),
            (r#"[[0, 9, ["b", 2, "y"]]]"#, Change::Partial),
            (r#"[[0, 9, ["c", 1, "x"], ["d", 2, "y"]]]"#, Change::Partial),
            (r#"[[0, 9, ["a", 1, "v"], ["b", 2, "w"]]]"#, Change::Total),
        ] {
            assert_eq!(old.change_to(&list(new)), expected, "{new}");
        }
    }

    #[test]
    fn redirects_give_their_target_if_it_has_an_address() {
        for (answer, expected) in [
            ("MOVED 1 10.0.0.1:7001", Some("10.0.0.1/7001")),
            ("ASK 1 shard.test:7001", Some("shard.test/7001")),
            ("MOVED 1 :7001", Some("seed/7001")),
            ("MOVED 1 0.0.0.0:7001", Some("seed/7001")),
            ("MOVED 1 fd00::1:7001", Some("fd00::1/7001")),
            ("ASK 1 [fd00::1]:7001", Some("fd00::1/7001")),
            ("MOVED 1 ?:7001", None),
            ("MOVED 1 host", None),
            ("MOVED 1 host:0", None),
            ("MOVED 1 host:65536", None),
            ("MOVED host:7001", None),
            ("MOVED", None),
            ("CLUSTERDOWN 1 host:7001", None),
        ] {
            let error = ::redis::parse_redis_value(format!("-{answer}\r\n").as_bytes()).unwrap().extract_error();
            assert_eq!(list("[]").target_of(&error.unwrap_err()).as_ref().map(text).as_deref(), expected, "{answer}");
        }
    }
}
