//! The steps of the machine, one at a time: when each begins, and what its end changes.

use super::notes::Purpose;
use super::{Effect, Job, Machine, Notice, StepId, StepInput, TRY_AGAIN, Topic};
use crate::agent::Done;
use crate::agent::backoff::Backoff;
use crate::agent::engines::{Choice, PromoteCalls};
use crate::agent::messages::Ask;
use crate::agent::streams::StreamNames;
use crate::agent::{Aim, Found, SILENT_MS, Step};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::condition::ConditionKind;
use crate::role::{Order, WorkKind};
use crate::spec::Engine;
use crate::time::{Micros, Reading};

/// Steps of one turn: no order has more in a row that are over at once.
const MAX_STEPS: usize = 4;
/// A step that has failed this many times in a row is tried at longer intervals.
const HOPEFUL: u32 = 50;
const TRY_LATER: Micros = Micros::from_ms(2_000);
/// Half of the pause after the first clone that failed, which is short: the source of a new service is still
/// starting. A clone loads its source, so each further failure doubles the pause, up to about a minute.
const CLONE_AGAIN: Micros = Micros::from_ms(125);
const CLONE_DOUBLINGS: u32 = 9;
/// An upstream answers if its last answer is younger than this.
const ANSWERS_WITHIN_MS: u64 = 1_000;
/// So many servers in a row that end before they answer are no accident.
const TOO_MANY_STARTS: u32 = 3;
/// A start that fails so often before any server runs, as beside a taken port, does not just come too early.
const TOO_MANY_REFUSALS: u32 = 10;
/// The pause before each further start. A start after a crash syncs the whole data directory.
const START_AGAIN: Micros = Micros::from_ms(2_000);

#[derive(Debug, Default)]
pub(super) struct Work {
    pub busy: Option<(StepId, Step)>,
    last: StepId,
    /// The shell reads the data directory. No step begins meanwhile.
    inspects: bool,
    /// The last step is a promotion that has not succeeded so far.
    pub may_be_promoted: bool,
    promotions: PromoteCalls,
    backoff: Backoff,
    /// Failures in a row of the step that is tried.
    pub failure_count: u32,
    /// Servers in a row that ended by themselves before they answered.
    failed_start_count: u32,
    /// The condition `starts_fail` names the error of a step, and not that of a server.
    is_start_refused: bool,
    /// The last server ended by itself.
    pub has_died: bool,
    pub not_before: Option<Reading>,
    /// When the last step ended, and when the directive came.
    pub ended: Reading,
    pub directed: Reading,
    /// The work that operators had asked for when the step began.
    order: Option<(Revision, WorkKind)>,
    /// The agent has stopped the server for that work.
    has_stopped: bool,
    /// The names that steps use. They follow those of the notebook between two steps.
    stream_names: StreamNames,
    /// The switchover for which the shell makes a checkpoint.
    checkpoints: Option<Revision>,
}

impl Work {
    pub fn new(stream_names: StreamNames) -> Self {
        Self { stream_names, ..Self::default() }
    }

    pub fn is_idle(&self) -> bool {
        self.busy.is_none() && !self.inspects
    }
}

impl Machine {
    pub(super) fn begin_steps(&mut self) {
        self.view.upstream_answers = matches!(self.view.aim, Aim::Follow(_))
            || self.facts.upstream_answered_ms.is_some_and(|ms| ms < ANSWERS_WITHIN_MS);
        self.judge_relay();
        for _ in 0..MAX_STEPS {
            if !self.work.is_idle() || !self.has_come(self.work.not_before) {
                return;
            }
            let step = self.choose_step();
            let goes_on = matches!(step, Step::Pledge(_) | Step::NoteLead(_) | Step::ConfirmSet(_));
            self.take_step(step);
            if !goes_on || self.is_storing() {
                return;
            }
        }
    }

    fn choose_step(&mut self) -> Step {
        let (book, local, now) = (&self.book, &self.local, self.now());
        let (world, directed) = (&local.world(&self.view, now), now.since(self.work.directed));
        let step = Choice { book, local, world, directed, promotions: self.work.promotions }.next();
        self.work.backoff.observe(book.seen().epoch, world, now);
        match book.directive.as_ref().filter(|_| local.engine == Engine::Postgres) {
            Some(directive) => self.work.backoff.adjust(step, (directive, directed), world, now),
            None => step,
        }
    }

    /// A relay keeps its streams alive while the region is cut off, and a standby behind it would pass for
    /// current. So the primary must answer too.
    fn judge_relay(&mut self) {
        let is_reachable = self.facts.upstream_answered_ms.is_some_and(|ms| ms < SILENT_MS);
        let told = self
            .instruction()
            .filter(|_| is_reachable)
            .and_then(|it| it.relays.get(self.me()).cloned());
        let (local, now) = (&mut self.local, self.facts.now);
        let is_streamless = local.is_streamless(now);
        local.relay.judge(told, local.running, is_streamless, now);
    }

    fn take_step(&mut self, step: Step) {
        if !matches!(step, Step::Rest | Step::Stuck(_)) {
            self.log(Notice::StepChosen(step.clone()));
        }
        match step {
            Step::Rest => self.local.doing.clear(),
            Step::Stuck(why) => why.clone_into(&mut self.local.doing),
            // Data can vanish under such a pledge, and a stale one would cost a grant (N3).
            Step::Pledge(ref pledge) if self.local.engine == Engine::Driver => {
                let pledge = Some(pledge.clone());
                self.view.committed = None;
                self.change(Purpose::Pledge(step), |book| book.pledge = pledge);
            }
            Step::Pledge(ref pledge) => {
                let pledge = pledge.clone();
                self.change(Purpose::Pledge(step), |book| _ = book.pledge(pledge));
            }
            Step::SendReceipt => self.send_receipt(),
            Step::NoteLead(epoch) => {
                self.work.promotions = PromoteCalls::none_in(epoch);
                self.change(Purpose::Lead, |book| book.led = epoch);
            }
            // The next step sets the same names again, and returns when they are in force.
            Step::ConfirmSet(set) => _ = self.local.names.take_if(|names| *names == set),
            Step::ReportCovered(set) => {
                self.ask(Topic::Covered, Ask::Covered { epoch: self.book.led, set });
            }
            Step::ReportHistory(epoch, name) => {
                self.ask(Topic::Promoted, Ask::History(epoch, name))
            }
            Step::ReportPromoted(epoch) => self.report_promotion(epoch),
            step => self.begin(step),
        }
    }

    fn report_promotion(&mut self, epoch: Epoch) {
        let at = self.local.position().unwrap_or_default();
        let timeline = at.timeline;
        // A repeated report is of the same promotion, although the WAL has grown.
        let switch = match self.outbox.asked(Topic::Promoted) {
            Some(Ask::Promoted { epoch: of, timeline: on, switch })
                if (*of, *on) == (epoch, timeline) =>
            {
                *switch
            }
            _ => at.end,
        };
        self.ask(Topic::Promoted, Ask::Promoted { epoch, timeline, switch });
    }

    pub(super) fn begin(&mut self, step: Step) {
        let arm = match (&step, self.lease.right.lease) {
            (Step::StartPrimary, None) if leaves_out(Mutant::ProgramConfirmed) => None,
            (Step::StartPrimary | Step::Promote(_), None) => return,
            (Step::StartPrimary | Step::Promote(_), Some(until)) => Some(self.next_arm(until)),
            _ => None,
        };
        // D16 holds for a standby that streams from its upstream, so its next start needs no comparison.
        if matches!(step, Step::Restart(_)) && self.local.streams_from_upstream(&self.view) {
            self.local.diverged = Some(false);
        }
        self.local.begins(&step);
        let has_permit = self.instruction().is_some_and(|told| told.has_permit);
        let input = StepInput {
            may_carry: match leaves_out(Mutant::EndCarriesDirective) {
                true => self.book.led,
                false => self.book.may_carry(),
            },
            lowered: self.local.wanted(&self.view),
            stream_names: self.work.stream_names.clone(),
            failure_count: self.work.failure_count,
            failed_grant_count: self.work.backoff.failed_grant_count(),
            has_died: self.work.has_died,
            needs_upstream: !has_permit || self.local.diverged != Some(false),
            starts_fail: self.work.failed_start_count >= TOO_MANY_STARTS,
            checkpointed: self.local.prepared.map(|(_, at)| at),
        };
        let stopped_for = self.stopped_for();
        let work = &mut self.work;
        work.order = self.view.work.or(stopped_for);
        work.has_stopped =
            matches!(step, Step::Restart(_) | Step::RestartPrimary) || stopped_for.is_some();
        work.may_be_promoted = matches!(step, Step::Promote(_));
        if work.may_be_promoted {
            work.promotions.begun();
        }
        work.has_died &= !matches!(step, Step::StartStandby(_));
        work.last.0 += 1;
        let id = work.last;
        work.busy = Some((id, step.clone()));
        self.emit(Effect::Begin(Box::new(Job { id, step, arm, input })));
    }

    /// The work for which the server is down. A permit that ends after the stop does not undo the restart.
    fn stopped_for(&self) -> Option<(Revision, WorkKind)> {
        self.work.order.filter(|_| !self.local.running && self.work.has_stopped)
    }

    /// Aborts a step that may take long, because another order is in force.
    pub(super) fn interrupt(&mut self) {
        let run = self.local.run();
        let Some((_, step)) = self.work.busy.take_if(|(_, step)| step.is_interrupted(run)) else {
            return;
        };
        self.emit(Effect::Abort);
        self.local.rebuilding = false;
        if step.rebuilds() {
            self.set_condition(ConditionKind::Copying, None);
            self.inspect();
        }
        self.log(Notice::StepAborted(step));
    }

    /// A step may have left the directory half done, so the agent reads it before the next step.
    pub(super) fn inspect(&mut self) {
        self.work.inspects = true;
        self.emit(Effect::Inspect);
    }

    pub(super) fn inspected(&mut self, found: Found) {
        self.work.inspects = false;
        if !self.local.running {
            self.local.discovered(found);
        }
    }

    pub(super) fn step_ended(&mut self, id: StepId, result: Result<Done, String>) {
        let Some((_, step)) = self.work.busy.take_if(|(busy, _)| *busy == id) else { return };
        self.local.is_over(&step);
        self.work.ended = self.now();
        match result {
            Ok(Done::PromotionNotSent(error)) => {
                self.work.promotions.not_sent();
                self.step_failed(step, error);
            }
            Ok(done) => self.step_done(step, done),
            Err(error) => self.step_failed(step, error),
        }
        self.emit(Effect::Look);
        self.outbox.hurry();
    }

    fn step_done(&mut self, step: Step, done: Done) {
        self.log(Notice::StepDone(step.clone()));
        (self.work.failure_count, self.work.may_be_promoted) = (0, false);
        self.local.problem.clear();
        if step.starts() && std::mem::take(&mut self.work.is_start_refused) {
            self.set_condition(ConditionKind::StartsFail, None);
        }
        if self.local.is_unhealthy {
            self.server_died();
        }
        self.local.apply(done);
        if step.rebuilds() && self.view.aim != Aim::None {
            // A takeover needs the copy's identity in the log.
            self.outbox.has_said_end = false;
            self.outside.clone_count += 1;
        }
        self.local.has_worked(&step, self.work.order);
        if step.ends() && !leaves_out(Mutant::RenewalAfterStop) {
            self.renounce();
        }
        if step == Step::Close {
            self.disarm_if_allowed();
        }
    }

    fn step_failed(&mut self, step: Step, error: String) {
        let is_repeated = std::mem::replace(&mut self.local.problem, error.clone()) == error;
        let count = self.work.failure_count.saturating_add(1);
        let pause = match step {
            Step::Clone(_) => Micros(CLONE_AGAIN.0 << count.min(CLONE_DOUBLINGS)),
            _ if count > HOPEFUL => TRY_LATER,
            _ => TRY_AGAIN,
        };
        (self.work.failure_count, self.work.not_before) = (count, Some(self.now().plus(pause)));
        if step.starts() && count >= TOO_MANY_REFUSALS {
            self.work.is_start_refused = true;
            self.set_condition(ConditionKind::StartsFail, Some(error.clone()));
        }
        self.local.failed(&step, self.facts.fencer.is_busy);
        if !self.local.running && !step.ends() {
            self.inspect();
        }
        self.log(Notice::StepFailed { step, error, is_repeated });
    }

    /// The server has ended, and no step, deadline or operator has asked for that.
    pub(super) fn server_died(&mut self) {
        // An agent that wakes renews at once. Its restart would overtake the leader's call, and clients would
        // wait for a crash recovery instead of a failover.
        let may_rest = self.instruction().is_some_and(|told| told.rest_ms > 0);
        if (may_rest || self.local.engine == Engine::Exec)
            && self.leads()
            && self.local.seen.is_some()
        {
            self.work.not_before = Some(self.now().plus(crate::agent::calm::BEAT));
        }
        if self.local.seen.is_none() {
            self.work.failed_start_count = self.work.failed_start_count.saturating_add(1);
        }
        if self.work.failed_start_count >= TOO_MANY_STARTS {
            self.work.not_before = Some(self.now().plus(START_AGAIN));
        }
    }

    pub(super) fn server_answered(&mut self) {
        if std::mem::take(&mut self.work.failed_start_count) >= TOO_MANY_STARTS {
            self.set_condition(ConditionKind::StartsFail, None);
        }
    }

    /// D18: gives the steps the names of the notebook. A step that runs keeps the names that it began with,
    /// so the change waits for its end. A step that waits for standbys under their former names is aborted.
    pub(super) fn rename_streams(&mut self) {
        let (was, now) = (&self.work.stream_names, &self.book.stream_names);
        if was == now {
            return;
        }
        let differs = |instance: &InstanceName| was.of(instance) != now.of(instance);
        let is_member =
            matches!(self.order(), Some(Order::Lead { set }) if set.members.iter().any(differs));
        let is_own_name = differs(self.me());
        if is_member && matches!(self.step(), Some((_, Step::SetNames(_) | Step::WriteEpoch(_)))) {
            self.interrupt();
        }
        if self.work.busy.is_none() {
            self.local.renamed(is_own_name, is_member);
            self.work.stream_names = self.book.stream_names.clone();
        }
    }

    /// A primary makes the checkpoint of an announced switchover beside its steps, so that no order waits.
    pub(super) fn want_checkpoint(&mut self) {
        let told = self.instruction().and_then(|told| told.prepare);
        if self.local.announce(told, self.facts.now) {
            self.outbox.hurry();
        }
        // A checkpoint that finds no room ends the server.
        let has_room = !self.local.conditions.has(ConditionKind::DiskFull);
        let wanted = self.local.announced.filter(|_| has_room).map(|(operation, _)| operation);
        if std::mem::replace(&mut self.work.checkpoints, wanted) != wanted {
            self.emit(Effect::Checkpoint(wanted));
        }
    }

    /// Whether the agent may start again to replace an idle, outdated fencer: only in an operator's restart.
    /// That start loses the lease (E2), so a primary with standbys keeps its fencer. It would also forget
    /// that the host shuts down.
    pub fn may_replace_fencer(&self) -> bool {
        self.leave().is_none()
            && self.instruction().is_some_and(|told| {
                matches!(told.work.or(self.stopped_for()), Some((_, WorkKind::Restart { .. })))
                    && told.fence.is_none()
                    && (told.upstream().is_some()
                        || told.spec.instances.len() == 1
                        || leaves_out(Mutant::PrimaryKeepsFencer))
            })
    }

    /// Reloads the server's configuration if operators asked for that. A start reads the files anyway.
    pub(super) fn reload(&mut self) {
        let due = self.view.work.filter(|(id, _)| *id > self.local.worked);
        let Some((id, WorkKind::Reload)) = due else { return };
        self.local.worked = id;
        if self.local.running {
            self.emit(Effect::Reload(id));
        }
    }
}
