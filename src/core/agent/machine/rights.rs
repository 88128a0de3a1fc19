//! The right to serve writes, by lease (protocol.md C1) and certificate (K), and its consequences: the
//! fencer's deadline, the pause (E5), and the report in each renewal (C4).

use super::{Effect, Machine, Notice, SessionFacts};
use crate::agent::hold::Limit;
use crate::agent::hold_record::Obligations;
use crate::agent::right::Arm;
use crate::agent::{Data, Hold, Naming, OnDisk, Pausing, Right, Terms, calm, may_stay_shut, pace};
use crate::id::{Epoch, RenewalNumber, Revision};
use crate::lease::Rules;
use crate::lease::holder::{Pace, Standing, VoidReason};
use crate::mutant::{Mutant, leaves_out};
use crate::role::condition::ConditionKind;
use crate::role::observe::{Run, WithoutAgent};
use crate::role::{Armed, HolderInstant, HolderReport};
use crate::spec::{Mode, Policy};
use crate::time::{Micros, Reading};

/// A disarming that the fencer has not confirmed is asked for again after this long.
const DISARM_AGAIN: Micros = Micros::from_ms(1_000);

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// Those of the instruction in force, or else those that the previous start has stored (K10).
    pub terms: Option<Terms>,
    /// The ttl of the last session that held the lease.
    pub ttl_ms: u64,
    pub right: Right,
    pub naming: Naming,
    pub hold: Hold,
    /// No renewal is sent, because the disk stalls.
    pub rests: bool,
    /// The number of the last deadline that the fencer was given.
    number: RenewalNumber,
    /// That deadline, unless a disarming followed it.
    armed_until: Option<Reading>,
    /// When the fencer was last asked to give up its deadline, and for which pause.
    disarmed: Option<(Reading, Revision)>,
    /// Until when the last pause lets the primary serve without a right.
    free_until: Option<Reading>,
    /// The renewal that was acknowledged last when the server ended.
    crashed_at: Option<RenewalNumber>,
    /// The shell's orders in force.
    pace: Pace,
    carries: Option<HolderReport>,
    certifies: Option<Revision>,
}

impl Lease {
    /// The fencer has seen deadlines up to `number`.
    pub fn new(number: RenewalNumber) -> Self {
        Self { hold: Hold::new(number), number, ..Self::default() }
    }

    /// The hold limit that renewals promise.
    pub fn named_limit(&self) -> Limit {
        Limit::of_ms(self.carries.as_ref().map_or(0, |report| report.hold_limit_ms))
    }

    pub fn session_changed(&mut self) {
        (self.crashed_at, self.pace, self.carries) = (None, Pace::Usual, None);
    }
}

impl Machine {
    pub(super) fn policy(&self) -> Option<&Policy> {
        self.instruction().map(|told| &told.spec.policy)
    }

    pub(super) fn set_terms(&mut self, terms: Terms) {
        self.view.is_strict = terms.is_strict;
        self.lease.hold.told(Limit::of_ms(terms.hold_limit_ms));
        self.lease.terms = Some(terms);
    }

    /// C1: for how long a right of `ms` may be used, so that the fencer has finished its kill by the end.
    pub(super) fn lasts(&self, ms: u64) -> Micros {
        Rules::LAW.short(ms).saturating_sub(Micros::from_ms(self.setup.fence_budget_ms))
    }

    /// The facts of the present session.
    pub(super) fn session(&self) -> Option<SessionFacts> {
        self.facts.session.filter(|session| Some(session.id) == self.session)
    }

    pub(super) fn holds_lease(&self) -> bool {
        let Some(session) = self.session().filter(|it| it.grant == self.grant) else {
            return false;
        };
        let is_confirmed = session.standing == Standing::Held
            || session.standing == Standing::Unconfirmed && leaves_out(Mutant::GrantRenewed);
        // E4: after an end only a renewal that was acknowledged later counts.
        let is_newer = session.deadline.map(|(number, _)| number) > self.lease.crashed_at;
        is_confirmed && is_newer && self.book.is_of_grant(self.grant)
    }

    /// Judges until when writes may be served, and gives the fencer that deadline.
    pub(super) fn judge_right(&mut self) {
        let (now, budget) = (self.now(), self.setup.fence_budget_ms);
        let held = self.session().filter(|_| self.holds_lease());
        self.lease.right.lease = held.and_then(|it| it.deadline).map(|(_, until)| until);
        self.lease.ttl_ms = held.map_or(self.lease.ttl_ms, |it| it.ttl_ms);
        self.keep_promises(held);
        let set = self.blocked_set().map(|set| set.revision).or(self.local.in_force);
        let until = self.lease.terms.as_ref().and_then(|terms| {
            self.lease.right.until(terms, set, self.book.unprotected, budget, now)
        });
        let until = self.within_rpo(until);
        if let Some(SessionFacts { renewed_at: Some(sent), promised, .. }) = held {
            self.lease.hold.renewed(sent, promised);
        }
        let until = self.lease.hold.bound(&self.lease.right, until, budget);
        let pausing = self.pausing();
        self.lease.naming = match self.leads() {
            true => Naming::decide(until, self.serves_by_pause(pausing), now),
            false => Naming::Never,
        };
        (self.view.holds_lease, self.view.may_serve) =
            (held.is_some(), self.lease.naming.may_serve());
        if self.view.may_serve {
            self.local.may_serve();
        }
        match (pausing.may_disarm().filter(|_| !self.is_rpo_enforced()), until) {
            _ if !self.leads() => {}
            (Some(pause), _) => self.disarm_for(pause),
            // A new session has no committed renewal yet, but all its renewals will name the pause.
            _ if pausing.is_free() => {}
            (None, Some(until)) if !self.stays_shut() => {
                self.judge_grace(until);
                self.arm(until);
            }
            (None, _) => {}
        }
    }

    /// Whether commits may wait for no standby. Only such a primary serves through a pause without any right,
    /// because the log cannot replace it without its word. Any other one still needs its certificates: an
    /// operator can fail over during a pause, and the agent must then close the old primary (K3).
    fn commits_alone(&self) -> bool {
        self.book.unprotected || self.lease.terms.as_ref().is_some_and(|it| it.mode == Mode::Lease)
    }

    /// Whether the primary may serve without a right, because a pause has disarmed its fencer. After a resume
    /// that lasts for up to a ttl, in which an agent that has just reconnected gets its lease. Renewals name
    /// the pause until the fencer is armed again, so the log takes no proof from that time.
    fn serves_by_pause(&mut self, pausing: Pausing) -> bool {
        if pausing.is_free() {
            let ttl_ms = self.lease.terms.as_ref().map_or(0, |terms| terms.ttl_ms);
            self.lease.free_until = Some(self.now().plus(Micros::from_ms(ttl_ms)));
        }
        pausing.unbounded && !self.has_come(self.lease.free_until) && self.commits_alone()
    }

    /// The ttl that a new session needs in order to continue this primary's lease, or 0 if any will do. The
    /// log refuses a shorter one where an expiry counts (E2), and the policy's may have been lowered.
    pub fn least_ttl_ms(&self) -> u64 {
        let runs = self.leads() && self.local.running && self.book.led == self.book.seen().epoch;
        if runs && self.commits_alone() { self.lease.ttl_ms } else { 0 }
    }

    pub(super) fn pausing(&self) -> Pausing {
        let pause = self.lease.terms.as_ref().and_then(|terms| terms.disarms_for);
        let fencer = &self.facts.fencer;
        Pausing {
            // To the log, a primary that has stopped for good is one whose pause is over.
            told: pause.map(|pause| pause.number).filter(|_| !self.has_stopped_for_good()),
            committed: self.session().and_then(|session| session.committed_pause),
            posted: self.disarming().filter(|pause| *pause > fencer.pause),
            unbounded: fencer.is_unbounded,
            obeyed: fencer.pause,
        }
    }

    /// What the fencer does with this primary if the agent goes away.
    pub(super) fn without_agent(&self) -> Option<WithoutAgent> {
        self.leads().then(|| match self.pausing().is_free() {
            true => WithoutAgent::KeepsRunning,
            false if self.requests_grace() => WithoutAgent::KilledAfterGrace,
            false => WithoutAgent::KilledAtDeadline,
        })
    }

    /// The pause for which the fencer was asked to disarm a moment ago.
    fn disarming(&self) -> Option<Revision> {
        let recent = self.lease.disarmed.filter(|(at, _)| self.now().since(*at) < DISARM_AGAIN);
        recent.map(|(_, pause)| pause)
    }

    fn disarm_for(&mut self, pause: Revision) {
        if self.pausing().is_free() || self.disarming().is_some() || !self.local.running {
            return;
        }
        self.log(Notice::Paused(pause));
        self.lease.disarmed = Some((self.now(), pause));
        self.disarm(Some(pause));
    }

    pub(super) fn disarm(&mut self, pause: Option<Revision>) {
        self.lease.armed_until = None;
        self.lease.hold.disarmed(self.lease.number);
        self.emit(Effect::Disarm(pause));
    }

    /// K3: whether a primary that is shut to clients may run without a deadline.
    fn may_stay_shut(&self) -> bool {
        let may_hold =
            self.book.may_hold() && !self.lease.hold.is_limited() && !self.is_rpo_enforced();
        self.lease.terms.as_ref().is_some_and(|terms| may_stay_shut(terms, may_hold))
    }

    /// Such a primary gets its next deadline with the right to serve. The rest of the right by which it
    /// served is no reason to kill it.
    fn stays_shut(&self) -> bool {
        self.lease.armed_until.is_none() && !self.view.may_serve && self.may_stay_shut()
    }

    /// Clients are shut out.
    pub(super) fn disarm_if_allowed(&mut self) {
        if self.may_stay_shut() {
            self.disarm(None);
        }
    }

    fn arm(&mut self, until: Reading) {
        let is_primary = self.local.running && self.local.data == Data::Present(OnDisk::Primary);
        // A promotion on a slow disk outlasts the deadline that its step has set. It goes on under the lease.
        let promotes = self.work.may_be_promoted
            && (self.facts.fencer.deadline.is_some() || leaves_out(Mutant::PromotionArmsFirst))
            && !leaves_out(Mutant::PromotionExtended);
        let until =
            if is_primary { Some(until) } else { self.lease.right.lease.filter(|_| promotes) };
        if let Some(until) = until
            && self.lease.armed_until.is_none_or(|at| at.is_before(until))
        {
            let arm = self.next_arm(until);
            self.emit(Effect::Arm(arm));
        }
    }

    pub(super) fn next_arm(&mut self, until: Reading) -> Arm {
        (self.lease.armed_until, self.lease.free_until) = (Some(until), None);
        self.lease.number.0 += 1;
        let epoch = self.book.directive.as_ref().map_or(Epoch::NONE, |it| it.epoch);
        Arm { epoch, number: self.lease.number, until }
    }

    /// E4: after an end, only a renewal from after that end may start the server again. A renewal from before
    /// a fence must not start it when that fence is aborted.
    pub(super) fn renounce(&mut self) {
        self.lease.right = Right::default();
        self.lease.crashed_at = self.session().and_then(|it| it.deadline).map(|(number, _)| number);
    }

    /// K2: a refused renewal of the holder sets the latch.
    pub(super) fn note_refusal(&mut self) {
        let void = self.session().filter(|_| self.grant.0 > 0).and_then(|it| it.void);
        if matches!(void, Some(VoidReason::SessionGone | VoidReason::NonceStale)) {
            self.latch("the coordinators refused a lease renewal");
        }
    }

    /// In lease mode a primary whose disk stalls lets its lease grow old, so that another instance can write
    /// soon after the leader gives the disk up. The session of a standby idles.
    pub(super) fn set_pace(&mut self) {
        let Some(session) = self.session() else { return };
        let leased = self.policy().filter(|it| it.mode == Mode::Lease && self.leads());
        let stalled = self.local.conditions.since(ConditionKind::DiskStalled);
        let dead =
            stalled.zip(leased).map(|(since, it)| since.plus(it.detection.disk_dead_after()));
        let own = match self.order().is_some_and(calm::idles) && !self.view.expected {
            true => Pace::Idle,
            false => pace(dead, self.lease.right.lease, session.if_renewed, self.now()),
        };
        self.lease.rests = matches!(own, Pace::Rest(_));
        // Q8: where certificates can replace the lease for good, more renewals would only load late nodes.
        let told = self.instruction().filter(|it| it.compares_rarely || !self.is_renewal_late());
        let own = told.map_or(own, |told| self.tempo().pace_as_told(own, told));
        let is_cut = self.now().is_before(self.drill.cut_until);
        let own = if self.is_stopping() && !self.lease.rests { Pace::Soon } else { own };
        let pace = if is_cut { Pace::Rest(self.drill.cut_until) } else { own };
        if std::mem::replace(&mut self.lease.pace, pace) != pace {
            self.emit(Effect::Pace(pace));
        }
    }

    pub(super) fn carry(&mut self) {
        // C4: the answer to a renewal can bring the grant before the instruction does, and the next renewal
        // names it. Without a report, that renewal would erase the former primary's watermarks.
        let may_be_granted = self.book.pledge.is_some();
        let report = (self.grant.0 > 0 || may_be_granted).then(|| self.holder_report());
        if self.lease.carries != report {
            self.lease.carries.clone_from(&report);
            self.emit(Effect::Carry(report.map(Box::new)));
        }
    }

    fn holder_report(&mut self) -> HolderReport {
        let fencer = self.facts.fencer;
        let limit_ms = self.lease.hold.names(fencer.numbered_deadline(), self.facts.now);
        let wanted =
            Obligations { promises: self.promises_to_name(), limit: Limit::of_ms(limit_ms) };
        let Obligations { promises, limit } = self.as_recorded(wanted);
        self.name_promises(&promises);
        let is_armed = fencer.proves_ends() && !self.may_outlast_lease();
        HolderReport {
            armed: if is_armed { Armed::Armed } else { Armed::Weak },
            boot: fencer.boot,
            // Each renewal fills this in.
            sent: HolderInstant::default(),
            watermark: self.local.watermark(),
            pause: self.pausing().says(),
            policy: self.instruction().map_or(Revision(0), |told| told.policy),
            set: self.local.in_force,
            hold_limit_ms: limit.as_ms(),
            promises: promises.boxed(),
        }
    }

    /// K1: a primary makes own commits under the set in force. They go on during a block, and so do the
    /// probes that run with them.
    pub(super) fn want_commits(&mut self) {
        let set = self.local.in_force.or(self.local.blocked.then_some(Revision(0)));
        let set = set.filter(|_| self.local.run() == Run::Primary && self.leads());
        if std::mem::replace(&mut self.lease.certifies, set) != set {
            self.emit(Effect::Certify(set));
        }
    }
}
