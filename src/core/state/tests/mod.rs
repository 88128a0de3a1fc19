//! Black-box tests of the replicated state machine. They apply log entries, and check the resulting
//! `AppliedEntry` values and snapshots.
#![allow(clippy::unwrap_used)]

mod formats;
mod maintenance_words;
mod model;
mod poison;
pub(super) mod replay;
mod role_model;
mod role_words;
mod script;
mod speed;

use crate::authz::{AccessRole, Principal};
use crate::command::{
    ClusterCommand, CommandEntry, ElectionCommand, Expect, IdempotencyKey, ServiceSpecCommand,
    SessionCommand, StateCommand,
};
use crate::effect::AppliedEntry;
use crate::id::{
    ClientId, Incarnation, InstanceName, Locality, Nonce, PartitionName, Revision, Serial,
    ServiceName, SessionId,
};
use crate::reply::{Rejection, Reply};
use crate::spec::{
    AwaitRouters, EngineKind, FailoverScope, InstanceSpec, LossBound, OnCoordinatorLoss,
    OnLossBoundViolation, OnLoweredSyncSettings, OnTooFewSyncStandbys, Policy, ReplicationMode,
    ServiceSpec, SurvivalTarget, TopologyKind,
};
use crate::state::ReplicatedState;
use crate::state::version::{CBOR_ENCODING_LEVEL, FEATURE_LEVEL, STRICT_SYNC_COMMIT_LEVEL};
use crate::time::WallMs;
use crate::timing::RaftTimingProfile;

/// A state that numbers its own entries.
struct Bench {
    state: ReplicatedState,
    by: Principal,
}

impl Bench {
    fn empty() -> Self {
        Self { state: ReplicatedState::default(), by: Principal::new(AccessRole::Client, "ann") }
    }

    fn new() -> Self {
        let mut bench = Self::empty();
        let incarnation = Incarnation { counter: 1, id: 7 };
        let timing = RaftTimingProfile::LAN;
        bench.run(StateCommand::Cluster(ClusterCommand::Bootstrap {
            incarnation,
            cluster: "lab".into(),
            timing,
        }));
        bench
    }

    fn run(&mut self, command: StateCommand) -> AppliedEntry {
        self.run_as(None, command)
    }

    fn run_as(&mut self, slot: Option<(u64, u64)>, command: StateCommand) -> AppliedEntry {
        let request = slot.map(|(client, serial)| IdempotencyKey {
            client: ClientId(client),
            serial: Serial(serial),
        });
        let entry = CommandEntry::encode_for_feature_level(
            self.state.feature_level(),
            WallMs(1_000),
            self.by.clone(),
            request,
            &command,
        );
        self.raw(&entry.encode())
    }

    fn raw(&mut self, bytes: &[u8]) -> AppliedEntry {
        let revision = self.state.revision().next();
        let applied = self.state.apply(revision, bytes);
        self.state.check_invariants().unwrap();
        applied
    }

    fn open(&mut self, nonce: u64) -> SessionId {
        match self.run(open_session(5_000, nonce)).reply {
            Reply::SessionOpened { session, .. } => session,
            other => panic!("{other:?}"),
        }
    }
}

fn open_session(ttl_ms: u64, nonce: u64) -> StateCommand {
    StateCommand::Session(SessionCommand::Open {
        ttl_ms,
        renew_interval_ms: 300,
        fence_budget_ms: 250,
        nonce: Nonce(nonce),
        label: "test".into(),
    })
}

fn campaign(election: &str, session: SessionId, nonce: u64, priority: i32) -> StateCommand {
    StateCommand::Election(
        election.parse().unwrap(),
        ElectionCommand::Campaign {
            session,
            nonce: Nonce(nonce),
            priority,
            locality: Locality::default(),
            value: b"here".to_vec(),
        },
    )
}

pub(crate) fn service(name: &str, instances: &[&str], partitions: &[&str]) -> ServiceSpec {
    let instance = |(at, name): (usize, &&str)| InstanceSpec {
        name: InstanceName::parse(name).unwrap(),
        locality: Locality { region: "r".into(), zone: format!("z{at}"), host: format!("h{at}") },
        address: format!("db{at}.example.org:5432"),
        priority: 1,
    };
    let active = !partitions.is_empty();
    ServiceSpec {
        name: ServiceName::parse(name).unwrap(),
        description: String::new(),
        engine: if active { EngineKind::Exec } else { EngineKind::Postgres },
        topology: if active { TopologyKind::ActiveActive } else { TopologyKind::ActivePassive },
        instances: instances.iter().enumerate().map(instance).collect(),
        partitions: partitions.iter().map(|name| PartitionName::parse(name).unwrap()).collect(),
        policy: Policy {
            ttl_ms: 10_000,
            sync_standbys: 0,
            min_sync_standbys: 0,
            on_too_few_sync: OnTooFewSyncStandbys::Block,
            on_lowered_sync: OnLoweredSyncSettings::Report,
            on_coordinator_loss: OnCoordinatorLoss::Stop,
            loss_bound: LossBound {
                max_bytes: 0,
                max_ms: 11_000,
                on_violation: OnLossBoundViolation::Ask,
            },
            max_failover_scope: FailoverScope::Region,
            survive: SurvivalTarget::Instance,
            restart_grace_ms: 10_000,
            failover_cooldown_ms: 60_000,
            await_routers: AwaitRouters::NONE,
            ..Policy::default_for(ReplicationMode::Lease)
        },
    }
}

fn put_service(spec: ServiceSpec) -> StateCommand {
    StateCommand::Spec(ServiceSpecCommand::Put {
        spec: Box::new(spec),
        expect: Expect::Any,
        settings: None,
    })
}

#[test]
fn elections_are_named_by_prefix_and_from_where_a_page_ended() {
    let mut bench = Bench::new();
    for name in ["a", "b/1", "b/2", "b/3", "b0", "c"] {
        let election = name.parse().unwrap();
        let preferred = Locality::default();
        bench.run(StateCommand::Election(
            election,
            ElectionCommand::Put { preferred, expect: Expect::Any },
        ));
    }
    let named = |prefix, after| -> Vec<_> {
        bench.state.elections_with_prefix(prefix, after).map(|(name, _)| name.as_str()).collect()
    };
    assert_eq!(named("", "").len(), 6);
    assert_eq!(named("b/", ""), ["b/1", "b/2", "b/3"]);
    assert_eq!(named("b/", "b/2"), ["b/3"]);
    assert_eq!(named("b/", "b/3"), [""; 0]);
    assert_eq!(named("b/", "a"), named("b/", ""));
    assert_eq!(named("", "b/3"), ["b0", "c"]);
    assert_eq!(named("d", ""), [""; 0]);
}

#[test]
fn a_revision_that_does_not_rise_changes_nothing() {
    let mut bench = Bench::new();
    bench.open(1);
    let before = bench.state.encode_snapshot();
    let entry =
        CommandEntry::new(WallMs(0), bench.by.clone(), None, &open_session(5_000, 2)).encode();
    for revision in [0, 1, 2] {
        let applied = bench.state.apply(Revision(revision), &entry);
        assert!(matches!(applied.reply, Reply::Rejected(_)), "{applied:?}");
        bench.state.apply_blank(Revision(revision));
        bench.state.apply_membership(Revision(revision), &[], &[]);
    }
    assert_eq!(bench.state.encode_snapshot(), before);
}

#[test]
fn behind_the_barrier_nothing_is_applied_not_even_the_revision() {
    let mut bench = Bench::new();
    assert_eq!(bench.state.version_barrier(), None);
    bench.run(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: FEATURE_LEVEL + 1 }));
    assert!(bench.state.version_barrier().is_some());
    let before = (bench.state.revision(), bench.state.rolling_hash());
    let applied = bench.run(open_session(5_000, 1));
    assert!(matches!(applied.reply, Reply::Rejected(_)), "{applied:?}");
    bench.state.apply_blank(Revision(100));
    assert_eq!((bench.state.revision(), bench.state.rolling_hash()), before);
    let error = ReplicatedState::decode_snapshot(&bench.state.encode_snapshot()).unwrap_err();
    let level = format!("feature level {}", FEATURE_LEVEL + 1);
    assert!(error.to_string().contains(&level), "{error}");
}

#[test]
fn below_the_level_of_roles_a_snapshot_is_one_that_the_release_before_can_read() {
    let mut bench = Bench::new();
    bench.run(put_service(service("s", &["a"], &[])));
    let version = |state: &ReplicatedState| {
        let bytes = state.encode_snapshot();
        let read = ReplicatedState::decode_snapshot(&bytes).unwrap();
        assert_eq!(read.encode_snapshot(), bytes);
        u16::from_le_bytes([bytes[8], bytes[9]])
    };
    assert_eq!(version(&bench.state), 1);
    bench.run(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: 2 }));
    assert_eq!(version(&bench.state), 2);
    bench.run(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: 3 }));
    assert_eq!(version(&bench.state), 3);
}

#[test]
fn a_policy_that_an_older_member_cannot_read_waits_for_its_level() {
    let mut bench = Bench::new();
    let mut spec = service("s", &["a", "b"], &[]);
    spec.policy = Policy::default_for(ReplicationMode::Quorum);
    spec.policy.on_lowered_sync = OnLoweredSyncSettings::Strict;
    let refused = bench.run(put_service(spec.clone())).reply;
    let (need, have) = (STRICT_SYNC_COMMIT_LEVEL, 1);
    assert_eq!(refused, Reply::Rejected(Rejection::FeatureLevel { need, have }));
    bench.run(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel {
        to: STRICT_SYNC_COMMIT_LEVEL,
    }));
    assert!(bench.run(put_service(spec.clone())).reply.revision().is_some());
    let bytes = bench.state.encode_snapshot();
    let read = ReplicatedState::decode_snapshot(&bytes).unwrap();
    assert_eq!((&read.services()[&spec.name].spec, read.encode_snapshot()), (&spec, bytes));
    // What asks for less is written as before, and needs no more than before.
    spec.policy.on_lowered_sync = OnLoweredSyncSettings::Report;
    assert_eq!(put_service(spec).required_feature_level(), 1);
}

#[test]
fn a_renewal_under_way_cannot_confirm_a_grant_that_was_taken_back() {
    use crate::command::{Renewal, UnconfirmedLeaseGrant};
    use crate::id::RenewalNumber;
    use crate::reply::RenewalOutcome;
    let mut bench = Bench::new();
    let (first, second) = (bench.open(1), bench.open(2));
    let Reply::Granted { epoch, .. } = bench.run(campaign("e", first, 1, 0)).reply else {
        panic!("nobody led")
    };
    bench.run(campaign("e", second, 2, 0));
    let election: crate::id::ElectionName = "e".parse().unwrap();
    let unused = vec![UnconfirmedLeaseGrant { election: election.clone(), epoch }];
    bench.run(StateCommand::Session(SessionCommand::ExpireGrants { unused }));
    let late = Renewal {
        session: first,
        nonce: Nonce(1),
        number: RenewalNumber(1),
        acked: RenewalNumber(0),
        known_grant: epoch.revision,
    };
    let applied = bench.run(StateCommand::Session(SessionCommand::Renew {
        renewals: vec![late],
        reports: Vec::new(),
    }));
    let revision = applied.revision;
    let outcomes = vec![RenewalOutcome::SessionGone];
    assert_eq!(applied.reply, Reply::Renewed { outcomes, revision });
    let holder = bench.state.elections()[&election].holder.clone().unwrap();
    assert_eq!(holder.session, second);
    assert!(holder.epoch > epoch);
}

#[test]
fn a_node_that_read_a_positional_snapshot_has_the_same_numbered_state_as_one_that_read_the_log() {
    let raise = |to| StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to });
    let mut of_log = Bench::new();
    of_log.run(raise(CBOR_ENCODING_LEVEL - 1));
    of_log.run(put_service(service("s", &["a"], &[])));
    of_log.run_as(Some((1, 1)), open_session(1, 1));
    let state = ReplicatedState::decode_snapshot(&of_log.state.encode_snapshot()).unwrap();
    let mut of_snapshot = Bench { state, by: of_log.by.clone() };
    for bench in [&mut of_log, &mut of_snapshot] {
        bench.run(raise(CBOR_ENCODING_LEVEL));
        bench.open(2);
        // An entry that was on its way while the level rose.
        let late = CommandEntry::new(WallMs(1), bench.by.clone(), None, &open_session(5_000, 3));
        assert!(matches!(bench.raw(&late.encode()).reply, Reply::SessionOpened { .. }));
    }
    let bytes = of_log.state.encode_snapshot();
    assert_eq!((bytes[8], &bytes), (11, &of_snapshot.state.encode_snapshot()));
    assert_eq!(ReplicatedState::decode_snapshot(&bytes).unwrap().encode_snapshot(), bytes);
}

impl ReplicatedState {
    /// Lets each agent of a service have stated this release's feature level.
    pub(crate) fn state_agent_levels(&mut self, service: &ServiceName) {
        let names = self.roles()[service].instances.keys();
        let agent_levels =
            names.map(|name| (name.clone(), super::version::FEATURE_LEVEL)).collect();
        let extras = super::extras::ServiceExtras { agent_levels, ..Default::default() };
        self.tables.extras.write(&mut Default::default(), service, Some(extras));
    }
}
