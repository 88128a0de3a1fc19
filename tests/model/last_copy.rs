//! Models the last copy recovery rule (B3b), by which an operator admits quarantined data under a
//! fence. A primary and its synchronous standby accept one write, and at any moment either can
//! restart from a disk image taken before or after that write, while the original may keep running,
//! partitioned from the coordinators. An operator who waives the proof that the old primary has
//! stopped is assumed to be right, as in case (e) of the fencing proof rule (D2).

use stateright::{Model, Property};

/// S1.
pub const ALONE: &str = "S1 the original primary acknowledges nothing after a grant";
/// S2 and S7.
pub const KEPT: &str = "S2 a primary lacks the write only if a loss was approved for its disk";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The receipt of an admitted instance is no part of OUT.
    ProvesNoEnd,
    /// It is no part of COMPLETE.
    ProvesNoWal,
    /// Another image of the candidate voids its approval.
    ApprovalBindsDisk,
    /// An aborted failover puts the admitted instances back into quarantine.
    AbortQuarantines,
    /// The doubt outlasts the grant, until the new set is covered.
    DoubtUntilCovered,
}

impl Rule {
    /// Every rule, with what breaks without it.
    pub const ALL: [(Self, &'static str); 5] = [
        (Self::ProvesNoEnd, ALONE),
        (Self::ProvesNoWal, KEPT),
        (Self::ApprovalBindsDisk, KEPT),
        (Self::AbortQuarantines, KEPT),
        (Self::DoubtUntilCovered, KEPT),
    ];
}

const PRIMARY: usize = 0;
const STANDBY: usize = 1;
/// The images of one instance, and the grants, that there may be.
const MOST: u8 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Standing {
    #[default]
    Sound,
    Quarantined,
    Admitted,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Instance {
    standing: Standing,
    /// The image that speaks to the nodes; 0: the original.
    disk: u8,
    has_write: bool,
    has_receipt: bool,
    /// The original acknowledges nothing any more.
    is_original_off: bool,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    instances: [Instance; 2],
    holder: usize,
    grant_count: u8,
    is_fenced: bool,
    /// The candidate and the disk that an operator has approved.
    approved: Option<(usize, u8)>,
    is_waived: bool,
    is_acknowledged: bool,
    is_late: bool,
    is_lost_silently: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The two originals acknowledge the write.
    Acknowledge,
    /// An original is switched off.
    SwitchOff(usize),
    /// An image of the instance starts, with or without the write, and is quarantined.
    Image(usize, bool),
    /// A fence opens.
    Fence,
    /// An operator admits the image.
    Admit(usize),
    /// The instance stops or detaches, and says so.
    Receipt(usize),
    /// An operator approves an unknown loss for this candidate.
    Approve(usize),
    /// An operator has made sure that the original primary is off.
    Waive,
    /// The next epoch.
    Grant(usize),
    /// The fence is given up.
    Abort,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct LastCopy {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl LastCopy {
    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    /// Whether the receipt of an instance is a proof.
    fn proves(self, of: &Instance, rule: Rule) -> bool {
        of.has_receipt && (of.standing == Standing::Sound || !self.keeps(rule))
    }

    fn grant(self, state: &mut State, to: usize) -> Option<()> {
        let one = state.instances[to];
        // A later holder has no original that could run on.
        let is_out = state.grant_count > 0
            || state.is_waived
            || state.instances.iter().any(|it| self.proves(it, Rule::ProvesNoEnd));
        // Both originals have the write, and the standby is the whole set of the first epoch.
        let is_complete = self.proves(&one, Rule::ProvesNoWal);
        let is_approved = state.approved.is_some_and(|(candidate, _)| candidate == to);
        if !(one.has_receipt && is_out && (is_complete || is_approved)) {
            return None;
        }
        state.grant_count += 1;
        state.holder = to;
        let is_allowed = state.approved == Some((to, one.disk));
        state.is_lost_silently |= state.is_acknowledged && !one.has_write && !is_allowed;
        if !self.keeps(Rule::DoubtUntilCovered) {
            state.set_admitted(Standing::Sound);
        }
        state.end_fence();
        Some(())
    }

    fn step(self, state: &mut State, action: Action) -> Option<()> {
        let when = |is_possible: bool| is_possible.then_some(());
        match action {
            Action::Acknowledge => {
                let [primary, standby] = [PRIMARY, STANDBY].map(|at| state.instances[at]);
                when(!primary.is_original_off && !standby.is_original_off)?;
                state.is_late |= state.grant_count > 0;
                state.is_acknowledged = true;
                state.instances.iter_mut().for_each(|it| it.has_write |= it.disk == 0);
            }
            Action::SwitchOff(at) => state.instances[at].is_original_off = true,
            Action::Image(at, has_write) => {
                let one = &mut state.instances[at];
                when(one.disk < MOST && (state.is_acknowledged || !has_write))?;
                (one.standing, one.disk) = (Standing::Quarantined, one.disk + 1);
                (one.has_write, one.has_receipt) = (has_write, false);
            }
            Action::Fence => {
                when(state.grant_count < MOST)?;
                state.is_fenced = true;
            }
            Action::Admit(at) => {
                when(state.is_fenced && state.instances[at].standing == Standing::Quarantined)?;
                state.instances[at].standing = Standing::Admitted;
                state.approved.take_if(|it| it.0 == at && self.keeps(Rule::ApprovalBindsDisk));
            }
            Action::Receipt(at) => {
                let one = &mut state.instances[at];
                when(state.is_fenced && one.standing != Standing::Quarantined)?;
                one.has_receipt = true;
                one.is_original_off |= one.disk == 0;
            }
            Action::Approve(at) => {
                when(state.instances[at].has_receipt)?;
                state.approved = Some((at, state.instances[at].disk));
            }
            Action::Waive => {
                when(state.is_fenced && state.instances[PRIMARY].is_original_off)?;
                state.is_waived = true;
            }
            Action::Grant(to) => self.grant(state, to)?,
            Action::Abort => {
                when(state.is_fenced && state.grant_count == 0)?;
                if self.keeps(Rule::AbortQuarantines) {
                    state.set_admitted(Standing::Quarantined);
                }
                // The holder is told to lead again, without a grant.
                let holder = state.instances[state.holder];
                let leads = holder.standing != Standing::Quarantined;
                state.is_lost_silently |= leads && state.is_acknowledged && !holder.has_write;
                state.end_fence();
            }
        }
        Some(())
    }
}

impl State {
    fn set_admitted(&mut self, to: Standing) {
        let admitted = self.instances.iter_mut().filter(|it| it.standing == Standing::Admitted);
        admitted.for_each(|it| it.standing = to);
    }

    fn end_fence(&mut self) {
        (self.is_fenced, self.approved, self.is_waived) = (false, None, false);
        self.instances.iter_mut().for_each(|it| it.has_receipt = false);
    }
}

impl Model for LastCopy {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Acknowledge, Action::Fence, Action::Waive, Action::Abort]);
        for at in [PRIMARY, STANDBY] {
            actions.extend([Action::Image(at, false), Action::Image(at, true), Action::Admit(at)]);
            let steps = [Action::SwitchOff, Action::Receipt, Action::Approve, Action::Grant];
            actions.extend(steps.map(|step| step(at)));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.step(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ALONE, |_, state: &State| !state.is_late),
            Property::always(KEPT, |_, state: &State| !state.is_lost_silently),
            Property::sometimes("an image is primary with the write", |_, state: &State| {
                let [holder, other] =
                    [state.holder, 1 - state.holder].map(|it| state.instances[it]);
                state.grant_count > 0
                    && (holder.standing, other.standing) == (Standing::Admitted, Standing::Admitted)
                    && holder.has_write
            }),
        ]
    }
}
