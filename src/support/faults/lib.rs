//! Fault injection for test builds, covering faults that cannot be caused from outside a process.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! Without the Cargo feature `on`, every function here is a no-op, whatever variables or files
//! exist. With the feature, a process reads these control files from the directory given by the
//! environment variable [`CONTROL_DIR_ENV_VAR`]:
//!
//! - [`CLOCK_FILE`]: The clocks run at another rate, or have jumped: see [`InjectedClock`].
//! - [`SUSPEND_STEP_FILE`]: The process suspends itself (SIGSTOP) once, at the step specified in the file.
//! - [`DISABLED_SAFETY_RULE_FILE`]: From its start, the process disables the specified safety rule of
//!   `regent_core::mutant`.
//!
//! libfaketime cannot replace [`CLOCK_FILE`], because it does not intercept raw system calls.

mod false_clock;

pub use false_clock::InjectedClock;

/// Environment variable that specifies the directory of the fault injection control files.
pub const CONTROL_DIR_ENV_VAR: &str = "REGENT_FAULTS";
/// Name of the control file that contains an encoded [`InjectedClock`].
pub const CLOCK_FILE: &str = "clock";
/// Name of the control file that specifies the step at which the process suspends itself.
pub const SUSPEND_STEP_FILE: &str = "step";
/// Name to which a process renames [`SUSPEND_STEP_FILE`] when it reaches the step.
pub const STEP_REACHED_FILE: &str = "step.reached";
/// Name of the control file that specifies a safety rule to disable, for mutation testing.
pub const DISABLED_SAFETY_RULE_FILE: &str = "mutant";
/// Warning that a test build prints at startup if fault injection is enabled.
pub const FAULT_INJECTION_WARNING: &str = "this is a test build, and it obeys the switches in";

#[cfg(feature = "on")]
mod on;
#[cfg(feature = "on")]
pub use on::{init_fault_injection, injected_clock, suspend_point};

/// Initializes fault injection, which is a no-op in this build. Every process calls it at startup.
#[cfg(not(feature = "on"))]
pub const fn init_fault_injection() {}

/// Returns the injected clock, which is always `None` in a build without fault injection.
#[cfg(not(feature = "on"))]
pub const fn injected_clock() -> Option<InjectedClock> {
    None
}

/// Marks a step at which a test build can suspend the process. It is a no-op in this build.
#[cfg(not(feature = "on"))]
pub fn suspend_point(_when: &str, _step: &dyn std::fmt::Debug) {}

/// Converts a kernel clock reading to the reading that this process should see, applying any
/// injected clock fault.
pub fn apply_clock_fault(
    kernel: regent_core::time::ClockReading,
) -> regent_core::time::ClockReading {
    injected_clock().map_or(kernel, |clock| clock.reading_at(kernel))
}

/// Converts a time on the injected clock to the kernel's `CLOCK_BOOTTIME`, in microseconds, for
/// setting timers. Zero stays zero.
pub fn to_kernel_boottime_us(shown_us: u64) -> u64 {
    injected_clock()
        .filter(|_| shown_us != 0)
        .map_or(shown_us, |clock| clock.to_kernel_boottime_us(shown_us).max(1))
}
