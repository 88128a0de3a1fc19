//! The sets of timeouts that `regent deploy` offers for different kinds of hosts, and the failover
//! time that follows from a policy.
//!
//! The values of a set depend on each other. The lease must outlast a pause that causes no failover,
//! or the fencer would kill a healthy primary. It must also outlast an election of the Raft leader,
//! under the lease timing budget (C6).

use super::{DetectionTimeouts, Policy, ReplicationMode};
use crate::timing::RaftTimingProfile;

/// Assumed time from the log entry that makes an instance the primary until its first commit. It is
/// a typical value, not a measurement.
pub const PROMOTION_MS: u64 = 500;

/// Timeouts for the coordinators and for a service that are consistent with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutSet {
    /// The coordinators' Raft timing.
    pub timing: RaftTimingProfile,
    /// The duration of the primary's lease.
    pub ttl_ms: u64,
    /// How long each kind of fault may last before a failover.
    pub detection: DetectionTimeouts,
}

impl TimeoutSet {
    /// Dedicated machines on a LAN. These are the defaults.
    pub const LAN: Self = Self {
        timing: RaftTimingProfile::LAN,
        ttl_ms: 3_000,
        detection: DetectionTimeouts::DEFAULT,
    };
    /// Virtual machines that pause for a live migration, and whose disks are on the network. The
    /// coordinators pause too, so they get the slower Raft timing even within one region.
    pub const CLOUD: Self = Self {
        timing: RaftTimingProfile::WAN,
        ttl_ms: 10_000,
        detection: DetectionTimeouts {
            silent_host_ms: 6_000,
            stalled_disk_ms: 15_000,
            no_login_ms: 20_000,
        },
    };
    /// Hosts that share their CPUs or swap. They stop for a shorter time than in a live migration,
    /// but can stay slow for longer.
    pub const NOISY: Self = Self {
        timing: RaftTimingProfile::WAN,
        ttl_ms: 6_000,
        detection: DetectionTimeouts {
            silent_host_ms: 3_000,
            stalled_disk_ms: 10_000,
            no_login_ms: 30_000,
        },
    };

    /// Adapts the set to coordinators in several regions, whose timing requires a lease of at least
    /// 5,112 ms.
    #[must_use]
    pub fn across_regions(self) -> Self {
        Self { timing: RaftTimingProfile::WAN, ttl_ms: self.ttl_ms.max(6_000), ..self }
    }
}

impl Policy {
    /// Returns how long writes are expected to stop when the primary's host stops responding, if
    /// the standbys are current and the Raft leader survives. In lease mode, the failover also has
    /// to wait until the old primary's lease has expired.
    pub fn expected_host_failover_ms(&self) -> u64 {
        let wait_ms = match self.mode {
            ReplicationMode::Quorum => self.detection.silent_host_ms,
            ReplicationMode::Lease => self.detection.silent_host_ms.max(self.ttl_ms),
        };
        wait_ms.saturating_add(PROMOTION_MS)
    }
}
