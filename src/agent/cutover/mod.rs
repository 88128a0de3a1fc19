//! The agent's loop in a cutover (protocol.md R): it takes the order, halts the instance, and passes the
//! worker's reports on. [`work`] does the stages beside the loop.
//!
//! A halt is kept in memory only. That is enough, because a new start of the agent gives the cutover up, and
//! starts no server before a node has told it the cutover's state (R3).

pub(crate) mod work;

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::agent::Halt;
use regent_core::cutover::{CutoverOrder, CutoverReport, Goal, Said, Stage, Way};
use regent_core::id::Revision;
use regent_core::role::observe::Run;
use regent_engine::{Settings, Source};
use regent_rpc::convert::agent::{Ask, Instruction};
use tokio::sync::watch;

use crate::run::Agent;

/// The name of its ask. The answer to another ask does not make it be sent again.
pub(crate) const ASK: &str = "cutover";

/// What the worker needs to know.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Situation {
    /// A node has spoken.
    pub is_told: bool,
    pub order: Option<CutoverOrder>,
    /// The builder's copy, and the delayed standby.
    pub builder: Option<Source>,
    pub delayed: Option<Source>,
    /// The halt that is in force.
    pub halted: Halt,
    /// What the instance's server is, if it serves or streams.
    pub serves_as: Option<Run>,
}

/// What the worker has to say.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub report: Option<(Revision, Stage, Said)>,
    /// The logical upgrade whose copy needs the primary no more.
    pub drained: Revision,
    /// The data directory is another one than the agent has started with.
    pub has_swapped: bool,
}

/// The loop's side.
pub(crate) struct Cutovers {
    pub engine: Arc<dyn Settings>,
    pub situation: watch::Sender<Situation>,
    pub outcome: Arc<Mutex<Outcome>>,
    pub order: Option<CutoverOrder>,
}

impl Agent {
    /// Takes what an instruction says of a cutover, unless that is older than what the agent knows (R2).
    /// Call it before the instruction becomes the agent's present one.
    pub(crate) fn take_cutover(&mut self, told: &Instruction) {
        let known = self.cluster.instruction.as_ref().map(|known| known.at);
        let is_late = match (&told.cutover, &self.cutovers.order) {
            _ if known.is_none_or(|(life, _)| life != told.at.0) => false,
            (Some(new), Some(old)) => new.is_before(old),
            (None, Some(_)) => known.is_some_and(|(_, revision)| told.at.1 <= revision),
            (_, None) => false,
        };
        if !is_late {
            self.cutovers.order.clone_from(&told.cutover);
        }
        let me = &self.tools.me;
        let counts = told.set.as_ref().is_some_and(|set| set.members.contains(me));
        let may_lead = told.declared(me).is_none_or(|one| one.electable());
        self.cutovers.engine.keep_delay(!counts && !may_lead);
    }

    /// Puts the halt in force for the next step.
    pub(crate) fn halt(&mut self) {
        let drained = self.cutovers.outcome.lock().drained;
        let halt = match &self.cutovers.order {
            _ if self.leave() == Some(regent_core::agent::leave::Leave::StopPrimary) => {
                Halt::Server
            }
            _ if self.cluster.instruction.is_none() => Halt::Unknown,
            Some(order) if order.halts => {
                let is_logical = matches!(order.goal, Goal::Upgrade { way: Way::Logical, .. });
                let drains = is_logical && order.stage == Stage::Stop && drained != order.id;
                if drains { Halt::Clients } else { Halt::Server }
            }
            _ => Halt::No,
        };
        if std::mem::replace(&mut self.cluster.view.halt, halt) != halt && halt == Halt::Server {
            self.work.not_before = None;
            self.interrupt();
        }
    }

    /// Tells the worker what is so now, and the nodes what the worker has said.
    pub(crate) fn look_after_cutover(&mut self) {
        let (run, order) = (self.local.run(), self.cutovers.order.as_ref());
        let is_idle = self.work.busy.is_none() && !self.work.inspects;
        let halted = match self.cluster.view.halt {
            Halt::Clients if is_idle && run == Run::Primary && self.local.shut => Halt::Clients,
            Halt::Server if is_idle && run == Run::Down => Halt::Server,
            _ => Halt::No,
        };
        let builder = order.and_then(|order| {
            Some(Source { port: order.staged.port, ..self.tools.source(&order.builder).ok()? })
        });
        let delayed = order.and_then(|order| match &order.goal {
            Goal::Restore { delayed: Some(name), .. } => self.tools.source(name).ok(),
            _ => None,
        });
        let now = Situation {
            is_told: self.cluster.instruction.is_some(),
            order: order.cloned(),
            builder,
            delayed,
            halted,
            serves_as: (self.local.serves() || self.local.streams()).then_some(run),
        };
        self.cutovers.situation.send_if_modified(|was| std::mem::replace(was, now.clone()) != now);
        let Some((order, (id, stage, said))) =
            now.order.zip(self.cutovers.outcome.lock().report.clone())
        else {
            return;
        };
        let is_due = order.is_due && stage == order.stage;
        let has_failed =
            matches!(said, Said::Failed(_)) && !order.is_over && order.stage < Stage::Swap;
        if id == order.id && (is_due || has_failed) {
            let report = CutoverReport { id, stage, nonce: self.identity.nonce, said };
            self.ask(ASK, Ask::Cutover(Box::new(report)));
        }
    }
}
