//! Builds the service declaration that a lab submits to its coordinators.

use regent_core::id::{InstanceName, Locality, ServiceName};
use regent_core::spec::{
    EngineKind, InstanceSpec, Placement, Policy, ReplicationMode, ServiceSpec, SurvivalTarget,
    SyncStandbyScope, TopologyKind,
};

use super::{DatabaseError, LabDatabases};

/// Time limit of failsafe mode (in which a primary continues without the coordinators) for an
/// active-active service, in lease TTLs.
const SITE_FAILSAFE_LIMIT_TTLS: u64 = 2;

fn is_multi_region(databases: &LabDatabases) -> bool {
    let mut regions = databases.instances.iter().map(|one| &one.region);
    let first = regions.next();
    regions.any(|region| Some(region) != first)
}

/// Returns the declaration of the lab's service: the default policy of its replication mode,
/// adjusted for testing.
pub(super) fn service_spec(databases: &LabDatabases) -> Result<ServiceSpec, DatabaseError> {
    let bad = |error: &dyn std::fmt::Display| DatabaseError::Spec(error.to_string());
    let instances = databases.instances.iter().enumerate().map(|(at, instance)| {
        Ok(InstanceSpec {
            name: InstanceName::parse(&instance.id).map_err(|error| bad(&error))?,
            locality: Locality {
                region: instance.region.clone(),
                zone: instance.zone.clone(),
                host: format!("db-{}", at + 1),
            },
            address: format!("{}:{}", instance.host, instance.port),
            priority: 100,
        })
    });
    let is_site = databases.instances.iter().any(|one| one.site.is_some());
    let engine =
        if databases.engine.is_postgres() { EngineKind::Postgres } else { EngineKind::Driver };
    let mut usual = Policy::default_for(databases.mode);
    usual.approvals.explicit_fence_waiver = Some(true);
    if engine == EngineKind::Driver {
        // The loss bound must exceed the lease TTL. Otherwise the failover after a host loss would
        // wait for approval.
        usual.loss_bound.max_ms = usual.loss_bound.max_ms.max(databases.ttl_ms / 5 * 6);
    }
    Ok(ServiceSpec {
        name: ServiceName::parse(&databases.service).map_err(|error| bad(&error))?,
        description: "The lab's database".to_owned(),
        engine,
        topology: TopologyKind::ActivePassive,
        instances: instances.collect::<Result<_, DatabaseError>>()?,
        partitions: Vec::new(),
        policy: Policy {
            ttl_ms: databases.ttl_ms,
            survive: if databases.instances.len() > 1 {
                SurvivalTarget::Zone
            } else {
                SurvivalTarget::Instance
            },
            // No cooldown, because tests kill one primary after another.
            failover_cooldown_ms: 0,
            placement: Placement {
                sync_scope: match databases.mode {
                    ReplicationMode::Quorum if is_multi_region(databases) => {
                        SyncStandbyScope::Region
                    }
                    _ => SyncStandbyScope::Everywhere,
                },
                hold_limit_ms: if is_site {
                    SITE_FAILSAFE_LIMIT_TTLS * databases.ttl_ms
                } else {
                    0
                },
                ..Placement::default()
            },
            ..usual
        },
    })
}
