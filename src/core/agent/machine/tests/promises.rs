//! The machine keeps each promise that the log may hold (K7, H7). The rig plays the log, the fencer, clients,
//! and the standbys `b` and `c`, which are in another region than `a`.

use proptest::prelude::*;

use super::*;
use crate::agent::Reports;
use crate::role::observe::Sender;
use crate::role::{HolderReport, Lsn, Promises};
use crate::spec::{CoordinatorLoss, Mode, OnRpo, Policy};

const TICK_MS: u64 = 50;
const TTL_MS: u64 = 3_000;
const RPO_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug)]
enum Happens {
    Passes(u64),
    /// Whether this standby receives WAL.
    Streams(usize, bool),
    /// Whether renewals reach the log, and whether their answers return.
    Nodes(bool, bool),
    /// Whether the agent stands still.
    Frozen(bool),
    /// Whether the policy has a hold, and a hard RPO.
    Declared(bool, bool),
}
use Happens::{Declared, Frozen, Nodes, Passes, Streams};

struct Rig {
    bench: Bench,
    told: Box<Instruction>,
    reports: Reports,
    number: RenewalNumber,
    in_log: Option<HolderReport>,
    nodes: (bool, bool),
    is_frozen: bool,
    is_nudging: bool,
    is_blocked: bool,
    is_dead: bool,
    /// A file lowers `synchronous_commit`, until the agent writes the names.
    is_lowered: bool,
    /// The WAL is one byte for each microsecond. These are the commits of clients.
    acked: Vec<u64>,
    wal: u64,
    flushed: [u64; 2],
    streams: [bool; 2],
}

impl Rig {
    fn new(holds: bool, blocks: bool) -> Self {
        let mut told = told(10, lead());
        let set = SyncSet { epoch: EPOCH, revision: MARK, members: [].into(), k: 0 };
        (told.directive.order, told.covered) = (Order::Lead { set }, true);
        told.spec = crate::state::tests::service("orders", &["a", "b", "c"], &[]);
        told.spec.instances[0].locality.region = "home".into();
        let mut bench = Bench::of_primary();
        bench.facts.fencer.is_armed = true;
        let mut rig = Self {
            bench,
            told,
            reports: Reports::default(),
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
        };
        rig.play(&[Declared(holds, blocks), Passes(4_000)]);
        assert!(rig.serves());
        rig
    }

    fn play(&mut self, all: &[Happens]) {
        for happens in all {
            match *happens {
                Passes(ms) => (0..ms / TICK_MS).for_each(|_| self.tick()),
                Streams(at, streams) => self.streams[at] = streams,
                Nodes(commits, answers) => self.nodes = (commits, answers),
                Frozen(is_frozen) => self.is_frozen = is_frozen,
                Declared(holds, blocks) => {
                    let mut policy = Policy::default_for(Mode::Lease);
                    policy.on_coordinator_loss =
                        if holds { CoordinatorLoss::Hold } else { CoordinatorLoss::Stop };
                    policy.placement.rpo_ms = RPO_MS;
                    policy.placement.on_rpo = if blocks { OnRpo::Block } else { OnRpo::Alarm };
                    self.told.spec.policy = policy;
                    self.on(Event::Instructed(self.told.clone()));
                }
            }
        }
    }

    fn serves(&self) -> bool {
        !self.is_dead && self.acked.last() == Some(&self.bench.facts.now.boottime_us)
    }

    fn promises(&self) -> Promises {
        self.in_log
            .iter()
            .filter_map(|it| it.promises.as_deref())
            .next()
            .cloned()
            .unwrap_or_default()
    }

    fn on(&mut self, event: Event) {
        let mut next = Some(event).filter(|_| !self.is_dead);
        while let Some(event) = next.take() {
            if let Some(session) = &mut self.bench.facts.session {
                session.is_settled = self.reports.is_settled();
            }
            for effect in self.bench.machine.on(event, self.bench.facts) {
                let fencer = &mut self.bench.facts.fencer;
                let arm = match effect {
                    Effect::Arm(arm) => Some(arm),
                    Effect::Begin(ref job) => job.arm,
                    _ => None,
                };
                if let Some(arm) = arm {
                    fencer.deadline =
                        Some(fencer.deadline.map_or(arm.until, |it| it.later(arm.until)));
                    fencer.number = arm.number;
                }
                match effect {
                    Effect::Store(_) => next = Some(Event::Stored(Ok(()))),
                    Effect::Turn => next = Some(Event::Tick),
                    Effect::Carry(report) => self.reports.carry(report.map(|it| *it)),
                    Effect::Nudge(is_wanted) => self.is_nudging = is_wanted,
                    Effect::Disarm(_) => fencer.deadline = None,
                    Effect::Begin(job) if matches!(job.step, Step::SetNames(_)) => {
                        self.is_blocked = false
                    }
                    _ => {}
                }
            }
        }
    }

    fn tick(&mut self) {
        let now = self.bench.facts.now.plus(Micros::from_ms(TICK_MS));
        self.bench.facts.now = now;
        self.is_dead |= self.bench.facts.fencer.deadline.is_some_and(|it| !now.is_before(it));
        if self.is_dead {
            return;
        }
        if self.bench.machine.local().was_open && !self.is_blocked {
            self.wal = now.boottime_us;
            self.acked.push(self.wal);
        }
        if self.is_nudging && !self.is_frozen {
            self.wal = now.boottime_us;
        }
        (0..2).filter(|at| self.streams[*at]).for_each(|at| self.flushed[at] = self.wal);
        self.judge(now.boottime_us);
        if !self.is_frozen {
            self.renew(now);
            self.serve(now);
        }
    }

    fn judge(&self, now_us: u64) {
        let Some(last) = &self.in_log else { return };
        let flushed = |name: &InstanceName| self.flushed[usize::from(name.as_str() == "c")];
        let (Promises { hold, rpo }, runs) = (self.promises(), self.bench.machine.local().running);
        if runs && now_us > last.sent.0 + TTL_MS * 1_000 {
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

    fn renew(&mut self, now: Reading) {
        let lasts = Micros::from_ms(TTL_MS * 99 / 100 - 250);
        if now.boottime_us.is_multiple_of(300_000) {
            self.number.0 += 1;
            let report = self.reports.sent(self.number, now);
            if self.nodes.0 {
                self.in_log = report;
            }
            if self.nodes == (true, true) {
                self.reports.committed(self.number);
                self.bench.facts.session = Some(SessionFacts {
                    id: SESSION,
                    grant: MARK,
                    standing: Standing::Held,
                    deadline: Some((self.number, now.plus(lasts))),
                    heard_until: Some(now.plus(lasts)),
                    if_renewed: now,
                    renewed_at: Some(now),
                    promised: None,
                    committed_pause: None,
                    is_hold_committed: false,
                    is_settled: false,
                    void: None,
                });
            }
        }
        if let Some(session) = &mut self.bench.facts.session {
            session.if_renewed = now.plus(lasts);
            let is_held = session.deadline.is_some_and(|(_, until)| now.is_before(until));
            session.standing = if is_held { Standing::Held } else { Standing::Over };
        }
    }

    /// The server finishes the step that runs, and answers the probes.
    fn serve(&mut self, now: Reading) {
        if let Some((id, step)) = self.bench.machine.step() {
            let done = match step {
                Step::SetNames(_) if !self.bench.machine.local().running => {
                    Done::WillHaveNames(MARK)
                }
                Step::SetNames(_) => Done::HasNames(MARK, String::new()),
                Step::StartPrimary => Done::StartedPrimary { after: 0 },
                Step::EnsureSlots => Done::HasSlots,
                Step::Block => Done::Blocked("nobody".into()),
                Step::Open => Done::Opened(Vec::new()),
                Step::Close => Done::Closed,
                other => panic!("{other}"),
            };
            self.is_blocked |= *step == Step::Block;
            self.is_lowered &= !matches!(step, Step::Block | Step::SetNames(_));
            self.on(Event::StepEnded(id, Ok(done)));
        }
        if self.is_nudging && self.wal == now.boottime_us {
            self.on(Event::Sensed(Sense::Nudged(now)));
        }
        let sender = |(to, end): (&str, u64)| Sender {
            to: name(to),
            streams: true,
            is_sync: false,
            flushed: Lsn(end),
        };
        let seen = Box::new(Seen {
            in_recovery: false,
            position: Position { epoch: EPOCH, end: Lsn(self.wal), timeline: 1 },
            replay_lag_bytes: 0,
            receiver: None,
            senders: ["b", "c"].into_iter().zip(self.flushed).map(sender).collect(),
            sync_names: if self.is_blocked { "nobody".into() } else { String::new() },
            lowers_commits: self.is_lowered,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        });
        self.on(Event::Sensed(Sense::Seen { asked: now, seen, foreign: Vec::new() }));
    }
}

#[test]
fn a_primary_holds_without_nodes_until_one_witness_falls_silent() {
    let mut rig = Rig::new(true, false);
    rig.play(&[Nodes(false, false), Passes(120_000)]);
    assert!(rig.serves() && rig.bench.machine.page().summary.is_held);
    rig.play(&[Streams(1, false), Passes(TTL_MS)]);
    assert!(rig.is_dead);
}

#[test]
fn a_standby_that_was_dead_before_the_nodes_went_is_no_witness_and_without_any_there_is_no_hold() {
    let mut rig = Rig::new(true, false);
    rig.play(&[Streams(1, false), Passes(2_000), Nodes(false, false), Passes(20_000)]);
    assert!(rig.serves());
    rig.play(&[Nodes(true, true), Passes(1_000), Streams(0, false), Passes(2_000)]);
    assert_eq!((rig.serves(), rig.promises()), (true, Promises::default()));
    rig.play(&[Nodes(false, false), Passes(TTL_MS)]);
    assert!(rig.is_dead);
}

#[test]
pub(crate) fn a_single_instance_holds_alone_and_knows_its_end_only_on_the_same_host() {
    let mut rig = Rig::new(true, false);
    rig.told.spec.instances.truncate(1);
    rig.play(&[Declared(true, false), Streams(0, false), Streams(1, false), Passes(1_000)]);
    rig.play(&[Nodes(false, false), Passes(60_000)]);
    assert!(rig.serves());
    for (host, is_proven) in [(Some(1), true), (Some(2), false), (None, false)] {
        let setup = Setup { host, ..rig.bench.machine.setup.clone() };
        let book = rig.bench.machine.notebook().clone();
        let again = Machine::new(setup, book, Local::new(name("a")), Facts::default());
        assert_eq!(again.local().proven, is_proven, "{host:?}");
    }
}

#[test]
pub(crate) fn a_witness_binds_until_no_renewal_with_its_name_can_be_the_last() {
    let mut rig = Rig::new(true, true);
    rig.play(&[Streams(1, false), Passes(700), Nodes(false, false), Passes(10_000)]);
    assert!(rig.is_dead);
}

#[test]
pub(crate) fn commits_wait_while_the_other_region_is_behind_and_the_primary_lives() {
    let mut rig = Rig::new(false, true);
    assert_eq!(rig.promises().rpo.map(|it| (it.ms, it.witnesses.len())), Some((RPO_MS, 2)));
    rig.play(&[Streams(0, false), Passes(10_000)]);
    assert!(rig.serves(), "one remote standby is enough");
    rig.play(&[Streams(1, false), Passes(2_000)]);
    assert!(rig.serves(), "a hiccup blocks nothing");
    rig.play(&[Passes(60_000)]);
    let conditions = &rig.bench.machine.page().summary.conditions;
    assert!(!rig.serves() && !rig.is_dead && conditions[0].0.as_str() == "rpo_blocks");
    rig.play(&[Streams(0, true), Passes(1_500)]);
    assert!(rig.serves() && rig.bench.machine.page().summary.conditions.is_empty());
}

#[test]
pub(crate) fn a_block_is_lifted_only_after_the_log_has_a_renewal_without_the_promise() {
    let mut rig = Rig::new(false, true);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(10_000)]);
    rig.play(&[Nodes(false, false), Declared(false, false), Passes(1_000)]);
    assert!(!rig.serves() && !rig.is_dead);
    rig.play(&[Nodes(true, true), Passes(600)]);
    assert_eq!((rig.serves(), rig.promises()), (true, Promises::default()));
}

#[test]
pub(crate) fn the_fencer_keeps_the_rpo_for_an_agent_that_freezes_just_before_the_block() {
    let mut rig = Rig::new(false, true);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(2_750), Frozen(true), Passes(10_000)]);
    assert!(rig.is_dead && !rig.is_blocked);
    assert!(rig.promises().rpo.is_some() && rig.wal - rig.flushed[0] <= RPO_MS * 1_000);
}

#[test]
pub(crate) fn a_hold_that_is_declared_as_the_coordinators_fail_does_not_outlive_the_lease() {
    let mut rig = Rig::new(false, false);
    rig.play(&[Nodes(false, false), Declared(true, false), Passes(10_000)]);
    assert!(rig.is_dead);
}

#[test]
pub(crate) fn a_hard_rpo_that_is_declared_while_the_standbys_lag_is_promised_only_when_they_catch_up()
 {
    let mut rig = Rig::new(false, false);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(10_000)]);
    rig.play(&[Declared(false, true), Passes(5_000)]);
    assert!(rig.is_blocked && !rig.is_dead && rig.promises().rpo.is_none());
    rig.play(&[Streams(0, true), Passes(2_000)]);
    assert!(rig.serves() && rig.promises().rpo.is_some());
}

#[test]
fn a_lowered_setting_is_removed_during_a_block_and_voids_the_promise_until_a_standby_catches_up() {
    let mut rig = Rig::new(false, true);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(10_000)]);
    assert!(rig.is_blocked && rig.promises().rpo.is_some());
    rig.is_lowered = true;
    rig.play(&[Passes(10_000)]);
    assert!(!rig.is_lowered && rig.is_blocked && !rig.is_dead && rig.promises().rpo.is_none());
    rig.play(&[Streams(0, true), Passes(2_000)]);
    assert!(rig.serves() && rig.promises().rpo.is_some());
}

proptest! {
    #[test]
    fn whatever_fails_the_promises_of_the_last_committed_renewal_hold(
        declared: (bool, bool),
        all in prop::collection::vec(prop_oneof![
            4 => (50..2_500_u64).prop_map(Passes),
            3 => (0..2_usize, any::<bool>()).prop_map(|(at, streams)| Streams(at, streams)),
            2 => (prop::bool::weighted(0.7), prop::bool::weighted(0.7)).prop_map(|(a, b)| Nodes(a, b)),
            1 => prop::bool::weighted(0.3).prop_map(Frozen),
            1 => any::<(bool, bool)>().prop_map(|(holds, blocks)| Declared(holds, blocks)),
        ], 0..40),
    ) {
        Rig::new(declared.0, declared.1).play(&all);
    }
}
