//! Converts the status that the fencer reports into `FencerFacts`, the input that the agent's state
//! machine uses.

use regent_core::agent::machine::{FencerFacts, ServerExitRecord};
use regent_core::role::observe::FencerSummary;
use regent_core::role::{LeaseHolderInstant, MachineBoot, PrimaryStopInstant};

use crate::receipt::StopRecord;
use crate::wire::{FencerPhase, FencerStatus, ProcessContainment};

impl FencerStatus {
    /// Converts this status into input for the agent's state machine. Only the fields that the
    /// fencer itself knows are filled in. The agent adds whether kills have been too slow, and the
    /// state of the watchdog.
    pub fn to_fencer_facts(&self) -> FencerFacts {
        FencerFacts {
            run: self.fencer,
            boot: short_boot_id(&self.boot_id),
            is_armed: self.protection == ProcessContainment::Namespace,
            is_slow: false,
            is_busy: self.phase != FencerPhase::Idle,
            started_at: self.running.map(|running| running.since),
            runs_without_deadline: self.running.is_some() && self.lease.until.is_none(),
            deadline_number: self.lease.number,
            deadline: self.lease.until,
            pause: self.lease.pause,
            last_end: self.receipt.as_ref().map(StopRecord::to_last_end),
            guard: FencerSummary {
                has_kernel_deadline: Some(self.kernel.is_some()),
                ..FencerSummary::default()
            },
        }
    }
}

impl StopRecord {
    fn to_last_end(&self) -> ServerExitRecord {
        let at = LeaseHolderInstant(self.ended_at.boottime_us);
        let at = PrimaryStopInstant { boot: short_boot_id(&self.boot_id), at };
        ServerExitRecord { sequence: self.sequence, written_by: self.fencer, at }
    }
}

/// Shortens the kernel's boot id to a 64-bit identifier by taking its first 16 hex digits. Boot ids
/// are random, so half of one is enough to tell boots apart.
pub fn short_boot_id(boot_id: &str) -> MachineBoot {
    let digits = boot_id.chars().filter_map(|digit| digit.to_digit(16)).take(16);
    MachineBoot(digits.fold(0, |boot, digit| boot << 4 | u64::from(digit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_boots_have_two_names() {
        let one = short_boot_id("0f4c9a2e-1b7d-4c2a-9d0e-3f1f2a3b4c5d");
        assert_eq!(one, MachineBoot(0x0f4c_9a2e_1b7d_4c2a));
        assert_ne!(one, short_boot_id("1f4c9a2e-1b7d-4c2a-9d0e-3f1f2a3b4c5d"));
    }
}
