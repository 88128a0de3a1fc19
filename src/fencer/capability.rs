//! Keeps the capability for the fencer's namespace from every other program that the agent starts.
//!
//! The agent's unit gives `CAP_SYS_ADMIN` as an ambient capability, which each child would inherit. The agent
//! keeps it only as a permitted one, and hands it on for a launch of the fencer.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::thread::{
    CapabilitySet, capabilities, capability_is_in_ambient_set, configure_capability_in_ambient_set,
    set_capabilities,
};

static IS_INHERITANCE_DISABLED: AtomicBool = AtomicBool::new(false);

/// The kernel also takes a capability that is not inheritable out of the ambient set.
fn set_inherited(is_inherited: bool) -> io::Result<()> {
    let mut sets = capabilities(None)?;
    sets.inheritable.set(CapabilitySet::SYS_ADMIN, is_inherited);
    set_capabilities(None, sets)?;
    Ok(configure_capability_in_ambient_set(CapabilitySet::SYS_ADMIN, is_inherited)?)
}

/// From here on no child inherits the capability. Call it before the process has threads: each thread has its
/// own capabilities.
///
/// # Errors
/// The kernel's.
pub fn disable_inheritance() -> io::Result<()> {
    if capability_is_in_ambient_set(CapabilitySet::SYS_ADMIN).unwrap_or(false) {
        set_inherited(false)?;
        IS_INHERITANCE_DISABLED.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Runs `start`, whose programs inherit the capability if this process had it.
///
/// # Errors
/// The kernel's, or that of `start`.
pub fn with_inheritance<T>(start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    if !IS_INHERITANCE_DISABLED.load(Ordering::Relaxed) {
        return start();
    }
    set_inherited(true)?;
    let started = start();
    set_inherited(false).and(started)
}
