//! Measures the CPU time of the fleet benchmark's coordinators, separately from that of the
//! simulated agents, which share their cores.

use std::time::{Duration, Instant};

use regent_lab::Lab;
use regent_lab::process::Process;

/// Length of the windows in which the load is measured after a fault. The kernel counts CPU time in
/// steps of 10 ms, so shorter windows would mostly show rounding errors.
pub const LOAD_WINDOW: Duration = Duration::from_secs(1);

/// The CPU time that was used during some period.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuUsage {
    pub elapsed: Duration,
    /// CPU time of all coordinators together.
    pub coordinators_ms: u64,
    /// CPU time of this process, which runs the simulated agents.
    pub simulated_agents_ms: u64,
}

impl CpuUsage {
    /// Returns the coordinators' CPU time per second, in milliseconds.
    pub fn coordinator_load(self) -> f64 {
        self.coordinators_ms as f64 / self.elapsed.as_secs_f64()
    }
}

/// Measures the CPU time that is used after its creation.
pub struct CpuMeter {
    started_at: Instant,
    /// Each process with the CPU time that it had used at the start.
    coordinators: Vec<(Process, u64)>,
    own: Option<(Process, u64)>,
}

impl CpuMeter {
    /// Starts to measure the running coordinators of `lab`.
    pub fn start(lab: &Lab) -> Self {
        let with_cpu_ms = |process: Process| process.usage().map(|usage| (process, usage.cpu_ms));
        let coordinators = lab.nodes.iter().filter_map(|node| node.process.clone());
        Self {
            started_at: Instant::now(),
            coordinators: coordinators.filter_map(with_cpu_ms).collect(),
            own: Process::identify(std::process::id()).ok().and_then(with_cpu_ms),
        }
    }

    /// Returns the usage since the start. A coordinator that has ended is not counted.
    pub fn usage(&self) -> CpuUsage {
        let used_ms = |(process, start_ms): &(Process, u64)| {
            process.usage().map_or(0, |usage| usage.cpu_ms.saturating_sub(*start_ms))
        };
        CpuUsage {
            elapsed: self.started_at.elapsed(),
            coordinators_ms: self.coordinators.iter().map(used_ms).sum(),
            simulated_agents_ms: self.own.iter().map(used_ms).sum(),
        }
    }

    /// Waits for `length`, and returns the usage during that time.
    pub async fn measure(lab: &Lab, length: Duration) -> CpuUsage {
        let meter = Self::start(lab);
        tokio::time::sleep(length).await;
        meter.usage()
    }
}
