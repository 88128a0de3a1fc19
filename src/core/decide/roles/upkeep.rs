//! Work that operators asked for, and new names of streams: which instance is done, and which gets the next
//! permit (protocol.md V).
//!
//! Standbys restart one by one. The primary is last: it hands its role to a standby that has the new
//! settings, and restarts as a standby. So clients miss it once, and only for a switchover. Where that is
//! not possible it restarts in place. If a setting is lowered that standbys need at least as high,
//! PostgreSQL demands another order: the primary restarts first, in place.
//!
//! An instance keeps its permit until it is back. The cause of a failed start may be a setting that all
//! share.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, Look};
use crate::command::{Command, RoleCommand, WorkCommand};
use crate::decide::health::Health;
use crate::decide::streams::is_shut_out;
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, Run};
use crate::role::{Lsn, Turn, WorkKind};
use crate::state::permits::{Answer, Permit, Purpose};
use crate::state::role::judge::electable;
use crate::state::upkeep::Work;
use crate::time::{Micros, Reading};

/// Agents report within this time what new settings need, and what a new name has changed.
const REPORTED_WITHIN: Micros = Micros::from_ms(1_500);
/// A standby that has streamed this lately may only be connecting again. A shorter wait is not recorded.
const PASSES_WITHIN: Micros = Micros::from_ms(2_000);
/// An instance that is away for this long holds a restart up. Without permits, its agent keeps the others
/// waiting for 60 s, and an agent that has asked for its turn waits for 30 s. So the sum must stay below 60
/// s.
const HOLDS_UP_AFTER: Micros = Micros::from_ms(20_000);
/// A standby that replays within this time what it has received connects again without delay.
const REPLAYS_WITHIN: Micros = Micros::from_ms(1_000);

/// The leader's memory of a service's upkeep.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    /// The open permit, or else the open work, and when this leader first saw it.
    subject: Option<(Revision, Reading)>,
    /// When this leader last saw each standby stream.
    streamed: BTreeMap<InstanceName, Reading>,
    /// The obstacle of the work, and since when.
    obstacle: Option<(Reason, Reading)>,
    /// How far each standby with a former name had received WAL, and when.
    received: BTreeMap<InstanceName, (Lsn, Reading)>,
}

/// One service with a primary, at one look.
struct Keeper<'a> {
    health: Health<'a>,
    memory: &'a mut Memory,
    /// For how long the leader has known the subject.
    age: Micros,
    freeze: Option<Reason>,
}

impl Look<'_> {
    /// The leader does this under each verdict, since the work may be the repair.
    pub(super) fn upkeep(&mut self) -> Action {
        let (state, now) = (self.view.state, self.view.now);
        let row = state.upkeep().get(self.name);
        let (work, permit) = row.map_or((None, None), |it| (it.open_work(), it.permit.as_ref()));
        let former = state.annexes().get(self.name).and_then(|it| it.former_names.as_ref());
        let health = Health::of(self.view, self.name).ok().filter(|_| self.has_facts);
        let Some(health) =
            health.filter(|_| work.is_some() || permit.is_some() || former.is_some())
        else {
            self.memory.upkeep = Memory::default();
            return Action::Fine;
        };
        let freeze = self.freeze().map(|freeze| reason!(freeze_holds, freeze));
        let memory = &mut self.memory.upkeep;
        let id = permit.map(|it| it.id).or(work.map(|it| it.id)).unwrap_or_default();
        let (_, since) = *memory.subject.insert(match memory.subject {
            Some(known) if known.0 == id => known,
            _ => (id, now),
        });
        let mut keeper = Keeper { health, memory, age: now.since(since), freeze };
        keeper.note_streams(permit);
        let of_work = match (work, permit) {
            (_, Some(permit)) if permit.purpose == Purpose::Rename => {
                return keeper.renames(permit);
            }
            (Some(work), _) => keeper.work(work, permit),
            (None, _) => Action::Fine,
        };
        if permit.is_some() || matches!(of_work, Action::Do(..)) {
            return of_work;
        }
        keeper.rename(former.iter().flat_map(|names| names.keys())).unwrap_or(of_work)
    }
}

impl<'a> Keeper<'a> {
    fn note_streams(&mut self, permit: Option<&Permit>) {
        let Health { view, spec, primary, .. } = self.health;
        // Standbys lose their streams by the primary's restart, and not by a fault of their own.
        let is_excused = permit.is_some_and(|it| it.instance == *primary);
        for one in spec.instances.iter().filter(|one| one.name != *primary) {
            if is_excused || self.health.may_stream(&one.name) {
                self.memory.streamed.insert(one.name.clone(), view.now);
            }
        }
    }

    fn has_streamed(&self, standby: &InstanceName, within: Micros) -> bool {
        self.memory.streamed.get(standby).is_some_and(|at| self.health.view.now.since(*at) < within)
    }

    fn streaming_beside(&self, instance: &InstanceName) -> BTreeSet<InstanceName> {
        let mut streaming = self.health.streaming_beside(instance);
        streaming.extend(self.has_streamed(instance, PASSES_WITHIN).then(|| instance.clone()));
        streaming
    }

    fn check(&self, work: &Work, instance: &InstanceName) -> Answer {
        let answer = self.health.may_stop(instance, &self.streaming_beside(instance));
        work.judge(answer, instance, self.health.role)
    }

    fn propose(&self, command: WorkCommand, text: String) -> Action {
        Action::Do(Command::Work(self.health.spec.name.clone(), command), text)
    }

    fn permit(&self, instance: &InstanceName, purpose: Purpose, text: String) -> Action {
        let (seen, streaming) = (self.health.role.epoch, self.streaming_beside(instance));
        let instance = instance.clone();
        self.propose(WorkCommand::Permit { instance, purpose, seen, streaming }, text)
    }

    fn work(&mut self, work: &'a Work, permit: Option<&Permit>) -> Action {
        let title = format!("{} {}", work.kind.name(), work.id);
        let done: BTreeSet<_> = work.left().filter(|it| self.is_done(work, it)).cloned().collect();
        if !done.is_empty() {
            let text = format!("{title}: {} done", list(&done));
            // The permit of another instance stays. Without permits the next look decides again.
            let turn = if work.needs_permit() { work.turn } else { Turn::Undecided };
            return self.propose(WorkCommand::Advance { work: work.id, done, turn }, text);
        }
        let next = match permit {
            _ if work.kind == WorkKind::Reload || self.health.open_role_change().is_some() => {
                Ok(Action::Wait(format!("{title} is waiting for {}", list(work.left()))))
            }
            Some(permit) => self.follow(work, permit, &title),
            None if work.turn == Turn::Undecided && self.age < REPORTED_WITHIN => {
                Ok(Action::Wait(format!("{title}: waiting for the agents' reports")))
            }
            None if work.needs_permit() => self.next(work, &title),
            None => return self.without_permits(work, &title),
        };
        match next {
            Ok(action) => {
                self.memory.obstacle = None;
                action
            }
            Err(why) => self.hold(work, why, &title),
        }
    }

    /// Records an obstacle that lasts.
    fn hold(&mut self, work: &Work, why: Reason, title: &str) -> Action {
        let now = self.health.view.now;
        let known = self.memory.obstacle.take().filter(|(was, _)| *was == why);
        let (why, since) = self.memory.obstacle.insert(known.unwrap_or((why, now))).clone();
        let text = format!("{title} is waiting: {why}");
        if now.since(since) < PASSES_WITHIN || work.waits_for.as_ref() == Some(&why) {
            return Action::Wait(text);
        }
        if work.left().any(|instance| why == reason!(clone_pauses, instance)) {
            let text = format!("{title}: {why}; aborting it");
            return self.propose(WorkCommand::End { work: work.id, reason: why }, text);
        }
        self.propose(WorkCommand::Hold { work: work.id, why }, text)
    }

    /// The instance with the permit is at work. `Err`: it does not get on.
    fn follow(&self, work: &Work, permit: &Permit, title: &str) -> Result<Action, Reason> {
        let (health, instance) = (&self.health, &permit.instance);
        let seen = health.seen(instance);
        let serves = seen.is_some_and(|it| it.run == Run::Primary) || health.may_stream(instance);
        if serves && seen.is_none_or(|it| it.worked < work.id) {
            // The log hears of a lost stream only when the sync set changes.
            if let Answer::Waits(why) = self.check(work, instance) {
                let text = format!("{title}: {why}; revoking the permission to stop {instance}");
                return Ok(self.propose(WorkCommand::Revoke { permit: permit.id, why }, text));
            }
        }
        let has_failed = |seen: &Observation| {
            let kinds = [ConditionKind::StartsFail, ConditionKind::CopyFailed];
            kinds.into_iter().any(|kind| seen.condition(kind).is_some())
                || seen.worked >= work.id && is_shut_out(seen)
        };
        // A server behind a driver counts as starting until it has its copy.
        let needs_primary = |run| {
            run == Run::Standby
                || run == Run::Starting && health.spec.engine == crate::spec::Engine::Driver
        };
        let is_slow = self.age >= HOLDS_UP_AFTER;
        match seen {
            None if self.age >= PASSES_WITHIN => Err(reason!(not_heard, name = instance)),
            Some(seen) if has_failed(seen) => Err(reason!(work_fails, instance)),
            Some(seen) if is_slow && !serves && needs_primary(seen.run) => {
                Err(reason!(work_unstreamed, instance))
            }
            Some(seen) if is_slow && seen.run != Run::Rebuilding => {
                Err(reason!(work_slow, instance))
            }
            // The obstacle is gone.
            _ if work.waits_for.is_some() => {
                let command = WorkCommand::Hold { work: work.id, why: Reason::NONE };
                Ok(self.propose(command, format!("{title} continues with {instance}")))
            }
            _ => Ok(Action::Wait(format!("{title} is waiting for {instance}"))),
        }
    }

    /// The instance that comes next: a primary that lowers a setting, because a standby that starts before
    /// it keeps the higher value. Then a standby that is away anyway, unless an operator has overridden the
    /// check to get past it.
    fn choose(&self, work: &'a Work) -> Option<&'a InstanceName> {
        let Health { primary, role, .. } = self.health;
        let lowers = self.health.seen(primary).is_some_and(|seen| seen.lowers);
        work.left().min_by_key(|one| {
            match (*one == primary, self.has_streamed(one, PASSES_WITHIN)) {
                (false, false) if work.is_forced_in(role) => 6,
                (false, false) => 1,
                (true, _) if lowers => 0,
                // After its restart, a delayed standby is no copy until its delay has passed.
                (false, true) if self.health.seen(one).is_some_and(Observation::is_delayed) => 4,
                (false, true) => 2 + u8::from(matches!(self.check(work, one), Answer::Waits(_))),
                (true, _) => 5,
            }
        })
    }

    /// Asks for the next permit. `Err`: the obstacle.
    fn next(&self, work: &'a Work, title: &str) -> Result<Action, Reason> {
        let Some(instance) = self.choose(work) else { return Ok(Action::Fine) };
        let cost = match self.check(work, instance) {
            Answer::Waits(why) => return Err(why),
            Answer::Safe => String::new(),
            cost => format!("; {}", cost.why()),
        };
        if instance != self.health.primary {
            let text = format!("{title}: {instance} is next{cost}");
            return Ok(self.permit(instance, Purpose::Work(work.id), text));
        }
        Ok(if self.stays_in_place(work)? {
            let text = format!("{title}: restarting the primary {instance} in place{cost}");
            self.permit(instance, Purpose::Work(work.id), text)
        } else {
            let text = format!("{title}: switching over to restart the primary {instance}");
            self.permit(instance, Purpose::Switchover(work.id), text)
        })
    }

    /// Whether the primary restarts without a switchover. `Err`: it must not restart now.
    fn stays_in_place(&self, work: &Work) -> Result<bool, Reason> {
        let Health { spec, role, primary, .. } = self.health;
        if role.paused.is_some() {
            return Err(reason!(service_paused));
        }
        self.freeze.clone().map_or(Ok(()), Err)?;
        let has_heir = self.streaming_beside(primary).iter().any(|one| {
            // A switchover without a named candidate stays within `max_failover_scope`.
            spec.instance(one)
                .is_some_and(|it| super::is_in_scope(spec, spec.instance(primary), it))
                && electable(spec, role, one).is_ok()
                && self.health.stream_of(one)[1] == Some(true)
        });
        // A switchover begins with a checkpoint, which needs a session.
        let must_stay = self.health.seen(primary).is_some_and(|it| it.lowers || is_shut_out(it));
        Ok(work.kind == WorkKind::Restart { in_place: true } || must_stay || !has_heir)
    }

    /// Work that began below the feature level of permits. All standbys have the turn together, and a lock in
    /// the primary orders them. So the check must pass for each, and counts on one that is just restarting.
    fn without_permits(&self, work: &'a Work, title: &str) -> Action {
        let Health { primary, role, spec, .. } = self.health;
        let waits = |why: String| Action::Wait(format!("{title} is waiting{why}"));
        let left = || waits(format!(" for {}", list(work.left())));
        if !matches!(work.kind, WorkKind::Restart { .. }) || work.turn == Turn::Primary {
            return left();
        }
        let is_restarting = |one: &&InstanceName| {
            let fails =
                self.health.seen(one).and_then(|it| it.condition(ConditionKind::StartsFail));
            work.turn == Turn::Standbys && fails.is_none() && self.has_streamed(one, HOLDS_UP_AFTER)
        };
        let (restarting, others): (Vec<_>, Vec<_>) = work.left().partition(is_restarting);
        let obstacle = |one: &InstanceName| {
            let mut streaming = self.streaming_beside(one);
            streaming.extend(restarting.iter().map(|it| (*it).clone()));
            let answer = match restarting.is_empty() {
                true => self.health.may_stop(one, &streaming),
                false => self.health.may_stop_by_log(one, &streaming),
            };
            match answer {
                // The set changes by the restarts themselves.
                Answer::Waits(why) if why != reason!(set_changes) || restarting.is_empty() => {
                    Some(why)
                }
                _ => None,
            }
        };
        let is_away = |one: &&&InstanceName| **one != primary && !self.health.may_stream(one);
        let away = others.iter().find(is_away).filter(|_| work.left().count() > 1);
        let is_primarys_turn = self.choose(work) == Some(primary);
        let mut due = work.left().filter(|one| (*one == primary) == is_primarys_turn);
        let why =
            away.map(|name| reason!(does_not_stream, name)).or_else(|| due.find_map(obstacle));
        let turn = match why.map_or(Ok(is_primarys_turn), Err) {
            Ok(true) => self.stays_in_place(work).map(|stays| stays.then_some(Turn::Primary)),
            other => other.map(|_| Some(Turn::Standbys)),
        };
        let (turn, text) = match turn {
            Ok(Some(turn)) if turn == work.turn => return left(),
            Err(why) if work.turn == Turn::Undecided => return waits(format!(": {why}")),
            Err(why) => (Turn::Undecided, format!("{why}; restarting no other instance")),
            Ok(Some(Turn::Primary)) => (Turn::Primary, format!("restarting {primary} in place")),
            // The old primary restarts as a standby, so the standbys need the turn before the switchover.
            Ok(None) if work.turn == Turn::Standbys => {
                let reason = reason!(of_restart, id = work.id, why = work.reason);
                let plan = RoleCommand::PlanSwitchover { to: None, seen: role.epoch, reason };
                let text = format!("{title}: switching over to restart the primary {primary}");
                return Action::Do(Command::Role(spec.name.clone(), plan), text);
            }
            Ok(_) => (Turn::Standbys, "restarting the standbys".to_owned()),
        };
        let command = WorkCommand::Advance { work: work.id, done: BTreeSet::new(), turn };
        self.propose(command, format!("{title}: {text}"))
    }

    /// Whether an instance reports that it is done with this work, and does its part again.
    fn is_done(&self, work: &Work, name: &InstanceName) -> bool {
        let Some(seen) = self.health.seen(name).filter(|seen| seen.worked >= work.id) else {
            return false;
        };
        let said = self.health.stream_of(name);
        match (work.kind, name == self.health.primary) {
            (WorkKind::Reload, _) => true,
            (_, true) => seen.run == Run::Primary && seen.serving == self.health.role.epoch,
            // Its agent has lost its last sessions by the restart, and the next one would too.
            (_, false) if is_shut_out(seen) && work.left().count() > 1 => false,
            (_, false) => seen.is_delayed() || said[0].or(said[1]) == Some(true),
        }
    }

    /// D18: the next instance that can take the new name of its stream. PostgreSQL connects again only when
    /// it has replayed the WAL that it has, so a standby with a backlog keeps its former name.
    fn rename(&mut self, due: impl Iterator<Item = &'a InstanceName>) -> Option<Action> {
        let now = self.health.view.now;
        let is_drilled = self.health.view.state.drills().values().any(|row| row.is_active());
        if self.age < PASSES_WITHIN || is_drilled || self.health.role.paused.is_some() {
            return None;
        }
        for instance in due.filter(|one| *one != self.health.primary) {
            let seen = self.health.seen(instance).filter(|it| !it.is_delayed());
            let at = seen.and_then(|it| Some((it.position?.end, it.replay_lag_bytes)));
            let keeps_up = at.is_none_or(|(end, backlog)| {
                let (mark, since) =
                    *self.memory.received.entry(instance.clone()).or_insert((end, now));
                let (has_replayed, age) =
                    (end.0.saturating_sub(backlog) >= mark.0, now.since(since));
                if has_replayed {
                    self.memory.received.insert(instance.clone(), (end, now));
                }
                has_replayed && age <= REPLAYS_WITHIN
            });
            let streaming = self.streaming_beside(instance);
            let answer = self.health.may_stop(instance, &streaming);
            if (keeps_up || !streaming.contains(instance)) && !matches!(answer, Answer::Waits(_)) {
                let text = format!(
                    "reconnecting {instance} so that it streams under a new application_name"
                );
                return Some(self.permit(instance, Purpose::Rename, text));
            }
        }
        None
    }

    /// The permit of a rename ends when the standby streams again. Earlier reports show its former stream.
    fn renames(&self, permit: &Permit) -> Action {
        let instance = &permit.instance;
        let streams = self.health.stream_of(instance) == [Some(true); 2];
        if self.age < REPORTED_WITHIN || !streams && self.has_streamed(instance, HOLDS_UP_AFTER) {
            return Action::Wait(format!(
                "waiting for {instance} to stream under its new application_name"
            ));
        }
        let command = WorkCommand::Revoke { permit: permit.id, why: Reason::NONE };
        self.propose(command, format!("{instance} has its new application_name"))
    }
}

fn list<'n>(names: impl IntoIterator<Item = &'n InstanceName>) -> String {
    names.into_iter().map(InstanceName::as_str).collect::<Vec<_>>().join(", ")
}
