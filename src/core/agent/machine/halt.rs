//! Halts, which go before the directive: for a cutover (protocol.md R2), for a drill (V4), and for a
//! shutdown of the host.
//!
//! A halt is kept in memory only. That is enough, because a new start of the agent aborts the cutover, and
//! starts no server before a node has told it the cutover's state (R3).

use super::{Machine, Notice, Topic};
use crate::agent::leave::{self, Leave};
use crate::agent::messages::{Ask, Instruction};
use crate::agent::{Halt, Step};
use crate::cutover::{CutoverOrder, CutoverReport, Goal, Said, Stage, Way};
use crate::id::Revision;
use crate::lease::holder::Standing;
use crate::mutant::{Mutant, leaves_out};
use crate::role::condition::ConditionKind;
use crate::role::observe::Run;
use crate::spec::{Mode, Policy, TooFewSync};

#[derive(Debug, Default)]
pub(super) struct Cutover {
    order: Option<CutoverOrder>,
    /// The logical upgrade whose copy needs the primary no more.
    drained: Revision,
    /// The worker's newest report.
    report: Option<(Revision, Stage, Said)>,
}

impl Cutover {
    pub fn worked(&mut self, drained: Revision, report: Option<(Revision, Stage, Said)>) {
        (self.drained, self.report) = (drained, report);
    }
}

impl Machine {
    /// The order of the newest cutover.
    pub fn cutover(&self) -> Option<&CutoverOrder> {
        self.cutover.order.as_ref()
    }

    /// The halt that the instance has reached.
    pub fn halted(&self) -> Halt {
        match (self.view.halt, self.local.run()) {
            _ if !self.work.is_idle() => Halt::No,
            (Halt::Clients, Run::Primary) if self.local.shut => Halt::Clients,
            (Halt::Server, Run::Down) => Halt::Server,
            _ => Halt::No,
        }
    }

    /// Takes the cutover's order from an instruction that is not in force yet, unless it is older than the
    /// known one (R2).
    pub(super) fn take_cutover(&mut self, told: &Instruction) {
        let known = self.instruction().map(|known| known.at);
        let is_late = match (&told.cutover, &self.cutover.order) {
            _ if known.is_none_or(|(life, _)| life != told.at.0) => false,
            (Some(new), Some(old)) => new.is_before(old),
            (None, Some(_)) => known.is_some_and(|(_, revision)| told.at.1 <= revision),
            (_, None) => false,
        };
        if is_late {
            self.log(Notice::StaleCutoverOrder);
        }
        if !is_late || leaves_out(Mutant::OrdersRise) {
            self.cutover.order.clone_from(&told.cutover);
        }
    }

    /// Puts the halt in force for the next step.
    pub(super) fn halt(&mut self) {
        let halt = match self.cutover() {
            _ if self.leave() == Some(Leave::StopPrimary) => Halt::Server,
            _ if self.instruction.is_none() && self.hold_record().is_none() => Halt::Unknown,
            _ if self.instruction().is_some_and(|told| told.is_kept_down) => Halt::Server,
            Some(order) if order.halts => {
                let drains = matches!(order.goal, Goal::Upgrade { way: Way::Logical, .. })
                    && order.stage == Stage::Stop
                    && self.cutover.drained != order.id;
                if drains { Halt::Clients } else { Halt::Server }
            }
            _ => Halt::No,
        };
        if std::mem::replace(&mut self.view.halt, halt) != halt && halt == Halt::Server {
            self.work.not_before = None;
            self.interrupt();
        }
    }

    /// Passes the worker's report on to the nodes.
    pub(super) fn report_cutover(&mut self) {
        let Some((order, (id, stage, said))) = self.cutover().zip(self.cutover.report.as_ref())
        else {
            return;
        };
        let is_due = order.is_due && *stage == order.stage;
        let has_failed =
            matches!(said, Said::Failed(_)) && !order.is_over && order.stage < Stage::Swap;
        if *id == order.id && (is_due || has_failed) {
            let report = CutoverReport {
                id: *id,
                stage: *stage,
                nonce: self.setup.nonce,
                said: said.clone(),
            };
            self.ask(Topic::Cutover, Ask::Cutover(Box::new(report)));
        }
    }

    pub(super) fn host_stops(&mut self) {
        let why = "the host is shutting down; the agent stops its server as soon as no switchover \
            or failover needs it";
        self.set_condition(ConditionKind::HostStops, Some(why.to_owned()));
    }

    /// The next part of the way out; `None`: the host does not shut down.
    pub(super) fn leave(&self) -> Option<Leave> {
        let since = self.local.conditions.since(ConditionKind::HostStops)?;
        let told = self.instruction().filter(|_| self.outbox.is_attached);
        // An aborted rewind costs a clone.
        let is_busy = self.step().is_some_and(|(_, step)| !matches!(step, Step::Clone(_)));
        Some(leave::next(leave::Facts {
            order: self.order(),
            run: self.local.run(),
            is_announced: told.is_some_and(|told| told.prepare.is_some()),
            is_needed: is_busy || told.is_some_and(|told| !told.promoted),
            is_unbounded_in_log: self.session().is_some_and(|it| {
                (it.committed_pause.is_some() || it.is_hold_committed)
                    && it.standing == Standing::Held
            }),
            waited: self.now().since(since),
        }))
    }

    /// Whether the primary has stopped for the shutdown of its host. This start of the agent starts no server
    /// any more.
    pub(super) fn has_stopped_for_good(&self) -> bool {
        self.local.conditions.since(ConditionKind::HostStops).is_some()
            && self.local.run() == Run::Down
    }

    /// Whether an agent that leaves must let its lease lapse, and not close it. Only a lapse proves the end
    /// of a primary whose commits may wait for no standby, because a receipt does not outlast a reboot.
    pub fn must_let_lease_lapse(&self) -> bool {
        let may_be_alone =
            |it: &Policy| it.mode == Mode::Lease || it.on_too_few_sync == TooFewSync::Degrade;
        self.leads() && self.policy().is_none_or(may_be_alone)
    }
}
