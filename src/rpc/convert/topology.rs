//! Services: declarations in, rows out.
//!
//! Only what a type cannot hold is refused here; whether a declaration makes sense is judged by
//! the core's validation, which names every problem at once.

use std::collections::BTreeMap;

use regent_core::id::{Revision, ServiceName};
use regent_core::limits::{MAX_INSTANCES, MAX_PARTITIONS, MAX_TEXT_BYTES};
use regent_core::spec::{
    Approvals, AwaitRouters, Check, CoordinatorLoss, Detection, Engine, InstanceSpec, LossBound,
    LoweredSync, Mode, OnRpo, OnViolation, Placement, Policy, ReadWeights, Scope, ServiceSpec,
    Survive, SyncScope, TooFewSync, TopologyKind, VerifyPolicy,
};
use regent_core::state::partition::Partition;
use regent_core::state::service::{Life, Quarantine, Service};
use regent_core::timing::TtlAsk;
use regent_core::verify::Effort;

use super::Invalid;
use super::common::{
    epoch_in, epoch_out, instance_name, locality, locality_out, partition_name, service_name, text,
};
use crate::pb::v1;

/// A declaration of the wire.
///
/// # Errors
/// [`Invalid`] names the field, `instances[1].address` for example.
pub fn spec_in(spec: v1::ServiceSpec) -> Result<ServiceSpec, Invalid> {
    use v1::service_spec::{Engine as E, Kind as K};
    let engine = match known("engine", E::try_from(spec.engine), spec.engine)? {
        E::Unspecified | E::Postgres => Engine::Postgres,
        E::Exec => Engine::Exec,
    };
    let topology = match known("topology", K::try_from(spec.topology), spec.topology)? {
        K::Unspecified | K::ActivePassive => TopologyKind::ActivePassive,
        K::ActiveActive => TopologyKind::ActiveActive,
    };
    bounded("instances", spec.instances.len(), MAX_INSTANCES)?;
    bounded("partitions", spec.partitions.len(), MAX_PARTITIONS)?;
    let instances = spec.instances.into_iter().enumerate();
    let partitions = spec.partitions.iter().enumerate();
    let Some(policy) = spec.policy else {
        return Err(Invalid::new("policy", "it is not set", "give at least mode and ttl"));
    };
    Ok(ServiceSpec {
        name: service_name("name", &spec.name)?,
        description: text("description", &spec.description)?,
        engine,
        topology,
        instances: instances
            .map(|(at, one)| instance_in(one).map_err(|e| e.within(&format!("instances[{at}]"))))
            .collect::<Result<_, _>>()?,
        partitions: partitions
            .map(|(at, name)| partition_name(&format!("partitions[{at}]"), name))
            .collect::<Result<_, _>>()?,
        policy: policy_in(&policy).map_err(|e| e.within("policy"))?,
    })
}

/// A declaration for the wire.
pub fn spec_out(spec: &ServiceSpec) -> v1::ServiceSpec {
    use v1::service_spec::{Engine as E, Kind as K};
    let engine = match spec.engine {
        Engine::Postgres => E::Postgres,
        Engine::Exec => E::Exec,
    };
    let topology = match spec.topology {
        TopologyKind::ActivePassive => K::ActivePassive,
        TopologyKind::ActiveActive => K::ActiveActive,
    };
    v1::ServiceSpec {
        name: spec.name.to_string(),
        description: spec.description.clone(),
        engine: engine.into(),
        topology: topology.into(),
        instances: spec.instances.iter().map(instance_out).collect(),
        partitions: spec.partitions.iter().map(ToString::to_string).collect(),
        policy: Some(policy_out(&spec.policy)),
    }
}

fn instance_in(instance: v1::InstanceSpec) -> Result<InstanceSpec, Invalid> {
    if instance.address.len() > MAX_TEXT_BYTES {
        return Err(Invalid::new("address", "it is too long", "use <host>:<port>"));
    }
    Ok(InstanceSpec {
        name: instance_name("name", &instance.name)?,
        locality: locality("locality", instance.locality)?,
        address: text("address", &instance.address)?,
        priority: instance.priority,
    })
}

fn instance_out(instance: &InstanceSpec) -> v1::InstanceSpec {
    v1::InstanceSpec {
        name: instance.name.to_string(),
        locality: Some(locality_out(&instance.locality)),
        address: instance.address.clone(),
        priority: instance.priority,
    }
}

/// A policy of the wire; what is not set takes its default.
///
/// # Errors
/// [`Invalid`] for a mode or ttl that is not set: no default suits every service.
pub fn policy_in(policy: &v1::Policy) -> Result<Policy, Invalid> {
    use v1::policy as p;
    let mode = match known("mode", p::Mode::try_from(policy.mode), policy.mode)? {
        p::Mode::Lease => Mode::Lease,
        p::Mode::Quorum => Mode::Quorum,
        p::Mode::Unspecified => {
            let fix = "use \"quorum\" (synchronous) or \"lease\" (asynchronous)";
            return Err(Invalid::new("mode", "it is not set", fix));
        }
    };
    let Some(ttl_ms) = policy.ttl_ms else {
        return Err(Invalid::new("ttl_ms", "it is not set", "10 s is usual"));
    };
    let few = policy.on_too_few_sync;
    let on_too_few_sync = match known("on_too_few_sync", p::TooFewSync::try_from(few), few)? {
        p::TooFewSync::Unspecified | p::TooFewSync::Block => TooFewSync::Block,
        p::TooFewSync::Degrade => TooFewSync::Degrade,
    };
    let lowered = policy.on_lowered_sync;
    let on_lowered_sync =
        match known("on_lowered_sync", p::LoweredSync::try_from(lowered), lowered)? {
            p::LoweredSync::Unspecified | p::LoweredSync::Report => LoweredSync::Report,
            p::LoweredSync::Strict => LoweredSync::Strict,
        };
    let loss = policy.on_coordinator_loss;
    let on_coordinator_loss =
        match known("on_coordinator_loss", p::CoordinatorLoss::try_from(loss), loss)? {
            p::CoordinatorLoss::Unspecified if mode == Mode::Quorum => CoordinatorLoss::Hold,
            p::CoordinatorLoss::Unspecified | p::CoordinatorLoss::Stop => CoordinatorLoss::Stop,
            p::CoordinatorLoss::Hold => CoordinatorLoss::Hold,
        };
    let scope = policy.max_failover_scope;
    let max_failover_scope = match known("max_failover_scope", p::Scope::try_from(scope), scope)? {
        p::Scope::Zone => Scope::Zone,
        p::Scope::Unspecified | p::Scope::Region => Scope::Region,
        p::Scope::Any => Scope::Any,
    };
    let survive = match known("survive", p::Survive::try_from(policy.survive), policy.survive)? {
        p::Survive::Unspecified | p::Survive::Instance => Survive::Instance,
        p::Survive::Zone => Survive::Zone,
        p::Survive::Region => Survive::Region,
    };
    let usual = Policy::default_for(mode);
    Ok(Policy {
        mode,
        ttl_ms,
        sync_standbys: policy.sync_standbys.unwrap_or(usual.sync_standbys),
        min_sync_standbys: policy.min_sync_standbys.unwrap_or(usual.min_sync_standbys),
        on_too_few_sync,
        on_lowered_sync,
        on_coordinator_loss,
        loss_bound: loss_in(policy, mode, ttl_ms)?,
        max_failover_scope,
        survive,
        restart_grace_ms: policy.restart_grace_ms.unwrap_or(usual.restart_grace_ms),
        failover_cooldown_ms: policy.failover_cooldown_ms.unwrap_or(usual.failover_cooldown_ms),
        await_routers: policy.await_routers.as_ref().map_or(usual.await_routers, |it| {
            let usual = usual.await_routers;
            AwaitRouters { percent: it.percent, within_ms: it.within_ms.unwrap_or(usual.within_ms) }
        }),
        placement: match &policy.placement {
            Some(placement) => placement_in(placement).map_err(|e| e.within("placement"))?,
            None => usual.placement,
        },
        approvals: policy.approvals.as_ref().map(approvals_in).unwrap_or_default(),
        read_weights: weights_in(&policy.read_weights)?,
        tags: policy.tags.clone(),
        detection: detection_in(policy.detection.unwrap_or_default()),
        check: policy.check.clone().map(check_in),
        verify: policy.verify.map(|it| VerifyPolicy {
            every_ms: it.every_ms,
            after_failover: it.after_failover,
            effort: Effort {
                is_deep: it.deep,
                max_mib_s: it.max_mib_s.unwrap_or(VerifyPolicy::USUAL_MIB_S),
            },
        }),
    })
}

/// The times of detection, with the default for each one that is not set.
pub fn detection_in(times: v1::Detection) -> Detection {
    let usual = Detection::default();
    Detection {
        silent_host_ms: times.silent_host_ms.unwrap_or(usual.silent_host_ms),
        stalled_disk_ms: times.stalled_disk_ms.unwrap_or(usual.stalled_disk_ms),
        no_login_ms: times.no_login_ms.unwrap_or(usual.no_login_ms),
    }
}

fn check_in(v1::Check { user, database, query, timeout_ms }: v1::Check) -> Box<Check> {
    let timeout_ms = timeout_ms.unwrap_or(Check::USUAL_TIMEOUT_MS);
    Box::new(Check { user, database, query, timeout_ms })
}

fn weights_in(weights: &BTreeMap<String, u32>) -> Result<ReadWeights, Invalid> {
    bounded("read_weights", weights.len(), MAX_INSTANCES)?;
    let weights =
        weights.iter().map(|(name, weight)| Ok((instance_name("read_weights", name)?, *weight)));
    weights.collect::<Result<_, _>>().map(ReadWeights)
}

fn approvals_in(rules: &v1::Approvals) -> Approvals {
    let v1::Approvals { needed, approvers, two_person, expire_ms } = rules.clone();
    Approvals { needed: needed.unwrap_or(1), approvers, two_person, expire_ms }
}

pub(super) fn approvals_out(rules: &Approvals) -> v1::Approvals {
    let Approvals { needed, approvers, two_person, expire_ms } = rules.clone();
    v1::Approvals { needed: Some(needed), approvers, two_person, expire_ms }
}

fn placement_in(placement: &v1::Placement) -> Result<Placement, Invalid> {
    use v1::placement as p;
    let (scope, on_rpo) = (placement.sync_scope, placement.on_rpo);
    bounded("primary_regions", placement.primary_regions.len(), MAX_INSTANCES)?;
    bounded("data_regions", placement.data_regions.len(), MAX_INSTANCES)?;
    Ok(Placement {
        sync_scope: match known("sync_scope", p::SyncScope::try_from(scope), scope)? {
            p::SyncScope::Unspecified | p::SyncScope::Everywhere => SyncScope::Everywhere,
            p::SyncScope::Region => SyncScope::Region,
            p::SyncScope::Any => SyncScope::Regions,
        },
        hold_limit_ms: placement.hold_limit_ms,
        rpo_ms: placement.rpo_ms,
        on_rpo: match known("on_rpo", p::OnRpo::try_from(on_rpo), on_rpo)? {
            p::OnRpo::Unspecified | p::OnRpo::Alarm => OnRpo::Alarm,
            p::OnRpo::Block => OnRpo::Block,
        },
        primary_regions: placement.primary_regions.clone(),
        data_regions: placement.data_regions.clone(),
        tier: placement.tier.unwrap_or(Placement::USUAL_TIER),
    })
}

fn placement_out(placement: &Placement) -> v1::Placement {
    use v1::placement as p;
    v1::Placement {
        sync_scope: match placement.sync_scope {
            SyncScope::Everywhere => p::SyncScope::Everywhere,
            SyncScope::Region => p::SyncScope::Region,
            SyncScope::Regions => p::SyncScope::Any,
        }
        .into(),
        hold_limit_ms: placement.hold_limit_ms,
        rpo_ms: placement.rpo_ms,
        on_rpo: match placement.on_rpo {
            OnRpo::Alarm => p::OnRpo::Alarm,
            OnRpo::Block => p::OnRpo::Block,
        }
        .into(),
        primary_regions: placement.primary_regions.clone(),
        data_regions: placement.data_regions.clone(),
        tier: Some(placement.tier),
    }
}

/// The loss bound and its defaults (protocol.md H): quorum 0; lease `ttl + 2 renew intervals` and
/// no bound in bytes, which are an estimate only; above it, ask.
fn loss_in(policy: &v1::Policy, mode: Mode, ttl_ms: u64) -> Result<LossBound, Invalid> {
    use v1::policy::OnViolation as V;
    let (bytes, ms) = match mode {
        Mode::Quorum => (0, 0),
        Mode::Lease => {
            let interval_ms = TtlAsk::default_interval_ms(ttl_ms);
            (u64::MAX, ttl_ms.saturating_add(2 * interval_ms))
        }
    };
    let wire = policy.loss_on_violation;
    Ok(LossBound {
        max_bytes: policy.loss_max_bytes.unwrap_or(bytes),
        max_ms: policy.loss_max_ms.unwrap_or(ms),
        on_violation: match known("loss_on_violation", V::try_from(wire), wire)? {
            V::Unspecified | V::Ask => OnViolation::Ask,
            V::Refuse => OnViolation::Refuse,
            V::Accept => OnViolation::Accept,
        },
    })
}

/// A policy for the wire; everything is set.
pub fn policy_out(policy: &Policy) -> v1::Policy {
    use v1::policy as p;
    v1::Policy {
        mode: match policy.mode {
            Mode::Lease => p::Mode::Lease,
            Mode::Quorum => p::Mode::Quorum,
        }
        .into(),
        ttl_ms: Some(policy.ttl_ms),
        sync_standbys: Some(policy.sync_standbys),
        min_sync_standbys: Some(policy.min_sync_standbys),
        on_too_few_sync: match policy.on_too_few_sync {
            TooFewSync::Block => p::TooFewSync::Block,
            TooFewSync::Degrade => p::TooFewSync::Degrade,
        }
        .into(),
        on_lowered_sync: match policy.on_lowered_sync {
            LoweredSync::Report => p::LoweredSync::Report,
            LoweredSync::Strict => p::LoweredSync::Strict,
        }
        .into(),
        on_coordinator_loss: match policy.on_coordinator_loss {
            CoordinatorLoss::Stop => p::CoordinatorLoss::Stop,
            CoordinatorLoss::Hold => p::CoordinatorLoss::Hold,
        }
        .into(),
        loss_max_bytes: Some(policy.loss_bound.max_bytes),
        loss_max_ms: Some(policy.loss_bound.max_ms),
        loss_on_violation: match policy.loss_bound.on_violation {
            OnViolation::Refuse => p::OnViolation::Refuse,
            OnViolation::Ask => p::OnViolation::Ask,
            OnViolation::Accept => p::OnViolation::Accept,
        }
        .into(),
        max_failover_scope: match policy.max_failover_scope {
            Scope::Zone => p::Scope::Zone,
            Scope::Region => p::Scope::Region,
            Scope::Any => p::Scope::Any,
        }
        .into(),
        survive: match policy.survive {
            Survive::Instance => p::Survive::Instance,
            Survive::Zone => p::Survive::Zone,
            Survive::Region => p::Survive::Region,
        }
        .into(),
        restart_grace_ms: Some(policy.restart_grace_ms),
        failover_cooldown_ms: Some(policy.failover_cooldown_ms),
        await_routers: Some(p::AwaitRouters {
            percent: policy.await_routers.percent,
            within_ms: Some(policy.await_routers.within_ms),
        }),
        placement: Some(placement_out(&policy.placement)),
        approvals: Some(approvals_out(&policy.approvals)),
        detection: Some(v1::Detection {
            silent_host_ms: Some(policy.detection.silent_host_ms),
            stalled_disk_ms: Some(policy.detection.stalled_disk_ms),
            no_login_ms: Some(policy.detection.no_login_ms),
        }),
        verify: policy.verify.map(|it| v1::VerifyPolicy {
            every_ms: it.every_ms,
            after_failover: it.after_failover,
            deep: it.effort.is_deep,
            max_mib_s: Some(it.effort.max_mib_s),
        }),
        check: policy.check.as_deref().cloned().map(|it| v1::Check {
            user: it.user,
            database: it.database,
            query: it.query,
            timeout_ms: Some(it.timeout_ms),
        }),
        tags: policy.tags.clone(),
        read_weights: policy
            .read_weights
            .0
            .iter()
            .map(|(name, it)| (name.to_string(), *it))
            .collect(),
    }
}

/// A service for the wire, with its partitions.
pub fn service_out<'a>(
    service: &Service,
    partitions: impl IntoIterator<Item = (&'a str, &'a Partition)>,
) -> v1::Service {
    v1::Service {
        spec: Some(spec_out(&service.spec)),
        life: life_text(service.life).to_owned(),
        created: service.created.0,
        changed: service.changed.0,
        quarantine: service
            .quarantine
            .as_ref()
            .map(|q| v1::Quarantine { since: q.since.0, why: q.why.to_string() }),
        partitions: partitions.into_iter().map(|(name, row)| partition_out(name, row)).collect(),
        settings: None,
        work: None,
    }
}

fn partition_out(name: &str, partition: &Partition) -> v1::Partition {
    v1::Partition {
        name: name.to_owned(),
        epoch: Some(epoch_out(partition.epoch)),
        owner: partition.owner.as_ref().map(ToString::to_string).unwrap_or_default(),
        changed: partition.changed.0,
    }
}

/// A service's row of the wire; its partitions are read with [`partition_in`].
///
/// # Errors
/// [`Invalid`] names the field: the other side speaks another version.
pub fn service_in(service: v1::Service) -> Result<Service, Invalid> {
    let spec = service.spec.ok_or_else(|| Invalid::new("spec", "it is not set", "set it"))?;
    Ok(Service {
        spec: spec_in(spec).map_err(|e| e.within("spec"))?,
        life: life_in(&service.life)?,
        created: Revision(service.created),
        changed: Revision(service.changed),
        quarantine: service
            .quarantine
            .map(|q| Quarantine { since: Revision(q.since), why: q.why.into() }),
    })
}

/// A partition's row of the wire.
///
/// # Errors
/// [`Invalid`] names the field.
pub fn partition_in(
    partition: v1::Partition,
) -> Result<(regent_core::id::PartitionName, Partition), Invalid> {
    let owner = match partition.owner.as_str() {
        "" => None,
        owner => Some(instance_name("owner", owner)?),
    };
    Ok((
        partition_name("name", &partition.name)?,
        Partition {
            epoch: epoch_in(partition.epoch.unwrap_or_default()),
            owner,
            changed: Revision(partition.changed),
        },
    ))
}

/// The service a request names.
///
/// # Errors
/// [`Invalid`] for a missing `spec`, else as [`spec_in`], with `spec.` before the field.
pub fn applied_spec(spec: Option<v1::ServiceSpec>) -> Result<ServiceSpec, Invalid> {
    let spec = spec.ok_or_else(|| Invalid::new("spec", "it is not set", "declare a service"))?;
    spec_in(spec).map_err(|e| e.within("spec"))
}

/// A filter by name; empty means all.
///
/// # Errors
/// [`Invalid`] names `field`.
pub fn service_filter(field: &str, name: &str) -> Result<Option<ServiceName>, Invalid> {
    match name {
        "" => Ok(None),
        name => service_name(field, name).map(Some),
    }
}

/// One word for a service's life.
pub fn life_text(life: Life) -> &'static str {
    match life {
        Life::Declared => "declared",
        Life::Unadopted => "unadopted",
        Life::Established => "established",
    }
}

fn life_in(text: &str) -> Result<Life, Invalid> {
    match text {
        "declared" => Ok(Life::Declared),
        "unadopted" => Ok(Life::Unadopted),
        "established" => Ok(Life::Established),
        other => {
            Err(Invalid::new("life", format!("{other:?} is not known"), "update this program"))
        }
    }
}

fn known<T, E>(field: &str, value: Result<T, E>, number: i32) -> Result<T, Invalid> {
    value.map_err(|_| {
        Invalid::new(field, format!("{number} is not known here"), "is the client newer?")
    })
}

fn bounded(field: &str, count: usize, most: usize) -> Result<(), Invalid> {
    if count > most {
        let problem = format!("it has {count} entries, the most is {most}");
        return Err(Invalid::new(field, problem, "split the service"));
    }
    Ok(())
}
