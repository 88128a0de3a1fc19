//! Remembers which rule a thread or a process leaves out. Only tests and test builds compile this file.

use std::cell::Cell;
use std::sync::OnceLock;

use super::Mutant;

thread_local! {
    static DISABLED_IN_THREAD: Cell<Option<Mutant>> = const { Cell::new(None) };
}

static DISABLED_IN_PROCESS: OnceLock<Mutant> = OnceLock::new();

/// Whether this thread leaves the rule out.
pub fn leaves_out(rule: Mutant) -> bool {
    DISABLED_IN_THREAD.get() == Some(rule) || DISABLED_IN_PROCESS.get() == Some(&rule)
}

/// Every thread leaves the rule out from now on. Only the first call counts.
pub fn leave_out_in_this_process(rule: Mutant) {
    DISABLED_IN_PROCESS.get_or_init(|| rule);
}

/// Runs `body` without this rule.
pub fn with<T>(mutant: Option<Mutant>, body: impl FnOnce() -> T) -> T {
    let before = DISABLED_IN_THREAD.replace(mutant);
    let result = body();
    DISABLED_IN_THREAD.set(before);
    result
}
