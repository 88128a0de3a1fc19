//! Commits that wait for less than their set (protocol.md D, `SyncSetTampered`): what is said of them,
//! and what a strict policy shuts out for it.
//!
//! It must never call names strange that only one look has shown: that may be older than the last change
//! of the agent's own, and a false alarm about promised rows is worse than one that comes a little later.

use super::local::{Local, LogView};
pub use super::seen::Override;
use crate::role::observe::Run;
use crate::time::{Micros, Reading};

/// Strange names are told after this long.
const STRANGE_TOLD_AFTER: Micros = Micros::from_ms(250);
/// Sessions that are named; of the others only how many.
const NAMED: usize = 3;

/// Sessions of clients whose commits wait for less than the names ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lowered {
    /// Those that were seen.
    pub sessions: Vec<LoweredSession>,
    /// Why the server's processes could not be looked into: then only texts of statements were.
    pub unseen: Option<String>,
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
    pub by_signal: bool,
}

/// What is to be shut out.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Roles and databases.
    pub refused: Vec<Override>,
    /// Sessions.
    pub ended: Vec<LoweredSession>,
}

impl Local {
    /// The sessions were looked at; whether that they can hardly be seen is new.
    pub fn looked_into(&mut self, lowered: Lowered) -> bool {
        if !self.running {
            return false;
        }
        let news = lowered.unseen.is_some() && self.lowered.unseen.is_none();
        self.lowered = lowered;
        news
    }

    /// What the policy shuts out, as far as it is known.
    pub fn wanted(&self, told: &LogView) -> Wanted {
        if !told.is_strict {
            return Wanted::default();
        }
        let refused = self.seen.as_ref().map(|(seen, _)| seen.overrides.clone());
        Wanted { refused: refused.unwrap_or_default(), ended: self.lowered.sessions.clone() }
    }

    /// Whether a role must be shut out, or let in again.
    pub(super) fn is_lowered(&self, told: &LogView) -> bool {
        let wanted = self.wanted(told);
        // Not looked at since an agent of before let clients in: it may have refused some.
        self.refused.as_ref() != Some(&wanted.refused) || !wanted.ended.is_empty()
    }

    /// Whether a strict policy wants clients out until the names are the set's again.
    pub(super) fn is_strange(&self, told: &LogView, now: Reading) -> bool {
        told.is_strict && (self.has_strange_names(now) || self.lowers_commits())
    }

    fn has_strange_names(&self, now: Reading) -> bool {
        let strange = self.strange_names.is_some_and(|it| now.since(it) >= STRANGE_TOLD_AFTER);
        let has_names = self.in_force.is_some() || self.blocked;
        strange && self.run() == Run::Primary && has_names && !self.has_its_names()
    }

    /// Whether a file lowers `synchronous_commit`. The next write of the names removes that line.
    pub(super) fn lowers_commits(&self) -> bool {
        self.run() == Run::Primary
            && self.seen.as_ref().is_some_and(|(seen, _)| seen.lowers_commits)
    }

    /// Whether the last looks have found a way round the names, however briefly.
    pub(super) fn has_way_round(&self) -> bool {
        self.lowers_commits()
            || self.strange_names.is_some()
            || !self.lowered.sessions.is_empty()
            || self.seen.as_ref().is_some_and(|(seen, _)| !seen.overrides.is_empty())
    }

    /// How the wait of commits was lowered.
    pub(super) fn tampered(&self, told: &LogView, now: Reading) -> String {
        let Some((seen, _)) = &self.seen else { return String::new() };
        let mut found = Vec::new();
        if self.has_strange_names(now) {
            found.push(format!("synchronous_standby_names is {:?}", seen.sync_names));
        }
        if self.lowers_commits() {
            found.push("the server's configuration lowers synchronous_commit".to_owned());
        }
        let refused = if told.is_strict { " (refused)" } else { "" };
        found.extend(seen.overrides.iter().map(|one| {
            let Override { role, database, value } = one;
            format!(
                "synchronous_commit = {value} for role {role:?} in database {database:?}{refused}"
            )
        }));
        let sessions = &self.lowered.sessions;
        found.extend(sessions.iter().take(NAMED).map(|one| {
            let LoweredSession { pid, role, database, value, .. } = one;
            format!(
                "synchronous_commit is {value} in session {pid} of role {role:?} in database \
                 {database:?}"
            )
        }));
        if sessions.len() > NAMED {
            found.push(format!("and in {} more", sessions.len() - NAMED));
        }
        if let (true, Some(why)) = (told.is_strict, &self.lowered.unseen) {
            found.push(format!(
                "the agent cannot reliably inspect sessions, so policy.on_lowered_sync = \
                 \"strict\" is not enforced: {why}"
            ));
        }
        found.join("; ")
    }
}
