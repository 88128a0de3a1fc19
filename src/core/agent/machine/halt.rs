//! Stops the instance regardless of its desired role. Such a *halt* is needed for a cutover (a
//! restore or a major upgrade), for a drill, and for a shutdown of the host. See the halt
//! precedence rule (R2) and the lossless drill rule (V4).
//!
//! A halt is kept only in memory. That is enough, because restarting the agent aborts the cutover,
//! and a new agent starts no server until a coordinator has told it the cutover's state. See the
//! cutover abort rule (R3).

use super::{AgentMachine, AgentNotice, AgentRequestKind};
use crate::agent::host_shutdown::{self, ShutdownAction};
use crate::agent::messages::{AgentLogRequest, Instruction};
use crate::agent::{AgentStep, HaltLevel};
use crate::cutover::{
    CutoverGoal, CutoverOrder, CutoverPhase, CutoverPhaseStatus, CutoverReport, UpgradeMethod,
};
use crate::id::Revision;
use crate::lease::holder::EpochStatus;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::spec::{OnTooFewSyncStandbys, Policy, ReplicationMode};

/// The agent's view of the current restore or upgrade: the coordinators' command, and the local
/// worker's progress.
#[derive(Debug, Default)]
pub(super) struct AgentCutoverState {
    order: Option<CutoverOrder>,
    /// ID of the logical upgrade whose staged copy has caught up, and no longer needs the primary
    /// to run.
    drained: Revision,
    /// The worker's newest result: the ID of the restore or upgrade, its phase, and the outcome of
    /// that phase.
    report: Option<(Revision, CutoverPhase, CutoverPhaseStatus)>,
}

impl AgentCutoverState {
    pub fn record_progress(
        &mut self,
        drained: Revision,
        report: Option<(Revision, CutoverPhase, CutoverPhaseStatus)>,
    ) {
        (self.drained, self.report) = (drained, report);
    }
}

impl AgentMachine {
    /// Returns the coordinators' command for the newest restore or upgrade, if there is one.
    pub fn cutover_order(&self) -> Option<&CutoverOrder> {
        self.cutover.order.as_ref()
    }

    /// Returns how far the instance has actually stopped for the requested halt. Returns
    /// `HaltLevel::No` until the halt is complete and no step is running.
    pub fn completed_halt_level(&self) -> HaltLevel {
        match (self.view.cutover_halt, self.local.run_state()) {
            _ if !self.work.is_idle() => HaltLevel::No,
            (HaltLevel::Clients, ServerRunState::Primary) if self.local.are_clients_locked_out => {
                HaltLevel::Clients
            }
            (HaltLevel::Server, ServerRunState::Down) => HaltLevel::Server,
            _ => HaltLevel::No,
        }
    }

    /// Adopts the restore or upgrade command from a new instruction, unless it is older than the
    /// command already known. See the halt precedence rule (R2). This must be called before the new
    /// instruction replaces the current one.
    pub(super) fn update_cutover_order(&mut self, instruction: &Instruction) {
        let known = self.instruction().map(|known| known.read_at);
        let is_late = match (&instruction.cutover, &self.cutover.order) {
            _ if known.is_none_or(|(life, _)| life != instruction.read_at.0) => false,
            (Some(new), Some(old)) => new.is_older_than(old),
            (None, Some(_)) => known.is_some_and(|(_, revision)| instruction.read_at.1 <= revision),
            (_, None) => false,
        };
        if is_late {
            self.log(AgentNotice::StaleCutoverOrder);
        }
        if !is_late || is_rule_disabled(Mutant::OrdersRise) {
            self.cutover.order.clone_from(&instruction.cutover);
        }
    }

    /// Decides how far the instance must be halted, for use in choosing the next step. A new
    /// request to stop the server also interrupts the running step.
    pub(super) fn update_halt(&mut self) {
        let halt = match self.cutover_order() {
            _ if self.host_shutdown_action() == Some(ShutdownAction::StopPrimary) => {
                HaltLevel::Server
            }
            _ if self.instruction.is_none() && self.hold_record().is_none() => HaltLevel::Unknown,
            _ if self.instruction().is_some_and(|instruction| instruction.is_kept_down) => {
                HaltLevel::Server
            }
            Some(order) if order.halts => {
                let drains =
                    matches!(order.goal, CutoverGoal::Upgrade { way: UpgradeMethod::Logical, .. })
                        && order.stage == CutoverPhase::Stop
                        && self.cutover.drained != order.id;
                if drains { HaltLevel::Clients } else { HaltLevel::Server }
            }
            _ => HaltLevel::No,
        };
        if std::mem::replace(&mut self.view.cutover_halt, halt) != halt && halt == HaltLevel::Server
        {
            self.work.next_step_at = None;
            self.interrupt_step();
        }
    }

    /// Forwards the result from the worker for restores and upgrades to the coordinators.
    pub(super) fn report_cutover(&mut self) {
        let Some((order, (id, stage, said))) =
            self.cutover_order().zip(self.cutover.report.as_ref())
        else {
            return;
        };
        let is_due = order.is_due && *stage == order.stage;
        let has_failed = matches!(said, CutoverPhaseStatus::Failed(_))
            && !order.is_over
            && order.stage < CutoverPhase::Swap;
        if *id == order.id && (is_due || has_failed) {
            let report = CutoverReport {
                id: *id,
                stage: *stage,
                nonce: self.setup.nonce,
                said: said.clone(),
            };
            self.send_request(
                AgentRequestKind::Cutover,
                AgentLogRequest::Cutover(Box::new(report)),
            );
        }
    }

    pub(super) fn on_host_shutdown(&mut self) {
        let why = "the host is shutting down; the agent stops its server as soon as no switchover \
            or failover needs it";
        self.set_condition(ConditionKind::HostStops, Some(why.to_owned()));
    }

    /// Returns what the agent should do next for a shutdown of its host, or `None` if the host is
    /// not shutting down.
    pub(super) fn host_shutdown_action(&self) -> Option<ShutdownAction> {
        let since = self.local.conditions.active_since(ConditionKind::HostStops)?;
        let instruction = self.instruction().filter(|_| self.outbox.is_attached);
        // Wait for any running step except a clone. An aborted rewind, for example, would make a
        // new clone necessary.
        let is_busy =
            self.running_step().is_some_and(|(_, step)| !matches!(step, AgentStep::Clone(_)));
        Some(host_shutdown::next_shutdown_action(host_shutdown::ShutdownFacts {
            order: self.order(),
            run: self.local.run_state(),
            is_switchover_announced: instruction
                .is_some_and(|instruction| instruction.switchover_to_prepare.is_some()),
            is_needed: is_busy || instruction.is_some_and(|instruction| !instruction.promoted),
            may_outlive_lease: self.session().is_some_and(|it| {
                (it.committed_pause.is_some() || it.is_hold_committed)
                    && it.standing == EpochStatus::Held
            }),
            waited: self.now().since(since),
        }))
    }

    /// Returns true if the server is down and its host is shutting down. This agent process will
    /// not start the server again.
    pub(super) fn is_down_for_host_shutdown(&self) -> bool {
        self.local.conditions.active_since(ConditionKind::HostStops).is_some()
            && self.local.run_state() == ServerRunState::Down
    }

    /// Returns true if an exiting agent must let its lease expire instead of releasing it. For a
    /// primary whose commits may wait for no standby, only the expiry proves that it has stopped,
    /// because a fence acknowledgement does not survive a reboot.
    pub fn must_let_lease_expire(&self) -> bool {
        let may_be_alone = |it: &Policy| {
            it.mode == ReplicationMode::Lease || it.on_too_few_sync == OnTooFewSyncStandbys::Degrade
        };
        self.is_assigned_primary() && self.policy().is_none_or(may_be_alone)
    }
}
