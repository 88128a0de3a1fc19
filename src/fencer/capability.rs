//! Prevents the agent's child processes from inheriting `CAP_SYS_ADMIN`, which only the fencer
//! needs to create its PID namespace.
//!
//! The agent's systemd unit grants it as an ambient capability, which every child would inherit.
//! The agent removes it from its ambient and inheritable sets, and restores it only briefly, to
//! launch the fencer.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::thread::{
    CapabilitySet, capabilities, capability_is_in_ambient_set, configure_capability_in_ambient_set,
    set_capabilities,
};

static IS_INHERITANCE_DISABLED: AtomicBool = AtomicBool::new(false);

/// Sets whether child processes inherit `CAP_SYS_ADMIN`. Both the inheritable and the ambient set
/// change, because the kernel allows an ambient capability only while it is also inheritable.
fn set_inherited(is_inherited: bool) -> io::Result<()> {
    let mut sets = capabilities(None)?;
    sets.inheritable.set(CapabilitySet::SYS_ADMIN, is_inherited);
    set_capabilities(None, sets)?;
    Ok(configure_capability_in_ambient_set(CapabilitySet::SYS_ADMIN, is_inherited)?)
}

/// Stops child processes from inheriting `CAP_SYS_ADMIN`. Call this before the process starts any
/// threads, because each thread has its own capabilities.
///
/// # Errors
/// Returns the operating system's error if the capabilities cannot be read or changed.
pub fn disable_inheritance() -> io::Result<()> {
    if capability_is_in_ambient_set(CapabilitySet::SYS_ADMIN).unwrap_or(false) {
        set_inherited(false)?;
        IS_INHERITANCE_DISABLED.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Runs `start`, and lets the processes that it spawns inherit `CAP_SYS_ADMIN` if this process was
/// started with it.
///
/// # Errors
/// Returns the error from `start`, or the operating system's error if the capabilities cannot be
/// changed.
pub fn with_inheritance<T>(start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    if !IS_INHERITANCE_DISABLED.load(Ordering::Relaxed) {
        return start();
    }
    set_inherited(true)?;
    let started = start();
    set_inherited(false).and(started)
}
