//! Changes of the notebook: the machine asks for a write, and goes on when the disk has answered.
//!
//! A directive that the notebook cannot take waits, because nothing is promised that is not on disk
//! (protocol.md B). Only the end of a primary does not wait: an end promises nothing, and needs no disk.

use super::{Effect, Machine, Notice, TRY_AGAIN};
use crate::agent::messages::Instruction;
use crate::agent::notebook::Taken;
use crate::agent::{Notebook, Step};
use crate::id::{Epoch, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::Order;
use crate::time::Reading;

#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The notebook that is being written.
    pending: Option<(Notebook, Purpose)>,
    /// An instruction that the notebook could not take yet.
    unnoted: Option<Box<Instruction>>,
    /// The latch is set in memory only.
    owes_latch: bool,
    /// After a failed write, [`Machine::catch_up`] waits until then.
    retry_at: Option<Reading>,
}

/// Why the notebook changes.
#[derive(Debug)]
pub(super) enum Purpose {
    Start {
        mark: Revision,
    },
    Directive(Box<Instruction>, Taken),
    Latch,
    /// Certificates count again.
    Certify,
    Pledge(Step),
    Lead,
    /// The host of a hold without witnesses.
    Host,
    /// The record for the next start of the agent (K10).
    HoldRecord,
}

impl Machine {
    pub(super) fn is_storing(&self) -> bool {
        self.notes.pending.is_some()
    }

    /// Goes on at once if `book` is the notebook in force.
    pub(super) fn store(&mut self, book: Notebook, purpose: Purpose) {
        if book == self.book && !matches!(purpose, Purpose::Latch | Purpose::HoldRecord) {
            return self.go_on(purpose);
        }
        self.emit(Effect::Store(Box::new(book.clone())));
        self.notes.pending = Some((book, purpose));
    }

    pub(super) fn change(&mut self, purpose: Purpose, change: impl FnOnce(&mut Notebook)) {
        let mut book = self.book.clone();
        change(&mut book);
        self.store(book, purpose);
    }

    pub(super) fn stored(&mut self, result: Result<(), String>) {
        let Some((book, purpose)) = self.notes.pending.take() else { return };
        match result {
            Ok(()) => {
                self.book = book;
                self.record_is_known();
                self.go_on(purpose);
            }
            Err(error) => self.not_stored(purpose, error),
        }
    }

    fn go_on(&mut self, purpose: Purpose) {
        match purpose {
            Purpose::Start { mark } => {
                self.view.accepted = self.book.boot > 0;
                self.take_mark(mark);
            }
            Purpose::Directive(told, taken) => {
                // Tried again later, the instruction that waits would undo this one.
                self.notes.unnoted.take_if(|it| it.directive.number() <= told.directive.number());
                self.obey(told, taken);
            }
            Purpose::Pledge(step) => {
                self.log(Notice::Pledged(step));
                self.send_receipt();
            }
            Purpose::Latch
            | Purpose::Certify
            | Purpose::Lead
            | Purpose::Host
            | Purpose::HoldRecord => {}
        }
    }

    fn not_stored(&mut self, purpose: Purpose, error: String) {
        let later = Some(self.now().plus(TRY_AGAIN));
        self.notes.retry_at = later;
        if matches!(purpose, Purpose::Pledge(_) | Purpose::Lead) {
            self.work.not_before = later;
        }
        let so = match purpose {
            Purpose::Directive(told, _) => return self.put_off(told, error),
            Purpose::Start { .. } => {
                "the agent cannot record that the coordinators have accepted \
                it since it started"
            }
            Purpose::Latch => {
                "after a restart, the agent would forget that this primary may run only with a \
                 lease that the coordinators have confirmed"
            }
            Purpose::Certify => {
                "if the coordinators become unreachable, this primary stops when its lease \
                 expires, even if its standbys still acknowledge commits"
            }
            Purpose::Pledge(_) => {
                "the agent cannot confirm to the coordinators that this instance has stopped or \
                 detached"
            }
            Purpose::Host => {
                "after a reboot of this host, this primary may need an operator's \
                approval to start again"
            }
            Purpose::HoldRecord => {
                self.record_is_in_doubt();
                "if the agent restarts while the coordinators are unreachable, this primary may \
                 stop"
            }
            Purpose::Lead => "this instance cannot become primary",
        };
        self.log(Notice::NotStored { error, so });
    }

    fn put_off(&mut self, told: Box<Instruction>, error: String) {
        let problem = format!("cannot write the agent's state file: {error}");
        if self.local.problem != problem {
            self.local.problem = problem;
            self.log(Notice::NotStored {
                error,
                so: "the agent postpones the coordinators' latest \
                instruction until it can write the file",
            });
        }
        if self.book.led != Epoch::NONE && ends_a_primary(&told.directive.order) {
            self.latch("another instance may be primary");
        }
        self.notes.unnoted = Some(told);
        self.make_room();
    }

    /// K2: no new certificate counts. The next turn stores the latch before it does anything else.
    pub(super) fn latch(&mut self, why: &'static str) {
        if !self.book.latched && !leaves_out(Mutant::CertificatesLatched) {
            self.log(Notice::Latched(why));
            self.book.refused();
            self.notes.owes_latch = true;
        }
    }

    /// Stores the next change that the notebook lacks. Returns whether there was one.
    pub(super) fn catch_up(&mut self) -> bool {
        if std::mem::take(&mut self.notes.owes_latch) {
            self.store(self.book.clone(), Purpose::Latch);
            return true;
        }
        if self.facts.is_disk_stalled || !self.has_come(self.notes.retry_at) {
            self.make_room();
            return false;
        }
        if let Some(told) = self.notes.unnoted.take() {
            self.instructed(told);
        } else if let Some(set) = self.view.covered.filter(|set| self.book.awaits_cover(*set)) {
            self.change(Purpose::Certify, |book| book.covered(set));
        } else if self.book.latched && self.holds_lease() {
            self.change(Purpose::Certify, Notebook::renewed);
        } else if let Some(held_on) = self.held_on().filter(|it| *it != self.book.held_on) {
            self.change(Purpose::Host, |book| book.held_on = held_on);
        } else {
            return self.update_record();
        }
        true
    }

    /// Kills a primary whose successor may be on its way.
    fn make_room(&mut self) {
        let order = self.notes.unnoted.as_ref().map(|told| &told.directive.order);
        if order.is_some_and(ends_a_primary) && self.leads() && self.local.running {
            self.interrupt();
            if self.work.busy.is_none() {
                self.log(Notice::MakesRoom);
                self.begin(Step::Kill);
            }
        }
    }
}

fn ends_a_primary(order: &Order) -> bool {
    match order {
        Order::Stop { .. }
        | Order::Follow { .. }
        | Order::Detach { .. }
        | Order::Fetch { .. }
        | Order::Quarantined => true,
        // A primary that resigns must stop in order. If that takes too long, the leader begins a failover.
        Order::Wait | Order::Lead { .. } | Order::Resign { .. } => false,
    }
}
