//! The machine's side of the link: sessions, answers and instructions.

use super::notes::Purpose;
use super::{Effect, Machine, Notice};
use crate::agent::messages::Instruction;
use crate::agent::notebook::Taken;
use crate::agent::{Step, Terms};
use crate::drill::Fault;
use crate::id::{Epoch, Revision, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::role::observe::Run;
use crate::role::{Order, Proof};
use crate::spec::Follow;
use crate::time::{Micros, Reading};

/// An instance that is down waits so long for its upstream's promotion. It must not wait longer, because it
/// may be the standby that the first commit waits for.
const PROMOTES_WITHIN: Micros = Micros::from_ms(150);

/// The faults that drills order. The agent causes each one at most once, and confirms it when it has hit.
#[derive(Debug, Default)]
pub(super) struct Drill {
    /// The newest fault, with the incarnation of the cluster; `None` before the first instruction.
    told: Option<(u64, Revision)>,
    /// A kill whose end the fencer has not reported yet.
    killing: Option<Revision>,
    /// The newest fault that has hit.
    pub struck: Revision,
    /// The agent renews nothing until then.
    pub cut_until: Reading,
    /// A cut of replication, and its end.
    detached: Option<(Revision, Reading)>,
}

impl Drill {
    pub fn server_ended(&mut self) {
        self.struck = self.killing.take().unwrap_or(self.struck);
    }
}

impl Machine {
    pub(super) fn session_opened(&mut self, id: SessionId) {
        self.note_refusal();
        if self.session.replace(id) != Some(id) {
            self.grant = Revision(0);
            self.lease.session_changed();
        }
        let start = self.start(id);
        self.emit(Effect::Hello(start));
    }

    pub(super) fn start_accepted(&mut self, boot: u64, mark: Revision) {
        let nonce = self.setup.nonce;
        self.change(Purpose::Start { mark }, |book| book.accepted(nonce, boot));
    }

    pub(super) fn ask_committed(&mut self, receipt: Option<(Revision, Proof)>) {
        if let (Some((fence, proof)), Some(pledge)) = (receipt, &self.book.pledge) {
            let position = pledge.position.filter(|_| pledge.proof == proof);
            self.view.committed = Some((fence, proof, position));
        }
        self.outbox.committed();
    }

    pub(super) fn hello_refused(&mut self, is_transient: bool, is_quarantined: bool) {
        self.view.accepted &= is_transient;
        // B: an instance that forgot its promises must neither stream nor acknowledge.
        if is_quarantined && self.local.running {
            self.interrupt();
            if self.work.busy.is_none() {
                self.begin(Step::Kill);
            }
        }
    }

    pub(super) fn take_mark(&mut self, mark: Revision) {
        // The log numbers sessions and grants in one sequence. So a mark from before this session belongs to
        // an earlier session. A renewal that named it would confirm a grant that this session never got.
        if self.session.is_some_and(|session| mark.0 > session.0) && mark != self.grant {
            self.grant = mark;
            // C4: the first renewal that names the grant must carry the holder's report.
            self.carry();
            self.emit(Effect::Granted(mark));
        }
    }

    pub(super) fn instructed(&mut self, told: Box<Instruction>) {
        let mut book = self.book.clone();
        told.lineage.0.iter().for_each(|branch| book.lineage.learn(*branch));
        book.stream_names.take((told.at.0.counter, told.at.1), &told.stream_names);
        let taken = match book.take(&told.directive) {
            Taken::Stale { .. } if leaves_out(Mutant::LowerDirectiveRefused) => {
                book.directive = Some(told.directive.clone());
                Taken::New
            }
            taken => taken,
        };
        self.store(book, Purpose::Directive(told, taken));
    }

    /// Puts an instruction in force whose directive the notebook has judged.
    pub(super) fn obey(&mut self, told: Box<Instruction>, taken: Taken) {
        match taken {
            Taken::Stale { have } => {
                return self.log(Notice::StaleDirective { have, got: told.directive.number() });
            }
            Taken::New => self.directed(&told),
            Taken::Same => {}
        }
        if told.promoted && self.work.failure_count == 0 {
            self.work.not_before = None;
        }
        let is_another = told.holder.as_ref().is_some_and(|holder| holder != self.me());
        if self.book.led != Epoch::NONE && (is_another || told.fence.is_some()) {
            self.latch("another instance may be primary");
        }
        self.outbox.has_said_end &= !told.repeat_start;
        self.take_cutover(&told);
        self.set_condition(
            crate::role::condition::ConditionKind::DataDiffers,
            told.differs.clone(),
        );
        self.take_view(&told);
        let mut terms = Terms::of(&told, self.me());
        terms.number_pause(self.lease.terms.as_ref(), self.facts.fencer.pause);
        self.set_terms(terms);
        let (mark, at, fault) = (told.mark, (told.at.0.counter, told.at.1), told.fault);
        self.instruction = Some(told);
        self.take_mark(mark);
        self.take_fault(at, fault);
        self.emit(Effect::Reconfigure);
        self.emit(Effect::Look);
    }

    fn directed(&mut self, told: &Instruction) {
        self.log(Notice::Directed(told.directive.clone()));
        (self.outbox.eventful, self.work.directed) = (self.now(), self.now());
        (self.local.diverged, self.local.replayed, self.view.committed) = (None, None, None);
        self.local.relay = Default::default();
        // A primary has no history to compare with before its promotion.
        let follows = matches!(told.directive.order, Order::Follow { .. });
        let waits = follows && !told.promoted && self.local.run() == Run::Down;
        self.work.not_before = waits.then(|| self.now().plus(PROMOTES_WITHIN));
        self.work.failure_count = 0;
        self.interrupt();
    }

    fn take_view(&mut self, told: &Instruction) {
        let view = &mut self.view;
        (view.timeline, view.expected, view.work) = (told.timeline, told.expected, told.work);
        view.promoted = if told.promoted { told.epoch } else { Epoch::NONE };
        // An announced switchover closes the routes itself.
        view.unrouted =
            told.promoted && !told.routes_open && told.fence.is_none() && told.prepare.is_none();
        view.covered = told.set.as_ref().filter(|_| told.covered).map(|set| set.revision);
        view.is_site = told.site.is_some();
        view.addresses =
            told.spec.instances.iter().map(|one| (one.address.clone(), one.name.clone())).collect();
        view.addresses.extend(told.follows().into_iter().flat_map(Follow::named));
        // The stream takes another login or another slot.
        let was = self.instruction.as_ref().and_then(|was| was.follows());
        if was.zip(told.follows()).is_some_and(|(was, now)| was != now) {
            self.local.renamed(true, false);
            self.outside.clone_count = 0;
        }
    }

    /// A fault in the first instruction is not caused: an earlier start of the agent may have done that.
    fn take_fault(&mut self, at: (u64, Revision), fault: Option<(Revision, Fault)>) {
        let before = *self.drill.told.get_or_insert(at);
        let Some((id, fault)) = fault.filter(|(id, _)| (at.0, *id) > before) else { return };
        self.drill.told = Some((at.0, id));
        self.log(Notice::Drilled(fault));
        match fault {
            // The agent must learn of the end as of any other crash, or the drill would rehearse nothing.
            Fault::Kill => {
                self.drill.killing = Some(id);
                self.emit(Effect::KillPostmaster);
            }
            Fault::Cut { seconds } => {
                let lasts = Micros::from_ms(u64::from(seconds) * 1_000);
                // The first observation after the cut confirms it.
                (self.drill.struck, self.drill.cut_until) = (id, self.now().plus(lasts));
                self.outbox.is_attached = false;
                self.emit(Effect::CutLink(lasts));
            }
            Fault::CutReplication { seconds } => {
                let lasts = Micros::from_ms(u64::from(seconds) * 1_000);
                self.drill.detached = Some((id, self.now().plus(lasts)));
            }
        }
    }

    /// A cut of replication ends with its time, or with its order.
    pub(super) fn end_cut(&mut self) {
        let (now, ordered) =
            (self.now(), self.instruction().and_then(|told| told.fault).map(|it| it.0));
        let is_over =
            |(id, until): &mut (Revision, Reading)| ordered != Some(*id) || !now.is_before(*until);
        if let Some((id, _)) = self.drill.detached.take_if(is_over) {
            self.drill.struck = id;
        }
        self.view.is_cut = self.drill.detached.is_some();
    }
}
