//! protocol.md D18: only an instance's own stream acknowledges a commit.
//!
//! A commit waits for two standbys. PostgreSQL counts each stream that has a listed name. The names change
//! once, as in an upgrade, and the sender of a standby's former stream may linger. Then a foreign receiver
//! comes, under an instance's own name. The agent ends it at any later moment.

use stateright::{Model, Property};

/// The invariant.
pub const HELD: &str = "D18 both standbys have an acknowledged commit";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The names have a tag. Without it, only the agent's look stops a foreign receiver.
    Tagged,
    /// No list has two names of one instance.
    OneName,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 2] = [Self::Tagged, Self::OneName];
}

/// A receiver of WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Stream {
    /// Of this standby, under its own name.
    Plain(usize),
    /// Of this standby, under its new name.
    Renamed(usize),
    /// Of no instance, under the own name of a standby.
    Foreign,
}

const STREAMS: [Stream; 5] =
    [Stream::Plain(0), Stream::Plain(1), Stream::Renamed(0), Stream::Renamed(1), Stream::Foreign];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum List {
    #[default]
    Former,
    /// Closed (D7), or with both kinds of names.
    Between,
    New,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    list: List,
    /// By stream: its sender has heard that the commit is flushed.
    flushed: [bool; 5],
    has_commit: [bool; 2],
    is_acknowledged: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The stream at this place flushes the commit.
    Flush(usize),
    /// Its sender ends.
    End(usize),
    /// The primary takes the next list.
    Rename,
    /// The commit returns.
    Acknowledge,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Streams {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Streams {
    fn is_listed(self, list: List, stream: Stream) -> bool {
        match (list, stream) {
            (List::Former, Stream::Plain(_)) | (List::New, Stream::Renamed(_)) => true,
            (List::Between, _) => self.off == Some(Rule::OneName),
            (List::New, Stream::Foreign) => self.off == Some(Rule::Tagged),
            _ => false,
        }
    }
}

impl Model for Streams {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend((0..STREAMS.len()).flat_map(|at| [Action::Flush(at), Action::End(at)]));
        actions.extend([Action::Rename, Action::Acknowledge]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Flush(at) => {
                next.flushed[at] = true;
                match STREAMS[at] {
                    Stream::Plain(of) | Stream::Renamed(of) => next.has_commit[of] = true,
                    Stream::Foreign if state.list == List::New => {}
                    Stream::Foreign => return None,
                }
            }
            Action::End(at) => next.flushed[at] = false,
            Action::Rename if state.list == List::Former => next.list = List::Between,
            Action::Rename => next.list = List::New,
            Action::Acknowledge => {
                let counts =
                    |at: &usize| state.flushed[*at] && self.is_listed(state.list, STREAMS[*at]);
                next.is_acknowledged |= (0..STREAMS.len()).filter(counts).count() >= 2;
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(HELD, |_, state: &State| {
                !state.is_acknowledged || state.has_commit == [true; 2]
            }),
            Property::sometimes("a commit returns beside a foreign stream", |_, state: &State| {
                state.is_acknowledged && state.flushed[STREAMS.len() - 1]
            }),
        ]
    }
}
