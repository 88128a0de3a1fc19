//! Fault injection for test builds, covering faults that cannot be caused from outside a process.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! Without the Cargo feature `on`, every function here is a no-op, whatever variables or files
//! exist. With the feature, a process reads these control files from the directory given by the
//! environment variable [`DIR_VARIABLE`]:
//!
//! - [`CLOCK_FILE`]: The clocks run at another rate, or have jumped: see [`FalseClock`].
//! - [`STEP_FILE`]: The process suspends itself (SIGSTOP) once, at the step specified in the file.
//! - [`MUTANT_FILE`]: From its start, the process disables the specified safety rule of
//!   `regent_core::mutant`.
//!
//! libfaketime cannot replace [`CLOCK_FILE`], because it does not intercept raw system calls.

mod false_clock;

pub use false_clock::FalseClock;

/// Environment variable that specifies the directory of the fault injection control files.
pub const DIR_VARIABLE: &str = "REGENT_FAULTS";
/// Name of the control file that contains an encoded [`FalseClock`].
pub const CLOCK_FILE: &str = "clock";
/// Name of the control file that specifies the step at which the process suspends itself.
pub const STEP_FILE: &str = "step";
/// Name to which a process renames [`STEP_FILE`] when it reaches the step.
pub const STEP_REACHED_FILE: &str = "step.reached";
/// Name of the control file that specifies a safety rule to disable, for mutation testing.
pub const MUTANT_FILE: &str = "mutant";
/// Warning that a test build prints at startup if fault injection is enabled.
pub const NOTICE: &str = "this is a test build, and it obeys the switches in";

#[cfg(feature = "on")]
mod on;
#[cfg(feature = "on")]
pub use on::{begin, false_clock, reach};

/// Initializes fault injection, which is a no-op in this build. Every process calls it at startup.
#[cfg(not(feature = "on"))]
pub const fn begin() {}

/// Returns the injected clock, which is always `None` in a build without fault injection.
#[cfg(not(feature = "on"))]
pub const fn false_clock() -> Option<FalseClock> {
    None
}

/// Marks a step at which a test build can suspend the process. It is a no-op in this build.
#[cfg(not(feature = "on"))]
pub fn reach(_when: &str, _step: &dyn std::fmt::Debug) {}

/// Converts a kernel clock reading to the reading that this process should see, applying any
/// injected clock fault.
pub fn apply_clock_fault(
    kernel: regent_core::time::ClockReading,
) -> regent_core::time::ClockReading {
    false_clock().map_or(kernel, |clock| clock.reading_at(kernel))
}

/// Converts a time on the injected clock to the kernel's `CLOCK_BOOTTIME`, in microseconds, for
/// setting timers. Zero stays zero.
pub fn kernel_us(shown_us: u64) -> u64 {
    false_clock()
        .filter(|_| shown_us != 0)
        .map_or(shown_us, |clock| clock.kernel_us(shown_us).max(1))
}
