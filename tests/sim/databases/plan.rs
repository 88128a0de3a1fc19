//! Derives a run's scenario from its seed: the service's topology and policy, and which faults are
//! frequent.

use regent_core::id::{InstanceName, Locality, ServiceName};
use regent_core::mutant::Mutant;
use regent_core::role::FencerGuarantee;
use regent_core::spec::{
    ApprovalPolicy, AwaitRouters, EngineKind, InstanceSpec, LossBound, OnCoordinatorLoss,
    OnLossBoundViolation, OnRpoExceeded, OnTooFewSyncStandbys, Placement, Policy, ReplicationMode,
    ServiceSpec, SyncStandbyScope, TopologyKind,
};
use regent_core::state::version::{
    FEATURE_LEVEL, PLACEMENT_LEVEL, PRIMARY_ROLES_LEVEL, ROUTER_DRAIN_LEVEL, SERVICE_EXTRAS_LEVEL,
};

use super::faults::Weights;
use super::{Aim, Options, Profile};
use crate::agents::machine::{MS, SECOND, Time};
use crate::agents::random::Random;

/// One seed's choices.
#[derive(Clone, Debug)]
pub struct Plan {
    pub mode: ReplicationMode,
    pub instances: usize,
    pub writers: usize,
    pub degrade: bool,
    pub two_needed: bool,
    /// How often people answer a question when they look at it, per mille.
    pub answers: u64,
    /// Fencers have no namespace: a process may outlive its fencer for a moment.
    pub weak: bool,
    /// The last instance is never promoted, and may hold more than others.
    pub spare: bool,
    /// One host does not come back in the end: that is no reason for not serving.
    pub missing: bool,
    /// Mean time between two faults; 0: a test brings its own, and no message takes long.
    pub between: Time,
    pub weights: Weights,
    pub ttl_ms: u64,
    /// Clocks run at the bounds of A1: hosts slow, coordinators fast.
    pub at_bound: bool,
    /// The cluster's feature level at the beginning.
    pub level: u32,
    /// When it is raised to the newest.
    pub raised: Option<Time>,
    /// Switchovers wait for routers.
    pub awaits: bool,
    /// So many of the last instances are in another region.
    pub far: usize,
    /// Whose acknowledgement counts then.
    pub scope: SyncStandbyScope,
    /// 0: the hold has no end.
    pub hold_limit_ms: u64,
    /// How much longer a step takes that stops the server. If the fencer's news of that stop comes after the
    /// step, the agent forgets that the stop was in order, and does not resign.
    pub after_stop: Time,
    /// Some checkpoints and clean shutdowns take seconds, and so does a request that an election has lost.
    pub has_hiccups: bool,
    /// The timeout of the fence hook; `None`: the nodes have no such hook.
    pub hook_ms: Option<u64>,
    /// What happens to each primary, in the profile `proofs`.
    pub aim: Option<Aim>,
    /// The policy names its approvers, so a restore waits for one.
    pub guarded: bool,
    /// In the profile `upkeep`: one disruption at a time, whose pause is judged.
    pub has_episodes: bool,
    /// The primary holds in lease mode.
    pub holds: bool,
    /// The standbys of another region use a relay, where they can.
    pub relays: bool,
    /// 0: there is no hard RPO.
    pub hard_rpo_ms: u64,
    /// The run began with a hold in lease mode. Changes of the policy turn it off and on.
    pub may_hold: bool,
    /// The same for the hard RPO.
    pub may_block: bool,
}

/// The hard RPO of the runs that have one.
pub const HARD_RPO_MS: u64 = 5_000;

impl Plan {
    pub fn draw(options: &Options, random: &mut Random) -> Self {
        let mode = options.mode.unwrap_or(match random.chance(650) {
            true => ReplicationMode::Quorum,
            false => ReplicationMode::Lease,
        });
        let quorum = mode == ReplicationMode::Quorum;
        let (level, raised) = Self::draw_level(options, random);
        let instances = [2, 3, 3, 3, 3, 4, 5][random.index(7)];
        let approves = options.profile == Profile::Approvals;
        let plan = Self {
            mode,
            // Of three, the last one left never has a quorum of its own.
            instances: if approves { instances.max(4) } else { instances },
            writers: 2,
            degrade: quorum && random.chance(80),
            two_needed: quorum && instances > 3 && random.chance(400),
            answers: match options.profile {
                Profile::Upgrades | Profile::Approvals | Profile::Regions => 900,
                Profile::Rogue | Profile::Splits | Profile::Weak | Profile::Cutovers => 300,
                Profile::Maintenance => 600,
                _ if random.chance(150) => 300,
                _ => 0,
            },
            weak: options.profile == Profile::Weak,
            relays: true,
            spare: instances > 2 && random.chance(200),
            missing: instances > 2 && random.chance(150),
            between: match options.profile {
                Profile::Flaps | Profile::Splits | Profile::Heirs => 9 * SECOND,
                Profile::Upgrades | Profile::Approvals | Profile::Regions => 12 * SECOND,
                Profile::Cutovers | Profile::Maintenance => 9 * SECOND,
                Profile::Rates => 50 * SECOND,
                _ => [SECOND, 3 * SECOND, 6 * SECOND, 12 * SECOND][random.index(4)],
            },
            weights: options.profile.weights(random),
            ttl_ms: match options.profile {
                Profile::Rates => 30_000,
                // Longer than the way back to a holder that says that it has stopped.
                Profile::Twins => 9_000,
                _ => 3_000,
            },
            at_bound: options.profile == Profile::Rates,
            level,
            raised,
            awaits: level >= ROUTER_DRAIN_LEVEL && random.chance(400),
            far: 0,
            hold_limit_ms: 0,
            scope: SyncStandbyScope::Everywhere,
            after_stop: 0,
            has_hiccups: true,
            hook_ms: None,
            aim: None,
            guarded: options.profile == Profile::Cutovers && random.chance(300),
            has_episodes: false,
            holds: false,
            hard_rpo_ms: 0,
            may_hold: false,
            may_block: false,
        };
        match options.profile {
            Profile::Proofs => plan.aimed(options, random),
            // Below the level of tagged names, the first episode raises the level, and so renames the
            // streams.
            Profile::RoutineMaintenance if random.chance(500) => Self {
                has_episodes: true,
                two_needed: false,
                level: if random.chance(400) { SERVICE_EXTRAS_LEVEL - 1 } else { FEATURE_LEVEL },
                raised: None,
                ..plan
            },
            _ => plan.over_regions(options, random).with_witnesses(options, random.clone()),
        }
    }

    /// Some primaries hold in lease mode, or keep a hard RPO. A twin may have the machine id of its original.
    /// The draw is from a copy of the generator, so it changes nothing else of a seed.
    fn with_witnesses(self, options: &Options, mut random: Random) -> Self {
        use Mutant::{DeadlineWithinRpo, EachWitness, HoldNeedsWitness, WitnessAwaited};
        let is_drawn = match options.mutant {
            None => self.level == FEATURE_LEVEL && random.chance(400),
            Some(EachWitness | HoldNeedsWitness | WitnessAwaited | DeadlineWithinRpo) => {
                self.level == FEATURE_LEVEL
            }
            Some(_) => false,
        };
        let is_regional = matches!(options.profile, Profile::Regions | Profile::Maintenance);
        let blocks = is_drawn && is_regional && self.far > 0;
        let holds =
            is_drawn && self.mode == ReplicationMode::Lease && options.profile != Profile::Twins;
        Self {
            holds,
            hard_rpo_ms: if blocks { HARD_RPO_MS } else { 0 },
            may_hold: holds,
            may_block: blocks,
            ..self
        }
    }

    /// The feature level at the beginning, and when it is raised.
    fn draw_level(options: &Options, random: &mut Random) -> (u32, Option<Time>) {
        let levels = options.duration_ms * MS;
        match (random.below(10), options.profile) {
            // Below the newest level a grant has the figures of its proposer, and strangers are believed.
            (
                _,
                Profile::Rogue
                | Profile::Twins
                | Profile::Regions
                | Profile::Proofs
                | Profile::Cutovers
                | Profile::Maintenance,
            ) => (FEATURE_LEVEL, None),
            (0..8, Profile::Upgrades) => {
                (PRIMARY_ROLES_LEVEL, Some(random.between(levels / 3, levels.max(3 * SECOND))))
            }
            (_, Profile::Upgrades) | (0, _) => (PRIMARY_ROLES_LEVEL, None),
            (1..3, _) => {
                (PRIMARY_ROLES_LEVEL, Some(random.between(2 * SECOND, levels.max(3 * SECOND))))
            }
            _ => (FEATURE_LEVEL, None),
        }
    }

    /// Some services are in two regions. A region that is short of one host for good has too few standbys.
    /// Rules that are left out are sought in one region: there the sets are larger.
    fn over_regions(self, options: &Options, random: &mut Random) -> Self {
        let is_maintained = options.profile == Profile::Maintenance;
        if options.profile == Profile::Regions || is_maintained && random.chance(400) {
            let (scope, hold_limit_ms) = match self.mode {
                ReplicationMode::Quorum => (SyncStandbyScope::Region, 9_000),
                ReplicationMode::Lease => (SyncStandbyScope::Everywhere, 0),
            };
            return Self {
                instances: self.instances.max(4),
                far: 2,
                scope,
                hold_limit_ms,
                missing: false,
                ..self
            };
        }
        if options.mutant.is_some() || is_maintained {
            return self;
        }
        let could = self.mode == ReplicationMode::Quorum && self.instances > 2 && !self.missing;
        if !could || self.level < PLACEMENT_LEVEL || !random.chance(350) {
            return self;
        }
        let far = random.between(1, self.instances as u64 - 1) as usize;
        let scope = [SyncStandbyScope::Region, SyncStandbyScope::Region, SyncStandbyScope::Regions]
            [random.index(3)];
        Self { far: far.min(2), scope, ..self }
    }

    /// How many standbys a primary in the first region can wait for.
    fn peers(&self) -> usize {
        self.instances - 1 - if self.scope == SyncStandbyScope::Region { self.far } else { 0 }
    }

    /// What agents say of their fencers.
    pub fn armed(&self) -> FencerGuarantee {
        if self.weak { FencerGuarantee::Weak } else { FencerGuarantee::Armed }
    }

    pub(super) fn region(&self, i: usize) -> &'static str {
        if i + self.far < self.instances { "r" } else { "far" }
    }

    /// The service as it is declared.
    pub fn spec(&self) -> ServiceSpec {
        let usual = Policy::default_for(self.mode);
        let accepts =
            |bound: LossBound| LossBound { on_violation: OnLossBoundViolation::Ask, ..bound };
        let policy = Policy {
            relays: (self.relays && self.far > 1 && self.level == FEATURE_LEVEL).then_some(true),
            ttl_ms: self.ttl_ms,
            failover_cooldown_ms: 0,
            await_routers: match self.awaits {
                true => AwaitRouters { percent: 100, within_ms: 300 },
                false => AwaitRouters::NONE,
            },
            restart_grace_ms: 2_000,
            on_coordinator_loss: if self.holds {
                OnCoordinatorLoss::Hold
            } else {
                usual.on_coordinator_loss
            },
            sync_standbys: match (self.mode, self.two_needed && self.peers() > 1) {
                (ReplicationMode::Lease, _) => 0,
                (_, true) => 2,
                _ => 1,
            },
            on_too_few_sync: if self.degrade {
                OnTooFewSyncStandbys::Degrade
            } else {
                OnTooFewSyncStandbys::Block
            },
            loss_bound: accepts(LossBound {
                max_ms: match self.mode {
                    ReplicationMode::Lease => LossBound::default_max_ms(self.ttl_ms.max(3_000)),
                    ReplicationMode::Quorum => usual.loss_bound.max_ms,
                },
                ..usual.loss_bound
            }),
            placement: Placement {
                sync_scope: self.scope,
                hold_limit_ms: self.hold_limit_ms,
                rpo_ms: self.hard_rpo_ms,
                on_rpo: if self.hard_rpo_ms > 0 {
                    OnRpoExceeded::Block
                } else {
                    OnRpoExceeded::Alarm
                },
                ..Placement::default()
            },
            approvals: ApprovalPolicy {
                approvers: self.guarded.then(|| "ann".to_owned()).into_iter().collect(),
                ..ApprovalPolicy::default()
            },
            ..usual
        };
        let instances = (0..self.instances).map(|i| InstanceSpec {
            name: instance_name(i),
            locality: Locality {
                region: self.region(i).into(),
                zone: format!("z{i}"),
                host: format!("h{i}"),
            },
            address: address_of(i),
            priority: u32::from(!self.spare || i + 1 < self.instances),
        });
        ServiceSpec {
            name: service_name(),
            description: String::new(),
            engine: EngineKind::Postgres,
            topology: TopologyKind::ActivePassive,
            instances: instances.collect(),
            partitions: Vec::new(),
            policy,
        }
    }
}

/// The only service.
pub fn service_name() -> ServiceName {
    "s".parse().expect("a name")
}

/// The name of the `i`th instance.
pub fn instance_name(i: usize) -> InstanceName {
    ["a", "b", "c", "d", "e"][i].parse().expect("a name")
}

/// Where it listens.
pub fn address_of(i: usize) -> String {
    format!("{}:5432", instance_name(i))
}

/// Which instance has this name.
pub fn index_of(name: &InstanceName) -> usize {
    usize::from(name.as_str().as_bytes()[0] - b'a')
}
