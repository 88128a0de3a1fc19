//! protocol.md O: the takeover from an outside primary.
//!
//! The source has two hosts and a manager that promotes the other host when the primary stops. Regent has one
//! copy, and no fence there. An approver says yes only when the manager has stopped. The agent probes the
//! hosts, and the leader acts on the newest probe at any later moment.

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
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &str); 5] = [
        (Self::Approved, ONE),
        (Self::NotWritable, ONE),
        (Self::ProbedAfter, ONE),
        (Self::LossShown, SHOWN),
        (Self::Newest, SHOWN),
    ];
}

/// WAL: its timeline, its commits, and whether a shutdown checkpoint ends it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Wal {
    timeline: u8,
    commits: u8,
    is_shut_down: bool,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    source: Wal,
    is_stopped: bool,
    is_unmanaged: bool,
    copy: Wal,
    /// The newest timeline that a probe has seen.
    seen_timeline: u8,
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
            && (state.copy.timeline >= state.seen_timeline || off(Rule::Newest));
        let is_allowed = match state.yes {
            Some(shows_loss) => shows_loss || is_whole || off(Rule::LossShown),
            None => is_whole && off(Rule::Approved),
        };
        state.is_begun && is_silent && is_allowed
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
        actions.extend([Approve(true), Approve(false), Grant]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let (runs, source) = (!state.is_stopped, &mut next.source);
        match action {
            // A6: each primary of the source lives long enough for one probe.
            Action::Commit
                if runs && source.commits < 2 && state.seen_timeline == source.timeline =>
            {
                source.commits += 1;
            }
            Action::Stop(is_clean) if runs => {
                (source.is_shut_down, next.is_stopped) = (is_clean, true);
            }
            // The operator runs the command only when the manager has stopped, or will have no yes.
            Action::Promote if !runs && !state.is_unmanaged && source.timeline < 2 => {
                (source.timeline, source.is_shut_down) = (source.timeline + 1, false);
                next.is_stopped = false;
            }
            Action::Unmanage if !state.is_begun => next.is_unmanaged = true,
            Action::Stream if !state.is_taken => next.copy = state.source,
            Action::Probe => {
                next.probe = Some((runs, state.is_begun));
                next.seen_timeline = if runs { source.timeline } else { state.seen_timeline };
            }
            Action::Begin => next.is_begun = true,
            Action::Approve(shows_loss) if state.is_unmanaged => next.yes = Some(shows_loss),
            Action::Grant if self.may_grant(state) => next.is_taken = true,
            _ => return None,
        }
        Some(next).filter(|_| !state.is_taken || action == Action::Promote)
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
