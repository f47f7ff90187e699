//! Lets a test act between two accesses to shared settings, as another thread could.

use std::cell::Cell;

use crate::table::Table;

/// An access to [`SharedWords`](super::SharedWords).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Read,
    Write,
}

type Handler = Box<dyn FnMut(Step)>;

thread_local! {
    static HANDLER: Cell<Option<Handler>> = const { Cell::new(None) };
}

/// Runs `work`, and calls `handler` after each `step` that it takes.
pub(crate) fn during<R>(step: Step, mut handler: impl FnMut() + 'static, work: impl FnOnce() -> R) -> R {
    HANDLER.set(Some(Box::new(move |taken| {
        if taken == step {
            handler();
        }
    })));
    let result = work();
    HANDLER.set(None);
    result
}

pub(super) fn after(step: Step) {
    // The handler's own steps are not interrupted.
    if let Some(mut handler) = HANDLER.take() {
        handler(step);
        HANDLER.set(Some(handler));
    }
}

/// Returns whether a key is locked. A change of the rules or of a quota would have to wait for it.
pub(crate) fn has_locked_key(table: &Table) -> bool {
    (0..table.index.len()).any(|home| table.index.try_lock_home(home).is_none())
}
