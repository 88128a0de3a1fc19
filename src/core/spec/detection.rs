//! A service's failure detection settings: how long each kind of fault may last before a failover,
//! and the custom query that checks the application's database.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use super::validate::ValidationErrors;
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::time::Micros;

/// The upper limit for the stalled-disk and login timeouts.
const MAX_TIMEOUT_MS: u64 = 3_600_000;
/// PostgreSQL's limit for the name of a role or a database.
const MAX_NAME_BYTES: usize = 63;

/// How long the Raft leader waits before it replaces a primary that is faulty but may still be
/// running. No safety rule depends on these times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DetectionTimeouts {
    /// How long the host may be unreachable for both the coordinators and the other instances.
    #[n(0)]
    pub silent_host_ms: u64,
    /// How long the disk may complete no write.
    #[n(1)]
    pub stalled_disk_ms: u64,
    /// How long a server that shows activity may complete no login.
    #[n(2)]
    pub no_login_ms: u64,
}

impl Default for DetectionTimeouts {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl DetectionTimeouts {
    /// By default a host is silent after two missed reports. A disk may stall for 3 s, because
    /// snapshots, storage path failures and cache flushes take that long and a failover would cost
    /// more.
    pub const DEFAULT: Self =
        Self { silent_host_ms: 600, stalled_disk_ms: 3_000, no_login_ms: 10_000 };

    /// Returns the stall time after which the disk counts as dead. A small margin tolerates a stall
    /// of exactly the declared time.
    pub const fn disk_dead_after(&self) -> Micros {
        Micros::from_ms(self.stalled_disk_ms.saturating_add(50))
    }

    /// Returns the time after which a server without any activity counts as frozen: the silent host
    /// timeout plus one more probe.
    pub const fn frozen_after_ms(&self) -> u64 {
        self.silent_host_ms.saturating_add(100)
    }
}

/// A custom health check query that each agent runs against its own instance, connecting like a
/// client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct HealthCheckQuery {
    /// The role that logs in. Its password is in each agent's passfile.
    #[n(0)]
    pub user: String,
    #[n(1)]
    pub database: String,
    /// A single SQL statement. The check fails if it raises an error or returns `false` in its
    /// first column.
    #[n(2)]
    pub query: String,
    /// The longest time for the login and the query, in milliseconds.
    #[n(3)]
    pub timeout_ms: u64,
}

impl HealthCheckQuery {
    pub const DEFAULT_TIMEOUT_MS: u64 = 5_000;
}

impl ServiceSpec {
    pub(super) fn check_detection(&self, problems: &mut ValidationErrors) {
        let (detection, least) = (self.policy.detection, DetectionTimeouts::default());
        // Waiting longer than the lease is pointless, because the fencer kills a primary whose host
        // was frozen for the whole lease.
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
        // Regent's own roles can promote a server and read any file, so a declared query must not
        // run as one of them.
        if check.user.starts_with("regent_") {
            let fix = reason!(fix_application_role);
            problems.add("policy.check.user", reason!(role_reserved), fix);
        }
    }
}
