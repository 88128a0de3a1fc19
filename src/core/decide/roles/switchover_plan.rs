//! Prepares an announced switchover, and decides when to stop the primary or to abort.
//!
//! To keep the write outage short, the slow steps happen while the primary still serves clients.
//! The primary runs a checkpoint, the standbys catch up and copy its logical slots, and the routes
//! to the primary are closed if the policy waits for routers. Only then does Regent start to fence
//! the primary. This is the switchover preparation rule (D10).

use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::decide::health::ServiceHealth;
use crate::decide::logical_slots::check_slots;
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::role::logical_slots::{SWITCHOVER_SLOT_WAIT, SlotReadiness};
use crate::role::observe::InstanceStatusReport;
use crate::role::{FencerGuarantee, RoleChangePhase};
use crate::spec::EngineKind;
use crate::state::role::announcement;
use crate::state::role::grant_checks::check_promotable;
use crate::state::role::row::RoleOperation;
use crate::time::Micros;

/// A switchover is aborted if its preparation takes longer than this, so that an operator can
/// investigate. The limit is generous because the primary keeps serving, a checkpoint may write all
/// buffers to a slow disk, and a standby may have much WAL to receive.
const PREPARATION_TIMEOUT: Micros = Micros::from_ms(300_000);
/// How long a switchover waits for a primary that cannot yet accept clients, before it skips the
/// preparatory checkpoint.
const SKIP_CHECKPOINT_AFTER: Micros = Micros::from_ms(1_000);
/// How many milliseconds the routes may stay closed beyond the policy's wait for routers. After
/// that, the switchover is aborted and the routes are reopened.
const DRAIN_GRACE_MS: u64 = 2_000;
/// How long a switchover waits for copies of logical slots while the primary's host is shutting down,
/// which leaves 40 s for the whole switchover.
const SLOT_WAIT_IN_HOST_SHUTDOWN: Micros = Micros::from_ms(10_000);

impl ReconcilePass<'_> {
    /// Returns the id and operation record of the switchover that is being prepared, if any.
    fn announced_switchover(&self) -> Option<(Revision, RoleOperation)> {
        let (id, row) = announcement::announced_switchover(self.view.state, self.name, self.role)?;
        Some((id, row.clone()))
    }

    /// Aborts the announced switchover if it has timed out or can no longer succeed, whatever the
    /// health of the primary. Returns `None` if there is nothing to abort.
    pub(super) fn abort_infeasible_switchover(&mut self) -> Option<ReconcileAction> {
        let Some((id, _)) = self.announced_switchover() else {
            self.memory.switchover_since = None;
            self.memory.catch_up_targets.clear();
            self.memory.standby_missing_since = None;
            return None;
        };
        let since = match self.memory.switchover_since {
            Some((of, since)) if of == id => since,
            _ => {
                self.memory.switchover_since = Some((id, self.view.now));
                self.view.now
            }
        };
        let (id, row) = self.announced_switchover()?;
        let waited = self.view.now.since(since);
        let drained = self.drain_duration(id, &row);
        let longest = Micros::from_ms(self.spec.policy.await_routers.within_ms + DRAIN_GRACE_MS);
        let reason = if row.from != self.role.holder {
            reason!(primary_changed)
        } else if row.phase == RoleChangePhase::Prepare && self.is_primary_disk_full() {
            reason!(disk_full_for_checkpoint)
        } else if row.phase == RoleChangePhase::Prepare && self.cannot_prove_stop() {
            reason!(switchover_unprovable)
        } else if drained.is_some_and(|drained| drained >= longest) {
            // New clients cannot connect while the routes are closed, so this phase has its own,
            // shorter timeout.
            reason!(cannot_fence_in_order)
        } else if row.phase == RoleChangePhase::Prepare && waited >= PREPARATION_TIMEOUT {
            let within = waited.as_ms() / 1_000;
            reason!(preparation_late, seconds = within)
        } else {
            let to = row.kind.requested_candidate()?;
            check_promotable(self.spec, self.role, to).err()?
        };
        let text = format!("{reason}; aborting the switchover");
        let command =
            StateCommand::Role(self.name.clone(), RoleCommand::CloseFence { fence: id, reason });
        Some(ReconcileAction::Do(command, text))
    }

    /// Returns true if a switchover could not prove that the primary has stopped, so that its
    /// successor would have to wait for an approval.
    ///
    /// Only PostgreSQL can prove a clean shutdown without running in the fencer's PID namespace.
    /// Other engines need a fencer that is guaranteed to kill the server. A fencer that is merely
    /// slow still qualifies, because the kernel enforces its deadline.
    pub(super) fn cannot_prove_stop(&self) -> bool {
        let Some(holder) = &self.role.holder else { return false };
        let fact = self.view.facts.latest_report(self.name, holder);
        self.engine() != EngineKind::Postgres
            && self
                .role
                .instances
                .get(holder)
                .is_some_and(|row| row.fencer == FencerGuarantee::Weak)
            && fact.is_some_and(|fact| fact.observation.fencer.has_kernel_deadline != Some(true))
    }

    /// Returns true if the switchover should skip its checkpoint, because the primary has too few
    /// synchronous standbys to accept clients.
    ///
    /// An agent runs the checkpoint only while its primary serves clients, so the switchover would
    /// otherwise wait forever. No commit can complete on such a primary, so a slower shutdown costs
    /// no writes. See the switchover preparation rule (D10).
    fn should_skip_checkpoint(&self) -> bool {
        let waited = self.memory.switchover_since.map(|(_, since)| self.view.now.since(since));
        waited >= Some(SKIP_CHECKPOINT_AFTER)
            && ServiceHealth::of(self.view, self.name)
                .is_ok_and(|health| health.is_awaiting_sync_standbys())
    }

    /// Describes the logical slots that the announced switchover should wait for. Returns `None` if
    /// the time is up, or if the requested target has every slot that it can get. Without a target,
    /// one possible successor with these slots is enough.
    fn awaited_slots(&self, primary: &InstanceStatusReport, row: &RoleOperation) -> Option<Reason> {
        let limit = match primary.condition(ConditionKind::HostStops) {
            Some(_) => SLOT_WAIT_IN_HOST_SHUTDOWN,
            None => SWITCHOVER_SLOT_WAIT,
        };
        self.memory.switchover_since.filter(|(_, since)| self.view.now.since(*since) < limit)?;
        // A new leader's timer starts at zero, but the agent stops its checkpoints after the limit.
        let (.., announced_at) = row.history.first()?;
        if self.view.wall.0.saturating_sub(announced_at.0) >= limit.as_ms() {
            return None;
        }
        let target = row.kind.requested_candidate();
        let successors = self.spec.instances.iter().filter(|one| match target {
            Some(target) => one.name == *target,
            None => self.could_take_over(one) && primary.is_streaming_to(&one.name),
        });
        let awaited = successors.map(|one| {
            check_slots(self.view, self.name, &one.name, None)?
                .describe(SlotReadiness::lacks_expected_copy)
        });
        awaited.collect::<Option<Vec<_>>>()?.into_iter().next()
    }

    /// Returns the next action of the announced switchover: wait for the checkpoint and the
    /// standbys, close the routes, and finally start to fence the primary. Returns `None` if no
    /// switchover is announced or the primary has not reported.
    pub(super) fn prepare_switchover(&mut self) -> Option<ReconcileAction> {
        let (id, row) = self.announced_switchover()?;
        let holder = self.role.holder.as_ref()?;
        let fact = self.view.facts.latest_report(self.name, holder)?;
        let has_checkpointed = fact.observation.checkpointed_switchover == Some(id);
        if row.phase == RoleChangePhase::Prepare
            && !has_checkpointed
            && !self.should_skip_checkpoint()
        {
            let text = "a switchover is announced; waiting for the primary's checkpoint";
            return Some(ReconcileAction::Wait(text.to_owned()));
        }
        let far = match (row.phase, row.kind.requested_candidate()) {
            (RoleChangePhase::Prepare, Some(to)) if !is_rule_disabled(Mutant::CatchUpFirst) => {
                self.standbys_to_catch_up(&to.clone())
            }
            _ => Vec::new(),
        };
        let target = row.kind.requested_candidate();
        let lacks_stream = row.phase == RoleChangePhase::Prepare
            && !self.has_streaming_successor(&fact.observation, target);
        let lacks_stream = lacks_stream.then(|| match target {
            Some(instance) => reason!(heir_without_stream, instance),
            None => reason!(no_heir_streams),
        });
        if let Some(reason) = self.catch_up_abort_reason(&far, lacks_stream.as_ref()) {
            let text = format!("{reason}; aborting the switchover");
            let command = StateCommand::Role(
                self.name.clone(),
                RoleCommand::CloseFence { fence: id, reason },
            );
            return Some(ReconcileAction::Do(command, text));
        }
        if !far.is_empty() {
            let names: Vec<_> = far.iter().map(InstanceName::as_str).collect();
            let text =
                format!("a switchover is announced; waiting for {} to catch up", names.join(", "));
            return Some(ReconcileAction::Wait(text));
        }
        if let Some(why) = lacks_stream {
            return Some(ReconcileAction::Wait(format!("a switchover is announced; {why}")));
        }
        // A primary without a checkpoint serves no clients, so this wait would prolong an outage.
        if row.phase == RoleChangePhase::Prepare
            && has_checkpointed
            && let Some(why) = self.awaited_slots(&fact.observation, &row)
        {
            return Some(ReconcileAction::Wait(format!("a switchover is waiting, because {why}")));
        }
        // If the routes to the primary are not open, there is nothing to close and no router to
        // wait for.
        let awaits = self.spec.policy.await_routers.percent > 0
            && self.role.routes_open
            && !is_rule_disabled(Mutant::RoutesFirst);
        let ready = match has_checkpointed || row.phase != RoleChangePhase::Prepare {
            true => "the primary has finished its checkpoint",
            false => "the primary is not open for clients, and needs no checkpoint",
        };
        if row.phase == RoleChangePhase::Prepare && awaits {
            let (service, operation) = (self.name.clone(), id);
            let text = format!("{ready}; closing the routes to the primary");
            return Some(ReconcileAction::Do(
                StateCommand::Role(service, RoleCommand::CloseRoutes { operation }),
                text,
            ));
        }
        if row.phase == RoleChangePhase::Drain
            && let Some(waits) = self.pending_route_removal(id, &row)
        {
            return Some(ReconcileAction::Wait(waits));
        }
        let command = StateCommand::Role(
            self.name.clone(),
            RoleCommand::OpenFence {
                kind: row.kind.clone(),
                seen: self.role.epoch,
                reason: row.reason.clone(),
            },
        );
        Some(ReconcileAction::Do(command, format!("{ready}; shutting the primary down")))
    }
}
