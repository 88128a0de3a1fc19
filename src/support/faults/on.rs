//! Implements fault injection by reading the control files. It is compiled only into test builds,
//! with the Cargo feature `on`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;

use regent_core::mutant::{self, Mutant};
use rustix::process::{Signal, getpid, kill_process};

use crate::{
    CLOCK_FILE, CONTROL_DIR_ENV_VAR, DISABLED_SAFETY_RULE_FILE, FAULT_INJECTION_WARNING,
    InjectedClock, STEP_REACHED_FILE, SUSPEND_STEP_FILE,
};

struct ControlFiles {
    dir: PathBuf,
    /// The clock control file. It is kept open so that a process that has run out of file
    /// descriptors can still read it.
    clock: Option<File>,
}

static CONTROL_FILES: OnceLock<ControlFiles> = OnceLock::new();

/// Enables fault injection if `REGENT_FAULTS` is set. Every process calls it at startup.
pub fn init_fault_injection() {
    let Some(dir) = std::env::var_os(CONTROL_DIR_ENV_VAR).map(PathBuf::from) else { return };
    eprintln!("warning: {FAULT_INJECTION_WARNING} {}", dir.display());
    let rule = fs::read_to_string(dir.join(DISABLED_SAFETY_RULE_FILE)).unwrap_or_default();
    if let Some(rule) = Mutant::from_name(rule.trim()) {
        mutant::leave_out_in_this_process(rule);
    }
    CONTROL_FILES
        .get_or_init(|| ControlFiles { clock: File::open(dir.join(CLOCK_FILE)).ok(), dir });
}

/// Returns the injected clock, or `None` if there is no readable clock control file.
pub fn injected_clock() -> Option<InjectedClock> {
    let file = CONTROL_FILES.get()?.clock.as_ref()?;
    let mut bytes = [0; InjectedClock::ENCODED_BYTES];
    // A read that races with a write can see a mix of old and new bytes, so retry until the
    // checksum matches.
    loop {
        file.read_exact_at(&mut bytes, 0).ok()?;
        if let Some(clock) = InjectedClock::decode(bytes) {
            return Some(clock);
        }
    }
}

/// Suspends the process with SIGSTOP if the step control file specifies this step. `when` is
/// `before` or `after`, and the step's name is the first word of its `Debug` output.
pub fn suspend_point(when: &str, step: &dyn std::fmt::Debug) {
    let Some(ControlFiles { dir, .. }) = CONTROL_FILES.get() else { return };
    let Ok(requested) = fs::read_to_string(dir.join(SUSPEND_STEP_FILE)) else { return };
    let step = format!("{step:?}");
    let name = step.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
    // Only one rename can succeed, so the process is suspended at most once.
    if requested == format!("{when} {name}")
        && fs::rename(dir.join(SUSPEND_STEP_FILE), dir.join(STEP_REACHED_FILE)).is_ok()
    {
        kill_process(getpid(), Signal::STOP).expect("a process may stop itself");
    }
}
