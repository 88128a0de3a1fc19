//! Measures how long the fencer took to stop the server, for the lease timing budget (C6), and
//! explains in the log when the kernel has killed the fencer.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_fencer::receipt::TerminationReason;
use regent_fencer::{FencerStatus, StopRecord};

use crate::guard::fence_timing::{FenceTimingSource, FenceTimings};

/// Measures each server stop that the fencer reports, including stops that the agent did not
/// request.
pub(crate) struct StopMonitor {
    pub timings: FenceTimings,
    pub status: Arc<Mutex<FencerStatus>>,
}

impl StopMonitor {
    /// Logs an error if the kernel's deadline has killed the fencer, which a killed fencer cannot
    /// report itself.
    pub fn log_kernel_kill(&self) {
        let kernel = self.status.lock().kernel;
        let until_us = kernel.and_then(|kernel| kernel.until_us);
        if until_us.is_some_and(|us| us <= regent_fencer::clock::now().boottime_us) {
            let why = "neither the agent nor the fencer got CPU time before the deadline";
            tracing::error!(
                why,
                "Regent's watchdog process (the fencer) did not act by its deadline for stopping \
                 the server, so the kernel killed the fencer and PostgreSQL"
            );
        }
    }

    pub fn measure(&self, receipt: &StopRecord) {
        let (since, what) = match receipt.reason {
            TerminationReason::Stop(_) => (receipt.killed_at, "the agent's request"),
            // Measure from the deadline itself, because a CPU-starved fencer notices it late.
            TerminationReason::Deadline => {
                let until = self.status.lock().lease.until;
                let until = until.filter(|until| until.is_before(receipt.killed_at));
                (until.unwrap_or(receipt.killed_at), "the fencer's deadline")
            }
            TerminationReason::PostmasterExit => {
                (receipt.killed_at, "the exit of the server's main process")
            }
            TerminationReason::NamespaceKilled => {
                (receipt.killed_at, "the agent, because the fencer did not answer")
            }
        };
        let took = Duration::from_micros(receipt.ended_at.since(since).0);
        if receipt.started_at.is_some() {
            self.timings.record(took, FenceTimingSource::Fencer, what);
        }
    }
}
