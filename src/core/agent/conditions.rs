//! The conditions of one instance, as its agent's senses report them: since when each has held.
//!
//! Some senses report a condition as such ([`Conditions::set`]). Logins, own commits and the disk are
//! judged here ([`Conditions::feel`]), because only together do they tell a stalled disk from a lock, a
//! missing standby or a server that refuses Regent alone.

use std::collections::BTreeMap;

use crate::role::condition::{
    ConditionKind, InstanceCondition, MAX_CONDITIONS, TEST_COMMIT_LOCKED_PREFIX,
};
use crate::time::{ClockReading, Micros};

/// A disk that has not finished a write for this long is told of: no sound one needs it, and the leader
/// must know of the stall before it takes slow logins for a frozen server (0.7 s).
const STALLED_AFTER: Micros = Micros::from_ms(500);
/// Commits that wait for this long are told of: a change of the sync set makes them wait for less.
const COMMIT_WAIT_REPORTED_AFTER: Micros = Micros::from_ms(1_000);
/// With less room the next segment of WAL may not fit: 16 MiB is the usual size.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// What a waiting commit waits for, as the server says it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitWaitCause {
    /// Acknowledgements of standbys.
    Standbys,
    /// A lock; its holder in words.
    Lock(String),
    /// The disk; the server's name for the wait.
    Disk(String),
    /// Something else; the server's name for it.
    Other(String),
    /// The server does not say.
    Unknown,
}

/// What a sense reports of logins, own commits and the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthProbeResult {
    /// A fresh login succeeded; whether new sessions of this primary are read-only by default.
    LoggedIn {
        /// `default_transaction_read_only` is on.
        read_only: bool,
    },
    /// A living server refused a fresh login: of this kind, in these words.
    Refused(ConditionKind, String),
    /// An own commit returned.
    Returned,
    /// None is tried: this is no primary, or it has no set in force.
    Idle,
    /// The oldest own commit that has not returned was begun then, and waits for this.
    Waits(ClockReading, CommitWaitCause),
    /// The server answered an own commit with an error, in these words.
    Failed(String),
    /// An own write to the disk of the WAL was begun then, and is not over yet.
    Writes(ClockReading),
    /// The last own write to that disk is over; so much room is left for the database.
    Written(u64),
}

/// The newest own commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum TestCommitState {
    /// None was tried, or the server refused it.
    #[default]
    None,
    Returned,
    Waits(ClockReading, CommitWaitCause),
}

/// What holds now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceConditions {
    active: BTreeMap<ConditionKind, (ClockReading, String)>,
    test_commit: TestCommitState,
    /// When the write to the disk was begun that is not over yet.
    write_pending_since: Option<ClockReading>,
    /// The primary has flushed WAL at this time or later.
    wal_flushed_since: Option<ClockReading>,
    /// What the server answered to the newest own commit, if it was an error.
    commit_error: Option<String>,
    /// New sessions are read-only by default.
    read_only: bool,
}

/// A condition that began, with its sentence, or that is over.
pub type ConditionChange = (ConditionKind, Option<String>);

impl InstanceConditions {
    /// Records that a condition holds, with a sentence for people, or that it is over. Returns whether it
    /// began or ended.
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

    /// Whether a condition holds.
    pub fn has(&self, kind: ConditionKind) -> bool {
        self.active.contains_key(&kind)
    }

    /// Since when a condition has held.
    pub fn since(&self, kind: ConditionKind) -> Option<ClockReading> {
        self.active.get(&kind).map(|(since, _)| *since)
    }

    /// Whether a probe is late, or a condition holds whose course the leader must follow closely.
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

    /// Whether the server lives and lets the agent open no session.
    pub fn is_agent_locked_out(&self) -> bool {
        self.has(ConditionKind::LoginRefused) || self.has(ConditionKind::ConnectionsFull)
    }

    /// The primary has flushed WAL since `at`. So its disk finishes writes, however long one of them waits.
    pub fn record_wal_flush(&mut self, at: ClockReading) {
        self.wal_flushed_since = Some(at);
        if let Some((began, _)) = self.active.get_mut(&ConditionKind::DiskStalled)
            && began.is_before(at)
        {
            *began = at;
        }
    }

    /// Ends all of them: what they were said of runs no more.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// The server runs no more: what it answered is over. What is known of the disk stays.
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

    /// All that hold, for an observation.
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

    /// Judges what a sense reports; `names` are the instances of the sync set. Returns what began or ended.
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
                // Some more is needed to end it, or it would come and go with each segment.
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

    /// Of these kinds the given one holds, or none does.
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

    /// As [`Self::set`], of a condition that began at `since`.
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

    /// Since when the disk has finished no write.
    fn stalled_since(&self) -> Option<ClockReading> {
        let since = match (&self.test_commit, self.write_pending_since) {
            // A resting agent begins a commit only when its write is late.
            (
                TestCommitState::Waits(since, CommitWaitCause::Disk(_) | CommitWaitCause::Unknown),
                Some(write),
            ) => Some(if write.is_before(*since) { write } else { *since }),
            (TestCommitState::Waits(since, CommitWaitCause::Disk(_)), None) => Some(*since),
            // They need that disk, and are what matters.
            (TestCommitState::Returned, _) => None,
            (_, write) => write,
        }?;
        Some(self.wal_flushed_since.filter(|at| since.is_before(*at)).unwrap_or(since))
    }

    fn describe_commit_wait(&self, cause: &CommitWaitCause, names: &str) -> String {
        match cause {
            CommitWaitCause::Standbys if names.is_empty() => "commits wait for standbys".to_owned(),
            CommitWaitCause::Standbys => format!(
                "commits wait for standbys ({names}): start those that are down, or allow \
                 unreplicated writes with on_too_few_sync = \"degrade\""
            ),
            CommitWaitCause::Lock(holder) => format!(
                "{TEST_COMMIT_LOCKED_PREFIX} of {holder}: end that transaction; other writes may still succeed"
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
