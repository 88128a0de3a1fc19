//! Models the replication stream identity rule (D18): once an instance's stream name is tagged,
//! only its own stream can acknowledge a commit. A commit waits for two standbys, PostgreSQL counts
//! every stream with a listed name, and the names change one standby at a time as in an upgrade,
//! while the walsender of a former stream may linger. A foreign receiver can connect at any time
//! under a standby's untagged name, and the agent terminates it at any later time.

use stateright::{Model, Property};

/// The invariant.
pub const HELD: &str = "D18 both standbys have a commit, unless a stranger had a listed plain name";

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
    /// Of this standby, under its plain name.
    Plain(usize),
    /// Of this standby, under its new name.
    Renamed(usize),
    /// Of no instance, under the plain name of this standby.
    Foreign(usize),
}

const STREAMS: [Stream; 6] = [
    Stream::Plain(0),
    Stream::Plain(1),
    Stream::Renamed(0),
    Stream::Renamed(1),
    Stream::Foreign(0),
    Stream::Foreign(1),
];

/// The name of a standby in the list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Name {
    #[default]
    Plain,
    /// The list is closed (D7), or has both names.
    Between,
    Tagged,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    names: [Name; 2],
    /// By stream: its sender has heard that the commit is flushed.
    flushed: [bool; 6],
    has_commit: [bool; 2],
    /// Of the moment at which the commit returned: the names, and which foreign receivers had flushed it.
    returned: Option<([Name; 2], [bool; 2])>,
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
    fn is_listed(self, names: [Name; 2], stream: Stream) -> bool {
        if names.contains(&Name::Between) && self.off != Some(Rule::OneName) {
            return false;
        }
        match stream {
            Stream::Foreign(_) if self.off == Some(Rule::Tagged) => true,
            Stream::Plain(of) | Stream::Foreign(of) => names[of] != Name::Tagged,
            Stream::Renamed(of) => names[of] != Name::Plain,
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
                if let Stream::Plain(of) | Stream::Renamed(of) = STREAMS[at] {
                    next.has_commit[of] = true;
                }
            }
            Action::End(at) => next.flushed[at] = false,
            Action::Rename => {
                let name = next.names.iter_mut().find(|it| **it != Name::Tagged)?;
                *name = if *name == Name::Plain { Name::Between } else { Name::Tagged };
            }
            Action::Acknowledge => {
                let counts =
                    |at: &usize| state.flushed[*at] && self.is_listed(state.names, STREAMS[*at]);
                ((0..STREAMS.len()).filter(counts).count() >= 2).then_some(())?;
                next.returned.get_or_insert((state.names, [state.flushed[4], state.flushed[5]]));
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(HELD, |_, state: &State| {
                state.returned.is_none_or(|(names, foreign)| {
                    let is_exposed = |of: usize| names[of] == Name::Plain && foreign[of];
                    state.has_commit == [true; 2] || is_exposed(0) || is_exposed(1)
                })
            }),
            Property::sometimes("a commit returns beside a foreign stream", |_, state: &State| {
                state.returned == Some(([Name::Tagged; 2], [true; 2]))
            }),
            // One plain name is enough: the foreign receiver and that standby count as two.
            Property::sometimes("a renamed standby lacks a commit", |_, state: &State| {
                state.returned.is_some_and(|(names, _)| names[0] == Name::Tagged)
                    && !state.has_commit[0]
            }),
        ]
    }
}
