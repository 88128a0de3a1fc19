//! Tests the order in which a planned evacuation moves six services. The test itself completes or
//! fails each switchover that the evacuation starts.

use super::bench::{at, name, spec};
use crate::authz::{AccessRole, Principal};
use crate::command::{
    ClusterCommand, CommandEntry, Expect, PrimaryMoveCommand, RoleCommand, ServiceSpecCommand,
    SessionCommand, StateCommand,
};
use crate::decide::facts::LeaderObservations;
use crate::decide::moves::MoveDecider;
use crate::decide::roles::LeaderView;
use crate::id::{Epoch, Incarnation, Nonce, ServiceName};
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::role::observe::InstanceStatusReport;
use crate::role::{
    AgentStartReport, DataDirectoryIdentity, DataLoss, FenceAckKind, FencerGuarantee, Lsn,
    Position, Receipt, RoleChangePhase,
};
use crate::spec::ReplicationMode;
use crate::state::ReplicatedState;
use crate::state::moves::{MoveKind, PrimaryMoveRequest, ZoneOrRegion};
use crate::state::version::FEATURE_LEVEL;
use crate::time::{Micros, WallMs};
use crate::timing::RaftTimingProfile;

const NONE: [&str; 0] = [];

#[derive(Default)]
pub(super) struct Fleet {
    pub(super) state: ReplicatedState,
    moves: MoveDecider,
    now: u64,
}

impl Fleet {
    /// A cluster without services.
    pub(super) fn new() -> Self {
        let mut fleet = Self::default();
        let incarnation = Incarnation { counter: 1, id: 7 };
        fleet.apply(StateCommand::Cluster(ClusterCommand::Bootstrap {
            incarnation,
            cluster: "lab".into(),
            timing: RaftTimingProfile::LAN,
        }));
        fleet.apply(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: FEATURE_LEVEL }));
        fleet
    }

    /// Adds a service whose primary is `a`, and whose instance `b` runs on `host`.
    pub(super) fn add_service(&mut self, service: &str, tier: u32, host: char) {
        let mut spec = spec(ReplicationMode::Quorum);
        let service: ServiceName = service.parse().unwrap();
        (spec.name, spec.policy.placement.tier) = (service.clone(), tier);
        spec.instances[1].locality.host = host.to_string();
        self.apply(StateCommand::Spec(ServiceSpecCommand::Put {
            spec: Box::new(spec),
            expect: Expect::Any,
            settings: None,
        }));
        for (disk, one) in (1..).zip(["a", "b", "c"]) {
            self.start(&service, one, disk);
        }
        self.apply(StateCommand::Role(
            service.clone(),
            RoleCommand::GrantFirst { candidate: name("a") },
        ));
        self.promote(&service);
    }

    /// The services `s0` to `s5`, each of the tier of its number, begin to leave the zone of `a`. `hosts` has
    /// one letter for each: the host of its instance `b`.
    fn leaving(parallel: u32, hosts: &str) -> Self {
        let mut fleet = Self::new();
        for (tier, host) in (0..).zip(hosts.chars()) {
            fleet.add_service(&format!("s{tier}"), tier, host);
        }
        let area = ZoneOrRegion { region: String::new(), zone: "z0".into() };
        let (kind, to_region, reason) = (MoveKind::Planned, String::new(), "so".into());
        let wish = Box::new(PrimaryMoveRequest { kind, area, to_region, parallel, reason });
        fleet.apply_as(
            Principal::new(AccessRole::Operator, "ann"),
            StateCommand::Move(PrimaryMoveCommand::Begin { wish }),
        );
        fleet
    }

    fn apply_as(&mut self, by: Principal, command: StateCommand) -> Reply {
        let entry = CommandEntry::encode_for_feature_level(
            self.state.feature_level(),
            WallMs(self.now),
            by,
            None,
            &command,
        )
        .encode();
        let reply = self.state.apply(self.state.revision().next(), &entry).reply;
        assert!(!matches!(reply, Reply::Rejected(_)), "{command:?}: {reply:?}");
        reply
    }

    fn apply(&mut self, command: StateCommand) -> Reply {
        self.apply_as(Principal::cluster_identity(), command)
    }

    fn start(&mut self, service: &ServiceName, one: &str, disk: u64) {
        let (by, nonce) =
            (Principal::new(AccessRole::Agent, format!("{service}/{one}")), Nonce(disk));
        let (ttl_ms, renew_interval_ms, fence_budget_ms, label) = (3_000, 300, 250, one.into());
        let open = StateCommand::Session(SessionCommand::Open {
            ttl_ms,
            renew_interval_ms,
            fence_budget_ms,
            nonce,
            label,
        });
        let Reply::SessionOpened { session, .. } = self.apply_as(by.clone(), open) else {
            panic!()
        };
        let data = Some(DataDirectoryIdentity {
            system: 1,
            generation: disk,
            epoch: Epoch::NONE,
            position: Some(Position { epoch: Epoch::NONE, end: Lsn(100), timeline: 1 }),
            out_of_recovery: one == "a",
        });
        let (seen, fencer, run) = (Default::default(), FencerGuarantee::Armed, Nonce(0));
        let start =
            Box::new(AgentStartReport { session, nonce, boot: 0, disk, seen, data, fencer, run });
        self.apply_as(
            by,
            StateCommand::Role(
                service.clone(),
                RoleCommand::AcceptStart { instance: name(one), start, level: None },
            ),
        );
    }

    fn promote(&mut self, service: &ServiceName) {
        let (role, service) = (self.state.roles()[service].clone(), service.clone());
        let (epoch, timeline, switch) = (role.epoch, role.timeline, Lsn(100));
        self.apply(StateCommand::Role(
            service.clone(),
            RoleCommand::RecordPromotion { epoch, timeline, switch },
        ));
        if let Some(operation) = role.operation {
            self.apply(StateCommand::Role(
                service,
                RoleCommand::AdvanceOperation { operation, phase: RoleChangePhase::Done },
            ));
        }
    }

    /// Carries the announced switchover of a service out.
    fn finish(&mut self, service: &str) {
        let service: ServiceName = service.parse().unwrap();
        let role = self.state.roles()[&service].clone();
        let kind =
            self.state.operations()[&(service.clone(), role.operation.unwrap())].kind.clone();
        let (seen, reason) = (role.epoch, "so".to_owned());
        self.apply(StateCommand::Role(
            service.clone(),
            RoleCommand::OpenFence { kind, seen, reason: reason.into() },
        ));
        let fence = self.state.revision();
        for (one, proof) in [("a", FenceAckKind::Resigned), ("b", FenceAckKind::Recruited)] {
            let row = &role.instances[&name(one)];
            let receipt = Box::new(Receipt {
                instance: name(one),
                fence,
                proof,
                position: Some(Position { epoch: role.epoch, end: Lsn(100), timeline: 1 }),
                boot: row.boot,
                nonce: row.nonce,
                generation: row.disk,
                is_proven: true,
            });
            let by = Principal::new(AccessRole::Agent, format!("{service}/{one}"));
            self.apply_as(
                by,
                StateCommand::Role(
                    service.clone(),
                    RoleCommand::RecordReceipt { receipt, stopped: None },
                ),
            );
        }
        let (candidate, loss, approval) = (name("b"), DataLoss::ZERO, None);
        self.apply(StateCommand::Role(
            service.clone(),
            RoleCommand::GrantRole { fence, candidate, loss, approval, slots: None },
        ));
        self.promote(&service);
    }

    /// Gives the announced switchover of a service up.
    fn fail(&mut self, service: &str) {
        let service: ServiceName = service.parse().unwrap();
        let fence = self.state.roles()[&service].operation.unwrap();
        self.apply(StateCommand::Role(
            service,
            RoleCommand::CloseFence { fence, reason: "too slow".into() },
        ));
    }

    /// The services whose switchovers the leader begins within three seconds.
    fn begun(&mut self) -> Vec<String> {
        let mut begun = Vec::new();
        for _ in 0..6 {
            self.now += 500;
            let (mut facts, now) = (LeaderObservations::default(), at(self.now));
            for (service, role) in self.state.roles().iter() {
                for one in role.instances.keys() {
                    facts.record_observation(
                        service,
                        one,
                        InstanceStatusReport::default(),
                        Micros(0),
                        now,
                    );
                }
            }
            let (term, skew, wall) = (Some(1), SkewVerdict::Agrees, WallMs(self.now));
            let view = LeaderView { state: &self.state, facts: &facts, term, skew, now, wall };
            for command in self.moves.decide(&view).commands {
                if let StateCommand::Move(PrimaryMoveCommand::Step { service, .. }) = &command {
                    begun.push(service.to_string());
                }
                self.apply(command);
            }
        }
        begun
    }

    /// Finishes these services. Returns those that begin after that.
    fn after(&mut self, services: &[&str]) -> Vec<String> {
        services.iter().for_each(|service| self.finish(service));
        self.begun()
    }

    fn end(&self) -> Option<String> {
        self.state.moves().values().last()?.end.as_ref().map(ToString::to_string)
    }
}

#[test]
pub fn the_canary_moves_alone_and_the_others_follow_by_tier_within_the_bound() {
    let mut fleet = Fleet::leaving(2, "uvwxyz");
    assert_eq!(fleet.begun(), ["s5"]);
    fleet.moves = MoveDecider::default();
    assert_eq!(fleet.begun(), NONE, "a new leader waits for the canary too");
    assert_eq!(fleet.after(&["s5"]), ["s0", "s1"]);
    assert_eq!(fleet.after(&["s1"]), ["s2"]);
    assert_eq!(fleet.after(&["s0", "s2"]), ["s3", "s4"]);
    assert_eq!(fleet.after(&["s3", "s4"]), NONE);
    assert_eq!(fleet.end().as_deref(), Some("6 services have moved"));
}

#[test]
fn a_host_takes_one_service_at_a_time() {
    let mut fleet = Fleet::leaving(4, "xxxyyz");
    assert_eq!(fleet.begun(), ["s5"]);
    assert_eq!(fleet.after(&["s5"]), ["s0", "s3"]);
    assert_eq!(fleet.after(&["s0"]), ["s1"]);
}

#[test]
pub fn a_failure_lets_running_switchovers_end_and_begins_no_other() {
    let mut fleet = Fleet::leaving(2, "uvwxyz");
    assert_eq!(fleet.begun(), ["s5"]);
    assert_eq!(fleet.after(&["s5"]), ["s0", "s1"]);
    fleet.fail("s0");
    assert_eq!((fleet.begun(), fleet.end().as_deref()), (vec![], None));
    assert_eq!(fleet.after(&["s1"]), NONE);
    assert_eq!(
        fleet.end().as_deref(),
        Some("s0 did not move; 2 services have moved, 3 were not started")
    );
}

#[test]
fn a_canary_that_fails_ends_the_round() {
    let mut fleet = Fleet::leaving(2, "uvwxyz");
    assert_eq!(fleet.begun(), ["s5"]);
    fleet.fail("s5");
    assert_eq!(fleet.begun(), NONE);
    assert_eq!(
        fleet.end().as_deref(),
        Some("s5 did not move; 0 services have moved, 5 were not started")
    );
}
