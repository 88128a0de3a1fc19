//! The promises that rest on standbys: a hold in lease mode (protocol.md K7), and a hard RPO (H7).
//!
//! ```text
//! the agent keeps a promise ──> renewals name it ──> they name another one ──> none that named the first
//!                                                                              can be the last in the log
//! ```
//! The order is the rule, as for the hold limit: a promise binds from before it is named until it is settled.
//!
//! Under a hard RPO the fencer's deadline enforces the bound, and the block only saves the primary from it.

use std::collections::BTreeSet;

use super::{Effect, Machine, Notice, SessionFacts};
use crate::agent::calm::RENEWAL_LATE;
use crate::agent::flushes::Flushes;
use crate::agent::terms::HardRpo;
use crate::agent::{Lag, Seen, Step};
use crate::id::{Epoch, InstanceName};
use crate::lease::Rules;
use crate::mutant::{Mutant, leaves_out};
use crate::role::condition::ConditionKind;
use crate::role::observe::Run;
use crate::role::{HoldPromise, Order, Promises, RpoPromise, SyncSet};
use crate::spec::Mode;
use crate::time::{Micros, Reading};

/// The block begins so long before the RPO is used up: a calm turn, the step, and the time to shut clients
/// out if the step fails.
const BLOCK_LEAD: Micros = Micros::from_ms(1_900);
/// A block ends only with this much more room, so that it does not come and go with each look.
const UNBLOCK_ROOM: Micros = Micros::from_ms(500);
/// A standby that is further behind is no witness: its lag would end the hold, or block commits.
const KEEPS_UP: Micros = Micros::from_ms(1_000);
/// Between two certificates of a primary without witnesses. Each one is a call to the fencer.
const CERTIFY_AGAIN: Micros = Micros::from_ms(200);

#[derive(Debug, Default)]
pub(super) struct Promised {
    /// What the next renewal says.
    pub named: Promises,
    /// What any renewal says that can be the last one in the log.
    pub binds: Promises,
    /// The epoch of the marks.
    epoch: Epoch,
    /// Marks of looks: the WAL up to a mark has each commit that was acknowledged until its instant.
    copies: Flushes,
    /// Marks of nudges: the WAL up to a mark also has a commit that began at its instant.
    nudges: Flushes,
    /// A nudge that waits for its mark: when it began, and when it had returned.
    unmarked: Option<(Reading, Reading)>,
    /// No commit of a client has returned since.
    exposed: Reading,
    /// How long a lease lasts. A certificate lasts as long.
    lasts: Micros,
    /// The shell makes nudges.
    is_nudging: bool,
    /// The log has a line about the witnesses that lag now.
    has_warned: bool,
}

impl Promised {
    pub fn new(now: Reading) -> Self {
        Self { exposed: now, ..Self::default() }
    }

    /// An earlier start of the agent was bound by these promises, under a lease that lasted so long (K10).
    pub fn continues(&mut self, promises: Promises, lasts: Micros) {
        (self.named, self.binds, self.lasts) = (promises.clone(), promises, lasts);
    }
}

impl Machine {
    /// Whether this instance is the primary of the epoch that its directive names.
    fn is_primary(&self) -> bool {
        self.leads() && self.book.seen().epoch == self.book.led && self.local.run() == Run::Primary
    }

    /// Whether this start has a record of the primary that runs, and no answer from that server yet.
    fn is_taking_over(&self) -> bool {
        self.leads() && self.local.run() == Run::Starting && self.hold_record().is_some()
    }

    fn may_acknowledge(&self) -> bool {
        self.leads() && self.local.was_open && !self.local.blocked
    }

    pub(super) fn note_exposure(&mut self) {
        // A commit that passes the block voids the promise, until a witness has it.
        if self.may_acknowledge() || self.leads() && self.local.has_way_round() {
            self.promised.exposed = self.facts.now;
        }
    }

    pub(super) fn nudged(&mut self, sent: Reading) {
        self.promised.unmarked = Some((sent, self.now()));
        self.emit(Effect::Look);
    }

    pub(super) fn note_flushes(&mut self, asked: Reading, seen: &Seen) {
        let (promised, epoch) = (&mut self.promised, self.book.led);
        if std::mem::replace(&mut promised.epoch, epoch) != epoch {
            (promised.copies, promised.nudges) = Default::default();
        }
        if seen.in_recovery || seen.position.epoch != epoch {
            return;
        }
        promised.copies.mark(asked, seen.position.end);
        if let Some((sent, _)) = promised.unmarked.take_if(|(_, over)| !asked.is_before(*over)) {
            promised.nudges.mark(sent, seen.position.end);
        }
        promised.copies.flushed(&seen.senders);
        promised.nudges.flushed(&seen.senders);
    }

    /// Drops the promises that bind no more, and takes the certificates that flushes give. `held` is the
    /// session, if it holds the lease.
    pub(super) fn keep_promises(&mut self, held: Option<SessionFacts>) {
        let now = self.now();
        if let Some(session) = held {
            self.promised.lasts = session.if_renewed.since(now);
        }
        if held.is_some_and(|it| it.is_settled) || leaves_out(Mutant::WitnessesBind) {
            self.promised.binds.clone_from(&self.promised.named);
        }
        if !self.needs_certificate() || self.book.latched {
            return;
        }
        let Promised { binds, nudges, lasts, .. } = &self.promised;
        // K1: a flush by the set says as much as the return of a commit.
        if let Some(set) = self.blocked_set()
            && let Some(sent) = nudges.of_count(&set.members, set.k as usize)
        {
            let set = set.revision;
            self.lease.right.certified(sent, set, false);
        }
        let Some(HoldPromise { witnesses, .. }) = &binds.hold else { return };
        let right = &mut self.lease.right;
        let from = match witnesses.len() {
            0 => Some(now).filter(|_| {
                right
                    .witnessed
                    .is_none_or(|end| end.plus(CERTIFY_AGAIN).is_before(now.plus(*lasts)))
            }),
            _ if leaves_out(Mutant::EachWitness) => nudges.of_count(witnesses, 1),
            all => nudges.of_count(witnesses, all),
        };
        let ends = right.witnessed.into_iter().chain(from.map(|at| at.plus(*lasts)));
        right.witnessed = ends.reduce(Reading::later);
        self.warn_of_witnesses();
    }

    fn warn_of_witnesses(&mut self) {
        let (Promised { binds, nudges, lasts, .. }, now) = (&self.promised, self.now());
        let is_short = |end: Option<Reading>| end.is_none_or(|end| end.since(now).0 < lasts.0 / 3);
        let all = binds
            .hold
            .iter()
            .flat_map(|it| &it.witnesses)
            .filter(|_| is_short(self.lease.right.lease));
        let late = all.filter(|name| is_short(nudges.of(name).map(|at| at.plus(*lasts))));
        let late = Vec::from_iter(late.map(InstanceName::as_str)).join(", ");
        if !std::mem::replace(&mut self.promised.has_warned, !late.is_empty()) && !late.is_empty() {
            self.log(Notice::WitnessesLate(late));
        }
    }

    /// Whether the lease may end before the next renewal is acknowledged.
    pub(super) fn needs_certificate(&self) -> bool {
        let late = RENEWAL_LATE.min(Micros(self.promised.lasts.0 / 3));
        let left = self.lease.right.lease.map_or(Micros(0), |until| until.since(self.now()));
        self.is_primary() && left.saturating_add(late) <= self.promised.lasts
    }

    /// The sync set of a primary whose commits wait for the other region.
    pub(super) fn blocked_set(&self) -> Option<&SyncSet> {
        match self.order() {
            Some(Order::Lead { set }) if self.local.blocked && !set.is_degraded() => Some(set),
            _ => None,
        }
    }

    pub(super) fn want_nudges(&mut self) {
        let hold = self.promised.binds.hold.as_ref();
        let is_useful =
            hold.is_some_and(|it| !it.witnesses.is_empty()) || self.blocked_set().is_some();
        let wanted = is_useful && self.needs_certificate();
        if std::mem::replace(&mut self.promised.is_nudging, wanted) != wanted {
            self.emit(Effect::Nudge(wanted));
        }
    }

    /// The promises that the agent can make now.
    pub(super) fn promises_to_name(&self) -> Promises {
        Promises { hold: self.hold_to_name(), rpo: self.rpo_to_name() }
    }

    /// The next renewal makes these promises. They bind from now on.
    pub(super) fn name_promises(&mut self, named: &Promises) {
        self.promised.binds = self.promised.binds.with(named);
        self.promised.named.clone_from(named);
    }

    fn hold_to_name(&self) -> Option<HoldPromise> {
        self.lease.terms.as_ref().filter(|terms| terms.holds && terms.mode == Mode::Lease)?;
        if self.local.crashed || !self.is_primary() && !self.is_taking_over() {
            return None;
        }
        // Other witnesses would only add to those that bind, as long as no renewal reaches the log.
        let told = self.instruction().filter(|_| self.is_primary() && !self.needs_certificate());
        let Some(told) = told else { return self.promised.named.hold.clone() };
        let (heirs, run) = (|| told.spec.heirs(self.me()), self.facts.fencer.run);
        let witnesses = self.keeping_up(heirs(), self.local.sampled);
        (!witnesses.is_empty() || heirs().next().is_none())
            .then_some(HoldPromise { witnesses, run })
    }

    /// The standbys that had the commits of a moment before `at`.
    fn keeping_up<'n>(
        &self,
        names: impl Iterator<Item = &'n InstanceName>,
        at: Reading,
    ) -> BTreeSet<InstanceName> {
        let confirmed = |name| self.promised.copies.of(name).filter(|_| self.has_marks());
        names
            .filter(|name| confirmed(name).is_some_and(|it| at.since(it) <= KEEPS_UP))
            .cloned()
            .collect()
    }

    fn has_marks(&self) -> bool {
        self.leads() && self.promised.epoch == self.book.seen().epoch
    }

    /// What the notebook is to say about the host of a hold without witnesses. `None`: it stays as it is.
    pub(super) fn held_on(&self) -> Option<Option<(Epoch, u64)>> {
        let told = self.instruction().filter(|_| self.is_primary())?;
        let is_alone =
            told.spec.policy.holds_by_witnesses() && told.spec.heirs(self.me()).next().is_none();
        let host = self.setup.host.filter(|_| is_alone && self.facts.fencer.is_armed);
        Some(host.map(|host| (self.book.led, host)))
    }

    fn rpo_to_name(&self) -> Option<RpoPromise> {
        let told = self.instruction().filter(|told| told.paused.is_none())?;
        let ms = told.spec.policy.placement.hard_rpo_ms()?;
        if !self.facts.fencer.proves_ends()
            || !self.local.tampered(&self.view, self.now()).is_empty()
        {
            return None;
        }
        let exposed = match self.may_acknowledge() {
            true => self.deadline()?,
            false => self.promised.exposed,
        };
        let (copies, remote) = (&self.promised.copies, || told.spec.remote_heirs(self.me()));
        let mut witnesses = self.keeping_up(remote(), copies.of_count(remote(), 1)?);
        // A kill takes its budget after the deadline. A block is in force at once.
        let budget = if self.may_acknowledge() { Micros(0) } else { self.fence_budget() };
        witnesses.retain(|name| {
            !self.cap(copies.of(name), ms).plus(budget).is_before(exposed)
                || leaves_out(Mutant::RpoNamedWhenKept)
        });
        (!witnesses.is_empty()).then_some(RpoPromise { ms, witnesses })
    }

    fn fence_budget(&self) -> Micros {
        Micros::from_ms(self.setup.fence_budget_ms)
    }

    fn deadline(&self) -> Option<Reading> {
        self.lease.hold.deadline(self.facts.fencer.numbered_deadline())
    }

    /// The latest deadline at which a standby with the commits until `confirmed` lacks at most `ms`.
    fn cap(&self, confirmed: Option<Reading>, ms: u64) -> Reading {
        let room = Rules::LAW.short(ms).saturating_sub(self.fence_budget());
        confirmed.filter(|_| self.has_marks()).map_or(Reading::default(), |at| at.plus(room))
    }

    /// The cap by the promises that bind.
    fn promised_cap(&self) -> Option<Reading> {
        let RpoPromise { ms, witnesses } =
            self.promised.binds.rpo.as_ref().filter(|_| !leaves_out(Mutant::RpoOutlastsPolicy))?;
        Some(self.cap(self.promised.copies.of_count(witnesses, witnesses.len()), *ms))
    }

    /// The cap by the policy, which the best standby of another region meets.
    fn declared_cap(&self) -> Option<Reading> {
        let HardRpo { ms, standbys } = self.lease.terms.as_ref()?.hard_rpo.as_ref()?;
        Some(self.cap(self.promised.copies.of_count(standbys, 1), *ms))
    }

    /// The cap of the fencer's deadline. In a pause the agent only blocks, and kills no server for the RPO.
    fn enforced_cap(&self) -> Option<Reading> {
        let is_paused = self.lease.terms.as_ref().is_some_and(|terms| terms.is_paused);
        let declared = self.declared_cap().filter(|_| !is_paused);
        self.promised_cap().into_iter().chain(declared).reduce(Reading::earlier)
    }

    /// Whether the fencer must keep a deadline.
    pub(super) fn is_rpo_enforced(&self) -> bool {
        self.enforced_cap().is_some()
    }

    /// H7: while commits return, the deadline rises only to the cap. A later one that the fencer has from
    /// before the policy stands, and no renewal names the RPO meanwhile.
    pub(super) fn within_rpo(&self, until: Option<Reading>) -> Option<Reading> {
        // The first commit of an epoch must return before a block can begin.
        let is_exposed = self.may_acknowledge()
            && self.local.written >= self.book.led
            && !leaves_out(Mutant::DeadlineWithinRpo);
        let Some(cap) = self.enforced_cap().filter(|_| is_exposed) else { return until };
        match self.facts.fencer.deadline {
            Some(stands) => Some(until?.earlier(cap.later(stands))),
            // After a pause. This deadline leaves the time for the block.
            None => until,
        }
    }

    /// Says whether commits may return, and aborts a step that would delay the block.
    pub(super) fn judge_lag(&mut self) {
        let (now, caps) = (self.now(), self.promised_cap().into_iter().chain(self.declared_cap()));
        let is_armed_within = |cap: Reading| self.deadline().is_some_and(|it| !cap.is_before(it));
        self.view.lag = match caps.reduce(Reading::earlier).filter(|_| self.leads()) {
            None => Lag::Within,
            Some(cap) if cap.since(now) <= BLOCK_LEAD => Lag::Over,
            Some(cap) if cap.since(now) <= BLOCK_LEAD.saturating_add(UNBLOCK_ROOM) => Lag::Near,
            Some(_) if self.enforced_cap().is_none_or(is_armed_within) => Lag::Within,
            Some(_) => Lag::Near,
        };
        let is_exposed = self.may_acknowledge() && self.local.written >= self.book.led;
        if self.view.lag == Lag::Over
            && is_exposed
            && matches!(self.step(), Some((_, Step::SetNames(_))))
        {
            self.interrupt();
            self.work.not_before = None;
        }
        // A promise still binds for a moment after the policy has dropped it.
        let declared_ms = self.lease.terms.as_ref().and_then(|it| Some(it.hard_rpo.as_ref()?.ms));
        let promised_ms = self.promised.binds.rpo.as_ref().map(|it| it.ms);
        let detail = self.local.blocked.then(|| {
            let limit = match declared_ms.into_iter().chain(promised_ms).min() {
                Some(ms) => format!("rpo_ms = {ms}"),
                None => "the former rpo_ms".to_owned(),
            };
            format!(
                "commits are blocked, because no standby in another region has confirmed the \
                 recent commits, and losing this region could otherwise exceed {limit}"
            )
        });
        self.set_condition(ConditionKind::RpoBlocks, detail);
    }
}
