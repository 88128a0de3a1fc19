//! A simulated agent's loop in a cutover: `src/agent/cutover/mod.rs`, by the same rules.
//!
//! All of it is in memory, and must end with the agent (R3).

use clap::ValueEnum;
use regent_core::agent::Halt;
use regent_core::cutover::{CutoverOrder, CutoverReport, Goal, Said, Stage, Way};
use regent_core::id::Revision;
use regent_core::role::observe::Run;

use crate::databases::Profile;
use crate::databases::streams::Ask;
use crate::databases::world::World;

/// The name of its ask. The answer to another ask does not make it be sent again.
pub const ASK: &str = "cutover";

/// A rule of the agent that a run can leave out, to show that the judge notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Rule {
    /// R1: the copy of an upgrade is completed after the primary has stopped in order.
    CopyAfterStop,
    /// R2: an older order is refused.
    OrdersRise,
    /// R4: an instance reports `Seal` only with a complete copy.
    SealCompletes,
}

/// What one start of an agent knows of cutovers.
#[derive(Debug, Default)]
pub struct Part {
    pub(super) order: Option<CutoverOrder>,
    /// The halt that is in force.
    pub(super) halted: Halt,
    /// The logical upgrade whose copy needs the primary no more.
    pub(super) drained: Revision,
    /// What the worker said last.
    pub(super) report: Option<(Revision, Stage, Said)>,
    /// The order that the worker has begun on; `None`: no node has spoken.
    pub(super) task: Option<Option<(Revision, Stage, bool)>>,
    /// The server of the staged copy runs, so other agents can copy it.
    pub(super) serves_copy: bool,
}

impl World {
    pub(super) fn omits(&self, rule: Rule) -> bool {
        self.options.omitted == Some(rule)
    }

    /// Takes the order of an instruction, unless the agent knows a newer one (R2).
    pub fn take_cutover(&mut self, i: usize, told: Option<&CutoverOrder>) {
        let is_late = match (told, &self.agent(i).cutover.order) {
            (Some(new), Some(old)) => new.is_before(old),
            // The row goes only with its service.
            (None, Some(_)) => true,
            (_, None) => false,
        };
        self.check.stats.cutovers.late_orders += u64::from(is_late);
        if !is_late || self.omits(Rule::OrdersRise) {
            self.agent(i).cutover.order = told.cloned();
        }
    }

    /// Puts the halt in force for the next step.
    pub fn halt(&mut self, i: usize) {
        // In the other profiles an agent acts on its notebook before its first instruction. Their rules must
        // hold without this halt.
        if self.options.profile != Profile::Cutovers {
            return;
        }
        let agent = self.agent(i);
        let halt = match &agent.cutover.order {
            _ if agent.instruction.is_none() => Halt::Unknown,
            Some(order) if order.halts => {
                let is_logical = matches!(order.goal, Goal::Upgrade { way: Way::Logical, .. });
                let drains =
                    is_logical && order.stage == Stage::Stop && agent.cutover.drained != order.id;
                if drains { Halt::Clients } else { Halt::Server }
            }
            _ => Halt::No,
        };
        if std::mem::replace(&mut agent.told.halt, halt) != halt && halt == Halt::Server {
            agent.not_before = 0;
            self.interrupt(i);
        }
    }

    /// Tells the worker what is so now, and the nodes what the worker has said.
    pub fn look_after_cutover(&mut self, i: usize) {
        let agent = self.agent(i);
        let Some(order) = agent.cutover.order.clone() else { return };
        let (run, is_idle) = (agent.local.run(), agent.busy.is_none());
        agent.cutover.halted = match agent.told.halt {
            Halt::Clients if is_idle && run == Run::Primary && agent.local.shut => Halt::Clients,
            Halt::Server if is_idle && run == Run::Down => Halt::Server,
            _ => Halt::No,
        };
        self.direct_worker(i, &order);
        let agent = self.agent(i);
        let Some((id, stage, said)) = agent.cutover.report.clone() else { return };
        let is_due = order.is_due && stage == order.stage;
        let has_failed =
            matches!(said, Said::Failed(_)) && !order.is_over && order.stage < Stage::Swap;
        if id == order.id && (is_due || has_failed) {
            let report = CutoverReport { id, stage, nonce: agent.nonce, said };
            self.ask_once(i, ASK, Ask::Cutover(Box::new(report)));
        }
    }
}
