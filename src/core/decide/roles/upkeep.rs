//! Work that operators asked for: which instance is done, whose turn comes, and when the primary hands its
//! role over.
//!
//! Standbys take turns among themselves. The primary is last: it hands its role to a standby that has the new
//! settings, and restarts as a standby. So clients miss it once, and only for a switchover. Where that is not
//! possible it restarts in place. If a setting is lowered that standbys need at least as high, PostgreSQL
//! demands another order: the primary restarts first, in place.
//!
//! While a standby does not come back, no instance has the turn: the cause may be a setting that all share.

use std::collections::BTreeSet;

use super::verdict::is_fresh;
use super::{Action, Look};
use crate::command::{Command, RoleCommand, WorkCommand};
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, Run};
use crate::role::{Turn, WorkKind};
use crate::state::State;
use crate::state::role::judge::electable;
use crate::state::upkeep::Work;
use crate::time::Micros;

/// How long the leader waits for reports of what new settings need, before the first restart.
const DECIDED_AFTER: Micros = Micros::from_ms(1_500);
/// A standby that is away for this long holds a restart up. Its agent keeps the others waiting for 60 s, and
/// an agent that has asked for its turn waits for 30 s. So the sum must stay below 60 s.
const HOLDS_UP_AFTER: Micros = Micros::from_ms(20_000);

fn open_work<'s>(state: &'s State, service: &ServiceName) -> Option<&'s Work> {
    state.upkeep().get(service)?.open_work()
}

fn held_up(work: &Work, standby: &InstanceName) -> String {
    format!("restart {}: {standby} does not stream; restarting no other instance", work.id)
}

impl Look<'_> {
    pub(super) fn upkeep(&mut self) -> Action {
        let Some(work) = open_work(self.view.state, self.name) else { return Action::Fine };
        let done: BTreeSet<_> =
            work.left().filter(|name| self.is_done(work, name)).cloned().collect();
        if !done.is_empty() {
            let names: Vec<_> = done.iter().map(InstanceName::as_str).collect();
            let text = format!("{} {}: {} done", work.kind.name(), work.id, names.join(", "));
            let is_held_up = self.missing_standby(work).is_some();
            let turn = if is_held_up { Turn::Undecided } else { Turn::Standbys };
            return self.advance(work, done, turn, text);
        }
        match work.kind {
            WorkKind::Restart { in_place } => self.restart(work, in_place),
            WorkKind::Reload | WorkKind::Reinit { .. } => Action::Wait(Self::waits(work, &[])),
        }
    }

    /// A primary whose host shuts down hands its role over. Where that is not possible, its agent stops it.
    pub(super) fn hand_over(&mut self) -> Action {
        let Some(holder) = &self.role.holder else { return Action::Fine };
        let fact = self.view.facts.of(self.name, holder).filter(|it| is_fresh(it, self.view.now));
        let stops = |seen: &&Observation| seen.condition(ConditionKind::HostStops).is_some();
        let Some(seen) = fact.map(|fact| &fact.observation).filter(stops) else {
            return Action::Fine;
        };
        let is_heir = |name: &InstanceName| {
            self.spec.instance(name).is_some_and(|one| self.could_take_over(one))
                && !self.is_barred(name)
        };
        let why_not = if self.role.paused.is_some() {
            reason!(service_paused)
        } else if let Some(freeze) = self.freeze() {
            reason!(freeze_holds, freeze)
        } else if self.is_full() || seen.run != Run::Primary {
            reason!(cannot_checkpoint)
        } else if !seen.senders.iter().any(|it| it.streams && is_heir(&it.to)) {
            reason!(no_heir)
        } else {
            let (service, seen) = (self.name.clone(), self.role.epoch);
            let reason = reason!(host_shuts_down, holder);
            let text = format!("{reason}; starting a switchover");
            return Action::Do(
                Command::Role(service, RoleCommand::PlanSwitchover { to: None, seen, reason }),
                text,
            );
        };
        Action::Wait(format!("the host of {holder} shuts down; no switchover: {why_not}"))
    }

    pub(super) fn note_streams(&mut self) {
        let Some(work) = open_work(self.view.state, self.name) else {
            return self.memory.streamed.clear();
        };
        for name in work.left() {
            if self.serves(name) {
                self.memory.streamed.insert(name.clone(), self.view.now);
            }
        }
    }

    /// The part of the work that goes on while the leader waits for something else.
    pub(super) fn upkeep_beside_wait(&mut self) -> Option<Action> {
        let work = open_work(self.view.state, self.name)?;
        let is_finished = work.left().all(|name| self.is_done(work, name));
        // A restart can cure a standby. Commits may depend on each other instance meanwhile.
        let is_repair = work.instances.len() == 1 && work.left().all(|it| self.is_in_verdict(it));
        if is_finished || is_repair {
            return Some(self.upkeep()).filter(|action| matches!(action, Action::Do(..)));
        }
        self.hold_restart_up()
    }

    /// Takes the turn from the standbys while one of them is missing.
    fn hold_restart_up(&self) -> Option<Action> {
        let work = open_work(self.view.state, self.name)
            .filter(|work| self.has_facts && work.turn == Turn::Standbys)?;
        let text = held_up(work, self.missing_standby(work)?);
        Some(self.advance(work, BTreeSet::new(), Turn::Undecided, text))
    }

    /// A standby of a rolling restart that does not stream, and is not just restarting. A new leader does not
    /// know for how long a standby has been away, and takes it for missing.
    fn missing_standby<'w>(&self, work: &'w Work) -> Option<&'w InstanceName> {
        if !matches!(work.kind, WorkKind::Restart { .. }) || work.left().count() < 2 {
            return None;
        }
        let is_restarting = |name: &InstanceName| {
            let fact = self.view.facts.of(self.name, name);
            let streamed_at = self.memory.streamed.get(name);
            work.turn != Turn::Undecided
                && fact
                    .is_none_or(|it| it.observation.condition(ConditionKind::StartsFail).is_none())
                && streamed_at.is_some_and(|at| self.view.now.since(*at) < HOLDS_UP_AFTER)
        };
        let mut standbys = work.left().filter(|name| self.role.holder.as_ref() != Some(*name));
        standbys.find(|name| !self.serves(name) && !is_restarting(name))
    }

    /// Agents report within a second what new settings need.
    fn is_decided(&mut self, work: &Work) -> bool {
        let now = self.view.now;
        let since = match self.memory.work {
            Some((id, since)) if id == work.id => since,
            _ => {
                self.memory.work = Some((work.id, now));
                now
            }
        };
        work.turn != Turn::Undecided || now.since(since) >= DECIDED_AFTER
    }

    fn restart(&mut self, work: &Work, in_place: bool) -> Action {
        if !self.is_decided(work) {
            return Action::Wait(format!(
                "restart {}: waiting for the agents to check their settings",
                work.id
            ));
        }
        if let Some(standby) = self.missing_standby(work) {
            return Action::Wait(held_up(work, standby));
        }
        let holder = self.role.holder.as_ref().filter(|holder| work.left().any(|it| it == *holder));
        let Some(holder) = holder else {
            if work.turn != Turn::Standbys {
                let text = format!("restart {}: restarting the standbys", work.id);
                return self.advance(work, BTreeSet::new(), Turn::Standbys, text);
            }
            return Action::Wait(Self::waits(work, &[]));
        };
        let others: Vec<_> = work.left().filter(|name| *name != holder).collect();
        let fact = self.view.facts.of(self.name, holder);
        let lowers = fact.is_some_and(|fact| fact.observation.lowers);
        if !others.is_empty() && !lowers {
            if work.turn == Turn::Undecided {
                let text = format!("restart {}: restarting the standbys first", work.id);
                return self.advance(work, BTreeSet::new(), Turn::Standbys, text);
            }
            return Action::Wait(Self::waits(work, &others));
        }
        if work.turn == Turn::Primary {
            return Action::Wait(Self::waits(work, &[holder]));
        }
        if self.role.paused.is_some() {
            let text = "the service is paused, so its primary is not restarted";
            return Action::Wait(format!("restart {}: {text}", work.id));
        }
        if let Some(freeze) = self.freeze() {
            return Action::Wait(format!(
                "restart {}: the primary waits for the end of {freeze}",
                work.id
            ));
        }
        if in_place || lowers || !self.has_heir(holder) {
            let text = format!("restart {}: restarting the primary {holder} in place", work.id);
            return self.advance(work, BTreeSet::new(), Turn::Primary, text);
        }
        let reason = reason!(of_restart, id = work.id, why = work.reason);
        let command = Command::Role(
            self.name.clone(),
            RoleCommand::PlanSwitchover { to: None, seen: self.role.epoch, reason },
        );
        let text = format!("restart {}: switching over to restart the primary {holder}", work.id);
        Action::Do(command, text)
    }

    fn advance(
        &self,
        work: &Work,
        done: BTreeSet<InstanceName>,
        turn: Turn,
        text: String,
    ) -> Action {
        let service = self.name.clone();
        Action::Do(Command::Work(service, WorkCommand::Advance { work: work.id, done, turn }), text)
    }

    /// Whether an instance reports that it is done with this work, and does its part again.
    fn is_done(&self, work: &Work, name: &InstanceName) -> bool {
        let Some(fact) = self.view.facts.of(self.name, name) else { return false };
        is_fresh(fact, self.view.now)
            && fact.observation.worked >= work.id
            && (work.kind == WorkKind::Reload || self.serves(name))
    }

    /// Whether an instance reports that it does its part.
    fn serves(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.of(self.name, name).filter(|it| is_fresh(it, self.view.now));
        let Some(seen) = fact.map(|it| &it.observation) else { return false };
        if self.role.holder.as_ref() == Some(name) {
            return seen.run == Run::Primary;
        }
        seen.is_delayed()
            || seen.receiver.as_ref().is_some_and(|it| it.streams && it.from == self.role.holder)
    }

    /// Whether a standby streams that may be primary.
    fn has_heir(&self, holder: &InstanceName) -> bool {
        let fact = self.view.facts.of(self.name, holder);
        let senders = fact.map(|fact| fact.observation.senders.as_slice()).unwrap_or_default();
        let fits = |name: &InstanceName| electable(self.spec, self.role, name).is_ok();
        senders.iter().any(|sender| sender.streams && fits(&sender.to))
    }

    fn waits(work: &Work, names: &[&InstanceName]) -> String {
        let names: Vec<_> = match names {
            [] => work.left().map(InstanceName::as_str).collect(),
            names => names.iter().map(|name| name.as_str()).collect(),
        };
        format!("{} {} waits for {}", work.kind.name(), work.id, names.join(", "))
    }
}
