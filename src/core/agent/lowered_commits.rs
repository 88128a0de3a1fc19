//! Detects commits that do not wait for the synchronous standbys as configured, and that a failover
//! could therefore lose. The causes are a changed `synchronous_standby_names`, or a
//! `synchronous_commit` that was lowered for the server, a role, a database or a session.
//!
//! The agent reports these causes, which leads to the verdict `SyncSetTampered`. Under the `strict`
//! policy, it also locks out the clients concerned.
//!
//! An unexpected `synchronous_standby_names` is never reported at first sight, because that poll
//! may predate the agent's own last change. A false alarm about the durability of commits is worse
//! than a slightly later alarm.

use super::local_state::{AgentClusterView, LocalInstanceState};
pub use super::server_state::SyncCommitOverride;
use crate::role::observe::ServerRunState;
use crate::time::{ClockReading, Micros};

/// An unexpected value of `synchronous_standby_names` is reported once it has persisted for this
/// long.
const SYNC_MISMATCH_REPORTED_AFTER: Micros = Micros::from_ms(250);
/// Maximum number of sessions that a report lists individually. Any further sessions are only
/// counted.
const MAX_LISTED_SESSIONS: usize = 3;

/// The result of a search for client sessions that have lowered `synchronous_commit`, so that their
/// commits do not wait for the synchronous standbys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncCommitBypassScan {
    /// The sessions that the search found.
    pub sessions: Vec<SyncCommitBypassSession>,
    /// The reason why the agent could not inspect the server's processes, in which case it searched
    /// only the text of their statements. `None` if the inspection worked.
    pub inspection_error: Option<String>,
}

/// A client session that has lowered `synchronous_commit`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncCommitBypassSession {
    /// Process id of the session's backend, as the server reports it.
    pub pid: i32,
    /// The database role with which the session logged in.
    pub role: String,
    /// The database to which the session is connected.
    pub database: String,
    /// The session's value of `synchronous_commit`.
    pub value: String,
    /// True if the session belongs to a superuser, so that the agent can terminate it only by
    /// sending a signal.
    pub needs_signal: bool,
}

/// The clients that the `strict` policy requires the agent to lock out, because they lower
/// `synchronous_commit`.
#[derive(Clone, Debug, Default)]
pub struct RequiredClientLockout {
    /// The roles and databases whose connections must be refused.
    pub refused: Vec<SyncCommitOverride>,
    /// The sessions that must be terminated.
    pub sessions_to_terminate: Vec<SyncCommitBypassSession>,
}

impl LocalInstanceState {
    /// Stores the result of a search for sessions that lower `synchronous_commit`, unless the
    /// server has stopped. Returns true if this search could not inspect the server's processes
    /// although the previous one could.
    pub fn record_sync_bypass_scan(&mut self, lowered: SyncCommitBypassScan) -> bool {
        if !self.running {
            return false;
        }
        let news =
            lowered.inspection_error.is_some() && self.lowered_sessions.inspection_error.is_none();
        self.lowered_sessions = lowered;
        news
    }

    /// Returns the roles, databases and sessions that must be locked out, according to the latest
    /// polls. The result is empty unless the policy is `strict`.
    pub fn required_lockout(&self, from_log: &AgentClusterView) -> RequiredClientLockout {
        if !from_log.is_sync_strict {
            return RequiredClientLockout::default();
        }
        let refused = self.last_poll.as_ref().map(|(seen, _)| seen.overrides.clone());
        RequiredClientLockout {
            refused: refused.unwrap_or_default(),
            sessions_to_terminate: self.lowered_sessions.sessions.clone(),
        }
    }

    /// True if the access rules must change to refuse or readmit a role or a database, or if a
    /// session must be terminated, because of its `synchronous_commit`.
    pub(super) fn needs_lockout_update(&self, from_log: &AgentClusterView) -> bool {
        let lockout = self.required_lockout(from_log);
        // If the current rules are unknown (`None`), they must be written too: a previous agent
        // process may have refused some roles.
        self.refused_overrides.as_ref() != Some(&lockout.refused)
            || !lockout.sessions_to_terminate.is_empty()
    }

    /// True if the `strict` policy requires the primary to reject all clients until the agent has
    /// restored `synchronous_standby_names` and the server-wide `synchronous_commit`.
    pub(super) fn requires_full_lockout(
        &self,
        from_log: &AgentClusterView,
        now: ClockReading,
    ) -> bool {
        from_log.is_sync_strict
            && (self.has_unexpected_sync_names(now) || self.is_commit_lowered_globally())
    }

    /// True if the primary has shown a `synchronous_standby_names` that the agent did not set, for
    /// long enough to be reported.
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

    /// True if a configuration file lowers `synchronous_commit` for the whole primary. The agent
    /// removes that line when it next writes `synchronous_standby_names`.
    pub(super) fn is_commit_lowered_globally(&self) -> bool {
        self.run_state() == ServerRunState::Primary
            && self.last_poll.as_ref().is_some_and(|(seen, _)| seen.is_sync_commit_lowered)
    }

    /// True if the latest polls found any way for a commit to skip the synchronous standbys, even
    /// one that has not lasted long enough to be reported.
    pub(super) fn can_commits_skip_standbys(&self) -> bool {
        self.is_commit_lowered_globally()
            || self.sync_mismatch_since.is_some()
            || !self.lowered_sessions.sessions.is_empty()
            || self.last_poll.as_ref().is_some_and(|(seen, _)| !seen.overrides.is_empty())
    }

    /// Describes for operators each setting and session that lets commits skip the synchronous
    /// standbys. Returns an empty string if there is nothing to report.
    pub(super) fn describe_sync_tampering(
        &self,
        from_log: &AgentClusterView,
        now: ClockReading,
    ) -> String {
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
            let SyncCommitBypassSession { pid, role, database, value, .. } = one;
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
