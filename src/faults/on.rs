//! The switches of a test build.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;

use regent_core::mutant::{self, Mutant};
use rustix::process::{Signal, getpid, kill_process};

use crate::{CLOCK, DIR, FalseClock, MUTANT, NOTICE, REACHED, STEP};

struct Switches {
    dir: PathBuf,
    /// It stays open, so that a process without free descriptors can read its clock.
    clock: Option<File>,
}

static SWITCHES: OnceLock<Switches> = OnceLock::new();

/// Looks for the switches. Each process calls it first.
pub fn begin() {
    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else { return };
    eprintln!("warning: {NOTICE} {}", dir.display());
    let rule = fs::read_to_string(dir.join(MUTANT)).unwrap_or_default();
    if let Some(rule) = Mutant::named(rule.trim()) {
        mutant::leave_out_in_this_process(rule);
    }
    SWITCHES.get_or_init(|| Switches { clock: File::open(dir.join(CLOCK)).ok(), dir });
}

/// How the clocks of this machine differ from the kernel's.
pub fn false_clock() -> Option<FalseClock> {
    let file = SWITCHES.get()?.clock.as_ref()?;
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
    let Some(Switches { dir, .. }) = SWITCHES.get() else { return };
    let Ok(wanted) = fs::read_to_string(dir.join(STEP)) else { return };
    let step = format!("{step:?}");
    let name = step.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
    // The rename succeeds once.
    if wanted == format!("{when} {name}") && fs::rename(dir.join(STEP), dir.join(REACHED)).is_ok() {
        kill_process(getpid(), Signal::STOP).expect("a process may stop itself");
    }
}
