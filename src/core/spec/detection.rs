//! How a service finds trouble: how long it waits before a failover, and the query that checks the
//! application's database.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use super::validate::ValidationErrors;
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::time::Micros;

/// The longest wait of each kind.
const MAX_TIMEOUT_MS: u64 = 3_600_000;
/// PostgreSQL's limit for the name of a role or a database.
const MAX_NAME_BYTES: usize = 63;

/// How long the leader waits before it replaces a primary that has not ended. No safety rule rests on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DetectionTimeouts {
    /// A host that answers neither the nodes nor the other instances, in milliseconds.
    #[n(0)]
    pub silent_host_ms: u64,
    /// A disk that finishes no write, in milliseconds.
    #[n(1)]
    pub stalled_disk_ms: u64,
    /// A server that shows signs of life and completes no login, in milliseconds.
    #[n(2)]
    pub no_login_ms: u64,
}

impl Default for DetectionTimeouts {
    /// A silent host has missed two reports. Snapshots, failing paths of a storage network and the flush of a
    /// large cache hold a disk up for up to 3 s, and a role change costs more than those.
    fn default() -> Self {
        Self { silent_host_ms: 600, stalled_disk_ms: 3_000, no_login_ms: 10_000 }
    }
}

impl DetectionTimeouts {
    /// After this time the disk is dead. A stall of exactly the declared time is still waited for.
    pub const fn disk_dead_after(&self) -> Micros {
        Micros::from_ms(self.stalled_disk_ms.saturating_add(50))
    }

    /// After this time a server without any sign of life is frozen: as a silent host, and one probe more.
    pub const fn frozen_after_ms(&self) -> u64 {
        self.silent_host_ms.saturating_add(100)
    }
}

/// A query that each agent runs on its own instance, as a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct HealthCheckQuery {
    /// The role that logs in. Its password is in each agent's passfile.
    #[n(0)]
    pub user: String,
    /// The database.
    #[n(1)]
    pub database: String,
    /// One statement. It fails by an error, or by `false` in its first column.
    #[n(2)]
    pub query: String,
    /// The longest time for the login and the query, in milliseconds.
    #[n(3)]
    pub timeout_ms: u64,
}

impl HealthCheckQuery {
    /// The timeout of a check that declares none.
    pub const DEFAULT_TIMEOUT_MS: u64 = 5_000;
}

impl ServiceSpec {
    pub(super) fn check_detection(&self, problems: &mut ValidationErrors) {
        let (detection, least) = (self.policy.detection, DetectionTimeouts::default());
        // The fencer kills a primary whose host has stood still for its whole lease.
        let lease_ms = self.policy.ttl_ms.max(least.silent_host_ms);
        let mut ranges = vec![
            ("detection.silent_host_ms", detection.silent_host_ms, least.silent_host_ms, lease_ms),
            ("detection.stalled_disk_ms", detection.stalled_disk_ms, 1_000, MAX_TIMEOUT_MS),
            ("detection.no_login_ms", detection.no_login_ms, 1_000, MAX_TIMEOUT_MS),
        ];
        let check = self.policy.check.as_deref();
        ranges.extend(check.map(|it| ("check.timeout_ms", it.timeout_ms, 100, 60_000)));
        for (key, value, least, most) in ranges {
            let more = if key.ends_with("host_ms") { reason!(fix_raise_ttl) } else { Reason::NONE };
            if !(least..=most).contains(&value) {
                let fix = reason!(fix_range, least, most, more);
                problems.add(format!("policy.{key}"), reason!(value_out_of_range, value), fix);
            }
        }
        let Some(check) = check else { return };
        for (key, text, most) in [
            ("user", &check.user, MAX_NAME_BYTES),
            ("database", &check.database, MAX_NAME_BYTES),
            ("query", &check.query, MAX_TEXT_BYTES),
        ] {
            if text.trim().is_empty() || text.len() > most || text.contains('\0') {
                let (field, fix) = (format!("policy.check.{key}"), reason!(fix_byte_range, most));
                problems.add(field, reason!(missing_or_too_long), fix);
            }
        }
        // These roles can promote a server, and read each file.
        if check.user.starts_with("regent_") {
            let fix = reason!(fix_application_role);
            problems.add("policy.check.user", reason!(role_reserved), fix);
        }
    }
}
