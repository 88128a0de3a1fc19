//! Stores which safety rule is disabled for a thread or a process. Only tests and test builds
//! compile this file.

use std::cell::Cell;
use std::sync::OnceLock;

use super::Mutant;

thread_local! {
    static DISABLED_IN_THREAD: Cell<Option<Mutant>> = const { Cell::new(None) };
}

static DISABLED_IN_PROCESS: OnceLock<Mutant> = OnceLock::new();

/// True if `rule` is disabled for this thread or for the whole process.
pub fn is_rule_disabled(rule: Mutant) -> bool {
    DISABLED_IN_THREAD.get() == Some(rule) || DISABLED_IN_PROCESS.get() == Some(&rule)
}

/// Disables `rule` for all threads from now on. Only the first call has an effect.
pub fn leave_out_in_this_process(rule: Mutant) {
    DISABLED_IN_PROCESS.get_or_init(|| rule);
}

/// Runs `body` with the rule `mutant` disabled on this thread.
pub fn with_rule_disabled<T>(mutant: Option<Mutant>, body: impl FnOnce() -> T) -> T {
    let before = DISABLED_IN_THREAD.replace(mutant);
    let result = body();
    DISABLED_IN_THREAD.set(before);
    result
}
