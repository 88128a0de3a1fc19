//! Models timeline numbering (docs/adr/0012-timelines.md) and the complete replay (D15), timeline
//! divergence (D16), interrupted promotion (D17) and cascading replication (D20) rules. It checks
//! three assumptions of [`role_change`](crate::role_change): acknowledgements are true, comparing
//! histories finds every fork, and a promotion keeps all WAL. In return it assumes one primary at a
//! time and a candidate with all acknowledged commits on disk, and keeps all WAL in one segment,
//! where PostgreSQL accepts a standby that is ahead of a fork.

use stateright::{Model, Property};

const INSTANCES: usize = 3;
/// Role changes.
const GRANTS: u8 = 3;
/// Commits of clients. Each primary also commits its epoch.
const WRITES: u8 = 2;

/// An invariant.
pub const KEPT: &str = "S2 each primary has all acknowledged commits";
/// An invariant.
pub const TRUE: &str = "D16 a standby has each commit that it acknowledges";
/// An invariant.
pub const FORKS: &str = "D17 a comparison of timelines finds each fork";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Each grant has a timeline number of its own.
    NumberSetAside,
    /// D15: a candidate replays all WAL on its disk before its promotion.
    ReplaysAll,
    /// D16: a running standby compares before it gets another upstream.
    FollowCompares,
    /// D16: the primary passes the end of an instance before that instance is rewound.
    RewindLeavesSegment,
    /// D17: an instance is a standby until its promotion has finished.
    OnlyFinishedPromotion,
    /// D20: a stream from a relay has a name that no sync set has.
    RelayedNameIsMute,
    /// D20: a standby compares before it takes its own name again, also if its relay is the primary now.
    RelayedCompares,
}

impl Rule {
    /// Every rule, with what breaks without it.
    pub const ALL: [(Self, &'static str); 7] = [
        (Self::NumberSetAside, FORKS),
        (Self::ReplaysAll, KEPT),
        (Self::FollowCompares, TRUE),
        (Self::RewindLeavesSegment, TRUE),
        (Self::OnlyFinishedPromotion, FORKS),
        (Self::RelayedNameIsMute, TRUE),
        (Self::RelayedCompares, TRUE),
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Record {
    timeline: u8,
    /// The grant of its writer. It tells two records at one position apart, and no comparison sees it.
    grant: u8,
    /// `false`: it only fills the segment.
    is_commit: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Instance {
    wal: Vec<Record>,
    /// It stays until the instance obeys another order, also while that upstream is a standby.
    upstream: Option<usize>,
    /// The upstream was a relay when the instance got it.
    is_relayed: bool,
}

impl Instance {
    fn timeline(&self) -> u8 {
        self.wal.last().map_or(1, |record| record.timeline)
    }

    /// Whether histories and ends show no fork.
    fn seems_behind(&self, other: &Self) -> bool {
        let mut pairs = self.wal.iter().zip(&other.wal);
        self.wal.len() <= other.wal.len() && pairs.all(|(a, b)| a.timeline == b.timeline)
    }
}

/// How far the holder of the last grant is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// It is a standby that has replayed so many records.
    Replayed(usize),
    /// It has crashed in its promotion, without `standby.signal`.
    Interrupted,
    Primary,
}

/// Everything.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    instances: [Instance; INSTANCES],
    holder: usize,
    stage: Stage,
    grant: u8,
    writes: u8,
    /// The WAL up to the last acknowledged commit.
    acknowledged: Vec<Record>,
    has_false_acknowledgement: bool,
    /// One order for a relay bounds the model.
    has_relayed: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The primary writes a commit.
    Write,
    /// This standby gets one record of its upstream.
    Stream(usize),
    /// This standby reports its end, and the primary acknowledges its commits up to there.
    Report(usize),
    /// The last holder is out, and this instance gets the role.
    Grant(usize),
    /// The candidate restarts, and does not find its newest timeline.
    MissTimeline,
    /// The candidate replays the rest of its WAL.
    Replay,
    /// The candidate is promoted.
    Promote,
    /// The candidate crashes in its promotion.
    Interrupt,
    /// The candidate starts after that crash.
    Start,
    /// This instance gets the primary as its upstream.
    Follow(usize),
    /// This instance is rewound or cloned from the primary.
    Rewind(usize),
    /// This standby gets the second one as its relay, without a comparison. The order may be late.
    Relay(usize, usize),
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timelines {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl State {
    fn primary(&self) -> Option<&Instance> {
        (self.stage == Stage::Primary).then(|| &self.instances[self.holder])
    }

    fn append(&mut self, timeline: u8, is_commit: bool) {
        self.instances[self.holder].wal.push(Record { timeline, grant: self.grant, is_commit });
    }

    /// The holder becomes primary, and commits its epoch.
    fn lead(&mut self, timeline: u8) {
        self.stage = Stage::Primary;
        self.append(timeline, true);
    }

    /// The primary compares the standby's end with its commits by number alone.
    fn report(&mut self, at: usize) -> Option<()> {
        let (primary, standby) = (self.primary()?, &self.instances[at]);
        let is_known = primary.wal.iter().any(|record| record.timeline == standby.timeline());
        if standby.upstream != Some(self.holder) || !is_known {
            return None;
        }
        let mut reached = primary.wal.iter().take(standby.wal.len());
        let last = reached.rposition(|record| record.is_commit && record.grant == self.grant)?;
        let wal = primary.wal[..=last].to_vec();
        self.has_false_acknowledgement |= !standby.wal.starts_with(&wal);
        if wal.len() > self.acknowledged.len() {
            self.acknowledged = wal;
        }
        Some(())
    }
}

impl Timelines {
    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    /// A step of the candidate.
    fn promote(self, next: &mut State, action: Action) -> Option<()> {
        let own = &mut next.instances[next.holder];
        let (end, timeline) = (own.wal.len(), own.timeline());
        match (action, next.stage) {
            (Action::MissTimeline, Stage::Replayed(_)) => {
                let older = own.wal.iter().rposition(|record| record.timeline != timeline)?;
                next.stage = Stage::Replayed(older + 1);
            }
            (Action::Replay, Stage::Replayed(_)) => next.stage = Stage::Replayed(end),
            (Action::Promote, Stage::Replayed(to))
                if to == end || !self.keeps(Rule::ReplaysAll) =>
            {
                own.wal.truncate(to);
                next.lead(1 + if self.keeps(Rule::NumberSetAside) { next.grant } else { timeline });
            }
            (Action::Interrupt, Stage::Replayed(_)) => next.stage = Stage::Interrupted,
            (Action::Start, Stage::Interrupted) if self.keeps(Rule::OnlyFinishedPromotion) => {
                next.stage = Stage::Replayed(end);
            }
            (Action::Start, Stage::Interrupted) => next.lead(timeline),
            _ => return None,
        }
        Some(())
    }

    fn rewind(self, next: &mut State, at: usize) -> Option<()> {
        let (end, timeline) = (next.instances[at].wal.len(), next.primary()?.timeline());
        while self.keeps(Rule::RewindLeavesSegment) && next.primary()?.wal.len() < end {
            next.append(timeline, false);
        }
        // A rewound server is consistent only when it has the WAL that its source had then.
        next.instances[at] = Instance {
            wal: next.primary()?.wal.clone(),
            upstream: Some(next.holder),
            is_relayed: false,
        };
        Some(())
    }
}

impl Model for Timelines {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let wal = vec![Record { timeline: 1, grant: 0, is_commit: true }];
        let instance =
            |at| Instance { wal: wal.clone(), upstream: (at > 0).then_some(0), is_relayed: false };
        vec![State {
            instances: std::array::from_fn(instance),
            holder: 0,
            stage: Stage::Primary,
            grant: 0,
            writes: 0,
            acknowledged: wal.clone(),
            has_false_acknowledgement: false,
            has_relayed: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::{Follow, Grant, Interrupt, MissTimeline, Promote, Replay, Report, Rewind};
        actions.extend([Action::Write, MissTimeline, Replay, Promote, Interrupt, Action::Start]);
        for at in (0..INSTANCES).filter(|at| *at != state.holder) {
            actions.extend([Action::Stream(at), Report(at), Grant(at), Follow(at), Rewind(at)]);
            actions.extend(
                (0..INSTANCES).filter(|it| *it != at).map(|relay| Action::Relay(at, relay)),
            );
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let (mut next, all) = (state.clone(), &state.instances);
        match action {
            Action::Write if state.writes < WRITES => {
                next.writes += 1;
                next.append(state.primary()?.timeline(), true);
            }
            Action::Stream(at) => {
                let upstream = Some(&all[all[at].upstream?]).filter(|it| all[at].seems_behind(it));
                next.instances[at].wal.push(*upstream?.wal.get(all[at].wal.len())?);
            }
            Action::Relay(at, relay) if !state.has_relayed => {
                next.has_relayed = true;
                (next.instances[at].upstream, next.instances[at].is_relayed) = (Some(relay), true);
            }
            Action::Report(at) if all[at].is_relayed && self.keeps(Rule::RelayedNameIsMute) => {
                return None;
            }
            Action::Report(at) => next.report(at)?,
            Action::Grant(at)
                if state.grant < GRANTS && all[at].wal.starts_with(&state.acknowledged) =>
            {
                (next.holder, next.grant) = (at, state.grant + 1);
                next.stage = Stage::Replayed(all[at].wal.len());
                (next.instances[at].upstream, next.instances[at].is_relayed) = (None, false);
            }
            Action::Follow(at) => {
                let compares = match all[at].upstream {
                    None => true,
                    Some(it) if it == state.holder && all[at].is_relayed => {
                        self.keeps(Rule::RelayedCompares)
                    }
                    Some(_) => self.keeps(Rule::FollowCompares),
                };
                next.instances[at].is_relayed = false;
                let may = all[at].seems_behind(state.primary()?) || !compares;
                next.instances[at].upstream = Some(may.then_some(state.holder)?);
            }
            Action::Rewind(at) if !all[at].seems_behind(state.primary()?) => {
                self.rewind(&mut next, at)?;
            }
            _ => self.promote(&mut next, action)?,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, state: &State| {
                state.primary().is_none_or(|it| it.wal.starts_with(&state.acknowledged))
            }),
            Property::always(TRUE, |_, state: &State| !state.has_false_acknowledgement),
            Property::always(FORKS, |_, State { instances, .. }: &State| {
                let is_true = |a: &Instance, b| !a.seems_behind(b) || b.wal.starts_with(&a.wal);
                instances.iter().all(|a| instances.iter().all(|b| is_true(a, b)))
            }),
            Property::sometimes("the last primary acknowledges", |_, state: &State| {
                state.acknowledged.last().is_some_and(|record| record.grant == GRANTS)
            }),
            Property::sometimes(
                "a forked standby has the primary as upstream",
                |_, state: &State| {
                    let mut own =
                        state.instances.iter().filter(|it| it.upstream == Some(state.holder));
                    state.primary().is_some_and(|primary| own.any(|it| !it.seems_behind(primary)))
                },
            ),
        ]
    }
}
