//! Models the takeover from an external primary that Regent cannot fence (protocol.md, section O);
//! the source has two hosts and a failover manager that promotes the other host when the primary
//! stops, and Regent has one copy. An approver agrees only after that manager has stopped, the
//! agent probes the hosts, and the Raft leader acts on the newest probe at any later time. Until
//! the takeover begins, an operator can also restart the source so that the copy cannot reconnect,
//! after which probes fail or cannot distinguish the source from a stopped one.

use stateright::{Model, Property};

/// S1.
pub const ONE: &str = "O the source takes no writes after the takeover";
/// S7.
pub const SHOWN: &str = "O no commit is lost that the approval did not show";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// O2: a takeover needs a yes, also with a shutdown checkpoint.
    Approved,
    /// O3: no listed host is writable.
    NotWritable,
    /// O3: only a probe from after the command counts.
    ProbedAfter,
    /// O4: without a shutdown checkpoint the yes must have shown the loss.
    LossShown,
    /// O4: a shutdown checkpoint counts only on the newest history that was seen.
    Newest,
    /// O4: a shutdown checkpoint counts only if no probe has failed since the stream ended.
    NoFailedProbe,
    /// O4: a shutdown checkpoint counts only if the takeover began soon after the stream ended.
    Recent,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &str); 7] = [
        (Self::Approved, ONE),
        (Self::NotWritable, ONE),
        (Self::ProbedAfter, ONE),
        (Self::LossShown, SHOWN),
        (Self::Newest, SHOWN),
        (Self::NoFailedProbe, SHOWN),
        (Self::Recent, SHOWN),
    ];
}

/// WAL: its timeline, the restarts that it records, its commits, and whether a shutdown checkpoint ends it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Wal {
    timeline: u8,
    restarts: u8,
    commits: u8,
    is_shut_down: bool,
}

/// What the agent finds at the listed address while the source runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Reach {
    /// The source accepts the login.
    #[default]
    Answers,
    /// The source refuses the login, or a firewall drops the packets.
    Fails,
    /// The source listens elsewhere, or a firewall rejects the connection, so it seems to be stopped.
    SeemsDown,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    source: Wal,
    is_stopped: bool,
    is_unmanaged: bool,
    reach: Reach,
    /// A probe has been made since the source started.
    is_probed: bool,
    /// A probe has failed since the copy last streamed.
    has_failed_probe: bool,
    /// The time limit has passed between the end of the stream and the takeover.
    is_late: bool,
    copy: Wal,
    /// The timeline and the restarts that the last answer to a probe has shown.
    seen: (u8, u8),
    /// Of the newest probe: a host was writable, and the command had come.
    probe: Option<(bool, bool)>,
    is_begun: bool,
    /// A yes, and whether its request has shown a loss.
    yes: Option<bool>,
    is_taken: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A client commits at the source.
    Commit,
    /// The source's primary stops, cleanly or not.
    Stop(bool),
    /// The manager promotes the other host.
    Promote,
    /// An operator starts the stopped primary again.
    Restart(Reach),
    /// The copy has had no stream for the time limit.
    Linger,
    /// An operator stops the manager.
    Unmanage,
    /// The copy receives all WAL.
    Stream,
    /// The agent asks the hosts.
    Probe,
    /// An operator asks for the takeover.
    Begin,
    /// An approver says yes to a request with or without a loss.
    Approve(bool),
    /// The log grants the role.
    Grant,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outside {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Outside {
    fn may_grant(self, state: &State) -> bool {
        let off = |rule| self.off == Some(rule);
        let is_silent = state.probe.is_some_and(|(is_writable, is_after)| {
            (!is_writable || off(Rule::NotWritable)) && (is_after || off(Rule::ProbedAfter))
        });
        let is_whole = state.copy.is_shut_down
            && ((state.copy.timeline, state.copy.restarts) >= state.seen || off(Rule::Newest))
            && (!state.has_failed_probe || off(Rule::NoFailedProbe))
            && (!state.is_late || off(Rule::Recent));
        let is_allowed = match state.yes {
            Some(shows_loss) => shows_loss || is_whole || off(Rule::LossShown),
            None => is_whole && off(Rule::Approved),
        };
        state.is_begun && is_silent && is_allowed
    }
}

impl State {
    /// A6: each start of the source lives long enough for one probe. A source that seems to be stopped takes
    /// no commit within the time limit.
    fn may_commit(&self) -> bool {
        self.is_probed && (self.reach != Reach::SeemsDown || self.is_late)
    }
}

impl Model for Outside {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::{Approve, Begin, Commit, Grant, Probe, Promote, Stop, Stream, Unmanage};
        actions.extend([Commit, Stop(true), Stop(false), Promote, Unmanage, Stream, Probe, Begin]);
        actions.extend([Approve(true), Approve(false), Grant, Action::Linger]);
        actions.extend([Reach::Answers, Reach::Fails, Reach::SeemsDown].map(Action::Restart));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let (runs, source) = (!state.is_stopped, &mut next.source);
        let answers = runs && state.reach == Reach::Answers;
        match action {
            Action::Commit if runs && source.commits < 2 && state.may_commit() => {
                source.commits += 1;
            }
            Action::Stop(is_clean) if runs => {
                (source.is_shut_down, next.is_stopped) = (is_clean, true);
            }
            // The operator runs the command only when the manager has stopped, or will have no yes.
            Action::Promote if !runs && !state.is_unmanaged && source.timeline < 2 => {
                (source.timeline, source.is_shut_down) = (source.timeline + 1, false);
                (next.is_stopped, next.is_probed, next.reach) = (false, false, Reach::Answers);
            }
            Action::Restart(reach) if !runs && !state.is_begun && source.restarts < 2 => {
                (source.restarts, source.is_shut_down) = (source.restarts + 1, false);
                (next.is_stopped, next.is_probed, next.reach) = (false, false, reach);
            }
            Action::Linger if !answers && !state.is_begun => next.is_late = true,
            Action::Unmanage if !state.is_begun => next.is_unmanaged = true,
            Action::Stream if state.reach == Reach::Answers => {
                next.copy = state.source;
                next.has_failed_probe &= !runs;
                next.is_late &= !runs;
            }
            Action::Probe => {
                (next.probe, next.is_probed) = (Some((answers, state.is_begun)), true);
                next.has_failed_probe |= runs && state.reach == Reach::Fails;
                if answers {
                    next.seen = (source.timeline, source.restarts);
                }
            }
            // Only the operator knows about a source that does not answer, and has stopped it by now.
            Action::Begin if !runs || answers => next.is_begun = true,
            Action::Approve(shows_loss) if state.is_unmanaged => next.yes = Some(shows_loss),
            Action::Grant if self.may_grant(state) => next.is_taken = true,
            _ => return None,
        }
        (!state.is_taken || action == Action::Promote).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |_, state: &State| !state.is_taken || state.is_stopped),
            Property::always(SHOWN, |_, state: &State| {
                let is_whole = state.copy.commits == state.source.commits;
                !state.is_taken || is_whole || state.yes == Some(true)
            }),
            Property::sometimes("a takeover follows a failover there", |_, state: &State| {
                state.is_taken && state.copy.timeline > 0 && state.yes == Some(false)
            }),
        ]
    }
}
