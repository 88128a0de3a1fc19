//! The result of a forecast for one service, and its sentences.

use std::fmt;

use crate::decide::summary::approximate_duration;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::DataLoss;
use crate::state::role::row::Approval;

/// A shorter replay is a part of each ordinary role change.
const NOTABLE_REPLAY_MS: u64 = 3_000;

/// What happens to the role of the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoleOutcome {
    /// The primary keeps it.
    Stays,
    /// Another instance gets it automatically.
    Changes,
    /// A failover waits for approval.
    Asks,
    /// No instance can get it.
    #[default]
    Stuck,
}

worded!(RoleOutcome { Stays = "stays", Changes = "changes", Asks = "asks", Stuck = "stuck" });

/// What would happen to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// What happens to the role.
    pub role_outcome: RoleOutcome,
    /// The primary afterwards, or the subject of the approval request.
    pub candidate: Option<InstanceName>,
    /// Standbys that are as current as the candidate. One of them is chosen instead if it has received more
    /// WAL at that moment.
    pub tied_candidates: Vec<InstanceName>,
    /// The role change is a switchover, in which the old primary stops cleanly.
    pub is_switchover: bool,
    /// The bound of the loss.
    pub loss: DataLoss,
    /// The expected pause of writes. `None`: they do not return automatically, or the time is unknown.
    pub pause_ms: Option<u64>,
    /// Why `pause_ms` is `None`.
    pub blocker: Option<Reason>,
    /// The standbys whose recovery would remove the blocker, or would give the primary a copy.
    pub awaited_standbys: Vec<InstanceName>,
    /// A standby receives all WAL of the primary afterwards.
    pub has_copy: bool,
    /// Commits return only because they stop waiting for a synchronous standby.
    pub degrades_to_async: bool,
    /// The approval request.
    pub approval_request: Option<Approval>,
    /// How a role change would miss its goal.
    pub missed_goal: Option<Reason>,
    /// The standby whose replay the writes wait for, and for how many milliseconds.
    pub replay: Option<(InstanceName, u64)>,
    /// A fault that may spoil this outcome.
    pub doubt: Option<Reason>,
    /// What the leader does and waits for, with the milliseconds since the failure was noticed.
    pub plan: Vec<(u64, String)>,
}

impl Forecast {
    /// Whether commits return after a known time, without an operator.
    pub const fn takes_writes(&self) -> bool {
        self.pause_ms.is_some()
    }

    /// The candidate and its equals.
    pub fn possible_primaries(&self) -> impl Iterator<Item = &InstanceName> {
        self.candidate.iter().chain(&self.tied_candidates)
    }

    /// The same in words: "pg2 or pg3".
    pub(super) fn primaries_text(&self) -> String {
        Vec::from_iter(self.possible_primaries().map(InstanceName::as_str)).join(" or ")
    }

    /// The blocker, or else what an operator must know although writes return.
    pub fn caveat(&self) -> Option<Reason> {
        let replay = self.replay.as_ref().filter(|(_, ms)| *ms >= NOTABLE_REPLAY_MS);
        let replay = replay.map(|(instance, ms)| {
            reason!(caveat_replay, time = approximate_duration(*ms), instance)
        });
        let degrades = self.degrades_to_async.then(|| reason!(caveat_degrades));
        self.blocker.clone().or(replay).or_else(|| self.doubt.clone()).or(degrades)
    }
}

impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (names, caveat) = (self.primaries_text(), self.caveat());
        match self.role_outcome {
            RoleOutcome::Stays => write!(f, "{names} stays primary")?,
            RoleOutcome::Changes if self.loss == DataLoss::ZERO => {
                write!(f, "{names} becomes primary, and nothing is lost")?;
            }
            RoleOutcome::Changes if self.loss == DataLoss::default() => {
                write!(f, "{names} becomes primary, and the loss has no known bound")?;
            }
            RoleOutcome::Changes => {
                write!(f, "{names} becomes primary, and at most {} are lost", self.loss)?
            }
            RoleOutcome::Asks => {
                let question =
                    self.approval_request.as_ref().map_or(Reason::NONE, |it| it.question.clone());
                return write!(f, "a failover needs approval: {question}");
            }
            RoleOutcome::Stuck => {
                return write!(
                    f,
                    "no instance becomes primary: {}",
                    caveat.unwrap_or(Reason::NONE)
                );
            }
        }
        caveat.map_or(Ok(()), |caveat| write!(f, ", but {caveat}"))
    }
}
