//! The agent's loop: hears coordinators, fencer and database, asks the core what comes next, has it
//! done, one step at a time.
//!
//! It must never wait in the loop for anything but the notebook's fsync: whatever may hang (a
//! server, a step, a node) runs beside it and reports back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::calm::CALM_AFTER;
use regent_core::agent::notebook::Taken;
use regent_core::agent::right::CLOSE_LEAD;
use regent_core::agent::{Local, Step, next};
use regent_core::id::{Epoch, InstanceName, RenewalNumber, Revision};
use regent_core::role::Order;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::Run;
use regent_core::spec::{LoweredSync, Policy};
use regent_core::time::Micros;
use regent_rpc::backoff::Backoff;
use regent_rpc::client::SessionLease;
use regent_rpc::convert::agent::{Ask, HELLO, Instruction, Outcome};
use tokio::sync::mpsc;

use crate::faults::Faults;
use crate::groups::{Cluster, Identity, Lease, Outbox, Tasks, Work};
use crate::guard::{Guard, News};
use crate::link::Heard;
use crate::notes::Notes;
use crate::outbox::LOOK_IS_LATE;
use crate::peer_probe::Sights;
use crate::refusals::Refusals;
use crate::report::Report;
use crate::roster::Roster;
use crate::service_settings;
use crate::start_error::StartError;
use crate::status::{Page, Status};
use crate::steady::Steady;
use crate::steps::{Change, StepError, TRY_AGAIN, Tools};

/// The loop looks at clocks this often while something happens.
const TICK: Duration = Duration::from_millis(20);
/// A calm loop wakes for its next report, and at least this often.
const CALM_TICK_MS: u64 = 300;
/// Steps of one turn: no order has more in a row that are over at once.
const MAX_STEPS: usize = 4;

/// A step that has failed this many times in a row is tried at longer intervals.
const HOPEFUL: u32 = 50;
const TRY_LATER: Duration = Duration::from_secs(2);
/// Half of the pause after the first copy that failed. Each further failure doubles it, up to a minute.
/// The first copy of a new service fails because its source is still starting, so that pause is short.
const COPY_AGAIN: Backoff = Backoff::new(Duration::from_millis(125), Duration::from_millis(64_000));
/// What is down follows a primary that is only being promoted after this long at the latest: it may be
/// the very standby that the first commit waits for.
const PROMOTES_WITHIN: Duration = Duration::from_millis(150);

/// Everything the loop owns.
pub struct Agent {
    pub(crate) identity: Identity,
    pub(crate) notes: Notes,
    pub(crate) local: Local,
    pub(crate) tools: Tools,
    pub(crate) guard: Guard,
    pub(crate) sights: Sights,
    pub(crate) page: Arc<Mutex<Page>>,
    pub(crate) steady: Steady,
    pub(crate) status: Status,
    pub(crate) tasks: Tasks,
    pub(crate) cluster: Cluster,
    pub(crate) lease: Lease,
    pub(crate) work: Work,
    pub(crate) outbox: Outbox,
    pub(crate) faults: Faults,
    pub(crate) cutovers: crate::cutover::Cutovers,
    pub(crate) foreign_streams: regent_core::agent::streams::ForeignStreams,
}

impl Agent {
    /// Runs until told to end. What runs goes on running under the fencer.
    ///
    /// # Errors
    /// [`StartError::FencerGone`], [`StartError::DataReplaced`].
    pub async fn run(
        mut self,
        mut heard: mpsc::Receiver<Heard>,
        mut news: mpsc::UnboundedReceiver<News>,
        mut done: mpsc::UnboundedReceiver<Report>,
        stop: impl Future<Output = ()>,
        mut shutdown: tokio::signal::unix::Signal,
    ) -> Result<(), StartError> {
        let tick = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(stop, tick);
        loop {
            tokio::select! {
                () = &mut stop => {
                    // What runs goes on, and the next start takes its lease over.
                    if let Some(session) = self.cluster.session.as_ref().filter(|_| self.leads()) {
                        session.abandon();
                    }
                    return Ok(());
                }
                Some(()) = shutdown.recv() => self.begin_to_leave(),
                Some(heard) = heard.recv() => self.hear(heard),
                Some(news) = news.recv() => self.news(news),
                Some(report) = done.recv() => self.report(report),
                () = self.sights.news() => self.outbox.reported = None,
                () = &mut tick => {}
            }
            if self.work.is_over {
                return Err(StartError::FencerGone);
            }
            if self.cutovers.outcome.lock().has_swapped {
                return Err(StartError::DataReplaced);
            }
            if self.leave() == Some(regent_core::agent::leave::Leave::Go) {
                self.go().await;
                return Ok(());
            }
            self.turn();
            let next = self.next_turn().into();
            tick.as_mut().reset(next);
        }
    }

    /// When the loop must turn, if nothing wakes it before.
    fn next_turn(&mut self) -> Instant {
        let later =
            regent_fencer::clock::now().plus(CLOSE_LEAD).plus(Micros::from_ms(CALM_TICK_MS));
        let is_calm = self.outbox.eventful.elapsed() >= Duration::from_micros(CALM_AFTER.0)
            && self.cluster.sender.is_some()
            && !self.lease.rests
            && !self.notes.is_stalled()
            && (!self.leads() || self.lease.naming.holds(later));
        self.outbox.beat.set_calm(is_calm);
        let now = Instant::now();
        match self.outbox.reported.filter(|_| is_calm) {
            Some(at) => {
                let report = at + self.outbox.beat.period() + LOOK_IS_LATE;
                report.min(now + Duration::from_millis(CALM_TICK_MS))
            }
            None => now + TICK,
        }
    }

    fn hear(&mut self, heard: Heard) {
        match heard {
            Heard::Session(session, answer) => {
                self.note_refusal();
                let start = self.start(&session);
                if self.cluster.session.as_ref().map(SessionLease::id) != Some(session.id()) {
                    self.cluster.lease_revision = Revision(0);
                    self.lease.crashed_at = None;
                }
                self.cluster.session = Some(session);
                let _ = answer.send(start);
            }
            Heard::Attached(sender) => {
                tracing::info!("attached to a coordinator");
                self.cluster.sender = Some(sender);
                self.outbox.asked.clear();
                self.outbox.reported = None;
            }
            Heard::Detached(why) => {
                if self.cluster.sender.take().is_some() || self.outbox.last_said != why {
                    tracing::info!(why, "not attached to a coordinator");
                    self.outbox.last_said = why;
                }
            }
            Heard::Answer(number, outcome) => self.answered(number, outcome),
            Heard::Check(check) => {
                if let Some(sender) = self.cluster.sender.clone() {
                    let engine = Arc::clone(&self.tools.engine);
                    tokio::spawn(service_settings::answer(engine, sender, check));
                }
            }
            Heard::Instruction(told) => self.instructed(told),
            Heard::Renewed => {}
        }
    }

    fn answered(&mut self, number: u64, outcome: Outcome) {
        match outcome {
            Outcome::Accepted { boot, mark, .. } => {
                let nonce = self.identity.nonce;
                let noted = self.notes.change(|book| book.accepted(nonce, boot));
                if let Err(error) = noted {
                    tracing::error!(%error, "the notebook cannot be written");
                    return;
                }
                self.cluster.view.accepted = boot > 0;
                self.work.refused = Refusals::default();
                self.take_mark(mark);
            }
            Outcome::Committed { receipt, .. } => {
                if let (Some((fence, proof)), Some(pledge)) =
                    (receipt, self.notes.book.pledge.as_ref())
                {
                    let position = pledge.position.filter(|_| pledge.proof == proof);
                    self.cluster.view.committed = Some((fence, proof, position));
                }
                // The next instruction says whether the log has a site's report.
                let stays =
                    |what: &str| what.starts_with(crate::site::ASKS) || what == crate::cutover::ASK;
                self.outbox.asked.retain(|what, _| stays(what));
            }
            Outcome::Refused(refused) => {
                if number == HELLO {
                    self.cluster.view.accepted &= refused.transient;
                    if refused.rule == "instance_quarantined" && self.local.running {
                        // B: what forgot its promises neither streams nor acknowledges.
                        self.interrupt();
                        if self.work.busy.is_none() {
                            self.spawn(Step::Kill);
                        }
                    }
                }
                if number != HELLO {
                    self.work.said_end = false;
                    tracing::warn!(rule = refused.rule, why = refused.why, number, "refused");
                } else if self.work.refused.is_worth_a_line(&refused.why) {
                    let times = self.work.refused.times;
                    let (rule, why) = (refused.rule, refused.why);
                    tracing::warn!(rule, why, times, "this start of the agent is refused");
                }
            }
        }
    }

    fn take_mark(&mut self, mark: Revision) {
        // The log numbers sessions and grants in one sequence. So a mark from before this session
        // belongs to an earlier session and came late. A renewal that named it would confirm a
        // grant that this session never got.
        let Some(session) = &self.cluster.session else { return };
        if mark.0 > session.id().0 && mark != self.cluster.lease_revision {
            self.cluster.lease_revision = mark;
            // The renewal that names the grant says what it has to (C4).
            self.carry();
            if let Some(session) = &self.cluster.session {
                session.granted(mark);
            }
        }
    }

    pub(crate) fn instructed(&mut self, told: Box<Instruction>) {
        let directive = &told.directive;
        let taken = self.notes.change(|book| {
            book.stream_names.take((told.at.0.counter, told.at.1), &told.stream_names);
            book.take(directive)
        });
        match taken {
            Err(error) => return self.put_off(told, &error),
            Ok(Taken::Stale { have }) => {
                let got = directive.number();
                tracing::warn!(?have, ?got, "refused a directive below the highest seen (S4)");
                return;
            }
            Ok(Taken::New) => {
                tracing::info!(%directive, "told");
                self.outbox.eventful = Instant::now();
                self.local.diverged = None;
                self.local.replayed = None;
                self.cluster.view.committed = None;
                // A primary that is only being promoted has no history yet to compare with, and what else
                // runs on this machine need not wait for that.
                let follows = matches!(directive.order, Order::Follow { .. });
                let waits = follows && !told.promoted && self.local.run() == Run::Down;
                self.work.not_before = waits.then(|| Instant::now() + PROMOTES_WITHIN);
                self.work.failures = 0;
                self.interrupt();
            }
            Ok(Taken::Same) => {}
        }
        if told.promoted && self.work.failures == 0 {
            self.work.not_before = None;
        }
        let another = told.holder.as_ref().is_some_and(|holder| *holder != self.tools.me);
        if self.notes.book.led != Epoch::NONE && (another || told.fence.is_some()) {
            self.latch("another may be primary");
        }
        self.page.lock().roster = Roster::of(&told, &self.tools.me);
        self.work.said_end &= !told.repeat_start;
        self.take_cutover(&told);
        self.cluster.instruction = Some(told.clone());
        self.lease.hold.told(&told.spec.policy, told.paused);
        self.take_mark(told.mark);
        self.cluster.view.timeline = told.timeline;
        self.cluster.view.expected = told.expected;
        self.cluster.view.promoted = if told.promoted { told.epoch } else { Epoch::NONE };
        // What is announced closes its routes itself.
        self.cluster.view.unrouted =
            told.promoted && !told.routes_open && told.fence.is_none() && told.prepare.is_none();
        self.cluster.view.is_strict = told.spec.policy.on_lowered_sync == LoweredSync::Strict;
        self.cluster.view.covered =
            told.set.as_ref().filter(|_| told.covered).map(|set| set.revision);
        if let Some(set) = self.cluster.view.covered
            && let Err(error) = self.notes.change(|book| book.covered(set))
        {
            tracing::error!(%error, "the notebook cannot be written: no certificate counts");
        }
        self.tools.declared.clone_from(&told.spec.instances);
        self.cluster.view.is_site = told.site.is_some();
        self.tools.site.clone_from(&told.site);
        self.take_upkeep(&told);
        self.faults.take(&told, &self.guard, &mut self.cluster.sender);
        self.cluster.view.addresses =
            told.spec.instances.iter().map(|one| (one.address.clone(), one.name.clone())).collect();
        // Each look costs the other host a process: only those whose silence means something are looked at.
        let upstream = told.upstream().map(|one| one.name.clone());
        let matters = |name: &InstanceName| {
            (told.holder.as_ref() == Some(name) || upstream.as_ref() == Some(name))
                && *name != self.tools.me
        };
        let neighbours: BTreeMap<InstanceName, String> = told
            .spec
            .instances
            .iter()
            .filter(|one| matters(&one.name))
            .map(|one| (one.name.clone(), one.address.clone()))
            .collect();
        self.sights.aim(&self.tools.engine, &neighbours, &self.outbox.beat);
        self.tasks.look.notify_one();
    }

    /// A new directive does not wait for a step of the old one that may take long.
    pub(crate) fn interrupt(&mut self) {
        let run = self.local.run();
        if let Some((step, task)) = self.work.busy.take_if(|(step, _)| step.is_interrupted(run)) {
            tracing::info!(?step, "interrupted by a new directive");
            task.abort();
            self.local.rebuilding = false;
            if step.rebuilds() {
                self.condition(ConditionKind::Copying, None, regent_fencer::clock::now());
                self.inspect();
            }
        }
    }

    /// A directory that was left half done is no database: it is looked at before anything is made
    /// of it, and before anything is said of it.
    pub(crate) fn inspect(&mut self) {
        self.work.inspects = true;
        let (tools, reports) = (self.tools.clone(), self.tasks.reports.clone());
        tokio::spawn(async move {
            let _ = reports.send(Report::Inspected(tools.inspect().await));
        });
    }

    pub(crate) fn done(&mut self, step: &Step, outcome: Result<Change, StepError>) {
        if self.work.busy.as_ref().is_none_or(|(busy, _)| busy != step) {
            return;
        }
        self.work.busy = None;
        self.local.is_over(step);
        match outcome {
            Ok(change) => {
                tracing::info!(?step, "done");
                regent_faults::reach("after", step);
                (self.work.failures, self.work.may_be_promoted) = (0, false);
                self.local.problem.clear();
                change(&mut self.local);
                self.local.has_worked(step, self.work.order);
                if step.ends() {
                    self.renounce();
                }
                if matches!(step, Step::Close) && self.may_stay_shut() {
                    self.lease.armed_until = None;
                    self.lease.hold.disarmed(RenewalNumber(self.lease.arms));
                    self.guard.disarm();
                }
            }
            Err(error) => {
                let problem = error.to_string();
                if problem == self.local.problem {
                    tracing::debug!(?step, %error, "failed again");
                } else {
                    tracing::warn!(?step, %error, "failed");
                }
                self.local.problem = problem;
                self.work.failures = self.work.failures.saturating_add(1);
                self.local.failed(step, self.guard.is_running());
                if !self.local.running && !step.ends() {
                    self.inspect();
                }
                let pause = match step {
                    // A copy of the whole database loads its source.
                    Step::Clone(_) => COPY_AGAIN.after(self.work.failures),
                    _ if self.work.failures > HOPEFUL => TRY_LATER,
                    _ => TRY_AGAIN,
                };
                self.work.not_before = Some(Instant::now() + pause);
            }
        }
        self.tasks.look.notify_one();
        self.outbox.reported = None;
    }

    pub(crate) fn policy(&self) -> Option<&Policy> {
        self.cluster.instruction.as_ref().map(|told| &told.spec.policy)
    }

    /// One turn: rights, the next step, words to the coordinators.
    fn turn(&mut self) {
        self.note_refusal();
        self.catch_up();
        self.rights();
        self.rest();
        self.carry();
        self.halt();
        self.rename_streams();
        let answers =
            self.cluster.instruction.as_ref().and_then(|told| told.upstream()).is_some_and(|up| {
                self.sights.now().iter().any(|sight| {
                    sight.instance == up.name && sight.answered_ms.is_some_and(|ms| ms < 1_000)
                })
            });
        self.cluster.view.upstream_answers = answers;
        // What only the notebook had to be asked for is over at once: what follows it does not wait.
        for _ in 0..MAX_STEPS {
            let free = self.work.busy.is_none() && !self.work.inspects;
            if !free || self.work.not_before.is_some_and(|at| Instant::now() < at) {
                break;
            }
            let world = self.local.world(&self.cluster.view, regent_fencer::clock::now());
            let step = next(&self.notes.book, &world);
            let goes_on = matches!(step, Step::Pledge(_) | Step::NoteLead(_) | Step::ConfirmSet(_));
            self.take(step);
            if !goes_on {
                break;
            }
        }
        let wants =
            self.local.in_force.filter(|_| self.local.run() == Run::Primary && self.leads());
        self.tasks.canary.send_if_modified(|now| std::mem::replace(now, wants) != wants);
        self.prepare();
        self.look_after();
        self.look_after_site();
        self.look_after_cutover();
        self.reload();
        self.say_end();
        self.publish();
        self.say();
    }

    fn take(&mut self, step: Step) {
        regent_faults::reach("before", &step);
        match step {
            Step::Rest => self.local.doing.clear(),
            Step::Stuck(why) => self.local.doing = why.to_owned(),
            Step::Pledge(ref pledge) => {
                let noted = self.notes.change(|book| book.pledge(pledge.clone()));
                if let Err(error) = noted {
                    tracing::error!(%error, "the notebook cannot be written: nothing is promised");
                    self.work.not_before = Some(Instant::now() + TRY_AGAIN);
                    return;
                }
                regent_faults::reach("after", &step);
                self.send_receipt();
            }
            Step::SendReceipt => self.send_receipt(),
            Step::NoteLead(epoch) => {
                if let Err(error) = self.notes.change(|book| book.led = epoch) {
                    tracing::error!(%error, "the notebook cannot be written: nothing is led");
                    self.work.not_before = Some(Instant::now() + TRY_AGAIN);
                }
            }
            Step::ConfirmSet(set) => {
                // The same names again, on a running primary: returns once they are in force.
                self.local.names = self.local.names.filter(|names| *names != set);
            }
            Step::ReportCovered(set) => {
                let epoch = self.notes.book.led;
                self.ask("covered", Ask::Covered { epoch, set });
            }
            Step::ReportPromoted(epoch) => {
                let at = self.local.position().unwrap_or_default();
                let (timeline, mut switch) = (at.timeline, at.end);
                // Said again, it is the same promotion.
                if let Some((Ask::Promoted { epoch: of, timeline: on, switch: said }, _)) =
                    self.outbox.asked.get("promoted")
                    && (*of, *on) == (epoch, timeline)
                {
                    switch = *said;
                }
                self.ask("promoted", Ask::Promoted { epoch, timeline, switch });
            }
            step => self.spawn(step),
        }
    }

    pub(crate) fn spawn(&mut self, step: Step) {
        self.local.begins(&step);
        let arm = match step {
            Step::StartPrimary | Step::Promote(_) => {
                let Some(until) = self.lease.right.lease else { return };
                self.lease.armed_until = Some(until);
                Some(self.next_arm(until))
            }
            _ => None,
        };
        self.work.order = self.cluster.view.work;
        self.work.may_be_promoted = matches!(step, Step::Promote(_));
        self.tools.led = self.notes.book.may_carry();
        self.tools.failures = self.work.failures;
        self.tools.checkpointed = self.local.prepared.map(|(_, at)| at);
        self.tools.lowered = self.local.wanted(&self.cluster.view);
        let (tools, reports, doing) =
            (self.tools.clone(), self.tasks.reports.clone(), step.clone());
        self.tools.has_died &= !matches!(step, Step::StartStandby(_));
        let task = tokio::spawn(async move {
            let outcome = tools.run(&doing, arm).await;
            let _ = reports.send(Report::Done(doing, outcome));
        });
        self.work.busy = Some((step, task));
    }
}
