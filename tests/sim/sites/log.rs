//! Runs the real state machine behind a log that commits immediately, and provides the commands
//! that drive role changes within a site.

use std::sync::Arc;

use regent_core::authz::{AccessRole, Principal};
use regent_core::command::{
    ClusterCommand, CommandEntry, Expect, ExpiredSession, Renewal, RenewalWithReport, RoleCommand,
    ServiceSpecCommand, SessionCommand, StateCommand,
};
use regent_core::id::{
    Epoch, Incarnation, InstanceName, Locality, Nonce, RenewalNumber, ServiceName,
};
use regent_core::reason::Reason;
use regent_core::reply::{Rejection, RenewalOutcome, Reply};
use regent_core::role::{
    AgentStartReport, DataDirectoryIdentity, DataLoss, FenceAckKind, FenceKind, FencerGuarantee,
    LeaseHolderInstant, Lsn, MachineBoot, Position, PrimaryRenewalReport, Receipt,
};
use regent_core::site::PairSide;
use regent_core::spec::{
    EngineKind, InstanceSpec, PairSpec, PartitionSpec, Policy, ReplicationMode, ServiceSpec,
    TopologyKind,
};
use regent_core::state::ReplicatedState;
use regent_core::state::pair::PairChange;
use regent_core::state::pair::row::PairRow;
use regent_core::state::role::row::ServiceRole;
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::time::WallMs;
use regent_core::timing::RaftTimingProfile;

/// The names of the partitions. The value of each is its place here.
pub const PARTITIONS: [&str; 3] = ["p0", "p1", "p2"];
pub const TTL_MS: u64 = 3_000;
pub const HOLD_MS: u64 = 8_000;
const INSTANCES: [&str; 3] = ["a", "b", "c"];

pub fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("the simulator's names are valid")
}

pub fn site(side: PairSide) -> ServiceName {
    name(["eu", "us"][side])
}

pub fn agent(side: PairSide, instance: &InstanceName) -> Principal {
    Principal::new(AccessRole::Agent, format!("{}/{instance}", site(side)))
}

pub fn person() -> Principal {
    Principal::new(AccessRole::Admin, "ann")
}

fn service(side: PairSide) -> ServiceSpec {
    let site = site(side);
    let instance = |it: &str| InstanceSpec {
        name: name(it),
        locality: Locality {
            region: site.to_string(),
            zone: it.into(),
            host: format!("{site}-{it}"),
        },
        address: format!("{site}-{it}:5432"),
        priority: 1,
    };
    let mut policy = Policy::default_for(ReplicationMode::Quorum);
    policy.placement.hold_limit_ms = HOLD_MS;
    ServiceSpec {
        instances: INSTANCES.map(instance).into(),
        name: site,
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        partitions: Vec::new(),
        policy,
    }
}

fn pair() -> PairSpec {
    let partition = |(it, value): (&str, u32)| PartitionSpec {
        name: name(it),
        value,
        home: site(PairSide::BOTH[value as usize % 2]),
    };
    PairSpec {
        name: name("shop"),
        description: String::new(),
        sites: PairSide::BOTH.map(site),
        database: "shop".into(),
        column: "part".into(),
        shared: Vec::new(),
        local: Vec::new(),
        partitions: PARTITIONS.into_iter().zip(0..).map(partition).collect(),
        drain_ms: PairSpec::DEFAULT_DRAIN_MS,
        routers_ms: 0,
    }
}

pub struct Log {
    pub state: ReplicatedState,
    /// The one clock of the world, in milliseconds.
    pub now: u64,
    /// The actions of the audit records that the world has not counted yet.
    pub actions: Vec<String>,
    trace: bool,
}

impl Log {
    /// Two sites without primaries, and their pair.
    pub fn new(trace: bool) -> Self {
        let mut log =
            Self { state: ReplicatedState::default(), now: 1_000, actions: Vec::new(), trace };
        let incarnation = Incarnation { counter: 1, id: 7 };
        log.must(
            &person(),
            StateCommand::Cluster(ClusterCommand::Bootstrap {
                incarnation,
                cluster: "lab".into(),
                timing: RaftTimingProfile::LAN,
            }),
        );
        log.must(
            &person(),
            StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: FEATURE_LEVEL }),
        );
        for side in PairSide::BOTH {
            let spec = Box::new(service(side));
            log.must(
                &person(),
                StateCommand::Spec(ServiceSpecCommand::Put {
                    spec,
                    expect: Expect::Any,
                    settings: None,
                }),
            );
        }
        log.change(&person(), PairChange::Declare { spec: pair(), expect: Expect::Any });
        log
    }

    pub fn say(&self, text: std::fmt::Arguments<'_>) {
        if self.trace {
            println!("{:>6} {text}", self.now);
        }
    }

    pub fn apply(&mut self, by: &Principal, command: &StateCommand) -> Reply {
        let entry = CommandEntry::encode_for_feature_level(
            self.state.feature_level(),
            WallMs(self.now),
            by.clone(),
            None,
            command,
        )
        .encode();
        let applied = self.state.apply(self.state.revision().next(), &entry);
        for it in &applied.audit {
            self.say(format_args!(
                "log {}: {} {}: {} ({})",
                applied.revision, it.what, it.resource, it.outcome, it.why
            ));
            self.actions.push(it.what.clone());
        }
        let is_poisoned = matches!(applied.reply, Reply::Rejected(Rejection::Poisoned { .. }));
        assert!(!is_poisoned, "{command:?}: {:?}", applied.reply);
        applied.reply
    }

    /// Applies a command that the state has no reason to refuse.
    fn must(&mut self, by: &Principal, command: StateCommand) -> Reply {
        let reply = self.apply(by, &command);
        let is_refused = matches!(reply, Reply::Rejected(_) | Reply::StartQuarantined { .. });
        assert!(!is_refused, "{command:?}: {reply:?}");
        reply
    }

    pub fn change(&mut self, by: &Principal, change: PairChange) -> Reply {
        self.apply(by, &StateCommand::Pair(name("shop"), Box::new(change)))
    }

    pub fn pair(&self) -> Arc<PairRow> {
        self.state.pairs()["shop"].clone()
    }

    /// The role of a site, if it has a holder.
    pub fn role(&self, side: PairSide) -> Option<Arc<ServiceRole>> {
        self.state.roles().get(&site(side)).filter(|it| it.holder.is_some()).cloned()
    }

    /// A new session of an instance's agent. For the holder it becomes the lease.
    pub fn start(&mut self, side: PairSide, instance: &InstanceName, is_primary: bool) {
        let (by, nonce, service) = (agent(side, instance), Nonce(1), site(side));
        let open = StateCommand::Session(SessionCommand::Open {
            ttl_ms: TTL_MS,
            renew_interval_ms: 300,
            fence_budget_ms: 250,
            nonce: Nonce(1),
            label: String::new(),
        });
        let Reply::SessionOpened { session, .. } = self.must(&by, open) else {
            unreachable!("a session is opened or refused")
        };
        let row = self.state.roles().get(&service).and_then(|it| it.instances.get(instance));
        let (boot, seen) = row.map(|it| (it.boot, it.promised_directive)).unwrap_or_default();
        let data = Some(DataDirectoryIdentity {
            system: 1,
            generation: 1,
            epoch: Epoch::NONE,
            position: None,
            out_of_recovery: is_primary,
        });
        let (fencer, run) = (FencerGuarantee::Armed, Nonce(0));
        let start =
            Box::new(AgentStartReport { session, nonce, boot, disk: 1, seen, data, fencer, run });
        self.must(
            &by,
            StateCommand::Role(
                service,
                RoleCommand::AcceptStart { instance: instance.clone(), start, level: None },
            ),
        );
    }

    /// The first grant in this life of the cluster.
    pub fn adopt(&mut self, side: PairSide, primary: &InstanceName) {
        for it in INSTANCES {
            self.start(side, &name(it), it == primary.as_str());
        }
        let grant =
            StateCommand::Role(site(side), RoleCommand::GrantFirst { candidate: primary.clone() });
        self.must(&Principal::cluster_identity(), grant);
    }

    pub fn open_fence(&mut self, side: PairSide, seen: Epoch) {
        let kind = FenceKind::Failover { verdict: "dead".into(), to: None };
        let fence = StateCommand::Role(
            site(side),
            RoleCommand::OpenFence { kind, seen, reason: "it failed".into() },
        );
        self.must(&Principal::cluster_identity(), fence);
    }

    fn receipt(
        &mut self,
        side: PairSide,
        role: &ServiceRole,
        instance: &InstanceName,
        proof: FenceAckKind,
    ) {
        let Some(fence) = role.fence.as_ref().map(|it| it.fence) else { return };
        let position = Position { epoch: role.epoch, end: Lsn(1), timeline: role.timeline };
        let receipt = Box::new(Receipt {
            instance: instance.clone(),
            fence,
            proof,
            position: (proof == FenceAckKind::Recruited).then_some(position),
            boot: role.instances[instance].boot,
            nonce: Nonce(1),
            generation: 1,
            is_proven: true,
        });
        self.must(
            &agent(side, instance),
            StateCommand::Role(site(side), RoleCommand::RecordReceipt { receipt, stopped: None }),
        );
    }

    /// Grants the role to a standby. If it `loses` commits, the sync set is not met, and people approve.
    pub fn grant_next(&mut self, side: PairSide, role: &ServiceRole, loses: bool) {
        let (Some(holder), Some(open)) = (&role.holder, &role.fence) else { return };
        let (mut standbys, fence, loss) =
            (role.other_instances(holder), open.fence, DataLoss::default());
        standbys.sort_by_key(|it| role.is_sync_member(it));
        let (candidate, mut approval) = (standbys[0].clone(), None);
        self.receipt(side, role, &candidate, FenceAckKind::Recruited);
        if loses {
            self.receipt(side, role, holder, FenceAckKind::Stopped);
            let (service, candidate, question) =
                (site(side), candidate.clone(), "lose commits?".into());
            let ask = StateCommand::Role(
                service,
                RoleCommand::OpenApproval { fence, candidate, loss, without_out: false, question },
            );
            self.must(&Principal::cluster_identity(), ask);
            let (service, id, reason) =
                (site(side), self.state.revision(), "no other is left".into());
            self.must(
                &person(),
                StateCommand::Role(
                    service,
                    RoleCommand::AnswerApproval { approval: id, granted: true, reason },
                ),
            );
            approval = Some(id);
        } else {
            self.receipt(side, role, &standbys[1], FenceAckKind::Recruited);
        }
        let grant = StateCommand::Role(
            site(side),
            RoleCommand::GrantRole { fence, candidate, loss, approval, slots: None },
        );
        self.must(&Principal::cluster_identity(), grant);
    }

    pub fn record_promotion(&mut self, side: PairSide, role: &ServiceRole) {
        let (by, epoch, timeline) = (Principal::cluster_identity(), role.epoch, role.timeline);
        self.must(
            &by,
            StateCommand::Role(
                site(side),
                RoleCommand::RecordPromotion { epoch, timeline, switch: Lsn(1) },
            ),
        );
    }

    pub fn confirm_covered(&mut self, side: PairSide, role: &ServiceRole) {
        if let Some(set) = role.set.as_ref().map(|it| it.revision) {
            let covered = StateCommand::Role(
                site(side),
                RoleCommand::ConfirmCovered { epoch: role.epoch, set },
            );
            self.must(&Principal::cluster_identity(), covered);
        }
    }

    /// Whether the lease was extended.
    pub fn renew(&mut self, side: PairSide, role: &ServiceRole, boot: MachineBoot) -> bool {
        let Some(lease) = &role.lease else { return false };
        let (session, known_grant) = (lease.session, lease.lease_revision);
        let acked = self.state.sessions()[&session].renewed;
        let number = RenewalNumber(acked.0 + 1);
        let renewal = Renewal { session, nonce: Nonce(1), number, acked, known_grant };
        let report = Some(Box::new(PrimaryRenewalReport {
            armed: FencerGuarantee::Armed,
            boot,
            sent: LeaseHolderInstant(self.now * 1_000),
            watermark: None,
            pause: None,
            policy: self.state.services()[&site(side)].changed,
            set: role.set.as_ref().map(|set| set.revision),
            hold_limit_ms: HOLD_MS,
            promises: None,
        }));
        let renew =
            StateCommand::from_renewals(&[RenewalWithReport { renewal, report }], FEATURE_LEVEL);
        let reply = self.must(&Principal::cluster_identity(), renew);
        let Reply::Renewed { outcomes, .. } = reply else { return false };
        matches!(outcomes[0], RenewalOutcome::Extended { .. })
    }

    pub fn expire(&mut self, role: &ServiceRole) {
        let Some(session) = role.lease.as_ref().map(|it| it.session) else { return };
        let lapsed =
            vec![ExpiredSession { session, seen: self.state.sessions()[&session].renewed }];
        self.must(
            &Principal::cluster_identity(),
            StateCommand::Session(SessionCommand::Expire { lapsed }),
        );
    }

    /// Records that the hold has ended, unless the log has that already.
    pub fn lapse_hold(&mut self, side: PairSide, role: &ServiceRole) {
        let service = site(side);
        let last = self.state.holders().get(&service).and_then(|it| it.renewal.as_ref());
        let (Some(last), Some(fence)) = (last, role.fence.as_ref().map(|it| it.fence)) else {
            return;
        };
        let lapsed = self.state.outs().get(&service).and_then(|it| it.lapsed);
        if lapsed.is_none_or(|(under, _)| under != fence) {
            let last = ExpiredSession { session: last.session, seen: last.number };
            self.apply(
                &Principal::cluster_identity(),
                &StateCommand::Role(
                    service,
                    RoleCommand::LapseHold { fence, last, limit_ms: HOLD_MS },
                ),
            );
        }
    }

    /// Begins a new life of the cluster from a backup.
    pub fn restore(&mut self, backup: &[u8]) {
        let incarnation = Incarnation { counter: self.state.incarnation().counter + 1, id: 7 };
        self.state = ReplicatedState::decode_snapshot(backup).expect("the state wrote it");
        let reason = Reason::from("the nodes are lost");
        self.must(
            &person(),
            StateCommand::Cluster(ClusterCommand::BeginIncarnation {
                incarnation,
                reason,
                hold_ms: None,
            }),
        );
    }
}
