//! Drops the privileges of the fencer's processes (Linux capabilities and the user id), and
//! protects those processes from memory pressure and debuggers.
//!
//! The capability to create a PID namespace, which the process containment rule (E1) needs, is used
//! once and is dropped before the managed program starts.

use std::ffi::CString;
use std::io;

use nix::unistd::{User, initgroups, setgid, setuid};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{
    CapabilitiesSecureBits, CapabilitySet, CapabilitySets, capabilities,
    clear_ambient_capability_set, set_capabilities, set_capabilities_secure_bits,
};

const OOM_SCORE_ADJ: &str = "/proc/self/oom_score_adj";

/// Drops every capability of this process that is not in `keep`. Also clears the ambient and
/// inheritable sets, so that child programs inherit no capabilities.
pub(crate) fn retain_capabilities(keep: CapabilitySet) -> io::Result<()> {
    clear_ambient_capability_set()?;
    let have = capabilities(None)?;
    let kept = have.permitted & keep;
    let sets =
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets)?;
    Ok(())
}

/// Returns the capabilities that the fencer's init process must retain.
///
/// When it runs as root, it must start and kill processes of another user, and access a state
/// directory that this user may own. When it runs unprivileged, it retains no capabilities.
pub(crate) fn init_capabilities() -> CapabilitySet {
    if nix::unistd::geteuid().is_root() {
        CapabilitySet::KILL
            | CapabilitySet::SETUID
            | CapabilitySet::SETGID
            | CapabilitySet::DAC_OVERRIDE
            // Without this capability, pages locked from now on would count against the
            // locked-memory limit, and `fork` would fail.
            | CapabilitySet::IPC_LOCK
    } else {
        CapabilitySet::empty()
    }
}

/// Selects the pages that a fencer process locks in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemoryLockScope {
    /// Lock all pages, for a process that must never wait for the disk, whichever code it runs
    /// next.
    All,
    /// Lock pages as they are first used, which is enough for a process that only repeats one small
    /// loop.
    Touched,
}

/// Makes a best effort to keep this process running when the host is overloaded: exempts it from
/// the OOM killer and locks its pages in memory. Call this before dropping privileges.
///
/// Pages are locked only if the process has CAP_IPC_LOCK. Without that capability a limit applies
/// and a later allocation could fail, which is worse than a page fault. The process is also marked
/// as not dumpable, so that the programs it starts cannot trace it even if they run as the same
/// user.
///
/// Returns the previous `oom_score_adj`, or `None` if it could not be read. A child inherits the
/// new value and uses `restore_oom_score` to restore the previous one.
pub(crate) fn harden_process(pages: MemoryLockScope) -> Option<String> {
    let before = std::fs::read_to_string(OOM_SCORE_ADJ).ok();
    let _ = std::fs::write(OOM_SCORE_ADJ, "-1000");
    if capabilities(None).is_ok_and(|have| have.effective.contains(CapabilitySet::IPC_LOCK)) {
        let mut which = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE;
        which.set(MlockAllFlags::ONFAULT, pages == MemoryLockScope::Touched);
        let _ = mlockall(which);
    }
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    before
}

/// Restores the `oom_score_adj` that `harden_process` returned, so that the managed program does
/// not inherit the fencer's exemption from the OOM killer.
pub(crate) fn restore_oom_score(oom_score_adj: &str) {
    let _ = std::fs::write(OOM_SCORE_ADJ, oom_score_adj.trim());
}

/// Drops all capabilities, and ensures that root does not regain them through `exec`.
///
/// By default, `exec` gives all capabilities back to root, so for root this function sets the
/// secure bits that prevent it. It does not set them for other users, because that would break the
/// program's setuid helpers.
pub(crate) fn drop_all_capabilities() -> io::Result<()> {
    if nix::unistd::geteuid().is_root() {
        set_capabilities_secure_bits(
            CapabilitiesSecureBits::NO_ROOT | CapabilitiesSecureBits::NO_ROOT_LOCKED,
        )?;
    }
    retain_capabilities(CapabilitySet::empty())
}

/// Permanently switches this process to the OS user `name` and that user's groups. Does nothing if
/// the process already runs as that user.
pub(crate) fn become_user(name: &str) -> io::Result<()> {
    let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("there is no user {name}"));
    let user = User::from_name(name).map_err(io::Error::from)?.ok_or_else(unknown)?;
    if user.uid == nix::unistd::geteuid() {
        return Ok(());
    }
    let c_name = CString::new(name).map_err(io::Error::other)?;
    initgroups(&c_name, user.gid)?;
    setgid(user.gid)?;
    setuid(user.uid)?;
    Ok(())
}
