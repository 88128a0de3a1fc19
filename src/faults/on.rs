//! The switches of a test build.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;

use regent_core::mutant::{self, Mutant};
use rustix::process::{Signal, getpid, kill_process};

use crate::{
    CLOCK_FILE, DIR_VARIABLE, FalseClock, MUTANT_FILE, NOTICE, STEP_FILE, STEP_REACHED_FILE,
};

struct ControlFiles {
    dir: PathBuf,
    /// It stays open, so that a process without free descriptors can read its clock.
    clock: Option<File>,
}

static CONTROL_FILES: OnceLock<ControlFiles> = OnceLock::new();

/// Looks for the switches. Each process calls it first.
pub fn begin() {
    let Some(dir) = std::env::var_os(DIR_VARIABLE).map(PathBuf::from) else { return };
    eprintln!("warning: {NOTICE} {}", dir.display());
    let rule = fs::read_to_string(dir.join(MUTANT_FILE)).unwrap_or_default();
    if let Some(rule) = Mutant::from_name(rule.trim()) {
        mutant::leave_out_in_this_process(rule);
    }
    CONTROL_FILES
        .get_or_init(|| ControlFiles { clock: File::open(dir.join(CLOCK_FILE)).ok(), dir });
}

/// How the clocks of this machine differ from the kernel's.
pub fn false_clock() -> Option<FalseClock> {
    let file = CONTROL_FILES.get()?.clock.as_ref()?;
    let mut bytes = [0; FalseClock::BYTES];
    // A read beside a write can see half of each value. The checksum shows that.
    loop {
        file.read_exact_at(&mut bytes, 0).ok()?;
        if let Some(clock) = FalseClock::decode(bytes) {
            return Some(clock);
        }
    }
}

/// Says that the process is at a step: `when` is `before` or `after`, and the step's name is the first
/// word of its debug form.
pub fn reach(when: &str, step: &dyn std::fmt::Debug) {
    let Some(ControlFiles { dir, .. }) = CONTROL_FILES.get() else { return };
    let Ok(requested) = fs::read_to_string(dir.join(STEP_FILE)) else { return };
    let step = format!("{step:?}");
    let name = step.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
    // The rename succeeds once.
    if requested == format!("{when} {name}")
        && fs::rename(dir.join(STEP_FILE), dir.join(STEP_REACHED_FILE)).is_ok()
    {
        kill_process(getpid(), Signal::STOP).expect("a process may stop itself");
    }
}
