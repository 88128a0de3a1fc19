//! Tests the last copy recovery rule (B3b), which allows quarantined data to be promoted after an
//! approval.

use regent_formats::Format;

use super::bench::*;
use crate::authz::{AccessRole, Principal};
use crate::command::{ExpiredSession, RoleCommand, SessionCommand, StateCommand};
use crate::id::Nonce;
use crate::reply::Reply;
use crate::role::{
    CompletenessProof, DataLoss, FenceAckKind, FenceKind, FencingProof, Lsn, Position,
};
use crate::spec::{OnLossBoundViolation, ReplicationMode, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::LAST_COPY_LEVEL;

const ALL: [&str; 3] = ["a", "b", "c"];

impl Bench {
    /// The host goes down, and its session ends.
    pub(super) fn lose_host(&mut self, who: &str) {
        self.cut(&[who], true, 0);
        let session = self.role().instances[&name(who)].session;
        let Some(row) = self.state.sessions().get(&session) else { return };
        let lapsed = vec![ExpiredSession { session, seen: row.renewed }];
        self.apply_as(
            &Principal::cluster_identity(),
            StateCommand::Session(SessionCommand::Expire { lapsed }),
        );
    }

    /// All hosts go down, and `back` return without their state.
    pub(super) fn without_state(spec: ServiceSpec, level: u32, back: &[&str]) -> Self {
        let mut bench = Self::established_at(spec, level);
        ALL.into_iter().for_each(|who| bench.lose_host(who));
        for who in back {
            // The database is the recorded one.
            let disk = bench.role().instances[&name(who)].disk;
            let (reply, ..) = bench.present(who, disk, Nonce(99));
            assert!(matches!(reply, Reply::StartQuarantined { .. }), "{reply:?}");
        }
        bench.run(3_000);
        bench
    }

    fn ask_for_last_copy(&mut self, to: Option<&str>) -> Reply {
        let kind = FenceKind::Failover { verdict: "operator".into(), to: to.map(name) };
        let (seen, reason) = (self.role().epoch, "the disks are whole".into());
        let command = StateCommand::Role(service(), RoleCommand::OpenFence { kind, seen, reason });
        self.apply_as(&Principal::new(AccessRole::Operator, "ann"), command)
    }

    /// The agent repeats its start from another disk, whose WAL is so much longer than its original's.
    pub(super) fn comes_back(&mut self, who: &'static str, more: u64) {
        let (wal, disk) = (self.agents[who].wal, self.role().instances[&name(who)].disk + 10);
        self.start(who, disk);
        self.agents.get_mut(who).unwrap().wal = Position { end: Lsn(wal.end.0 + more), ..wal };
    }

    pub(super) fn admitted(spec: ServiceSpec, to: Option<&str>) -> Self {
        let mut bench = Self::without_state(spec, LAST_COPY_LEVEL, &ALL);
        assert!(matches!(bench.ask_for_last_copy(to), Reply::Done { .. }));
        for (who, more) in [("a", 0), ("b", 50), ("c", 0)] {
            bench.comes_back(who, more);
        }
        bench.run(15_000);
        bench
    }

    fn grants_without_approval(&mut self, who: &str) -> bool {
        let (fence, candidate, loss) = (self.fence(), name(who), DataLoss::default());
        let grant = RoleCommand::GrantRole { fence, candidate, loss, approval: None, slots: None };
        let reply =
            self.apply_as(&Principal::cluster_identity(), StateCommand::Role(service(), grant));
        !matches!(reply, Reply::Rejected(_))
    }
}

#[test]
pub fn nothing_leaves_a_quarantine_by_itself_and_the_leader_names_the_way() {
    let mut bench = Bench::without_state(spec(ReplicationMode::Quorum), LAST_COPY_LEVEL, &ALL);
    bench.run(60_000);
    assert_eq!(bench.proposals(), [""; 0]);
    let said = bench.lines.last().unwrap();
    assert!(said.contains("a is quarantined") && said.contains("regent failover s"), "{said}");
    // A fence of the cluster admits nothing.
    let kind = FenceKind::Failover { verdict: "PrimaryHostSilent".into(), to: None };
    let open = RoleCommand::OpenFence { kind, seen: bench.role().epoch, reason: "silent".into() };
    bench.apply_as(&Principal::cluster_identity(), StateCommand::Role(service(), open));
    assert!(matches!(bench.present("a", 11, Nonce(11)).0, Reply::Rejected(_)));
    // An operator's request joins it.
    assert!(matches!(bench.ask_for_last_copy(None), Reply::Done { .. }));
    bench.comes_back("a", 0);
}

#[test]
pub fn the_copy_with_the_most_wal_is_promoted_after_an_approval_that_waives_the_fence() {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.loss_bound.on_violation = OnLossBoundViolation::Accept;
    let mut bench = Bench::admitted(spec, None);
    let asked = bench.asked().clone();
    assert_eq!((asked.candidate.as_str(), asked.loss), ("b", DataLoss::default()));
    assert!(ALL.iter().all(|who| !bench.grants_without_approval(who)));
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(10_000);
    assert!(bench.role().fence.is_some(), "the original of a may still run");
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.quiesce();
    assert_eq!((bench.open(), bench.streaming()), (vec!["b"], vec!["a", "c"]));
    let row = bench.operation();
    assert_eq!(
        (row.out, row.complete),
        (Some(FencingProof::Approved), Some(CompletenessProof::Approved))
    );
    assert!(ALL.iter().all(|who| !bench.role().has_untrusted_data(&name(who))));
}

#[test]
fn in_lease_mode_the_lapse_proves_the_end_and_the_operator_may_name_the_old_primary() {
    let mut bench = Bench::admitted(spec(ReplicationMode::Lease), Some("a"));
    assert!(!bench.grants_without_approval("a") && !bench.grants_without_approval("b"));
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.quiesce();
    assert_eq!((bench.open(), bench.operation().out), (vec!["a"], Some(FencingProof::Lapsed)));
    assert_eq!(bench.operation().missed_goal(), None);
}

#[test]
pub fn an_abort_puts_the_copies_back_into_quarantine() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let mut bench = Bench::admitted(spec(mode), None);
        let close = RoleCommand::CloseFence { fence: bench.fence(), reason: "no".into() };
        assert!(matches!(bench.apply(StateCommand::Role(service(), close)), Reply::Done { .. }));
        bench.run(10_000);
        assert!(bench.role().instances.values().all(|row| row.quarantined.is_some()));
        assert_eq!(bench.open(), [""; 0]);
    }
}

#[test]
pub fn another_disk_of_the_candidate_voids_its_approval() {
    let mut bench = Bench::admitted(spec(ReplicationMode::Quorum), None);
    bench.lose_host("b");
    bench.comes_back("b", 0);
    assert!(bench.operation().approval.is_none());
    bench.run(12_000);
    assert!(bench.asked().answer.is_none() && bench.asked().promotes_last_copy());
}

#[test]
fn after_a_denial_an_operator_may_ask_again() {
    let mut bench = Bench::admitted(spec(ReplicationMode::Quorum), None);
    assert_eq!(bench.vote("bob", VoteChoice::No), "");
    bench.run(20_000);
    assert!(bench.asked().is_denied());
    bench.ask_for_last_copy(Some("c"));
    bench.run(12_000);
    assert_eq!((bench.asked().candidate.as_str(), &bench.asked().answer), ("c", &None));
}

#[test]
pub fn the_doubt_outlasts_the_grant_until_the_new_set_is_covered() {
    let mut bench = Bench::admitted(spec(ReplicationMode::Quorum), None);
    bench.vote("bob", VoteChoice::YesUnproven);
    bench.decide_for(&ALL, 200);
    assert_eq!(bench.holder(), "b");
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    bench.receipt("b", FenceAckKind::Stopped, Some(90_000), true);
    for who in ["a", "c"] {
        bench.receipt(who, FenceAckKind::Recruited, Some(90_000), true);
    }
    assert!(!bench.grants_without_approval("a") && !bench.grants_without_approval("c"));
    assert!(bench.grants_without_approval("b"), "its loss is approved");
}

#[test]
fn a_sound_primary_that_returns_goes_before_a_copy() {
    let mut bench = Bench::without_state(spec(ReplicationMode::Quorum), LAST_COPY_LEVEL, &["b"]);
    bench.ask_for_last_copy(None);
    bench.comes_back("b", 0);
    bench.run(15_000);
    assert_eq!(bench.asked().candidate.as_str(), "b");
    bench.reopen("a");
    bench.cut(&["a"], false, 0);
    assert!((0..200).any(|_| {
        bench.tick();
        bench.role().fence.is_none()
    }));
    assert_eq!((bench.holder(), bench.operation().loss), ("a", DataLoss::ZERO));
}

#[test]
fn it_is_refused_beside_a_sound_instance_by_the_policy_and_below_its_level() {
    let mut beside = Bench::without_state(spec(ReplicationMode::Quorum), LAST_COPY_LEVEL, &["b"]);
    beside.reopen("c");
    let mut refusing = spec(ReplicationMode::Quorum);
    refusing.policy.loss_bound.on_violation = OnLossBoundViolation::Refuse;
    let mut refusing = Bench::without_state(refusing, LAST_COPY_LEVEL, &ALL);
    let mut older = Bench::without_state(spec(ReplicationMode::Quorum), LAST_COPY_LEVEL - 1, &ALL);
    for bench in [&mut beside, &mut refusing, &mut older] {
        assert!(matches!(bench.ask_for_last_copy(Some("b")), Reply::Rejected(_)));
    }
    // No holder is left to confirm the new policy.
    refusing.put(spec(ReplicationMode::Quorum));
    refusing.ask_for_last_copy(Some("b"));
    refusing.comes_back("b", 0);
    refusing.run(15_000);
    refusing.vote("bob", VoteChoice::YesUnproven);
    refusing.run(1_000);
    assert_eq!(refusing.holder(), "b");
}

#[test]
fn formats_of_doubts_are_read_and_written_as_each_release_did() {
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    let state = Bench::admitted(spec(ReplicationMode::Quorum), None).state;
    assert_eq!(decode(&state.encode_snapshot()).unwrap().roles(), state.roles());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-doubts",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("doubts", state)]);
}
