//! The transitions of the Raft log and of each site in the active-active model. A transition
//! returns `None` in a state where it is not possible.

use super::state::{Data, Epoch, Log, Record, State};
use super::{Partitions, Rule};

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A step of this site.
    Site(u8, Step),
    /// A hand-over of this partition opens.
    HandOver(usize),
    /// It ends with the other owner.
    Assign,
    /// It ends with the same owner.
    GiveUp,
    /// The survivor gets the partitions of the lost site, and people give up what it lacks.
    TakeOver,
    /// The lost site is loaded from the survivor, and is heard again.
    Refill,
    /// The log goes back to its backup.
    Restore,
    /// The restored log grants by the reports of the sites.
    Reopen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Hear,
    SetGates,
    Begin(usize),
    Commit(usize),
    Apply,
    Shut,
    Holds,
    Promise,
    Report,
    ChangeRole,
    /// A failover with an approved loss takes all that the site has received.
    Rewind,
    Lose,
    Start,
}

impl Action {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        use Step::{
            Apply, Begin, ChangeRole, Commit, Hear, Holds, Lose, Promise, Report, Rewind, SetGates,
            Shut, Start,
        };
        let clients = [Begin(0), Begin(1), Commit(0), Commit(1)];
        let steps =
            [Hear, SetGates, Apply, Shut, Holds, Promise, Report, ChangeRole, Rewind, Lose, Start];
        let sites =
            clients.into_iter().chain(steps).flat_map(|step| [0, 1].map(|me| Self::Site(me, step)));
        sites.chain([Self::HandOver(0), Self::HandOver(1), Self::Assign, Self::GiveUp]).chain([
            Self::TakeOver,
            Self::Refill,
            Self::Restore,
            Self::Reopen,
        ])
    }
}

fn only(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn spend(left: &mut u8) -> Option<()> {
    left.checked_sub(1).map(|less| *left = less)
}

impl Partitions {
    fn keeps(&self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    pub(super) fn take(&self, state: &mut State, action: Action) -> Option<()> {
        let log = state.log;
        match action {
            Action::Site(
                me,
                step @ (Step::ChangeRole | Step::Rewind | Step::Lose | Step::Start),
            ) => self.fate(state, me, step)?,
            Action::Site(me, step) => self.site(state, me, step)?,
            Action::HandOver(part) => {
                only(log.moving().is_none() && log.lost.is_none() && !log.is_restored)?;
                spend(&mut state.left.hand_overs)?;
                state.grant(part, log.grants[part].owner, true);
            }
            Action::Assign => {
                let part = log.moving()?;
                only(state.shut && (state.holds || !self.keeps(Rule::NewOwnerHolds)))?;
                state.grant(part, 1 - log.grants[part].owner, false);
                // Only a rewind can take the barrier away. Elsewhere it would hide the other rules.
                if self.bounds.rewinds > 0 && self.keeps(Rule::OwnerHasBarrier) {
                    state.log.grants[part].barrier = Some(log.grants[part].epoch);
                }
            }
            Action::GiveUp => state.grant(log.moving()?, log.grants[log.moving()?].owner, false),
            Action::TakeOver => {
                let heir = 1 - log.lost?;
                let survivor = state.sites[usize::from(heir)];
                only(survivor.is_pledged || !self.keeps(Rule::SurvivorPromises))?;
                for part in (0..2).filter(|part| log.grants[*part].owner != heir) {
                    state.acked[part] &= survivor.data.rows[part];
                    state.grant(part, heir, false);
                }
            }
            Action::Refill => self.refill(state)?,
            Action::Restore => {
                spend(&mut state.left.restores)?;
                state.log = Log { is_restored: true, ..Log::first() };
                (state.newest, state.reported) = ((state.newest.0 + 1, 0), [false; 2]);
                (state.shut, state.holds) = (false, false);
            }
            Action::Reopen => {
                // The report of a pledged survivor is enough: the lost site may never return.
                let heir = (0..2).find(|it| state.reported[*it] && state.sites[*it].is_pledged);
                only(log.is_restored && (state.reported == [true; 2] || heir.is_some()))?;
                // One entry grants both, so a later hand-over can get a revision that was used before.
                for (part, grant) in state.log.grants.iter_mut().enumerate() {
                    if self.keeps(Rule::SitesNameOwner) {
                        grant.owner =
                            state.sites[0].seen[part].max(state.sites[1].seen[part]).owner;
                    }
                    if let Some(heir) = heir {
                        grant.owner = heir as u8;
                        state.acked[part] &= state.sites[heir].data.rows[part];
                    }
                    grant.epoch = state.newest;
                }
                state.log.lost = (0..2).find(|it| state.sites[usize::from(1 - it)].is_pledged);
                state.log.is_restored = false;
            }
        }
        Some(())
    }

    fn refill(&self, state: &mut State) -> Option<()> {
        let lost = state.log.lost?;
        let [back, survivor] =
            state.sites.get_disjoint_mut([lost, 1 - lost].map(usize::from)).ok()?;
        only(back.serves && survivor.serves && state.log.grants.iter().all(|it| it.owner != lost))?;
        if self.keeps(Rule::ReturnRefills) {
            let applied = survivor.sent.iter().flatten().count() as u8;
            back.data = Data { rows: survivor.data.rows, applied, ..back.data };
            (back.sent, survivor.data.applied) = (Default::default(), 0);
            (back.safe, survivor.safe) = (back.data, survivor.data);
        }
        state.log.lost = None;
        (survivor.is_pledged, survivor.known_log) = (false, state.log);
        Some(())
    }

    /// A site loses its primary, or gets one.
    fn fate(&self, state: &mut State, me: u8, step: Step) -> Option<()> {
        let (log, site) = (state.log, &mut state.sites[usize::from(me)]);
        only(site.serves != (step == Step::Start))?;
        if step == Step::Start {
            (site.serves, site.known_log) = (true, log);
            if self.keeps(Rule::GatesAtStart) {
                site.obey(me);
            }
            return Some(());
        }
        if !self.keeps(Rule::TrailingSlot) {
            site.safe.applied = site.data.applied;
        }
        (site.serves, site.has_writer, site.data, site.known_log) =
            (false, [false; 2], site.safe, Log::default());
        if step == Step::Lose {
            // The sites are alike, so it is enough to lose the first one.
            only(me == 0 && log.lost.is_none() && !log.is_restored)?;
            spend(&mut state.left.losses)?;
            state.log.lost = Some(me);
        } else if step == Step::Rewind {
            // The loss of its own commits is what people have approved, and is not modelled.
            only(site.sent[0].is_none())?;
            spend(&mut state.left.rewinds)?;
            (site.data, site.safe, site.seen) =
                (Data::default(), Data::default(), Log::first().grants);
        } else {
            spend(&mut state.left.role_changes)?;
        }
        if let Some(part) = log.moving() {
            state.grant(part, log.grants[part].owner, step == Step::ChangeRole);
        }
        Some(())
    }

    /// What the agent, the clients and the apply worker do on a primary.
    fn site(&self, state: &mut State, me: u8, step: Step) -> Option<()> {
        let [site, other] = state.sites.get_disjoint_mut([me, 1 - me].map(usize::from)).ok()?;
        only(site.serves)?;
        let moving = site.known_log.moving().map(|part| (part, site.known_log.grants[part]));
        match step {
            Step::Hear => site.known_log = state.log,
            Step::SetGates => site.obey(me),
            Step::Begin(part) if site.is_open[part] && !site.has_writer[part] => {
                let open =
                    site.has_writer.iter().chain(&other.has_writer).filter(|it| **it).count();
                only(open < usize::from(state.left.writes))?;
                site.has_writer[part] = true;
            }
            Step::Commit(part) if site.has_writer[part] => {
                site.has_writer[part] = false;
                spend(&mut state.left.writes)?;
                site.data.rows[part] |= 1 << state.left.writes;
                state.acked[part] |= 1 << state.left.writes;
                site.commit(Record::Row(part as u8, site.data.rows[part]));
            }
            Step::Apply if !site.is_pledged => {
                match (*other.sent.get(usize::from(site.data.applied))?)? {
                    Record::Row(part, value) => site.data.rows[usize::from(part)] = value,
                    Record::Barrier(part, epoch) => {
                        site.data.barriers[usize::from(part)] = Some(epoch)
                    }
                }
                site.data.applied += 1;
            }
            Step::Shut => {
                let (part, grant) =
                    moving.filter(|(part, it)| it.owner == me && !site.is_open[*part])?;
                let barrier = Record::Barrier(part as u8, grant.epoch);
                only(!site.sent.contains(&Some(barrier)))?;
                only(!site.has_writer[part] || !self.keeps(Rule::WritersDrain))?;
                site.commit(barrier);
                state.shut |= state.log.grants[part] == grant;
            }
            Step::Holds => {
                let (part, grant) = moving.filter(|(_, it)| it.owner != me)?;
                only(self.is_barrier_of(site.data.barriers[part]?, grant.epoch))?;
                if self.keeps(Rule::HoldsUnderSyncSet) {
                    site.safe = site.data;
                }
                state.holds |= state.log.grants[part] == grant;
            }
            Step::Promise if site.known_log.lost == Some(1 - me) => {
                (site.is_pledged, site.safe) = (true, site.data)
            }
            Step::Report
                if site.known_log.is_restored && !site.can_write(0) && !site.can_write(1) =>
            {
                site.is_pledged &= self.keeps(Rule::PromiseOutlivesLog);
                state.reported[usize::from(me)] = true;
            }
            _ => return None,
        }
        Some(())
    }

    fn is_barrier_of(&self, barrier: Epoch, hand_over: Epoch) -> bool {
        match self.off {
            Some(Rule::BarrierNamesHandOver) => true,
            Some(Rule::BarrierNamesIncarnation) => barrier.1 == hand_over.1,
            _ => barrier == hand_over,
        }
    }
}
