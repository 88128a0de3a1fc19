//! Halts, which go before the directive: for a cutover (protocol.md R2), for a drill (V4), and for a
//! shutdown of the host.
//!
//! A halt is kept in memory only. That is enough, because a new start of the agent aborts the cutover, and
//! starts no server before a node has told it the cutover's state (R3).

use super::{AgentMachine, AgentNotice, RequestTopic};
use crate::agent::host_shutdown::{self, ShutdownAction};
use crate::agent::messages::{AgentLogRequest, Instruction};
use crate::agent::{AgentStep, HaltLevel};
use crate::cutover::{
    CutoverGoal, CutoverOrder, CutoverPhase, CutoverPhaseStatus, CutoverReport, UpgradeMethod,
};
use crate::id::Revision;
use crate::lease::holder::EpochStatus;
use crate::mutant::{Mutant, leaves_out};
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::spec::{Policy, ReplicationMode, TooFewSync};

#[derive(Debug, Default)]
pub(super) struct AgentCutoverState {
    order: Option<CutoverOrder>,
    /// The logical upgrade whose copy needs the primary no more.
    drained: Revision,
    /// The worker's newest report.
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
    /// The order of the newest cutover.
    pub fn cutover(&self) -> Option<&CutoverOrder> {
        self.cutover.order.as_ref()
    }

    /// The halt that the instance has reached.
    pub fn completed_halt(&self) -> HaltLevel {
        match (self.view.cutover_halt, self.local.run_state()) {
            _ if !self.work.is_idle() => HaltLevel::No,
            (HaltLevel::Clients, ServerRunState::Primary) if self.local.are_clients_locked_out => {
                HaltLevel::Clients
            }
            (HaltLevel::Server, ServerRunState::Down) => HaltLevel::Server,
            _ => HaltLevel::No,
        }
    }

    /// Takes the cutover's order from an instruction that is not in force yet, unless it is older than the
    /// known one (R2).
    pub(super) fn update_cutover_order(&mut self, instruction: &Instruction) {
        let known = self.instruction().map(|known| known.read_at);
        let is_late = match (&instruction.cutover, &self.cutover.order) {
            _ if known.is_none_or(|(life, _)| life != instruction.read_at.0) => false,
            (Some(new), Some(old)) => new.is_before(old),
            (None, Some(_)) => known.is_some_and(|(_, revision)| instruction.read_at.1 <= revision),
            (_, None) => false,
        };
        if is_late {
            self.log(AgentNotice::StaleCutoverOrder);
        }
        if !is_late || leaves_out(Mutant::OrdersRise) {
            self.cutover.order.clone_from(&instruction.cutover);
        }
    }

    /// Puts the halt in force for the next step.
    pub(super) fn update_halt(&mut self) {
        let halt = match self.cutover() {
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

    /// Passes the worker's report on to the nodes.
    pub(super) fn report_cutover(&mut self) {
        let Some((order, (id, stage, said))) = self.cutover().zip(self.cutover.report.as_ref())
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
            self.send_request(RequestTopic::Cutover, AgentLogRequest::Cutover(Box::new(report)));
        }
    }

    pub(super) fn on_host_shutdown(&mut self) {
        let why = "the host is shutting down; the agent stops its server as soon as no switchover \
            or failover needs it";
        self.set_condition(ConditionKind::HostStops, Some(why.to_owned()));
    }

    /// The next part of the way out; `None`: the host does not shut down.
    pub(super) fn host_shutdown_action(&self) -> Option<ShutdownAction> {
        let since = self.local.conditions.since(ConditionKind::HostStops)?;
        let instruction = self.instruction().filter(|_| self.outbox.is_attached);
        // An aborted rewind costs a clone.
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

    /// Whether the primary has stopped for the shutdown of its host. This start of the agent starts no server
    /// any more.
    pub(super) fn is_down_for_host_shutdown(&self) -> bool {
        self.local.conditions.since(ConditionKind::HostStops).is_some()
            && self.local.run_state() == ServerRunState::Down
    }

    /// Whether an agent that leaves must let its lease lapse, and not close it. Only a lapse proves the end
    /// of a primary whose commits may wait for no standby, because a receipt does not outlast a reboot.
    pub fn must_let_lease_expire(&self) -> bool {
        let may_be_alone = |it: &Policy| {
            it.mode == ReplicationMode::Lease || it.on_too_few_sync == TooFewSync::Degrade
        };
        self.is_assigned_primary() && self.policy().is_none_or(may_be_alone)
    }
}
