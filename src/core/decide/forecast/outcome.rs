//! The result of a forecast for one service, and its description for operators.

use std::fmt;

use crate::decide::summary::approximate_duration;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::DataLoss;
use crate::role::logical_slots::SlotCheck;
use crate::state::role::row::Approval;

/// Shortest WAL replay that a forecast mentions. Shorter replays are part of every failover or
/// switchover.
const NOTABLE_REPLAY_MS: u64 = 3_000;

/// What happens to the primary role in a forecast.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrimaryRoleOutcome {
    /// The current primary remains the primary.
    Stays,
    /// Another instance becomes the primary automatically.
    Changes,
    /// A failover waits for approval.
    Asks,
    /// No instance can become the primary.
    #[default]
    Stuck,
}

worded!(PrimaryRoleOutcome { Stays = "stays", Changes = "changes", Asks = "asks", Stuck = "stuck" });

/// What would happen to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// Whether the primary stays, is replaced, or cannot be replaced.
    pub role_outcome: PrimaryRoleOutcome,
    /// The primary after the events, or the candidate that awaits approval.
    pub candidate: Option<InstanceName>,
    /// Standbys that are as current as the candidate. One of them is chosen instead if it has received more
    /// WAL at that moment.
    pub tied_candidates: Vec<InstanceName>,
    /// The role change is a switchover, in which the old primary stops cleanly.
    pub is_switchover: bool,
    /// Upper bound on the data that would be lost.
    pub loss: DataLoss,
    /// Expected pause in writes, or `None` if writes do not resume automatically or the time is
    /// unknown.
    pub pause_ms: Option<u64>,
    /// Why `pause_ms` is `None`.
    pub blocker: Option<Reason>,
    /// The standbys whose recovery would unblock writes, or would give the primary an up-to-date
    /// standby.
    pub awaited_standbys: Vec<InstanceName>,
    /// True if, after the events, a standby receives all of the primary's WAL.
    pub has_copy: bool,
    /// True if commits resume only because they stop waiting for a synchronous standby.
    pub degrades_to_async: bool,
    /// The approval request that the failover would wait for.
    pub approval_request: Option<Approval>,
    /// Why the failover or switchover would not achieve its goal.
    pub missed_goal: Option<Reason>,
    /// The standby whose replay the writes wait for, and for how many milliseconds.
    pub replay: Option<(InstanceName, u64)>,
    /// An existing fault that may prevent the predicted outcome.
    pub doubt: Option<Reason>,
    /// The worst readiness of each logical slot on the possible new primaries. `None` if the primary
    /// does not change, or if no agent reports its slots.
    pub logical_slots: Option<SlotCheck>,
    /// The leader's predicted actions and waits, each with the milliseconds since the failure was
    /// noticed.
    pub plan: Vec<(u64, String)>,
}

impl Forecast {
    /// Whether commits return after a known time, without an operator.
    pub const fn accepts_writes_unattended(&self) -> bool {
        self.pause_ms.is_some()
    }

    /// Returns the instances that may become the primary: the candidate and the standbys tied with
    /// it.
    pub fn possible_primaries(&self) -> impl Iterator<Item = &InstanceName> {
        self.candidate.iter().chain(&self.tied_candidates)
    }

    /// Returns the possible primaries as text, such as "pg2 or pg3".
    pub(super) fn primaries_text(&self) -> String {
        Vec::from_iter(self.possible_primaries().map(InstanceName::as_str)).join(" or ")
    }

    /// Returns why writes are blocked or, if they resume, a warning about a long replay, an
    /// existing fault or degraded replication.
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
            PrimaryRoleOutcome::Stays => write!(f, "{names} stays primary")?,
            PrimaryRoleOutcome::Changes if self.loss == DataLoss::ZERO => {
                write!(f, "{names} becomes primary, and nothing is lost")?;
            }
            PrimaryRoleOutcome::Changes if self.loss == DataLoss::default() => {
                write!(f, "{names} becomes primary, and the loss has no known bound")?;
            }
            PrimaryRoleOutcome::Changes => {
                write!(f, "{names} becomes primary, and at most {} are lost", self.loss)?
            }
            PrimaryRoleOutcome::Asks => {
                let question =
                    self.approval_request.as_ref().map_or(Reason::NONE, |it| it.question.clone());
                return write!(f, "a failover needs approval: {question}");
            }
            PrimaryRoleOutcome::Stuck => {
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
