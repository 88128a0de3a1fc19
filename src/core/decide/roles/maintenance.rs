//! Sequences maintenance that operators requested (restarts, reloads and reinitializations) and the
//! renaming of replication streams.
//!
//! The Raft leader records which instances are done and chooses which one gets the next permit.
//! Under the disruption permit rule (V1), an instance may be taken down on purpose only while it
//! has the service's single permit.
//!
//! Standbys restart one at a time. The primary goes last: it switches over to a standby that has
//! the new settings, and restarts as a standby, so clients see only one switchover. If no
//! switchover is possible, the primary restarts in place. If the change lowers a setting that must
//! be at least as high on the standbys as on the primary, PostgreSQL requires the opposite order,
//! so the primary restarts first, in place.
//!
//! An instance keeps its permit until it is running again. A failed start may be caused by a
//! setting that all instances share, so no other instance may be restarted meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use super::{ReconcileAction, ReconcilePass};
use crate::command::{MaintenanceCommand, RoleCommand, StateCommand};
use crate::decide::health::ServiceHealth;
use crate::decide::streams::is_login_blocked;
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::role::{Lsn, MaintenanceKind, RollingRestartTurn};
use crate::state::maintenance::MaintenanceTask;
use crate::state::permits::{DisruptionPermit, PermitPurpose, StopCheckResult};
use crate::state::role::grant_checks::check_promotable;
use crate::time::{ClockReading, Micros};

/// Time allowed for the agents to report what new settings require, or the effect of a renamed
/// stream.
const AGENT_REPORT_DELAY: Micros = Micros::from_ms(1_500);
/// An interruption shorter than this counts as transient. A standby that streamed this recently may
/// just be reconnecting, and an obstacle is recorded in the Raft log only after it has lasted this
/// long.
const TRANSIENT_GRACE: Micros = Micros::from_ms(2_000);
/// An instance that has not come back after this long is treated as blocking a rolling restart.
///
/// In a restart without permits, its agent keeps the others waiting for 60 s, and an agent that has
/// requested its turn waits for 30 s. This value plus those 30 s must therefore stay below 60 s.
const SLOW_RESTART_THRESHOLD: Micros = Micros::from_ms(20_000);
/// A standby's stream is renamed only if the standby replays its received WAL within this time, so
/// that it can reconnect without delay.
const MAX_REPLAY_DELAY: Micros = Micros::from_ms(1_000);

/// The Raft leader's in-memory state for one service's maintenance, kept between reconcile passes.
#[derive(Clone, Debug, Default)]
pub(super) struct MaintenanceTracker {
    /// Id of the open permit, or else of the open maintenance operation, and when this Raft leader
    /// first saw it.
    current_step: Option<(Revision, ClockReading)>,
    /// When this Raft leader last saw each standby streaming.
    last_streamed_at: BTreeMap<InstanceName, ClockReading>,
    /// The reason why the maintenance operation is blocked, and when that reason first appeared.
    obstacle: Option<(Reason, ClockReading)>,
    /// For each standby whose stream is yet to be renamed, an LSN that it had received and when.
    /// Used to measure how quickly it replays WAL.
    received_lsn_samples: BTreeMap<InstanceName, (Lsn, ClockReading)>,
}

/// Decides the next maintenance step of one service that has a primary, during one reconcile pass.
struct MaintenanceReconciler<'a> {
    health: ServiceHealth<'a>,
    memory: &'a mut MaintenanceTracker,
    /// How long this Raft leader has known of the open permit, or else of the open maintenance
    /// operation.
    step_age: Micros,
    /// The reason to report if a change freeze is in force, or `None` if there is no freeze.
    freeze_reason: Option<Reason>,
}

impl ReconcilePass<'_> {
    /// Returns the next action for the service's open maintenance operation or pending stream
    /// renames. This runs even if the service is unhealthy, because the maintenance may be the fix.
    pub(super) fn reconcile_maintenance(&mut self) -> ReconcileAction {
        let (state, now) = (self.view.state, self.view.now);
        let row = state.maintenance().get(self.name);
        let (work, permit) =
            row.map_or((None, None), |row| (row.running_task(), row.permit.as_ref()));
        let former = state.extras().get(self.name).and_then(|extras| extras.former_names.as_ref());
        let health =
            ServiceHealth::of(self.view, self.name).ok().filter(|_| self.has_collected_reports);
        let Some(health) =
            health.filter(|_| work.is_some() || permit.is_some() || former.is_some())
        else {
            self.memory.maintenance = MaintenanceTracker::default();
            return ReconcileAction::Fine;
        };
        let freeze_reason =
            self.active_freeze().map(|freeze_reason| reason!(freeze_holds, freeze = freeze_reason));
        let memory = &mut self.memory.maintenance;
        let id = permit.map(|permit| permit.id).or(work.map(|task| task.id)).unwrap_or_default();
        let (_, since) = *memory.current_step.insert(match memory.current_step {
            Some(known) if known.0 == id => known,
            _ => (id, now),
        });
        let mut reconciler =
            MaintenanceReconciler { health, memory, step_age: now.since(since), freeze_reason };
        reconciler.track_streams(permit);
        let of_work = match (work, permit) {
            (_, Some(permit)) if permit.purpose == PermitPurpose::Rename => {
                return reconciler.finish_stream_rename(permit);
            }
            (Some(work), _) => reconciler.advance_work(work, permit),
            (None, _) => ReconcileAction::Fine,
        };
        if permit.is_some() || matches!(of_work, ReconcileAction::Do(..)) {
            return of_work;
        }
        reconciler
            .start_stream_rename(former.iter().flat_map(|names| names.keys()))
            .unwrap_or(of_work)
    }
}

impl<'a> MaintenanceReconciler<'a> {
    /// Records the current time for each standby that is streaming.
    fn track_streams(&mut self, permit: Option<&DisruptionPermit>) {
        let ServiceHealth { view, spec, primary, .. } = self.health;
        // While the primary restarts, its standbys lose their streams through no fault of their
        // own, so they still count as streaming.
        let is_excused = permit.is_some_and(|permit| permit.instance == *primary);
        for one in spec.instances.iter().filter(|one| one.name != *primary) {
            if is_excused || self.health.may_stream(&one.name) {
                self.memory.last_streamed_at.insert(one.name.clone(), view.now);
            }
        }
    }

    fn has_streamed_within(&self, standby: &InstanceName, within: Micros) -> bool {
        self.memory
            .last_streamed_at
            .get(standby)
            .is_some_and(|at| self.health.view.now.since(*at) < within)
    }

    /// Returns the streaming standbys to assume when checking whether `instance` may stop. Includes
    /// `instance` itself if it streamed a moment ago and may just be reconnecting.
    fn streaming_for_stop_check(&self, instance: &InstanceName) -> BTreeSet<InstanceName> {
        let mut streaming = self.health.streaming_for_stop_check(instance);
        streaming
            .extend(self.has_streamed_within(instance, TRANSIENT_GRACE).then(|| instance.clone()));
        streaming
    }

    /// Checks whether `instance` may be stopped now for `work`, taking an operator's override into
    /// account.
    fn check_stop(&self, work: &MaintenanceTask, instance: &InstanceName) -> StopCheckResult {
        let answer =
            self.health.may_stop_given_standbys(instance, &self.streaming_for_stop_check(instance));
        work.adjust_stop_verdict(answer, instance, self.health.role)
    }

    fn propose(&self, command: MaintenanceCommand, text: String) -> ReconcileAction {
        ReconcileAction::Do(StateCommand::Work(self.health.spec.name.clone(), command), text)
    }

    fn propose_permit(
        &self,
        instance: &InstanceName,
        purpose: PermitPurpose,
        text: String,
    ) -> ReconcileAction {
        let (seen, streaming) = (self.health.role.epoch, self.streaming_for_stop_check(instance));
        let instance = instance.clone();
        self.propose(MaintenanceCommand::Permit { instance, purpose, seen, streaming }, text)
    }

    /// Returns the next action of a maintenance operation: record finished instances, monitor the
    /// one that has the permit, or issue the next permit.
    fn advance_work(
        &mut self,
        work: &'a MaintenanceTask,
        permit: Option<&DisruptionPermit>,
    ) -> ReconcileAction {
        let title = format!("{} {}", work.kind.name(), work.id);
        let done: BTreeSet<_> = work
            .remaining_instances()
            .filter(|instance| self.is_done(work, instance))
            .cloned()
            .collect();
        if !done.is_empty() {
            let text = format!("{title}: {} done", join_names(&done));
            // A permit held by another instance stays valid. In an operation without permits, the
            // next reconcile pass decides again whose turn it is.
            let turn = if work.needs_permit() { work.turn } else { RollingRestartTurn::Undecided };
            return self.propose(MaintenanceCommand::Advance { work: work.id, done, turn }, text);
        }
        let next = match permit {
            _ if work.kind == MaintenanceKind::Reload
                || self.health.role_change_in_progress().is_some() =>
            {
                Ok(ReconcileAction::Wait(format!(
                    "{title} is waiting for {}",
                    join_names(work.remaining_instances())
                )))
            }
            Some(permit) => self.monitor_permit(work, permit, &title),
            None if work.turn == RollingRestartTurn::Undecided
                && self.step_age < AGENT_REPORT_DELAY =>
            {
                Ok(ReconcileAction::Wait(format!("{title}: waiting for the agents' reports")))
            }
            None if work.needs_permit() => self.propose_next_permit(work, &title),
            None => return self.advance_without_permits(work, &title),
        };
        match next {
            Ok(action) => {
                self.memory.obstacle = None;
                action
            }
            Err(why) => self.handle_obstacle(work, why, &title),
        }
    }

    /// Waits because of the obstacle `why`, and records it in the Raft log once it has lasted for
    /// `TRANSIENT_GRACE`. If the lasting obstacle is that commits would block for the whole
    /// duration of a clone, aborts the operation instead.
    fn handle_obstacle(
        &mut self,
        work: &MaintenanceTask,
        why: Reason,
        title: &str,
    ) -> ReconcileAction {
        let now = self.health.view.now;
        let known = self.memory.obstacle.take().filter(|(was, _)| *was == why);
        let (why, since) = self.memory.obstacle.insert(known.unwrap_or((why, now))).clone();
        let text = format!("{title} is waiting: {why}");
        if now.since(since) < TRANSIENT_GRACE || work.waits_for.as_ref() == Some(&why) {
            return ReconcileAction::Wait(text);
        }
        if work.remaining_instances().any(|instance| why == reason!(clone_pauses, instance)) {
            let text = format!("{title}: {why}; aborting it");
            return self.propose(MaintenanceCommand::End { work: work.id, reason: why }, text);
        }
        self.propose(MaintenanceCommand::Hold { work: work.id, why }, text)
    }

    /// Monitors the instance that has the permit, and revokes the permit if the instance has not
    /// stopped yet and stopping it is no longer safe. Returns an error with the reason if the
    /// instance makes no progress.
    fn monitor_permit(
        &self,
        work: &MaintenanceTask,
        permit: &DisruptionPermit,
        title: &str,
    ) -> Result<ReconcileAction, Reason> {
        let (health, instance) = (&self.health, &permit.instance);
        let seen = health.fresh_report(instance);
        let serves = seen.is_some_and(|seen| seen.run_state == ServerRunState::Primary)
            || health.may_stream(instance);
        if serves && seen.is_none_or(|seen| !seen.has_completed(work.id)) {
            // Repeat the stop check here, because the state machine learns of a lost stream only
            // when the set of synchronous standbys changes.
            if let StopCheckResult::Waits(why) = self.check_stop(work, instance) {
                let text = format!("{title}: {why}; revoking the permission to stop {instance}");
                return Ok(
                    self.propose(MaintenanceCommand::Revoke { permit: permit.id, why }, text)
                );
            }
        }
        let has_failed = |seen: &InstanceStatusReport| {
            let kinds = [ConditionKind::StartsFail, ConditionKind::CopyFailed];
            kinds.into_iter().any(|kind| seen.condition(kind).is_some())
                || seen.has_completed(work.id) && is_login_blocked(seen)
        };
        // A driver-managed server is reported as starting until it has copied the primary's data.
        let needs_primary = |run| {
            run == ServerRunState::Standby
                || run == ServerRunState::Starting
                    && health.spec.engine == crate::spec::EngineKind::Driver
        };
        let is_slow = self.step_age >= SLOW_RESTART_THRESHOLD;
        match seen {
            None if self.step_age >= TRANSIENT_GRACE => Err(reason!(not_heard, name = instance)),
            Some(seen) if has_failed(seen) => Err(reason!(work_fails, instance)),
            Some(seen) if is_slow && !serves && needs_primary(seen.run_state) => {
                Err(reason!(work_unstreamed, instance))
            }
            Some(seen) if is_slow && seen.run_state != ServerRunState::Rebuilding => {
                Err(reason!(work_slow, instance))
            }
            // The recorded obstacle is gone, so clear it.
            _ if work.waits_for.is_some() => {
                let command = MaintenanceCommand::Hold { work: work.id, why: Reason::NONE };
                Ok(self.propose(command, format!("{title} continues with {instance}")))
            }
            _ => Ok(ReconcileAction::Wait(format!("{title} is waiting for {instance}"))),
        }
    }

    /// Chooses the next instance to undergo the maintenance.
    ///
    /// A primary that lowers a setting goes first, because a standby that restarted before it would
    /// keep the higher value. Standbys that are not streaming anyway come next, unless an operator
    /// has overridden the stop check to get past them. The streaming standbys follow, and then the
    /// primary.
    fn choose_next_instance(&self, work: &'a MaintenanceTask) -> Option<&'a InstanceName> {
        let ServiceHealth { primary, role, .. } = self.health;
        let lowers =
            self.health.fresh_report(primary).is_some_and(|seen| seen.restart_lowers_setting);
        work.remaining_instances().min_by_key(|one| {
            match (*one == primary, self.has_streamed_within(one, TRANSIENT_GRACE)) {
                (false, false) if work.is_stop_check_overridden(role) => 6,
                (false, false) => 1,
                (true, _) if lowers => 0,
                // A delayed standby goes after the other standbys, because after a restart it is
                // not a usable copy until its delay has passed.
                (false, true)
                    if self
                        .health
                        .fresh_report(one)
                        .is_some_and(InstanceStatusReport::is_delayed_standby) =>
                {
                    4
                }
                (false, true) => {
                    2 + u8::from(matches!(self.check_stop(work, one), StopCheckResult::Waits(_)))
                }
                (true, _) => 5,
            }
        })
    }

    /// Proposes the permit for the next instance, or returns an error with the reason why that
    /// instance may not stop yet.
    fn propose_next_permit(
        &self,
        work: &'a MaintenanceTask,
        title: &str,
    ) -> Result<ReconcileAction, Reason> {
        let Some(instance) = self.choose_next_instance(work) else {
            return Ok(ReconcileAction::Fine);
        };
        let cost = match self.check_stop(work, instance) {
            StopCheckResult::Waits(why) => return Err(why),
            StopCheckResult::Safe => String::new(),
            cost => format!("; {}", cost.reason()),
        };
        if instance != self.health.primary {
            let text = format!("{title}: {instance} is next{cost}");
            return Ok(self.propose_permit(instance, PermitPurpose::Work(work.id), text));
        }
        Ok(if self.should_restart_in_place(work)? {
            let text = format!("{title}: restarting the primary {instance} in place{cost}");
            self.propose_permit(instance, PermitPurpose::Work(work.id), text)
        } else {
            let text = format!("{title}: switching over to restart the primary {instance}");
            self.propose_permit(instance, PermitPurpose::Switchover(work.id), text)
        })
    }

    /// Returns true if the primary should restart in place, and false if it should switch over
    /// first. Returns an error if a pause or a change freeze forbids restarting it now.
    fn should_restart_in_place(&self, work: &MaintenanceTask) -> Result<bool, Reason> {
        let ServiceHealth { spec, role, primary, .. } = self.health;
        if role.paused.is_some() {
            return Err(reason!(service_paused));
        }
        self.freeze_reason.clone().map_or(Ok(()), Err)?;
        let has_heir = self.streaming_for_stop_check(primary).iter().any(|one| {
            // A switchover without a specified target only considers standbys within
            // `max_failover_scope`.
            spec.instance(one)
                .is_some_and(|instance| super::is_in_scope(spec, spec.instance(primary), instance))
                && check_promotable(spec, role, one).is_ok()
                && self.health.streaming_per_both_ends(one)[1] == Some(true)
        });
        // A switchover begins with a checkpoint, so it is impossible if the agent cannot log in to
        // the primary.
        let must_stay = self
            .health
            .fresh_report(primary)
            .is_some_and(|seen| seen.restart_lowers_setting || is_login_blocked(seen));
        Ok(work.kind == MaintenanceKind::Restart { in_place: true } || must_stay || !has_heir)
    }

    /// Advances a maintenance operation that began before the cluster's feature level supported
    /// permits.
    ///
    /// All standbys get their turn together, and a lock on the primary makes them restart one at a
    /// time. The stop check must therefore pass for each of them, and it assumes that a standby
    /// that is just restarting will come back.
    fn advance_without_permits(&self, work: &'a MaintenanceTask, title: &str) -> ReconcileAction {
        let ServiceHealth { primary, role, spec, .. } = self.health;
        let waits = |why: String| ReconcileAction::Wait(format!("{title} is waiting{why}"));
        let left = || waits(format!(" for {}", join_names(work.remaining_instances())));
        if !matches!(work.kind, MaintenanceKind::Restart { .. })
            || work.turn == RollingRestartTurn::Primary
        {
            return left();
        }
        let is_restarting = |one: &&InstanceName| {
            let fails = self
                .health
                .fresh_report(one)
                .and_then(|seen| seen.condition(ConditionKind::StartsFail));
            work.turn == RollingRestartTurn::Standbys
                && fails.is_none()
                && self.has_streamed_within(one, SLOW_RESTART_THRESHOLD)
        };
        let (restarting, others): (Vec<_>, Vec<_>) =
            work.remaining_instances().partition(is_restarting);
        let obstacle = |one: &InstanceName| {
            let mut streaming = self.streaming_for_stop_check(one);
            streaming.extend(restarting.iter().map(|name| (*name).clone()));
            let answer = match restarting.is_empty() {
                true => self.health.may_stop_given_standbys(one, &streaming),
                false => self.health.may_stop_per_state_machine(one, &streaming),
            };
            match answer {
                // The restarts themselves change the set of synchronous standbys, so such a change
                // is no obstacle while a standby is restarting.
                StopCheckResult::Waits(why)
                    if why != reason!(set_changes) || restarting.is_empty() =>
                {
                    Some(why)
                }
                _ => None,
            }
        };
        let is_away = |one: &&&InstanceName| **one != primary && !self.health.may_stream(one);
        let away = others.iter().find(is_away).filter(|_| work.remaining_instances().count() > 1);
        let is_primarys_turn = self.choose_next_instance(work) == Some(primary);
        let mut due =
            work.remaining_instances().filter(|one| (*one == primary) == is_primarys_turn);
        let why =
            away.map(|name| reason!(does_not_stream, name)).or_else(|| due.find_map(obstacle));
        let turn = match why.map_or(Ok(is_primarys_turn), Err) {
            Ok(true) => self
                .should_restart_in_place(work)
                .map(|stays| stays.then_some(RollingRestartTurn::Primary)),
            other => other.map(|_| Some(RollingRestartTurn::Standbys)),
        };
        let (turn, text) = match turn {
            Ok(Some(turn)) if turn == work.turn => return left(),
            Err(why) if work.turn == RollingRestartTurn::Undecided => {
                return waits(format!(": {why}"));
            }
            Err(why) => {
                (RollingRestartTurn::Undecided, format!("{why}; restarting no other instance"))
            }
            Ok(Some(RollingRestartTurn::Primary)) => {
                (RollingRestartTurn::Primary, format!("restarting {primary} in place"))
            }
            // The old primary will restart as a standby, so it must be the standbys' turn before
            // the switchover begins.
            Ok(None) if work.turn == RollingRestartTurn::Standbys => {
                let reason = reason!(of_restart, id = work.id, why = work.reason);
                let plan = RoleCommand::PlanSwitchover { to: None, seen: role.epoch, reason };
                let text = format!("{title}: switching over to restart the primary {primary}");
                return ReconcileAction::Do(StateCommand::Role(spec.name.clone(), plan), text);
            }
            Ok(_) => (RollingRestartTurn::Standbys, "restarting the standbys".to_owned()),
        };
        let command = MaintenanceCommand::Advance { work: work.id, done: BTreeSet::new(), turn };
        self.propose(command, format!("{title}: {text}"))
    }

    /// Returns true if the instance reports that it has finished `work` and, except after a reload,
    /// has resumed its role as primary or standby.
    fn is_done(&self, work: &MaintenanceTask, name: &InstanceName) -> bool {
        let Some(seen) = self.health.fresh_report(name).filter(|seen| seen.has_completed(work.id))
        else {
            return false;
        };
        let said = self.health.streaming_per_both_ends(name);
        match (work.kind, name == self.health.primary) {
            (MaintenanceKind::Reload, _) => true,
            (_, true) => {
                seen.run_state == ServerRunState::Primary
                    && seen.serving_epoch == self.health.role.epoch
            }
            // The restart closed the agent's last sessions and it cannot log in again. The same
            // would happen on the next instance, so do not proceed.
            (_, false) if is_login_blocked(seen) && work.remaining_instances().count() > 1 => false,
            (_, false) => seen.is_delayed_standby() || said[0].or(said[1]) == Some(true),
        }
    }

    /// Proposes a permit for the next standby whose stream can take its new name, which the
    /// replication stream identity rule (D18) requires. Returns `None` if no standby is ready.
    ///
    /// PostgreSQL reconnects only after it has replayed the WAL that it has received, so a standby
    /// with a replay backlog keeps its old name for now.
    fn start_stream_rename(
        &mut self,
        due: impl Iterator<Item = &'a InstanceName>,
    ) -> Option<ReconcileAction> {
        let now = self.health.view.now;
        let is_drilled = self.health.view.state.drills().values().any(|row| row.is_active());
        if self.step_age < TRANSIENT_GRACE || is_drilled || self.health.role.paused.is_some() {
            return None;
        }
        for instance in due.filter(|one| *one != self.health.primary) {
            let seen = self.health.fresh_report(instance).filter(|seen| !seen.is_delayed_standby());
            let at = seen.and_then(|seen| Some((seen.position?.end, seen.replay_lag_bytes)));
            let keeps_up = at.is_none_or(|(end, backlog)| {
                let (mark, since) =
                    *self.memory.received_lsn_samples.entry(instance.clone()).or_insert((end, now));
                let (has_replayed, age) =
                    (end.0.saturating_sub(backlog) >= mark.0, now.since(since));
                if has_replayed {
                    self.memory.received_lsn_samples.insert(instance.clone(), (end, now));
                }
                has_replayed && age <= MAX_REPLAY_DELAY
            });
            let streaming = self.streaming_for_stop_check(instance);
            let answer = self.health.may_stop_given_standbys(instance, &streaming);
            if (keeps_up || !streaming.contains(instance))
                && !matches!(answer, StopCheckResult::Waits(_))
            {
                let text = format!(
                    "reconnecting {instance} so that it streams under a new application_name"
                );
                return Some(self.propose_permit(instance, PermitPurpose::Rename, text));
            }
        }
        None
    }

    /// Ends the permit for a stream rename once the standby streams again, or has not streamed for
    /// `SLOW_RESTART_THRESHOLD`. It first waits for `AGENT_REPORT_DELAY`, because earlier reports
    /// still show the old stream.
    fn finish_stream_rename(&self, permit: &DisruptionPermit) -> ReconcileAction {
        let instance = &permit.instance;
        let streams = self.health.streaming_per_both_ends(instance) == [Some(true); 2];
        if self.step_age < AGENT_REPORT_DELAY
            || !streams && self.has_streamed_within(instance, SLOW_RESTART_THRESHOLD)
        {
            return ReconcileAction::Wait(format!(
                "waiting for {instance} to stream under its new application_name"
            ));
        }
        let command = MaintenanceCommand::Revoke { permit: permit.id, why: Reason::NONE };
        self.propose(command, format!("{instance} has its new application_name"))
    }
}

fn join_names<'n>(names: impl IntoIterator<Item = &'n InstanceName>) -> String {
    names.into_iter().map(InstanceName::as_str).collect::<Vec<_>>().join(", ")
}
