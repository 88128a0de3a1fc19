//! Converts service declarations and stored services to and from protobuf.
//!
//! This module refuses only values that the core's types cannot represent. The core validates the
//! meaning of a declaration, and reports all its problems at once.

use std::collections::BTreeMap;

use regent_core::id::{Revision, ServiceName};
use regent_core::limits::{MAX_INSTANCES, MAX_PARTITIONS, MAX_TEXT_BYTES};
use regent_core::spec::{
    ApprovalPolicy, DeclarationValue, DetectionTimeouts, EngineKind, InstanceSpec, LossBound,
    POLICY_KEYS, Policy, PolicyKey, PolicyKeyType, ReadWeights, ReplicationMode, ServiceSpec,
    TopologyKind,
};
use regent_core::state::partition::Partition;
use regent_core::state::service::{DeclaredService, ServiceLifecycle, ServiceQuarantine};

use super::InvalidField;
use super::common::{
    epoch_from_proto, epoch_to_proto, locality_to_proto, parse_instance_name, parse_locality,
    parse_partition_name, parse_service_name, parse_text,
};
use crate::pb::v1;

/// Parses a service declaration.
///
/// # Errors
/// [`InvalidField`] identifies the bad field, for example `instances[1].address`.
pub fn spec_from_proto(spec: v1::ServiceSpec) -> Result<ServiceSpec, InvalidField> {
    use v1::service_spec::{Engine as E, Kind as K};
    let engine = match require_known_enum("engine", E::try_from(spec.engine), spec.engine)? {
        E::Unspecified | E::Postgres => EngineKind::Postgres,
        E::Exec => EngineKind::Exec,
        E::Driver => EngineKind::Driver,
    };
    let topology = match require_known_enum("topology", K::try_from(spec.topology), spec.topology)?
    {
        K::Unspecified | K::ActivePassive => TopologyKind::ActivePassive,
        K::ActiveActive => TopologyKind::ActiveActive,
    };
    check_max_len("instances", spec.instances.len(), MAX_INSTANCES)?;
    check_max_len("partitions", spec.partitions.len(), MAX_PARTITIONS)?;
    let instances = spec.instances.into_iter().enumerate();
    let partitions = spec.partitions.iter().enumerate();
    let Some(policy) = spec.policy else {
        return Err(InvalidField::new("policy", "it is not set", "specify at least mode and ttl"));
    };
    Ok(ServiceSpec {
        name: parse_service_name("name", &spec.name)?,
        description: parse_text("description", &spec.description)?,
        engine,
        topology,
        instances: instances
            .map(|(at, one)| {
                instance_from_proto(one).map_err(|e| e.within(&format!("instances[{at}]")))
            })
            .collect::<Result<_, _>>()?,
        partitions: partitions
            .map(|(at, name)| parse_partition_name(&format!("partitions[{at}]"), name))
            .collect::<Result<_, _>>()?,
        policy: policy_from_proto(&policy).map_err(|e| e.within("policy"))?,
    })
}

pub fn spec_to_proto(spec: &ServiceSpec) -> v1::ServiceSpec {
    use v1::service_spec::{Engine as E, Kind as K};
    let engine = match spec.engine {
        EngineKind::Postgres => E::Postgres,
        EngineKind::Exec => E::Exec,
        EngineKind::Driver => E::Driver,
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
        instances: spec.instances.iter().map(instance_to_proto).collect(),
        partitions: spec.partitions.iter().map(ToString::to_string).collect(),
        policy: Some(policy_to_proto(&spec.policy)),
    }
}

fn instance_from_proto(instance: v1::InstanceSpec) -> Result<InstanceSpec, InvalidField> {
    if instance.address.len() > MAX_TEXT_BYTES {
        return Err(InvalidField::new("address", "it is too long", "use <host>:<port>"));
    }
    Ok(InstanceSpec {
        name: parse_instance_name("name", &instance.name)?,
        locality: parse_locality("locality", instance.locality)?,
        address: parse_text("address", &instance.address)?,
        priority: instance.priority,
    })
}

fn instance_to_proto(instance: &InstanceSpec) -> v1::InstanceSpec {
    v1::InstanceSpec {
        name: instance.name.to_string(),
        locality: Some(locality_to_proto(&instance.locality)),
        address: instance.address.clone(),
        priority: instance.priority,
    }
}

/// Parses a policy, and uses the default for each key that is not set.
///
/// # Errors
/// [`InvalidField`] if the mode or the TTL is not set, because no default suits every service.
pub fn policy_from_proto(policy: &v1::Policy) -> Result<Policy, InvalidField> {
    use v1::policy as p;
    let mode = match require_known_enum("mode", p::Mode::try_from(policy.mode), policy.mode)? {
        p::Mode::Lease => ReplicationMode::Lease,
        p::Mode::Quorum => ReplicationMode::Quorum,
        p::Mode::Unspecified => {
            let fix = "use \"quorum\" (synchronous) or \"lease\" (asynchronous)";
            return Err(InvalidField::new("mode", "it is not set", fix));
        }
    };
    let Some(ttl_ms) = policy.ttl_ms else {
        return Err(InvalidField::new(
            "ttl_ms",
            "it is not set",
            "set it; 10 s is a typical value",
        ));
    };
    let mut read = policy_keys_from_proto(policy.clone(), mode)?;
    if mode == ReplicationMode::Lease {
        // In lease mode, the default loss bound in time is derived from the TTL. The loss in bytes
        // is only an estimate, so it has no default bound.
        read.loss_bound.max_ms = policy.loss_max_ms.unwrap_or(LossBound::default_max_ms(ttl_ms));
        read.loss_bound.max_bytes = policy.loss_max_bytes.unwrap_or(LossBound::UNLIMITED_BYTES);
    }
    Ok(Policy { read_weights: weights_from_proto(&policy.read_weights)?, ..read })
}

/// Parses the failure detection timeouts, and uses the default for each one that is not set.
pub fn detection_timeouts_from_proto(times: v1::Detection) -> DetectionTimeouts {
    let message = v1::Policy { detection: Some(times), ..Default::default() };
    policy_keys_from_proto(message, ReplicationMode::Quorum)
        .map(|it| it.detection)
        .unwrap_or_default()
}

fn policy_keys_from_proto(
    mut message: v1::Policy,
    mode: ReplicationMode,
) -> Result<Policy, InvalidField> {
    let mut policy = Policy::default_for(mode);
    for key in POLICY_KEYS {
        if lacks_table(&message, key) {
            continue;
        }
        if let PolicyKeyType::Optional(_, add) = key.kind {
            add(&mut policy);
        }
        // An error must name the protobuf field, which for these keys differs from the key's name.
        let name = match key.name {
            "loss_bound.on_violation" => "loss_on_violation",
            "sync_scope" => "placement.sync_scope",
            "on_rpo" => "placement.on_rpo",
            "primary_regions" => "placement.primary_regions",
            "data_regions" => "placement.data_regions",
            name => name,
        };
        let Some(field) = field_for_key(&mut message, key) else { continue };
        let value = field.get(key);
        match field {
            PolicyProtoField::List(items) if name.ends_with("_regions") => {
                check_max_len(name, items.len(), MAX_INSTANCES)?
            }
            PolicyProtoField::Word(&mut number, _) if number != 0 && value.is_none() => {
                return require_known_enum(name, Err(()), number);
            }
            _ => {}
        }
        if value.is_some_and(|value| key.set_in_policy(&mut policy, value).is_none()) {
            return Err(InvalidField::new(
                name,
                "its value is not valid for this key",
                "check whether the client is newer than the coordinators",
            ));
        }
    }
    Ok(policy)
}

fn weights_from_proto(weights: &BTreeMap<String, u32>) -> Result<ReadWeights, InvalidField> {
    check_max_len("read_weights", weights.len(), MAX_INSTANCES)?;
    let weights = weights
        .iter()
        .map(|(name, weight)| Ok((parse_instance_name("read_weights", name)?, *weight)));
    weights.collect::<Result<_, _>>().map(ReadWeights)
}

pub(super) fn approvals_to_proto(rules: &ApprovalPolicy) -> v1::Approvals {
    let ApprovalPolicy { needed, approvers, two_person, expire_ms, .. } = rules.clone();
    let explicit_fence_waiver = rules.needs_explicit_fence_waiver();
    v1::Approvals { needed: Some(needed), approvers, two_person, expire_ms, explicit_fence_waiver }
}

/// Converts a policy, with every default written out.
pub fn policy_to_proto(policy: &Policy) -> v1::Policy {
    let weights = policy.read_weights.0.iter().map(|(name, it)| (name.to_string(), *it));
    let mut message = v1::Policy { read_weights: weights.collect(), ..Default::default() };
    for (key, value) in policy.key_descriptors_and_values() {
        match (field_for_key(&mut message, key), value) {
            (Some(PolicyProtoField::Number(it)), DeclarationValue::Number(number)) => *it = number,
            (Some(PolicyProtoField::MaybeNumber(it)), DeclarationValue::Number(number)) => {
                *it = Some(number)
            }
            (Some(PolicyProtoField::Small(it)), DeclarationValue::Number(number)) => {
                *it = number as u32
            }
            (Some(PolicyProtoField::MaybeSmall(it)), DeclarationValue::Number(number)) => {
                *it = Some(number as u32)
            }
            (Some(PolicyProtoField::Flag(it)), DeclarationValue::Flag(flag)) => *it = flag,
            (Some(PolicyProtoField::Text(it)), DeclarationValue::Text(text)) => *it = text,
            (Some(PolicyProtoField::List(it)), DeclarationValue::List(items)) => *it = items,
            (Some(PolicyProtoField::Word(it, _)), DeclarationValue::Text(word)) => {
                *it = (1..).zip(key.allowed_values()).find(|it| *it.1 == word).map_or(0, |it| it.0);
            }
            _ => debug_assert!(false, "the key {} has no field of its kind in `field`", key.name),
        }
    }
    message
}

/// Returns a policy message's keys and values for display. It never fails, because the coordinator
/// may run a different release. A value is `None` if the key or its table is not set.
pub fn policy_display_values(
    mut message: v1::Policy,
) -> Vec<(&'static PolicyKey, Option<DeclarationValue>)> {
    let shown = |key: &'static PolicyKey| {
        if lacks_table(&message, key) {
            return key.path().0.is_empty().then_some((key, None));
        }
        let field = field_for_key(&mut message, key)?;
        // If an older coordinator omits these keys, the output shows their defaults. Other missing
        // keys are shown as `null`.
        let shows_default = matches!(key.path(), ("detection", _) | (_, "tier" | "needed"));
        let unset = match field {
            PolicyProtoField::Word(_, unknown) => Some(DeclarationValue::Text(unknown.to_owned())),
            _ => key.default_value(ReplicationMode::Quorum).filter(|_| shows_default),
        };
        Some((key, field.get(key).or(unset)))
    };
    POLICY_KEYS.iter().filter_map(shown).collect()
}

/// A mutable reference to a field of the protobuf message `Policy`.
enum PolicyProtoField<'a> {
    Number(&'a mut u64),
    MaybeNumber(&'a mut Option<u64>),
    Small(&'a mut u32),
    MaybeSmall(&'a mut Option<u32>),
    Flag(&'a mut bool),
    Text(&'a mut String),
    List(&'a mut Vec<String>),
    /// A protobuf enum that numbers the key's allowed values from 1, with the text to display for
    /// any other number.
    Word(&'a mut i32, &'static str),
}

impl PolicyProtoField<'_> {
    /// Returns the field's value, or `None` if it is not set or is an unknown enum number.
    fn get(&self, key: &PolicyKey) -> Option<DeclarationValue> {
        Some(match self {
            Self::Number(it) => DeclarationValue::Number(**it),
            Self::MaybeNumber(it) => DeclarationValue::Number((**it)?),
            Self::Small(it) => DeclarationValue::Number((**it).into()),
            Self::MaybeSmall(it) => DeclarationValue::Number((**it)?.into()),
            Self::Flag(it) => DeclarationValue::Flag(**it),
            Self::Text(it) => DeclarationValue::Text(it.to_string()),
            Self::List(it) => DeclarationValue::List(it.to_vec()),
            Self::Word(it, _) => DeclarationValue::Text(
                (1..).zip(key.allowed_values()).find(|word| word.0 == **it)?.1.to_string(),
            ),
        })
    }
}

/// Whether the key is an optional table that the message lacks, or belongs to such a table.
fn lacks_table(message: &v1::Policy, key: &PolicyKey) -> bool {
    match key.name.split('.').next() {
        Some("check") => message.check.is_none(),
        Some("follow") => message.follow.is_none(),
        Some("verify") => message.verify.is_none(),
        _ => false,
    }
}

/// Returns the protobuf field for `key`, creating the nested message that contains it if necessary.
/// Returns `None` if the key is a table.
fn field_for_key<'a>(it: &'a mut v1::Policy, key: &PolicyKey) -> Option<PolicyProtoField<'a>> {
    use PolicyProtoField::{Flag, List, MaybeNumber, MaybeSmall, Number, Small, Text, Word};
    fn get_or_create<T: Default>(inner: &mut Option<T>) -> &mut T {
        inner.get_or_insert_default()
    }
    Some(match key.name {
        "mode" => Word(&mut it.mode, "mode-unspecified"),
        "ttl_ms" => MaybeNumber(&mut it.ttl_ms),
        "sync_standbys" => MaybeSmall(&mut it.sync_standbys),
        "min_sync_standbys" => MaybeSmall(&mut it.min_sync_standbys),
        "on_too_few_sync" => Word(&mut it.on_too_few_sync, "too-few-sync-unspecified"),
        "on_lowered_sync" => Word(&mut it.on_lowered_sync, "lowered-sync-unspecified"),
        "on_coordinator_loss" => Word(&mut it.on_coordinator_loss, "coordinator-loss-unspecified"),
        "max_failover_scope" => Word(&mut it.max_failover_scope, "scope-unspecified"),
        "ask_before_failover" => Word(&mut it.ask_before_failover, "never"),
        "relays" => Flag(&mut it.relays),
        "survive" => Word(&mut it.survive, "unspecified"),
        "restart_grace_ms" => MaybeNumber(&mut it.restart_grace_ms),
        "failover_cooldown_ms" => MaybeNumber(&mut it.failover_cooldown_ms),
        "sync_scope" => Word(&mut get_or_create(&mut it.placement).sync_scope, "unspecified"),
        "primary_regions" => List(&mut get_or_create(&mut it.placement).primary_regions),
        "data_regions" => List(&mut get_or_create(&mut it.placement).data_regions),
        "rpo_ms" => Number(&mut get_or_create(&mut it.placement).rpo_ms),
        "on_rpo" => Word(&mut get_or_create(&mut it.placement).on_rpo, "unspecified"),
        "hold_limit_ms" => Number(&mut get_or_create(&mut it.placement).hold_limit_ms),
        "tier" => MaybeSmall(&mut get_or_create(&mut it.placement).tier),
        "tags" => List(&mut it.tags),
        "detection.silent_host_ms" => {
            MaybeNumber(&mut get_or_create(&mut it.detection).silent_host_ms)
        }
        "detection.stalled_disk_ms" => {
            MaybeNumber(&mut get_or_create(&mut it.detection).stalled_disk_ms)
        }
        "detection.no_login_ms" => MaybeNumber(&mut get_or_create(&mut it.detection).no_login_ms),
        "loss_bound.max_bytes" => MaybeNumber(&mut it.loss_max_bytes),
        "loss_bound.max_ms" => MaybeNumber(&mut it.loss_max_ms),
        "loss_bound.on_violation" => Word(&mut it.loss_on_violation, "on-violation-unspecified"),
        "approvals.needed" => MaybeSmall(&mut get_or_create(&mut it.approvals).needed),
        "approvals.approvers" => List(&mut get_or_create(&mut it.approvals).approvers),
        "approvals.two_person" => Flag(&mut get_or_create(&mut it.approvals).two_person),
        "approvals.expire_ms" => Number(&mut get_or_create(&mut it.approvals).expire_ms),
        "approvals.explicit_fence_waiver" => {
            Flag(&mut get_or_create(&mut it.approvals).explicit_fence_waiver)
        }
        "await_routers.percent" => Small(&mut get_or_create(&mut it.await_routers).percent),
        "await_routers.within_ms" => {
            MaybeNumber(&mut get_or_create(&mut it.await_routers).within_ms)
        }
        "check.user" => Text(&mut get_or_create(&mut it.check).user),
        "check.database" => Text(&mut get_or_create(&mut it.check).database),
        "check.query" => Text(&mut get_or_create(&mut it.check).query),
        "check.timeout_ms" => MaybeNumber(&mut get_or_create(&mut it.check).timeout_ms),
        "follow.hosts" => List(&mut get_or_create(&mut it.follow).hosts),
        "follow.user" => Text(&mut get_or_create(&mut it.follow).user),
        "follow.superuser" => Text(&mut get_or_create(&mut it.follow).superuser),
        "follow.slot_prefix" => Text(&mut get_or_create(&mut it.follow).slot_prefix),
        "follow.ca" => Text(&mut get_or_create(&mut it.follow).ca),
        "verify.every_ms" => Number(&mut get_or_create(&mut it.verify).every_ms),
        "verify.after_failover" => Flag(&mut get_or_create(&mut it.verify).after_failover),
        "verify.deep" => Flag(&mut get_or_create(&mut it.verify).deep),
        "verify.max_mib_s" => MaybeSmall(&mut get_or_create(&mut it.verify).max_mib_s),
        _ => return None,
    })
}

/// Converts a service together with its partitions.
pub fn service_to_proto<'a>(
    service: &DeclaredService,
    partitions: impl IntoIterator<Item = (&'a str, &'a Partition)>,
) -> v1::Service {
    v1::Service {
        spec: Some(spec_to_proto(&service.spec)),
        life: lifecycle_name(service.life).to_owned(),
        created: service.created.0,
        changed: service.changed.0,
        quarantine: service
            .quarantine
            .as_ref()
            .map(|q| v1::Quarantine { since: q.since.0, why: q.why.to_string() }),
        partitions: partitions
            .into_iter()
            .map(|(name, row)| partition_to_proto(name, row))
            .collect(),
        settings: None,
        work: None,
    }
}

fn partition_to_proto(name: &str, partition: &Partition) -> v1::Partition {
    v1::Partition {
        name: name.to_owned(),
        epoch: Some(epoch_to_proto(partition.epoch)),
        owner: partition.owner.as_ref().map(ToString::to_string).unwrap_or_default(),
        changed: partition.changed.0,
    }
}

/// Parses a service without its partitions, which [`partition_from_proto`] parses.
///
/// # Errors
/// [`InvalidField`] identifies the bad field, which suggests that the peer runs a different
/// release.
pub fn service_from_proto(service: v1::Service) -> Result<DeclaredService, InvalidField> {
    let spec = service.spec.ok_or_else(|| InvalidField::new("spec", "it is not set", "set it"))?;
    Ok(DeclaredService {
        spec: spec_from_proto(spec).map_err(|e| e.within("spec"))?,
        life: parse_lifecycle(&service.life)?,
        created: Revision(service.created),
        changed: Revision(service.changed),
        quarantine: service
            .quarantine
            .map(|q| ServiceQuarantine { since: Revision(q.since), why: q.why.into() }),
    })
}

/// Parses a partition and its name.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn partition_from_proto(
    partition: v1::Partition,
) -> Result<(regent_core::id::PartitionName, Partition), InvalidField> {
    let owner = match partition.owner.as_str() {
        "" => None,
        owner => Some(parse_instance_name("owner", owner)?),
    };
    Ok((
        parse_partition_name("name", &partition.name)?,
        Partition {
            epoch: epoch_from_proto(partition.epoch.unwrap_or_default()),
            owner,
            changed: Revision(partition.changed),
        },
    ))
}

/// Parses the mandatory service declaration of a request.
///
/// # Errors
/// [`InvalidField`] if `spec` is missing. Other errors are those of [`spec_from_proto`], with
/// `spec.` before the field's path.
pub fn require_spec(spec: Option<v1::ServiceSpec>) -> Result<ServiceSpec, InvalidField> {
    let spec =
        spec.ok_or_else(|| InvalidField::new("spec", "it is not set", "declare a service"))?;
    spec_from_proto(spec).map_err(|e| e.within("spec"))
}

/// Parses a service name that is used as a filter. An empty name yields `None`, which means all
/// services.
///
/// # Errors
/// [`InvalidField`] if the name is malformed.
pub fn service_filter(field: &str, name: &str) -> Result<Option<ServiceName>, InvalidField> {
    match name {
        "" => Ok(None),
        name => parse_service_name(field, name).map(Some),
    }
}

pub fn lifecycle_name(life: ServiceLifecycle) -> &'static str {
    match life {
        ServiceLifecycle::Declared => "declared",
        ServiceLifecycle::Unadopted => "unadopted",
        ServiceLifecycle::Established => "established",
    }
}

fn parse_lifecycle(text: &str) -> Result<ServiceLifecycle, InvalidField> {
    match text {
        "declared" => Ok(ServiceLifecycle::Declared),
        "unadopted" => Ok(ServiceLifecycle::Unadopted),
        "established" => Ok(ServiceLifecycle::Established),
        other => Err(InvalidField::new(
            "life",
            format!("{other:?} is not known"),
            "upgrade this program",
        )),
    }
}

fn require_known_enum<T, E>(
    field: &str,
    value: Result<T, E>,
    number: i32,
) -> Result<T, InvalidField> {
    value.map_err(|_| {
        InvalidField::new(
            field,
            format!("the value {number} is not known to this release"),
            "check whether the client is newer than the coordinators",
        )
    })
}

fn check_max_len(field: &str, count: usize, most: usize) -> Result<(), InvalidField> {
    if count > most {
        let problem = format!("it has {count} entries, and the maximum is {most}");
        return Err(InvalidField::new(field, problem, "split the service"));
    }
    Ok(())
}
