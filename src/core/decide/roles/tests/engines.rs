//! Tests singleton programs and driver-managed databases (rules N1 to N17 in protocol.md). The real
//! agent logic, leader decisions and state machine run against fake servers.

mod host;
mod mutants;
mod requests;
mod stalls;

use proptest::prelude::*;
use regent_formats::Format;

use self::host::Host;
use super::bench::*;
use crate::authz::Principal;
use crate::command::{
    CommandEntry, Expect, MaintenanceCommand, RoleCommand, ServiceSpecCommand, StateCommand,
};
use crate::id::Epoch;
use crate::reply::Reply;
use crate::role::lineage::ReplicationHistoryHash;
use crate::role::observe::{PeerReachability, WalSenderStatus};
use crate::role::{
    CompletenessProof, DataLoss, FencingProof, Lsn, MaintenanceKind, RoleChangePhase,
};
use crate::spec::{EngineKind, OnLossBoundViolation, ReplicationMode, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::version::ENGINES_LEVEL;
use crate::time::WallMs;

struct Rig {
    bench: Bench,
    hosts: [Host; 3],
    /// The writes of the last primary that has taken any, and its epoch.
    acked: (Vec<u64>, Epoch),
    lost_count: usize,
    /// No write reaches a standby.
    starves: bool,
}

fn declared(engine: EngineKind) -> ServiceSpec {
    ServiceSpec { engine, ..spec(ReplicationMode::Lease) }
}

impl Rig {
    /// With `a` as primary.
    fn new(spec: ServiceSpec) -> Self {
        Self::at_level(spec, ENGINES_LEVEL)
    }

    fn at_level(spec: ServiceSpec, level: u32) -> Self {
        let hosts =
            [("a", 1), ("b", 2), ("c", 3)].map(|(who, disk)| Host::new(who, disk, spec.engine));
        let bench = Bench::declared(spec, level);
        let mut rig =
            Self { bench, hosts, acked: Default::default(), lost_count: 0, starves: false };
        rig.run(2_000);
        assert_eq!(rig.writer(), Some(0), "{:#?}", rig.bench.lines);
        rig
    }

    fn writer(&self) -> Option<usize> {
        self.hosts.iter().position(Host::writes)
    }

    fn crash(&mut self, at: usize) {
        self.hosts[at].crash(&mut self.bench);
    }

    fn save(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        host.snapshot = host.server.clone().unwrap_or_default().data;
    }

    fn run(&mut self, ms: u64) {
        (0..ms / TICK).for_each(|_| self.tick());
    }

    fn until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let end = self.bench.now + 30_000;
        while !is_done(self) {
            assert!(self.bench.now < end, "{:#?}", self.bench.lines);
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.bench.now += TICK;
        assert!(self.hosts.iter().filter(|it| it.writes()).count() <= 1, "S1");
        let writer = self
            .writer()
            .filter(|_| self.hosts[0].machine.local_state().engine == EngineKind::Driver);
        let senders = writer.map(|at| self.write(at)).unwrap_or_default();
        for host in &mut self.hosts {
            let streams = senders.iter().any(|it| it.standby == *host.machine.instance_name());
            let upstream = host.server.as_ref().and_then(|it| it.upstream.clone());
            let sight = |instance| PeerReachability {
                instance,
                last_answer_age_ms: streams.then_some(0),
                refused: false,
                last_attempt_age_ms: 0,
            };
            host.sights = Vec::from_iter(upstream.map(sight));
            host.tick(&mut self.bench, senders.clone(), streams);
        }
        for command in self.bench.decide().commands {
            self.bench.apply_as(&Principal::cluster_identity(), command);
        }
    }

    /// Checks the loss of a new primary, takes a write, and copies all data to the standbys.
    fn write(&mut self, at: usize) -> Vec<WalSenderStatus> {
        let (now, host) = (self.bench.now, &mut self.hosts[at]);
        let (me, epoch, is_cut) = (
            host.machine.instance_name().clone(),
            host.machine.agent_state().led,
            now < host.cut_until,
        );
        let data = &mut host.server.as_mut().unwrap().data;
        let lost: Vec<_> =
            self.acked.0.iter().filter(|it| data.writes.binary_search(it).is_err()).collect();
        if let Some((first, last)) = lost.first().zip(lost.last()) {
            assert!(epoch > self.acked.1, "N2");
            let row =
                self.bench.state.operations().values().find(|it| it.epoch == Some(epoch)).unwrap();
            assert!(row.loss.ms.is_none_or(|ms| *last - *first < ms), "S7: {lost:?} in {row:#?}");
            // A second fence turns a switchover whose primary has fallen silent into a failover.
            let fence_count =
                row.history.iter().filter(|it| it.0 == RoleChangePhase::Fence).count();
            assert!(!row.kind.is_switchover() || fence_count > 1, "N12: {lost:?} in {row:#?}");
            self.lost_count += lost.len();
        }
        data.writes.push(now);
        let data = data.clone();
        self.acked = (data.writes.clone(), epoch);
        let reached =
            self.hosts.iter_mut().filter(|it| !is_cut && !self.starves && now >= it.cut_until);
        let feed = |it: &mut Host| {
            it.server.as_mut().filter(|it| it.upstream.as_ref() == Some(&me))?.data = data.clone();
            let (standby, flush_lsn) =
                (it.machine.instance_name().clone(), Lsn(data.writes.len() as u64));
            Some(WalSenderStatus { standby, is_streaming: true, is_sync: false, flush_lsn })
        };
        reached.filter_map(feed).collect()
    }

    fn asks(&self) -> bool {
        self.bench.role().fence.is_some()
            && self.bench.operation().phase == RoleChangePhase::Approval
    }

    fn plan(&mut self, to: usize) {
        let (to, seen) =
            (Some(self.hosts[to].machine.instance_name().clone()), self.bench.role().epoch);
        let plan = RoleCommand::PlanSwitchover { to, seen, reason: "because".into() };
        self.bench.apply(StateCommand::Role(service(), plan));
    }
}

#[test]
fn a_program_moves_after_a_crash_after_a_lapse_and_in_a_switchover_without_a_loss() {
    let mut rig = Rig::new(declared(EngineKind::Exec));
    for proof in [FencingProof::Stopped, FencingProof::Lapsed, FencingProof::Resigned] {
        let old = rig.writer().unwrap();
        match proof {
            FencingProof::Stopped => rig.crash(old),
            FencingProof::Lapsed => rig.hosts[old].cut_until = rig.bench.now + 4_500,
            _ => rig.plan(2),
        }
        rig.run(5_500);
        let row = rig.bench.operation();
        assert_ne!(rig.writer().unwrap(), old);
        assert_eq!((row.out, row.complete), (Some(proof), Some(CompletenessProof::NoData)));
        assert_eq!((row.loss, row.phase), (DataLoss::ZERO, RoleChangePhase::Done));
    }
}

#[test]
fn postgresql_that_is_declared_as_a_program_still_needs_its_data() {
    let mut bench = Bench::established(declared(EngineKind::Exec));
    bench.switchover(None);
    bench.quiesce();
    assert_eq!(bench.operation().complete, Some(CompletenessProof::HoldsResign));
}

#[test]
fn a_primary_that_restarts_empty_or_old_waits_for_slow_standbys_and_kills_none() {
    for (is_empty, on_violation) in
        [(true, OnLossBoundViolation::Accept), (false, OnLossBoundViolation::Ask)]
    {
        let mut spec = declared(EngineKind::Driver);
        spec.policy.loss_bound.on_violation = on_violation;
        let mut rig = Rig::new(spec);
        if !is_empty {
            rig.save(0);
        }
        rig.run(6_000);
        rig.hosts[1..].iter_mut().for_each(|it| it.slow_until = u64::MAX);
        rig.run(2_000);
        rig.crash(0);
        rig.until(Rig::asks);
        rig.hosts.iter_mut().for_each(|it| it.slow_until = 0);
        rig.run(2_000);
        assert_eq!((rig.writer(), rig.lost_count), (Some(1), 0));
    }
}

#[test]
fn the_snapshot_of_a_restarted_primary_hides_no_lost_bytes() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    rig.save(0);
    rig.starves = true;
    rig.run(6_000);
    rig.crash(0);
    rig.until(Rig::asks);
    assert!(rig.bench.asked().loss.bytes.is_none_or(|it| it > 100), "{:?}", rig.bench.asked());
}

#[test]
fn a_candidate_that_restarts_between_its_receipt_and_its_grant_is_not_promoted() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    rig.crash(0);
    rig.until(|it| it.bench.holder() == "b");
    rig.hosts[1].server.as_mut().unwrap().data = Default::default();
    rig.run(3_000);
    assert_eq!((rig.writer(), rig.lost_count), (Some(2), 0), "{:#?}", rig.bench.lines);
}

#[test]
fn a_second_fence_spares_a_candidate_with_the_last_copy() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    rig.crash(0);
    rig.crash(2);
    rig.until(|it| it.bench.holder() == "b");
    rig.hosts[1].cut_until = rig.bench.now + 4_000;
    rig.bench.open_fence(crate::role::FenceKind::Failover { verdict: "x".into(), to: None });
    rig.run(8_000);
    assert_eq!((rig.writer(), rig.lost_count), (Some(1), 0), "{:#?}", rig.bench.lines);
}

#[test]
fn no_cooldown_holds_back_the_failover_of_a_primary_that_cannot_restart() {
    let mut spec = declared(EngineKind::Driver);
    spec.policy.failover_cooldown_ms = 600_000;
    let mut rig = Rig::new(spec);
    for (old, new) in [(0, 1), (1, 0), (0, 1)] {
        rig.crash(old);
        rig.run(2_000);
        assert_eq!(rig.writer(), Some(new));
    }
}

#[test]
fn a_program_avoids_a_host_that_has_failed_and_leaves_a_silent_one_within_the_cooldown() {
    let mut spec = declared(EngineKind::Exec);
    spec.policy.failover_cooldown_ms = 600_000;
    let mut rig = Rig::new(spec);
    for (old, new) in [(0, 1), (1, 2), (2, 0)] {
        rig.crash(old);
        rig.run(2_000);
        assert_eq!(rig.writer(), Some(new));
    }
    rig.hosts[0].cut_until = u64::MAX;
    rig.run(6_000);
    assert_eq!(rig.writer(), Some(1), "{:#?}", rig.bench.lines);
}

#[test]
fn a_switchover_loses_nothing_or_asks() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    rig.plan(2);
    rig.run(2_000);
    assert_eq!((rig.writer(), rig.bench.operation().loss), (Some(2), DataLoss::ZERO));
    rig.starves = true;
    rig.bench.switchover(None);
    rig.until(Rig::asks);
}

#[test]
fn a_candidate_whose_last_poll_predates_its_fence_acknowledgement_is_promoted() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    rig.hosts[2].blind_until = rig.bench.now + 1_000;
    rig.plan(2);
    rig.run(3_000);
    assert_eq!((rig.writer(), rig.lost_count), (Some(2), 0), "{:#?}", rig.bench.lines);
}

#[test]
fn a_program_whose_start_outlasts_its_lease_does_not_run_beside_its_successor() {
    let mut rig = Rig::new(declared(EngineKind::Exec));
    rig.plan(1);
    rig.crash(0);
    rig.hosts[0].slow_until = rig.bench.now + 3_501;
    rig.run(5_000);
    assert_eq!(rig.writer(), Some(1));
}

#[test]
fn a_program_that_has_not_confirmed_its_grant_does_not_start() {
    let mut rig = Rig::new(declared(EngineKind::Exec));
    rig.crash(0);
    rig.until(|it| it.bench.holder() == "b");
    // It hears of the grant, and is cut off before its next renewal.
    rig.tick();
    rig.hosts[1].cut_until = u64::MAX;
    rig.run(500);
    assert!(!rig.hosts[1].writes());
}

#[test]
fn a_primary_whose_history_changes_is_killed_and_the_log_takes_no_history_twice() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    let first = rig.hosts[0].server.as_mut().unwrap().data.history.replace(7).unwrap();
    rig.starves = true;
    rig.until(|it| it.bench.holder() == "b");
    let mut record = |name| {
        let (epoch, history) = (rig.bench.role().epoch, ReplicationHistoryHash(name));
        let command = StateCommand::Role(service(), RoleCommand::RecordHistory { epoch, history });
        !matches!(rig.bench.apply_as(&Principal::cluster_identity(), command), Reply::Rejected(_))
    };
    assert_eq!([first, 8, 8, 9].map(&mut record), [false, true, true, false]);
}

fn put(spec: ServiceSpec) -> StateCommand {
    StateCommand::Spec(ServiceSpecCommand::Put {
        spec: Box::new(spec),
        expect: Expect::Any,
        settings: None,
    })
}

#[test]
fn a_command_or_a_policy_that_the_engine_cannot_keep_is_refused_by_name() {
    let mut rig = Rig::new(declared(EngineKind::Driver));
    let work = |kind| {
        StateCommand::Work(
            service(),
            MaintenanceCommand::Begin { kind, instances: [].into(), reason: "x".into() },
        )
    };
    let mut holds = declared(EngineKind::Driver);
    holds.policy.on_coordinator_loss = crate::spec::OnCoordinatorLoss::Hold;
    for (command, word) in [
        (work(MaintenanceKind::Reload), "reload"),
        (work(MaintenanceKind::Restart { in_place: true }), "restart in place"),
        (put(holds), "policy.on_coordinator_loss"),
        (put(declared(EngineKind::Exec)), "engine of service"),
    ] {
        let reply = rig.bench.apply(command);
        assert!(
            matches!(&reply, Reply::Rejected(why) if why.to_string().contains(word)),
            "{reply:?}"
        );
    }
}

#[test]
fn formats_of_other_engines_are_read_and_written_as_each_release_did() {
    let states =
        [("program", EngineKind::Exec), ("driver", EngineKind::Driver)].map(|(name, engine)| {
            let mut rig = Rig::new(declared(engine));
            rig.crash(0);
            rig.run(1_000);
            (name, rig.bench.state)
        });
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-engines",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(states.into());
    let encode = |it: &StateCommand| {
        CommandEntry::encode_for_feature_level(
            ENGINES_LEVEL,
            WallMs(1),
            Principal::cluster_identity(),
            None,
            it,
        )
        .encode()
    };
    let decode = |bytes: &[u8]| {
        CommandEntry::decode(bytes)
            .and_then(|it| it.decode_command())
            .map_err(|why| why.to_string())
    };
    let record =
        RoleCommand::RecordHistory { epoch: Epoch::NONE, history: ReplicationHistoryHash(7) };
    Format::new(env!("CARGO_MANIFEST_DIR"), "engines-command", &encode, &decode).check_cases(vec![
        ("declare", put(declared(EngineKind::Driver))),
        ("history", StateCommand::Role(service(), record)),
    ]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases.div_ceil(8)))]

    #[test]
    fn faults_leave_one_writer_and_each_loss_within_its_bound(
        engine in prop::sample::select(vec![EngineKind::Exec, EngineKind::Driver, EngineKind::Driver]),
        faults in prop::collection::vec(
            (0..6, 0..3_usize, 0..5_000_u64, prop_oneof![0..400_u64, 0..4_000_u64]),
            1..8,
        ),
    ) {
        let mut rig = Rig::new(declared(engine));
        for (fault, at, lasts, pause) in faults {
            match fault {
                0 => rig.crash(at),
                1 => rig.save(at),
                2 => rig.hosts[at].cut_until = rig.bench.now + lasts,
                3 => rig.hosts[at].slow_until = rig.bench.now + lasts,
                4 => rig.plan(at),
                _ => rig.hosts[at].blind_until = rig.bench.now + lasts,
            }
            rig.run(pause);
        }
        rig.run(5_000);
        rig.until(|it| it.writer().is_some() || engine == EngineKind::Driver && it.asks());
        rig.tick();
    }
}
