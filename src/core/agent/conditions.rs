//! The conditions of one instance, as its agent's senses report them: since when each has held.
//!
//! Some senses report a condition as such ([`Conditions::set`]). Logins, own commits and the disk are
//! judged here ([`Conditions::feel`]), because only together do they tell a stalled disk from a lock, a
//! missing standby or a server that refuses Regent alone.

use std::collections::BTreeMap;

use crate::role::condition::{Condition, ConditionKind, MAX_CONDITIONS, OWN_COMMIT_WAITS};
use crate::time::{Micros, Reading};

/// A disk that has not finished a write for this long is told of: no sound one needs it, and the leader
/// must know of the stall before it takes slow logins for a frozen server (0.7 s).
const STALLED_AFTER: Micros = Micros::from_ms(500);
/// Commits that wait for this long are told of: a change of the sync set makes them wait for less.
const WAITS_AFTER: Micros = Micros::from_ms(1_000);
/// With less room the next segment of WAL may not fit: 16 MiB is the usual size.
const LEAST_FREE_BYTES: u64 = 16 << 20;

/// What a waiting commit waits for, as the server says it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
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
pub enum Feeling {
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
    Waits(Reading, Cause),
    /// The server answered an own commit with an error, in these words.
    Failed(String),
    /// An own write to the disk of the WAL was begun then, and is not over yet.
    Writes(Reading),
    /// The last own write to that disk is over; so much room is left for the database.
    Written(u64),
}

/// The newest own commit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Commit {
    /// None was tried, or the server refused it.
    #[default]
    None,
    Returned,
    Waits(Reading, Cause),
}

/// What holds now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    held: BTreeMap<ConditionKind, (Reading, String)>,
    commit: Commit,
    /// When the write to the disk was begun that is not over yet.
    write: Option<Reading>,
    /// The primary has flushed WAL at this time or later.
    flushed: Option<Reading>,
    /// What the server answered to the newest own commit, if it was an error.
    error: Option<String>,
    /// New sessions are read-only by default.
    read_only: bool,
}

/// A condition that began, with its sentence, or that is over.
pub type Change = (ConditionKind, Option<String>);

impl Conditions {
    /// Records that a condition holds, with a sentence for people, or that it is over. Returns whether it
    /// began or ended.
    pub fn set(&mut self, kind: ConditionKind, detail: Option<String>, now: Reading) -> bool {
        match (detail, self.held.get_mut(&kind)) {
            (Some(detail), Some((_, known))) => {
                *known = detail;
                false
            }
            (Some(detail), None) => self.held.insert(kind, (now, detail)).is_none(),
            (None, _) => self.held.remove(&kind).is_some(),
        }
    }

    /// Whether a condition holds.
    pub fn has(&self, kind: ConditionKind) -> bool {
        self.held.contains_key(&kind)
    }

    /// Since when a condition has held.
    pub fn since(&self, kind: ConditionKind) -> Option<Reading> {
        self.held.get(&kind).map(|(since, _)| *since)
    }

    /// Whether a probe is late, or a condition holds whose course the leader must follow closely.
    pub fn is_acute(&self) -> bool {
        use ConditionKind as Kind;
        const ACUTE: [Kind; 8] = [
            Kind::WritesRefused,
            Kind::DiskStalled,
            Kind::DiskFull,
            Kind::LoginsSlow,
            Kind::ForeignStream,
            Kind::ReplayPaused,
            Kind::ReplayDelayed,
            Kind::HostStops,
        ];
        self.write.is_some()
            || matches!(self.commit, Commit::Waits(..))
            || self.is_shut_out()
            || ACUTE.iter().any(|kind| self.has(*kind))
    }

    /// Whether the server lives and lets the agent open no session.
    pub fn is_shut_out(&self) -> bool {
        self.has(ConditionKind::LoginRefused) || self.has(ConditionKind::ConnectionsFull)
    }

    /// The primary has flushed WAL since `at`. So its disk finishes writes, however long one of them waits.
    pub fn flushed_since(&mut self, at: Reading) {
        self.flushed = Some(at);
        if let Some((began, _)) = self.held.get_mut(&ConditionKind::DiskStalled)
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
    pub fn ended(&mut self) {
        use ConditionKind::{
            CommitsWait, ConnectionsFull, LoginRefused, RestartPending, WritesRefused,
        };
        (self.commit, self.error, self.read_only) = (Commit::None, None, false);
        for kind in [LoginRefused, ConnectionsFull, CommitsWait, WritesRefused, RestartPending] {
            self.held.remove(&kind);
        }
        self.held.remove(&ConditionKind::ForeignStream);
        self.held.remove(&ConditionKind::LoginsSlow);
    }

    /// All that hold, for an observation.
    pub fn list(&self, now: Reading) -> Vec<Condition> {
        let waits_for_lock = matches!(self.commit, Commit::Waits(_, Cause::Lock(_)));
        let all = self.held.iter().map(|(kind, (since, detail))| Condition {
            kind: *kind,
            since_ms: now.since(*since).as_ms(),
            detail: detail.clone(),
            is_of_own_commit: *kind == ConditionKind::CommitsWait && waits_for_lock,
        });
        all.take(MAX_CONDITIONS).collect()
    }

    /// Judges what a sense reports; `names` are the instances of the sync set. Returns what began or ended.
    pub fn feel(&mut self, feeling: Feeling, names: &str, now: Reading) -> Vec<Change> {
        use ConditionKind::{ConnectionsFull, DiskFull, LoginRefused};
        let mut changes = Vec::new();
        match feeling {
            Feeling::LoggedIn { read_only } => {
                self.read_only = read_only;
                self.one_of([LoginRefused, ConnectionsFull], None, now, &mut changes);
            }
            Feeling::Refused(kind, words) => {
                let held = Some((kind, words));
                self.one_of([LoginRefused, ConnectionsFull], held, now, &mut changes);
            }
            Feeling::Returned => {
                (self.commit, self.error) = (Commit::Returned, None);
            }
            Feeling::Idle => (self.commit, self.error) = (Commit::None, None),
            Feeling::Waits(since, cause) => self.commit = Commit::Waits(since, cause),
            Feeling::Failed(words) => {
                (self.commit, self.error) = (Commit::None, Some(words));
            }
            Feeling::Writes(since) => self.write = Some(since),
            Feeling::Written(free_bytes) => {
                self.write = None;
                // Some more is needed to end it, or it would come and go with each segment.
                let least = match self.has(DiskFull) {
                    true => 2 * LEAST_FREE_BYTES,
                    false => LEAST_FREE_BYTES,
                };
                let full = (free_bytes < least).then(|| {
                    let left = free_bytes >> 20;
                    let why =
                        format!("only {left} MiB are left for the database: free some disk space");
                    (DiskFull, why)
                });
                self.one_of([DiskFull], full, now, &mut changes);
            }
        }
        self.judge(names, now, &mut changes);
        changes
    }

    /// Of these kinds the given one holds, or none does.
    fn one_of<const N: usize>(
        &mut self,
        kinds: [ConditionKind; N],
        held: Option<(ConditionKind, String)>,
        now: Reading,
        changes: &mut Vec<Change>,
    ) {
        for kind in kinds {
            let detail =
                held.as_ref().filter(|(of, _)| *of == kind).map(|(_, words)| words.clone());
            self.note(kind, now, detail, now, changes);
        }
    }

    /// As [`Self::set`], of a condition that began at `since`.
    fn note(
        &mut self,
        kind: ConditionKind,
        since: Reading,
        detail: Option<String>,
        now: Reading,
        changes: &mut Vec<Change>,
    ) {
        let changed = self.set(kind, detail.clone(), now);
        if let Some((began, _)) = self.held.get_mut(&kind)
            && now.since(since) > now.since(*began)
        {
            *began = since;
        }
        if changed {
            changes.push((kind, detail));
        }
    }

    fn judge(&mut self, names: &str, now: Reading, changes: &mut Vec<Change>) {
        let lasts = |since: &Reading, least| now.since(*since) >= least;
        let stalled = self.stalled_since().filter(|since| lasts(since, STALLED_AFTER));
        let why = stalled.map(|_| match &self.commit {
            Commit::Waits(_, Cause::Disk(event)) => {
                format!("the disk does not finish writes (wait event {event}): check the storage")
            }
            _ => "the WAL disk does not finish writes: check the host's storage".to_owned(),
        });
        self.note(ConditionKind::DiskStalled, stalled.unwrap_or(now), why, now, changes);
        let waits = match &self.commit {
            Commit::Waits(since, cause) if lasts(since, WAITS_AFTER) => {
                Some((*since, self.why_waiting(cause, names)))
            }
            _ => None,
        };
        let (since, why) = waits.map_or((now, None), |(since, why)| (since, Some(why)));
        self.note(ConditionKind::CommitsWait, since, why, now, changes);
        let read_only =
            "default_transaction_read_only is on: new sessions cannot write; set it to off";
        let refused = self.error.clone().or_else(|| self.read_only.then(|| read_only.to_owned()));
        self.note(ConditionKind::WritesRefused, now, refused, now, changes);
    }

    /// Since when the disk has finished no write.
    fn stalled_since(&self) -> Option<Reading> {
        let since = match (&self.commit, self.write) {
            // A resting agent begins a commit only when its write is late.
            (Commit::Waits(since, Cause::Disk(_) | Cause::Unknown), Some(write)) => {
                Some(if write.is_before(*since) { write } else { *since })
            }
            (Commit::Waits(since, Cause::Disk(_)), None) => Some(*since),
            // They need that disk, and are what matters.
            (Commit::Returned, _) => None,
            (_, write) => write,
        }?;
        Some(self.flushed.filter(|at| since.is_before(*at)).unwrap_or(since))
    }

    fn why_waiting(&self, cause: &Cause, names: &str) -> String {
        match cause {
            Cause::Standbys if names.is_empty() => "commits wait for standbys".to_owned(),
            Cause::Standbys => format!(
                "commits wait for standbys ({names}): start those that are down, or allow \
                 unreplicated writes with on_too_few_sync = \"degrade\""
            ),
            Cause::Lock(holder) => format!(
                "{OWN_COMMIT_WAITS} of {holder}: end that transaction; other writes may still succeed"
            ),
            Cause::Disk(event) => {
                format!("commits wait for the disk (wait event {event}): check the storage")
            }
            Cause::Other(event) => format!("commits hang on the wait event {event}"),
            Cause::Unknown if self.write.is_some() => "commits wait for the disk".to_owned(),
            Cause::Unknown => "commits hang, and PostgreSQL shows no wait event".to_owned(),
        }
    }
}

#[cfg(test)]
#[path = "conditions_tests.rs"]
mod tests;
