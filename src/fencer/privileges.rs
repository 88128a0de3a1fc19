//! What a stage gives away: capabilities, the user it runs as, and what it asks the kernel for so
//! that memory pressure or a debugger cannot stop it. The capability to make a namespace is used
//! once and is gone before the program starts (protocol.md E1).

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

/// Keeps only `keep` of the capabilities this process has, and hands on none.
pub(crate) fn retain_capabilities(keep: CapabilitySet) -> io::Result<()> {
    clear_ambient_capability_set()?;
    let have = capabilities(None)?;
    let kept = have.permitted & keep;
    let sets =
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets)?;
    Ok(())
}

/// What an init that runs as root must keep: it kills and starts processes of another user, and
/// reads and writes a state directory that may be that user's. An unprivileged init has none of
/// these and keeps none.
pub(crate) fn init_capabilities() -> CapabilitySet {
    if nix::unistd::geteuid().is_root() {
        CapabilitySet::KILL
            | CapabilitySet::SETUID
            | CapabilitySet::SETGID
            | CapabilitySet::DAC_OVERRIDE
            // What is locked from now on counts against a limit without it: forks would fail.
            | CapabilitySet::IPC_LOCK
    } else {
        CapabilitySet::empty()
    }
}

/// Which of its pages a process keeps in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemoryLockScope {
    /// All: it must not wait for a disk, whatever it has to do next.
    All,
    /// Those that it has used: it does the same thing over and over.
    Touched,
}

/// Helps the fencer to run when all else is stuck, as far as this process may. Call it before the
/// rights are given away.
///
/// Its pages stay in memory only where the right to that is unlimited. Under a limit a later
/// allocation would fail, which is worse than a page fault. The process is made not dumpable: then
/// the programs that it starts, which may run as the same user, cannot trace it.
///
/// Returns the former `oom_score_adj`. A child inherits the new one, and [`soften`] gives it the
/// former back.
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

/// Undoes for the program what it inherits of [`harden`].
pub(crate) fn restore_oom_score(oom_score_adj: &str) {
    let _ = std::fs::write(OOM_SCORE_ADJ, oom_score_adj.trim());
}

/// Keeps no capability, now and after an exec. An exec gives all of them back to root unless it is
/// told not to. For a program of another user it is not told: that would break the program's
/// set-uid helpers.
pub(crate) fn drop_all_capabilities() -> io::Result<()> {
    if nix::unistd::geteuid().is_root() {
        set_capabilities_secure_bits(
            CapabilitiesSecureBits::NO_ROOT | CapabilitiesSecureBits::NO_ROOT_LOCKED,
        )?;
    }
    retain_capabilities(CapabilitySet::empty())
}

/// Becomes `name`, with its groups, and with no way back.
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
