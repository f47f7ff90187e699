//! Names that live as long as the process.

use std::{collections::HashSet, sync::LazyLock};

use parking_lot::Mutex;

static NAMES: LazyLock<Mutex<HashSet<&'static str>>> = LazyLock::new(Mutex::default);

/// Interns a name: returns a `'static` copy, and allocates only once for each distinct name.
///
/// This lets a `Decision` hold its policy name and still be `Copy`. The memory is never freed, so intern only the names
/// of scopes and stores, never keys.
pub(crate) fn permanent(name: &str) -> &'static str {
    let mut names = NAMES.lock();
    if let Some(known) = names.get(name) {
        return known;
    }
    let kept: &'static str = Box::leak(name.into());
    names.insert(kept);
    kept
}

#[cfg(test)]
mod tests;
