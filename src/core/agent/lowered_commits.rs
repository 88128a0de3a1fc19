//! Commits that wait for less than their set (protocol.md D, `SyncSetTampered`): what is said of them,
//! and what a strict policy shuts out for it.
//!
//! It must never call names strange that only one look has shown: that may be older than the last change
//! of the agent's own, and a false alarm about promised rows is worse than one that comes a little later.

use super::local_state::{LocalInstanceState, LogView};
pub use super::server_state::SyncCommitOverride;
use crate::role::observe::ServerRunState;
use crate::time::{ClockReading, Micros};

/// Strange names are told after this long.
const SYNC_MISMATCH_REPORTED_AFTER: Micros = Micros::from_ms(250);
/// Sessions that are named; of the others only how many.
const MAX_LISTED_SESSIONS: usize = 3;

/// Sessions of clients whose commits wait for less than the names ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoweredSessionScan {
    /// Those that were seen.
    pub sessions: Vec<LoweredSession>,
    /// Why the server's processes could not be looked into: then only texts of statements were.
    pub inspection_error: Option<String>,
}

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoweredSession {
    /// Process, as the server numbers it.
    pub pid: i32,
    /// Role that it logged in as.
    pub role: String,
    /// Its database.
    pub database: String,
    /// What it has set `synchronous_commit` to.
    pub value: String,
    /// A superuser's: only a signal ends it.
    pub needs_signal: bool,
}

/// What is to be shut out.
#[derive(Clone, Debug, Default)]
pub struct RequiredLockout {
    /// Roles and databases.
    pub refused: Vec<SyncCommitOverride>,
    /// Sessions.
    pub sessions_to_terminate: Vec<LoweredSession>,
}

impl LocalInstanceState {
    /// The sessions were looked at; whether that they can hardly be seen is new.
    pub fn record_session_scan(&mut self, lowered: LoweredSessionScan) -> bool {
        if !self.running {
            return false;
        }
        let news =
            lowered.inspection_error.is_some() && self.lowered_sessions.inspection_error.is_none();
        self.lowered_sessions = lowered;
        news
    }

    /// What the policy shuts out, as far as it is known.
    pub fn required_lockout(&self, from_log: &LogView) -> RequiredLockout {
        if !from_log.is_sync_strict {
            return RequiredLockout::default();
        }
        let refused = self.last_poll.as_ref().map(|(seen, _)| seen.overrides.clone());
        RequiredLockout {
            refused: refused.unwrap_or_default(),
            sessions_to_terminate: self.lowered_sessions.sessions.clone(),
        }
    }

    /// Whether a role must be shut out, or let in again.
    pub(super) fn needs_lockout_update(&self, from_log: &LogView) -> bool {
        let lockout = self.required_lockout(from_log);
        // Not looked at since an agent of before let clients in: it may have refused some.
        self.refused_overrides.as_ref() != Some(&lockout.refused)
            || !lockout.sessions_to_terminate.is_empty()
    }

    /// Whether a strict policy wants clients out until the names are the set's again.
    pub(super) fn requires_full_lockout(&self, from_log: &LogView, now: ClockReading) -> bool {
        from_log.is_sync_strict
            && (self.has_unexpected_sync_names(now) || self.is_commit_lowered_globally())
    }

    fn has_unexpected_sync_names(&self, now: ClockReading) -> bool {
        let strange = self
            .sync_mismatch_since
            .is_some_and(|it| now.since(it) >= SYNC_MISMATCH_REPORTED_AFTER);
        let has_names = self.sync_set_in_effect.is_some() || self.are_commits_blocked;
        strange
            && self.run_state() == ServerRunState::Primary
            && has_names
            && !self.has_expected_sync_names()
    }

    /// Whether a file lowers `synchronous_commit`. The next write of the names removes that line.
    pub(super) fn is_commit_lowered_globally(&self) -> bool {
        self.run_state() == ServerRunState::Primary
            && self.last_poll.as_ref().is_some_and(|(seen, _)| seen.is_sync_commit_lowered)
    }

    /// Whether the last looks have found a way round the names, however briefly.
    pub(super) fn can_commits_skip_standbys(&self) -> bool {
        self.is_commit_lowered_globally()
            || self.sync_mismatch_since.is_some()
            || !self.lowered_sessions.sessions.is_empty()
            || self.last_poll.as_ref().is_some_and(|(seen, _)| !seen.overrides.is_empty())
    }

    /// How the wait of commits was lowered.
    pub(super) fn describe_sync_tampering(&self, from_log: &LogView, now: ClockReading) -> String {
        let Some((seen, _)) = &self.last_poll else { return String::new() };
        let mut found = Vec::new();
        if self.has_unexpected_sync_names(now) {
            found.push(format!("synchronous_standby_names is {:?}", seen.sync_names));
        }
        if self.is_commit_lowered_globally() {
            found.push("the server's configuration lowers synchronous_commit".to_owned());
        }
        let refused = if from_log.is_sync_strict { " (refused)" } else { "" };
        found.extend(seen.overrides.iter().map(|one| {
            let SyncCommitOverride { role, database, value } = one;
            format!(
                "synchronous_commit = {value} for role {role:?} in database {database:?}{refused}"
            )
        }));
        let sessions = &self.lowered_sessions.sessions;
        found.extend(sessions.iter().take(MAX_LISTED_SESSIONS).map(|one| {
            let LoweredSession { pid, role, database, value, .. } = one;
            format!(
                "synchronous_commit is {value} in session {pid} of role {role:?} in database \
                 {database:?}"
            )
        }));
        if sessions.len() > MAX_LISTED_SESSIONS {
            found.push(format!("and in {} more", sessions.len() - MAX_LISTED_SESSIONS));
        }
        if let (true, Some(why)) =
            (from_log.is_sync_strict, &self.lowered_sessions.inspection_error)
        {
            found.push(format!(
                "the agent cannot reliably inspect sessions, so policy.on_lowered_sync = \
                 \"strict\" is not enforced: {why}"
            ));
        }
        found.join("; ")
    }
}
