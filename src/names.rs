//! Names that live as long as the process.

use std::{collections::HashSet, sync::LazyLock};

use parking_lot::Mutex;

static NAMES: LazyLock<Mutex<HashSet<&'static str>>> = LazyLock::new(Mutex::default);

/// Interns a name: returns a `'static` copy, and allocates only once for each distinct name.
///
/// This lets a `Decision` hold its policy name and still be `Copy`. The memory is never freed, so intern only the names
/// of scopes, plans and stores, never keys.
pub(crate) fn permanent(name: &str) -> &'static str {
    let mut names = NAMES.lock();
    if let Some(known) = names.get(name) {
        return known;
    }
    let kept: &'static str = Box::leak(name.into());
    names.insert(kept);
    kept
}

/// Like [`permanent`], but returns `None` if the name is new and the process already has `most` names.
pub(crate) fn permanent_within(name: &str, most: usize) -> Option<&'static str> {
    let has_room = {
        let names = NAMES.lock();
        names.len() < most || names.contains(name)
    };
    has_room.then(|| permanent(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_names_are_stored_once() {
        let first = permanent(&String::from("login"));
        assert_eq!(first, "login");
        assert!(std::ptr::eq(first, permanent(&["lo", "gin"].concat())));
        assert_eq!(permanent(""), "");
    }
}
