//! The agent's loop, as a pure function from events to effects. The real agent and the simulator both drive
//! it.
//!
//! ```text
//!  nodes, fencer, probes ──> Event ─┐                ┌─> Effect ──> steps, fencer, nodes, disk, log
//!  clock, session, fencer ─> Facts ─┴─> Machine::on ─┤
//!                             ▲                      └─> the last effect may be Store or Turn:
//!                             └───────────────────────── the shell answers it before any other event
//! ```
//!
//! The shell carries out the effects of one call in their order. The machine must never act on a promise
//! that is not on disk (protocol.md B), so it changes its notebook only after [`Event::Stored`].
//!
//! | file | what it decides |
//! |---|---|
//! | `orders` | answers and instructions of the nodes, the faults of drills |
//! | `notes` | which changes of the notebook are stored, and what follows each |
//! | `rights` | lease, certificates, the fencer's deadline, the contents of renewals |
//! | `promises` | the witnesses of a hold in lease mode and of a hard RPO, and when commits wait |
//! | `restart` | the record by which a hold or a pause survives a restart of the agent |
//! | `grace` | a deliberate stop of the agent, and the fencer's grace period |
//! | `work` | when a step begins, is aborted, or is tried again |
//! | `senses` | the consequences of probes, and of the fencer's news |
//! | `engines` | the same for other engines than PostgreSQL |
//! | `halt` | cutovers, and the shutdown of the host |
//! | `outside` | the host of an outside primary that the instance follows |
//! | `tempo` | when the agent rests, and when it wakes |
//! | `outbox` | asks, observations, the page for health checks, the next turn |

mod effect;
mod engines;
mod event;
mod facts;
mod grace;
mod halt;
mod notes;
mod orders;
mod outbox;
mod outside;
mod promises;
mod restart;
mod rights;
mod senses;
mod tempo;
#[cfg(test)]
pub(crate) mod tests;
mod work;

pub use effect::{Effect, Job, Notice, StepId, StepInput};
pub use engines::Glimpse;
pub use event::{Event, Sense, ServerEnd, Topic};
pub use facts::{Facts, FencerFacts, LastEnd, SessionFacts};
pub use outbox::{Page, Summary};

use super::leave::Leave;
use super::messages::Instruction;
use super::{Local, LogView, Notebook, Right, Step};
use crate::id::{InstanceName, Nonce, Revision, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::role::Order;
use crate::role::observe::Run;
use crate::time::{Micros, Reading};

/// A step or a write of the notebook that failed is tried again after this long.
pub const TRY_AGAIN: Micros = Micros::from_ms(100);

/// The constants of one start of the agent.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Names this start (B).
    pub nonce: Nonce,
    /// The time that the fencer may take to kill the server (C6).
    pub fence_budget_ms: u64,
    /// The time between two observations while something happens.
    pub report_every: Micros,
    /// Names this host and the instance's directory on it; `None`: unknown (K8).
    pub host: Option<u64>,
}

/// One start of an agent.
#[derive(Debug)]
pub struct Machine {
    setup: Setup,
    /// As it is on disk. Only the latch may be ahead of the disk.
    book: Notebook,
    local: Local,
    view: LogView,
    instruction: Option<Box<Instruction>>,
    session: Option<SessionId>,
    /// The mark under which the session holds the role; 0: it holds none.
    grant: Revision,
    notes: notes::Notes,
    lease: rights::Lease,
    promised: promises::Promised,
    recording: restart::Recording,
    grace: grace::Grace,
    work: work::Work,
    outbox: outbox::Outbox,
    rhythm: tempo::Rhythm,
    cutover: halt::Cutover,
    drill: orders::Drill,
    outside: outside::Outside,
    foreign_streams: super::streams::ForeignStreams,
    /// Of the present call.
    facts: Facts,
    effects: Vec<Effect>,
}

impl Machine {
    /// An agent that has stored its start in `book`, and has found `local` on its host.
    pub fn new(setup: Setup, book: Notebook, mut local: Local, facts: Facts) -> Self {
        // K8: the server of that epoch ran on this host, and has ended with its fencer.
        let is_here = setup.host.is_some_and(|host| book.held_on == Some((book.led, host)))
            || leaves_out(Mutant::OwnHostProves) && book.held_on.is_some();
        local.proven |= is_here && !local.running;
        let mut machine = Self {
            setup,
            work: work::Work::new(book.stream_names.clone()),
            book,
            local,
            view: LogView::default(),
            instruction: None,
            session: None,
            grant: Revision(0),
            notes: notes::Notes::default(),
            lease: rights::Lease::new(facts.fencer.number),
            promised: promises::Promised::new(facts.now),
            recording: restart::Recording::default(),
            grace: grace::Grace::default(),
            outbox: outbox::Outbox::new(facts.now),
            rhythm: tempo::Rhythm::default(),
            cutover: halt::Cutover::default(),
            drill: orders::Drill::default(),
            outside: outside::Outside::default(),
            foreign_streams: Default::default(),
            facts,
            effects: Vec::new(),
        };
        machine.continue_from_record();
        machine
    }

    /// Takes one event, with facts that were read after the effects of the last call.
    pub fn on(&mut self, event: Event, facts: Facts) -> Vec<Effect> {
        debug_assert_eq!(self.is_storing(), matches!(event, Event::Stored(_)), "{event:?}");
        self.facts = facts;
        self.note_exposure();
        self.take(event);
        // An effect may change the facts, and a turn must not go by the old ones.
        if self.effects.is_empty() {
            self.turn();
        } else {
            self.turn_again();
        }
        std::mem::take(&mut self.effects)
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Tick => {}
            Event::Stored(result) => self.stored(result),
            Event::SessionOpened(id) => self.session_opened(id),
            Event::Attached => self.outbox.attached(),
            Event::Detached => self.outbox.is_attached = false,
            Event::StartAccepted { boot, mark } => self.start_accepted(boot, mark),
            Event::AskCommitted { receipt } => self.ask_committed(receipt),
            Event::HelloRefused { is_transient, is_quarantined } => {
                self.hello_refused(is_transient, is_quarantined);
            }
            Event::AskRefused => self.outbox.has_said_end = false,
            Event::Instructed(told) => self.instructed(told),
            Event::Called if self.tempo().rest().is_some() => self.outbox.hurry(),
            Event::Called => {}
            Event::ServerEnded(end) => self.server_ended(end),
            Event::ServerCrashed { at } => self.server_crashed(at),
            Event::AgentStops => self.agent_stops(),
            Event::HostStops => self.host_stops(),
            Event::StepEnded(id, result) => self.step_ended(id, result),
            Event::Inspected(found) => self.inspected(found),
            Event::CutoverWorked { drained, report } => self.cutover.worked(drained, report),
            Event::SiteFound(news) => self.report_site(news),
            Event::Verified(report) => self.outbox.verified = Some(report),
            Event::Sensed(sense) => self.sensed(sense),
        }
    }

    /// Brings the notebook up to date, judges the right to serve, begins the next step, and reports.
    fn turn(&mut self) {
        if self.leave() == Some(Leave::Go) {
            self.interrupt();
            return self.emit(Effect::Exit);
        }
        self.note_refusal();
        if self.catch_up() {
            return self.turn_again();
        }
        self.judge_right();
        self.set_pace();
        self.carry();
        self.halt();
        self.end_cut();
        self.judge_lag();
        self.rename_streams();
        self.judge_source();
        self.begin_steps();
        self.note_change_of_names();
        if self.is_storing() {
            return;
        }
        self.want_commits();
        self.want_nudges();
        self.want_checkpoint();
        self.report_cutover();
        self.report_verification();
        self.reload();
        self.skip_work();
        self.say_end();
        self.publish();
        self.set_tempo();
        self.observe();
        self.plan_turn();
    }

    fn turn_again(&mut self) {
        if !self.is_storing() {
            self.emit(Effect::Turn);
        }
    }

    fn emit(&mut self, effect: Effect) {
        debug_assert!(!self.is_storing(), "{effect:?} follows a write of the notebook");
        self.effects.push(effect);
    }

    fn log(&mut self, notice: Notice) {
        self.emit(Effect::Log(notice));
    }

    fn now(&self) -> Reading {
        self.facts.now
    }

    /// Whether `at` has come. No time has always come.
    fn has_come(&self, at: Option<Reading>) -> bool {
        at.is_none_or(|at| !self.now().is_before(at))
    }

    /// This instance.
    pub fn me(&self) -> &InstanceName {
        &self.local.me
    }

    /// The notebook in force.
    pub fn notebook(&self) -> &Notebook {
        &self.book
    }

    /// The agent's knowledge of its database.
    pub fn local(&self) -> &Local {
        &self.local
    }

    /// The instruction in force.
    pub fn instruction(&self) -> Option<&Instruction> {
        self.instruction.as_deref()
    }

    /// The mark for which the shell reads [`SessionFacts`].
    pub fn grant(&self) -> Revision {
        self.grant
    }

    /// The lease and the newest certificate.
    pub fn right(&self) -> Right {
        self.lease.right
    }

    /// The step that runs.
    pub fn step(&self) -> Option<(StepId, &Step)> {
        self.work.busy.as_ref().map(|(id, step)| (*id, step))
    }

    /// The instances to probe. While replication has failed for a while these are all others, so that the
    /// leader learns whether another primary would have standbys.
    pub fn neighbours(&self) -> Vec<&crate::spec::InstanceSpec> {
        /// A failover for a dead primary has begun by then, and no probe delays its promotion.
        const UNANSWERED_MS: u64 = 1_200;
        let Some(told) = self.instruction() else { return Vec::new() };
        let is_cut_off = match (self.order(), self.local.run()) {
            (Some(Order::Lead { set }), Run::Primary) => {
                let streams = self.local.seen.iter().flat_map(|(seen, _)| &seen.senders);
                streams.filter(|it| it.streams).count() < set.k as usize
            }
            (Some(Order::Follow { .. }), Run::Standby) => self
                .facts
                .upstream_answered_ms
                .map_or(!self.local.streams(), |ms| ms > UNANSWERED_MS),
            _ => false,
        };
        match is_cut_off && told.promoted && told.set.is_some() {
            true => told.spec.instances.iter().filter(|one| one.name != *self.me()).collect(),
            false => told.neighbours(self.me()).collect(),
        }
    }

    /// Whether the directive in force makes this instance the primary.
    pub fn leads(&self) -> bool {
        matches!(self.order(), Some(Order::Lead { .. }))
    }

    /// Whether this primary may work for its site. Before its first commit under the present epoch, a commit
    /// that returns proves nothing.
    pub fn leads_site(&self) -> bool {
        self.leads()
            && self.local.run() == Run::Primary
            && self.local.in_force.is_some()
            && self
                .instruction()
                .is_some_and(|told| told.site.is_some() && self.local.written >= told.epoch)
    }

    fn order(&self) -> Option<&Order> {
        self.book.directive.as_ref().map(|directive| &directive.order)
    }
}
