//! regent-faults: the switches of a test build, for faults that cannot be caused from outside a process.
//!
//! Without the feature `on` every function here does nothing, and no variable or file changes that.
//! With it, a process obeys the files in the directory that [`DIR`] names:
//!
//! | file | effect |
//! |---|---|
//! | [`CLOCK`] | The clocks run at another rate, or have jumped: see [`FalseClock`]. |
//! | [`STEP`] | The process stops itself (SIGSTOP) at the step that the file names, once. |
//! | [`MUTANT`] | The process leaves out this rule of `regent_core::mutant`, from its start. |
//!
//! libfaketime cannot replace [`CLOCK`], because it misses raw system calls.

mod false_clock;

pub use false_clock::FalseClock;

/// The variable that names the directory.
pub const DIR_VARIABLE: &str = "REGENT_FAULTS";
/// The file with a [`FalseClock`].
pub const CLOCK_FILE: &str = "clock";
/// The file with the name of a step.
pub const STEP_FILE: &str = "step";
/// The new name of [`STEP`], once a process has reached the step.
pub const STEP_REACHED_FILE: &str = "step.reached";
/// The file with the name of a rule.
pub const MUTANT_FILE: &str = "mutant";
/// What a test build prints at its start if it obeys a directory.
pub const NOTICE: &str = "this is a test build, and it obeys the switches in";

#[cfg(feature = "on")]
mod on;
#[cfg(feature = "on")]
pub use on::{begin, false_clock, reach};

/// Looks for the switches. Each process calls it first.
#[cfg(not(feature = "on"))]
pub const fn begin() {}

/// How the clocks of this machine differ from the kernel's: not at all.
#[cfg(not(feature = "on"))]
pub const fn false_clock() -> Option<FalseClock> {
    None
}

/// Says that the process is at a step: `when` is `before` or `after`, and the step's name is the first
/// word of its debug form.
#[cfg(not(feature = "on"))]
pub fn reach(_when: &str, _step: &dyn std::fmt::Debug) {}

/// The reading that this machine shows when the kernel's is `kernel`.
pub fn apply_clock_fault(
    kernel: regent_core::time::ClockReading,
) -> regent_core::time::ClockReading {
    false_clock().map_or(kernel, |clock| clock.reading_at(kernel))
}

/// The kernel's CLOCK_BOOTTIME at which this machine shows `shown_us`, for timers. Zero stays zero.
pub fn kernel_us(shown_us: u64) -> u64 {
    false_clock()
        .filter(|_| shown_us != 0)
        .map_or(shown_us, |clock| clock.kernel_us(shown_us).max(1))
}
