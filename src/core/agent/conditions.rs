//! Tracks the conditions of one instance, and since when each has been active. A condition is a
//! problem that impairs the instance without stopping it, such as a full disk.
//!
//! Some probes report a condition directly, through [`InstanceConditions::set`]. The results of
//! test logins, test commits and test writes to the disk go through
//! [`InstanceConditions::record_probe`] and are evaluated together. Only their combination
//! distinguishes a stalled disk from a lock, a missing standby, or a server that refuses only
//! Regent's logins.

use std::collections::BTreeMap;

use crate::role::condition::{
    ConditionKind, InstanceCondition, MAX_CONDITIONS, TEST_COMMIT_LOCKED_PREFIX,
};
use crate::time::{ClockReading, Micros};

/// A disk that has completed no write for this long is reported as stalled. No healthy disk takes
/// that long. The Raft leader must also learn of the stall before it mistakes the slow logins for a
/// frozen server, which happens after 0.7 s.
const STALLED_AFTER: Micros = Micros::from_ms(500);
/// A commit that has waited this long is reported. The shorter waits that a change of the
/// synchronous standbys causes stay below this limit.
const COMMIT_WAIT_REPORTED_AFTER: Micros = Micros::from_ms(1_000);
/// The disk counts as full below this much free space, because the next WAL segment (usually 16
/// MiB) may not fit.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// What a hanging test commit is waiting for, according to the server's wait event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitWaitCause {
    /// The commit waits for acknowledgements from standbys.
    Standbys,
    /// The commit waits for a lock. The text describes the session that has the lock.
    Lock(String),
    /// The commit waits for the disk. The text is the name of the wait event.
    Disk(String),
    /// The commit waits for something else. The text is the name of the wait event.
    Other(String),
    /// The server shows no wait event.
    Unknown,
}

/// The result of one of the agent's test logins, test commits, or test writes to the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthProbeResult {
    /// A test login succeeded.
    LoggedIn {
        /// True if `default_transaction_read_only` is on, so that new sessions on this primary
        /// cannot write.
        read_only: bool,
    },
    /// A running server refused a test login. Carries the resulting condition and the error
    /// message.
    Refused(ConditionKind, String),
    /// A test commit completed.
    Returned,
    /// No test commit is attempted, because the instance is not a primary or its set of synchronous
    /// standbys is not in effect yet.
    Idle,
    /// A test commit is hanging. Carries the start time of the oldest unfinished commit, and what
    /// that commit waits for.
    Waits(ClockReading, CommitWaitCause),
    /// A test commit failed with this error message.
    Failed(String),
    /// A test write to the WAL disk began at this time and has not completed yet.
    Writes(ClockReading),
    /// The last test write to the WAL disk completed. Carries the number of bytes that are free for
    /// the database.
    Written(u64),
}

/// State of the agent's most recent test commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum TestCommitState {
    /// No test commit was attempted, or the server refused it.
    #[default]
    None,
    Returned,
    Waits(ClockReading, CommitWaitCause),
}

/// The active conditions of one instance, such as a stalled disk or refused logins, and the probe
/// results from which they are derived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceConditions {
    /// Each active condition, with the time at which it began and a description for operators.
    active: BTreeMap<ConditionKind, (ClockReading, String)>,
    test_commit: TestCommitState,
    /// Start time of the unfinished test write to the WAL disk. `None` if no write is pending.
    write_pending_since: Option<ClockReading>,
    /// The primary is known to have flushed WAL at or after this time.
    wal_flushed_since: Option<ClockReading>,
    /// The server's error message, if the most recent test commit failed.
    commit_error: Option<String>,
    /// True if new sessions are read-only by default.
    read_only: bool,
}

/// A condition that has just begun, with its description, or that has just ended (`None`).
pub type ConditionChange = (ConditionKind, Option<String>);

impl InstanceConditions {
    /// Marks the condition as active, with `detail` as its description for operators, or as ended
    /// if `detail` is `None`. Returns true if the condition began or ended with this call.
    pub fn set(&mut self, kind: ConditionKind, detail: Option<String>, now: ClockReading) -> bool {
        match (detail, self.active.get_mut(&kind)) {
            (Some(detail), Some((_, known))) => {
                *known = detail;
                false
            }
            (Some(detail), None) => self.active.insert(kind, (now, detail)).is_none(),
            (None, _) => self.active.remove(&kind).is_some(),
        }
    }

    /// True if the condition is active.
    pub fn has(&self, kind: ConditionKind) -> bool {
        self.active.contains_key(&kind)
    }

    /// Returns the time at which the condition began, or `None` if it is not active.
    pub fn active_since(&self, kind: ConditionKind) -> Option<ClockReading> {
        self.active.get(&kind).map(|(since, _)| *since)
    }

    /// True if a test write or test commit is overdue, or if a condition is active that the Raft
    /// leader must follow closely. The agent must not use idle polling then.
    pub fn needs_frequent_reports(&self) -> bool {
        use ConditionKind as Kind;
        const URGENT_KINDS: [Kind; 8] = [
            Kind::WritesRefused,
            Kind::DiskStalled,
            Kind::DiskFull,
            Kind::LoginsSlow,
            Kind::ForeignStream,
            Kind::ReplayPaused,
            Kind::ReplayDelayed,
            Kind::HostStops,
        ];
        self.write_pending_since.is_some()
            || matches!(self.test_commit, TestCommitState::Waits(..))
            || self.is_agent_locked_out()
            || URGENT_KINDS.iter().any(|kind| self.has(*kind))
    }

    /// True if the server is running but refuses the agent's logins, or has no free connection
    /// slot.
    pub fn is_agent_locked_out(&self) -> bool {
        self.has(ConditionKind::LoginRefused) || self.has(ConditionKind::ConnectionsFull)
    }

    /// Records that the primary has flushed WAL since `at`. This shows that the disk still
    /// completes writes, even if one write is waiting, so a stall counts only from `at`.
    pub fn record_wal_flush(&mut self, at: ClockReading) {
        self.wal_flushed_since = Some(at);
        if let Some((began, _)) = self.active.get_mut(&ConditionKind::DiskStalled)
            && began.is_before(at)
        {
            *began = at;
        }
    }

    /// Ends all conditions and forgets all probe results. Used when the server that they describe
    /// is no longer running.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Ends the conditions that were derived from the server's answers, because the server has
    /// stopped. Conditions of the disk remain active.
    pub fn clear_server_conditions(&mut self) {
        use ConditionKind::{
            CommitsWait, ConnectionsFull, LoginRefused, RestartPending, WritesRefused,
        };
        (self.test_commit, self.commit_error, self.read_only) =
            (TestCommitState::None, None, false);
        for kind in [LoginRefused, ConnectionsFull, CommitsWait, WritesRefused, RestartPending] {
            self.active.remove(&kind);
        }
        self.active.remove(&ConditionKind::ForeignStream);
        self.active.remove(&ConditionKind::LoginsSlow);
    }

    /// Returns the active conditions for the agent's report, at most `MAX_CONDITIONS` of them.
    pub fn list(&self, now: ClockReading) -> Vec<InstanceCondition> {
        let waits_for_lock =
            matches!(self.test_commit, TestCommitState::Waits(_, CommitWaitCause::Lock(_)));
        let all = self.active.iter().map(|(kind, (since, detail))| InstanceCondition {
            kind: *kind,
            since_ms: now.since(*since).as_ms(),
            detail: detail.clone(),
            is_test_commit_locked: *kind == ConditionKind::CommitsWait && waits_for_lock,
        });
        all.take(MAX_CONDITIONS).collect()
    }

    /// Updates the conditions from a probe result, and returns those that began or ended. `names`
    /// lists the synchronous standbys, for use in a condition's description.
    pub fn record_probe(
        &mut self,
        result: HealthProbeResult,
        names: &str,
        now: ClockReading,
    ) -> Vec<ConditionChange> {
        use ConditionKind::{ConnectionsFull, DiskFull, LoginRefused};
        let mut changes = Vec::new();
        match result {
            HealthProbeResult::LoggedIn { read_only } => {
                self.read_only = read_only;
                self.set_exclusive([LoginRefused, ConnectionsFull], None, now, &mut changes);
            }
            HealthProbeResult::Refused(kind, words) => {
                let held = Some((kind, words));
                self.set_exclusive([LoginRefused, ConnectionsFull], held, now, &mut changes);
            }
            HealthProbeResult::Returned => {
                (self.test_commit, self.commit_error) = (TestCommitState::Returned, None);
            }
            HealthProbeResult::Idle => {
                (self.test_commit, self.commit_error) = (TestCommitState::None, None)
            }
            HealthProbeResult::Waits(since, cause) => {
                self.test_commit = TestCommitState::Waits(since, cause)
            }
            HealthProbeResult::Failed(words) => {
                (self.test_commit, self.commit_error) = (TestCommitState::None, Some(words));
            }
            HealthProbeResult::Writes(since) => self.write_pending_since = Some(since),
            HealthProbeResult::Written(free_bytes) => {
                self.write_pending_since = None;
                // Ending the condition requires twice the free space. Otherwise the condition would
                // begin and end with every WAL segment.
                let least = match self.has(DiskFull) {
                    true => 2 * MIN_FREE_BYTES,
                    false => MIN_FREE_BYTES,
                };
                let full = (free_bytes < least).then(|| {
                    let left = free_bytes >> 20;
                    let why =
                        format!("only {left} MiB are left for the database: free some disk space");
                    (DiskFull, why)
                });
                self.set_exclusive([DiskFull], full, now, &mut changes);
            }
        }
        self.derive_write_conditions(names, now, &mut changes);
        changes
    }

    /// Activates the condition given in `held`, if any, and ends all other conditions in `kinds`.
    fn set_exclusive<const N: usize>(
        &mut self,
        kinds: [ConditionKind; N],
        held: Option<(ConditionKind, String)>,
        now: ClockReading,
        changes: &mut Vec<ConditionChange>,
    ) {
        for kind in kinds {
            let detail =
                held.as_ref().filter(|(of, _)| *of == kind).map(|(_, words)| words.clone());
            self.set_since(kind, now, detail, now, changes);
        }
    }

    /// Like [`Self::set`], but backdates the start of the condition to `since`, and appends to
    /// `changes` if the condition began or ended.
    fn set_since(
        &mut self,
        kind: ConditionKind,
        since: ClockReading,
        detail: Option<String>,
        now: ClockReading,
        changes: &mut Vec<ConditionChange>,
    ) {
        let changed = self.set(kind, detail.clone(), now);
        if let Some((began, _)) = self.active.get_mut(&kind)
            && now.since(since) > now.since(*began)
        {
            *began = since;
        }
        if changed {
            changes.push((kind, detail));
        }
    }

    /// Derives the conditions `DiskStalled`, `CommitsWait` and `WritesRefused` from the stored
    /// probe results.
    fn derive_write_conditions(
        &mut self,
        names: &str,
        now: ClockReading,
        changes: &mut Vec<ConditionChange>,
    ) {
        let lasts = |since: &ClockReading, least| now.since(*since) >= least;
        let stalled = self.stalled_since().filter(|since| lasts(since, STALLED_AFTER));
        let why = stalled.map(|_| match &self.test_commit {
            TestCommitState::Waits(_, CommitWaitCause::Disk(event)) => {
                format!("the disk does not finish writes (wait event {event}): check the storage")
            }
            _ => "the WAL disk does not finish writes: check the host's storage".to_owned(),
        });
        self.set_since(ConditionKind::DiskStalled, stalled.unwrap_or(now), why, now, changes);
        let waits = match &self.test_commit {
            TestCommitState::Waits(since, cause) if lasts(since, COMMIT_WAIT_REPORTED_AFTER) => {
                Some((*since, self.describe_commit_wait(cause, names)))
            }
            _ => None,
        };
        let (since, why) = waits.map_or((now, None), |(since, why)| (since, Some(why)));
        self.set_since(ConditionKind::CommitsWait, since, why, now, changes);
        let read_only =
            "default_transaction_read_only is on: new sessions cannot write; set it to off";
        let refused =
            self.commit_error.clone().or_else(|| self.read_only.then(|| read_only.to_owned()));
        self.set_since(ConditionKind::WritesRefused, now, refused, now, changes);
    }

    /// Returns the time since which the disk has completed no write, or `None` if nothing is known
    /// to be waiting for the disk.
    fn stalled_since(&self) -> Option<ClockReading> {
        let since = match (&self.test_commit, self.write_pending_since) {
            // During idle polling, the agent begins a test commit only after its test write is
            // overdue. The stall counts from whichever began first.
            (
                TestCommitState::Waits(since, CommitWaitCause::Disk(_) | CommitWaitCause::Unknown),
                Some(write),
            ) => Some(if write.is_before(*since) { write } else { *since }),
            (TestCommitState::Waits(since, CommitWaitCause::Disk(_)), None) => Some(*since),
            // A completed commit needed the same disk, so an overdue test write does not count as a
            // stall.
            (TestCommitState::Returned, _) => None,
            (_, write) => write,
        }?;
        Some(self.wal_flushed_since.filter(|at| since.is_before(*at)).unwrap_or(since))
    }

    /// Describes for operators what the commits are waiting for, and how to fix it.
    fn describe_commit_wait(&self, cause: &CommitWaitCause, names: &str) -> String {
        match cause {
            CommitWaitCause::Standbys if names.is_empty() => "commits wait for standbys".to_owned(),
            CommitWaitCause::Standbys => format!(
                "commits wait for standbys ({names}): start those that are down, or allow \
                 unreplicated writes with on_too_few_sync = \"degrade\""
            ),
            CommitWaitCause::Lock(holder) => format!(
                "{TEST_COMMIT_LOCKED_PREFIX} of {holder}: end that transaction; other writes may \
                 still succeed"
            ),
            CommitWaitCause::Disk(event) => {
                format!("commits wait for the disk (wait event {event}): check the storage")
            }
            CommitWaitCause::Other(event) => format!("commits hang on the wait event {event}"),
            CommitWaitCause::Unknown if self.write_pending_since.is_some() => {
                "commits wait for the disk".to_owned()
            }
            CommitWaitCause::Unknown => {
                "commits hang, and PostgreSQL shows no wait event".to_owned()
            }
        }
    }
}

#[cfg(test)]
#[path = "conditions_tests.rs"]
mod tests;
