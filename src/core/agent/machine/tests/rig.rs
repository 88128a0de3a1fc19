//! Test fixture that runs the agent state machine of the primary `a` over time. It simulates the
//! Raft log, the fencer, the agent's disk, clients, and the standbys `b` and `c` in another region.
//! After each tick, it checks the guarantees stated in the last committed renewal.

use super::*;
use crate::agent::RenewalReports;
use crate::role::observe::WalSenderStatus;
use crate::role::{FencerGuarantee, Lsn, PrimaryRenewalReport, WitnessGuarantees};
use crate::spec::{OnCoordinatorLoss, OnRpoExceeded, Policy, ReplicationMode};

const TICK_MS: u64 = 50;
pub const TTL_MS: u64 = 3_000;
pub const RPO_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug)]
pub enum Happens {
    Passes(u64),
    /// Whether this standby receives WAL.
    Streams(usize, bool),
    /// Whether renewals reach the log, and whether their answers return.
    Nodes(bool, bool),
    /// Whether the agent stands still.
    Frozen(bool),
    /// Whether the policy has a hold, and a hard RPO.
    Declared(bool, bool),
    /// Whether the service is paused.
    Paused(bool),
    /// The agent gets SIGTERM, and is gone when it has exited.
    Stops,
    /// The agent is killed if it runs, and a new one starts.
    Restarts,
    /// What becomes of the writes of the notebook.
    Writes(Disk),
}
use Happens::{Declared, Frozen, Nodes, Passes, Paused, Restarts, Stops, Streams, Writes};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Works,
    Fails,
    /// The agent sees an error, and the disk has the new notebook.
    TimesOut,
}

pub struct Rig {
    pub bench: Bench,
    pub instructed: Box<Instruction>,
    reports: RenewalReports,
    number: RenewalNumber,
    pub in_log: Option<PrimaryRenewalReport>,
    nodes: (bool, bool),
    is_frozen: bool,
    is_nudging: bool,
    pub is_blocked: bool,
    pub is_dead: bool,
    /// A file lowers `synchronous_commit`, until the agent writes the names.
    pub is_lowered: bool,
    /// The WAL is one byte for each microsecond. These are the commits of clients.
    acked: Vec<u64>,
    pub wal: u64,
    pub flushed: [u64; 2],
    streams: [bool; 2],
    pub has_exited: bool,
    /// The server admits clients.
    pub is_open: bool,
    disk: Disk,
    pub on_disk: AgentState,
    /// This start of the agent has not reached a coordinator yet.
    is_new: bool,
    certifies: Option<Revision>,
}

impl Rig {
    pub fn new(holds: bool, blocks: bool) -> Self {
        let mut instructed = instructed(10, lead());
        let set = SyncSet { epoch: EPOCH, revision: MARK, members: [].into(), k: 0 };
        (instructed.directive.order, instructed.is_sync_set_covered) =
            (DesiredRole::Lead { set }, true);
        Self::serving(instructed, Declared(holds, blocks))
    }

    /// Commits wait for `b`.
    pub fn in_quorum_mode(change: impl FnOnce(&mut Policy)) -> Self {
        let mut rig = Self::serving(
            Box::new(Instruction { is_sync_set_covered: true, ..*instructed(10, lead()) }),
            Paused(false),
        );
        change(&mut rig.instructed.spec.policy);
        rig.play(&[Paused(false), Passes(2_000)]);
        rig
    }

    fn serving(mut instructed: Box<Instruction>, first: Happens) -> Self {
        instructed.spec = crate::state::tests::service("orders", &["a", "b", "c"], &[]);
        instructed.spec.instances[0].locality.region = "home".into();
        instructed.spec.policy = Policy::default_for(ReplicationMode::Quorum);
        let mut bench = Bench::of_primary();
        (bench.facts.fencer.is_armed, bench.facts.fencer.run) = (true, Nonce(9));
        let mut rig = Self {
            bench,
            instructed,
            reports: RenewalReports::default(),
            number: RenewalNumber(0),
            in_log: None,
            nodes: (true, true),
            is_frozen: false,
            is_nudging: false,
            is_blocked: false,
            is_dead: false,
            is_lowered: false,
            acked: Vec::new(),
            wal: 0,
            flushed: [0; 2],
            streams: [true; 2],
            has_exited: false,
            is_open: false,
            disk: Disk::Works,
            on_disk: AgentState::default(),
            is_new: false,
            certifies: None,
        };
        rig.play(&[first, Passes(4_000)]);
        assert!(rig.serves());
        rig
    }

    pub fn play(&mut self, all: &[Happens]) {
        for happens in all {
            match *happens {
                Passes(ms) => (0..ms / TICK_MS).for_each(|_| self.tick()),
                Streams(at, streams) => self.streams[at] = streams,
                Nodes(commits, answers) => self.nodes = (commits, answers),
                Frozen(is_frozen) => self.is_frozen = is_frozen,
                Declared(holds, blocks) => {
                    let mut policy = Policy::default_for(ReplicationMode::Lease);
                    policy.on_coordinator_loss =
                        if holds { OnCoordinatorLoss::Hold } else { OnCoordinatorLoss::Stop };
                    policy.placement.rpo_ms = RPO_MS;
                    policy.placement.on_rpo =
                        if blocks { OnRpoExceeded::Block } else { OnRpoExceeded::Alarm };
                    self.instructed.spec.policy = policy;
                    self.instruct();
                }
                Paused(is_paused) => {
                    self.instructed.read_at.1 = self.instructed.read_at.1.next();
                    self.instructed.paused = is_paused.then_some(self.instructed.read_at.1);
                    self.instruct();
                }
                Stops => self.on(AgentEvent::AgentStops),
                Restarts => self.restart(),
                Writes(disk) => self.disk = disk,
            }
        }
    }

    fn instruct(&mut self) {
        if !self.is_new {
            self.on(AgentEvent::Instructed(self.instructed.clone()));
        }
    }

    fn restart(&mut self) {
        let mut local = LocalInstanceState::new(name("a"));
        local.record_data_directory(DataDirContents::Cluster {
            system_id: 1,
            generation: 1,
            is_standby: false,
        });
        local.record_server_adopted();
        (self.bench.facts.session, self.reports) = (None, RenewalReports::default());
        let (setup, book) = (self.bench.machine.setup.clone(), self.on_disk.clone());
        self.bench.machine = AgentMachine::new(setup, book, local, self.bench.facts);
        (self.has_exited, self.is_frozen, self.is_new) = (false, false, true);
        (self.is_nudging, self.certifies) = (false, None);
    }

    pub fn serves(&self) -> bool {
        !self.is_dead && self.acked.last() == Some(&self.bench.facts.now.boottime_us)
    }

    pub fn promises(&self) -> WitnessGuarantees {
        self.in_log
            .iter()
            .filter_map(|it| it.promises.as_deref())
            .next()
            .cloned()
            .unwrap_or_default()
    }

    pub fn on(&mut self, event: AgentEvent) {
        let mut next = (!self.is_dead && !self.has_exited).then_some(event);
        while let Some(event) = next.take() {
            if let Some(session) = &mut self.bench.facts.session {
                let in_log = self.reports.last_committed();
                (session.are_promises_settled, session.promised_limit) =
                    (self.reports.are_promises_settled(), self.reports.shortest_failsafe_limit());
                session.committed_pause = in_log.as_ref().and_then(|it| it.pause);
                session.is_weak_committed =
                    in_log.is_some_and(|it| it.armed == FencerGuarantee::Weak);
            }
            for effect in self.bench.machine.handle_event(event, self.bench.facts) {
                next = self.carry_out(effect);
            }
        }
        self.has_exited |= self.bench.machine.may_exit();
    }

    fn carry_out(&mut self, effect: AgentEffect) -> Option<AgentEvent> {
        let fencer = &mut self.bench.facts.fencer;
        let arm = match effect {
            AgentEffect::Arm(arm) => Some(arm),
            AgentEffect::Begin(ref job) => job.fencer_deadline,
            _ => None,
        };
        if let Some(arm) = arm {
            fencer.deadline = Some(fencer.deadline.map_or(arm.until, |it| it.later(arm.until)));
            (fencer.deadline_number, fencer.runs_without_deadline) = (arm.number, false);
            fencer.started_at.get_or_insert(self.bench.facts.now);
        }
        match effect {
            AgentEffect::Store(book) => {
                if self.disk != Disk::Fails {
                    self.on_disk = *book;
                }
                let result = if self.disk == Disk::Works { Ok(()) } else { Err("full".into()) };
                return Some(AgentEvent::Stored(result));
            }
            AgentEffect::Turn => return Some(AgentEvent::Tick),
            AgentEffect::Carry(report) => self.reports.set_next_report(report.map(|it| *it)),
            AgentEffect::Nudge(is_requested) => self.is_nudging = is_requested,
            AgentEffect::Certify(set) => self.certifies = set,
            AgentEffect::Disarm(pause) if pause.is_none_or(|pause| pause >= fencer.pause) => {
                (fencer.deadline, fencer.runs_without_deadline) = (None, true);
                fencer.pause = pause.unwrap_or(fencer.pause);
            }
            AgentEffect::Begin(job) if matches!(job.step, AgentStep::SetNames(_)) => {
                self.is_blocked = false
            }
            _ => {}
        }
        None
    }

    fn tick(&mut self) {
        let now = self.bench.facts.now.plus(Micros::from_ms(TICK_MS));
        self.bench.facts.now = now;
        self.is_dead |= self.bench.facts.fencer.deadline.is_some_and(|it| !now.is_before(it));
        if self.is_dead {
            return;
        }
        let is_acknowledged =
            self.instructed.spec.policy.mode == ReplicationMode::Lease || self.streams[0];
        if self.bench.machine.local_state().has_accepted_clients
            && !self.is_blocked
            && is_acknowledged
        {
            self.wal = now.boottime_us;
            self.acked.push(self.wal);
        }
        let is_awake = !self.is_frozen && !self.has_exited;
        if self.is_nudging && is_awake {
            self.wal = now.boottime_us;
        }
        (0..2).filter(|at| self.streams[*at]).for_each(|at| self.flushed[at] = self.wal);
        self.judge(now.boottime_us);
        if is_awake {
            self.renew(now);
            self.serve(now);
        }
    }

    fn judge(&self, now_us: u64) {
        let Some(last) = &self.in_log else { return };
        let flushed = |name: &InstanceName| self.flushed[usize::from(name.as_str() == "c")];
        let (WitnessGuarantees { hold, rpo }, runs) =
            (self.promises(), self.bench.machine.local_state().running);
        let (age_ms, is_bounded) = (
            (now_us - last.sent.0) / 1_000,
            last.armed == FencerGuarantee::Armed && last.pause.is_none(),
        );
        assert!(last.hold_limit_ms == 0 || age_ms <= last.hold_limit_ms, "K5: {age_ms} ms");
        let left =
            self.bench.facts.fencer.deadline.map(|it| it.since(self.bench.facts.now).as_ms());
        assert!(!is_bounded || left.is_none_or(|ms| ms <= TTL_MS), "E6: {left:?} ms are left");
        if runs
            && is_bounded
            && age_ms > TTL_MS
            && self.instructed.spec.policy.mode == ReplicationMode::Lease
        {
            let witnesses = hold.expect("K7: the primary outlives its lease").witnesses;
            assert!(
                witnesses.iter().all(|it| now_us <= flushed(it) + TTL_MS * 1_000),
                "K7: {witnesses:?}"
            );
        }
        for witness in rpo.iter().flat_map(|it| &it.witnesses) {
            let first = self.acked.iter().find(|at| **at > flushed(witness));
            let lacks_us = first.zip(self.acked.last()).map_or(0, |(first, last)| last - first);
            assert!(lacks_us <= RPO_MS * 1_000, "H7: {witness} lacks {lacks_us} us");
        }
    }

    fn renew(&mut self, now: ClockReading) {
        let lasts = Micros::from_ms(TTL_MS * 99 / 100 - 250);
        if now.boottime_us.is_multiple_of(300_000) {
            if self.nodes == (true, true) && std::mem::take(&mut self.is_new) {
                self.on(AgentEvent::SessionOpened(SESSION));
                self.on(AgentEvent::StartAccepted {
                    accepted_start_count: 1,
                    grant_revision: MARK,
                });
                self.instruct();
            }
            self.number.0 += 1;
            let report = self.reports.record_sent(self.number, now);
            // A renewal without a report is one of a session that the log has not bound.
            let is_bound = report.is_some();
            if self.nodes.0 && is_bound {
                self.in_log = report;
            }
            if self.nodes == (true, true) && is_bound {
                self.reports.record_committed(self.number);
                self.bench.facts.session = Some(SessionFacts {
                    id: SESSION,
                    ttl_ms: TTL_MS,
                    grant: MARK,
                    standing: EpochStatus::Held,
                    deadline: Some((self.number, now.plus(lasts))),
                    heard_until: Some(now.plus(lasts)),
                    expiry_if_renewed: now,
                    renewed_at: Some(now),
                    promised_limit: None,
                    committed_pause: None,
                    is_hold_committed: false,
                    is_weak_committed: false,
                    are_promises_settled: false,
                    void_reason: None,
                });
            }
        }
        if let Some(session) = &mut self.bench.facts.session {
            session.expiry_if_renewed = now.plus(lasts);
            let is_held = session.deadline.is_some_and(|(_, until)| now.is_before(until));
            session.standing = if is_held { EpochStatus::Held } else { EpochStatus::Over };
        }
    }

    /// The server finishes the step that runs, and answers the probes.
    fn serve(&mut self, now: ClockReading) {
        if let Some((id, step)) = self.bench.machine.running_step() {
            let done = match step {
                AgentStep::SetNames(_) if !self.bench.machine.local_state().running => {
                    StepResult::WillHaveNames(MARK)
                }
                AgentStep::SetNames(_) => StepResult::HasNames(MARK, String::new()),
                AgentStep::StartPrimary => StepResult::StartedPrimary { after: 0 },
                AgentStep::EnsureSlots => StepResult::HasSlots,
                AgentStep::Block => StepResult::Blocked("nobody".into()),
                AgentStep::Open => StepResult::Opened(Vec::new()),
                AgentStep::Close => StepResult::Closed,
                AgentStep::Withdraw => return self.is_dead = true,
                other => panic!("{other}"),
            };
            self.is_open = *step == AgentStep::Open || self.is_open && *step != AgentStep::Close;
            self.is_blocked |= *step == AgentStep::Block;
            self.is_lowered &= !matches!(step, AgentStep::Block | AgentStep::SetNames(_));
            self.on(AgentEvent::StepEnded(id, Ok(done)));
        }
        if self.is_nudging && self.wal == now.boottime_us {
            self.on(AgentEvent::Probed(ProbeOutcome::Nudged(now)));
        }
        if self.certifies.is_some() {
            let has_returned = self.streams[0] && !self.is_blocked;
            self.on(AgentEvent::Probed(ProbeOutcome::Committed {
                sent: now,
                set: self.certifies,
                has_returned,
            }));
        }
        let sender = |(to, end): (&str, u64)| WalSenderStatus {
            standby: name(to),
            is_streaming: true,
            is_sync: false,
            flush_lsn: Lsn(end),
        };
        let seen = Box::new(ServerSnapshot {
            in_recovery: false,
            position: Position { epoch: EPOCH, end: Lsn(self.wal), timeline: 1 },
            replay_lag_bytes: 0,
            receiver: None,
            senders: ["b", "c"].into_iter().zip(self.flushed).map(sender).collect(),
            sync_names: if self.is_blocked { "nobody".into() } else { String::new() },
            is_sync_commit_lowered: self.is_lowered,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        });
        self.on(AgentEvent::Probed(ProbeOutcome::Seen {
            polled_at: now,
            seen,
            foreign: Vec::new(),
        }));
    }
}
