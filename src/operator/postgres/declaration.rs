//! Converts a `Postgres` resource into the service declaration that is sent to the coordinators.
//! The declaration is validated here, and again by the coordinators with the same code.

use regent_core::id::{Locality, ServiceName};
use regent_core::spec::{
    EngineKind, InstanceSpec, Policy, ServiceSettings, ServiceSpec, SurvivalTarget, TopologyKind,
};
use regent_core::timing::RaftTimingProfile;

use super::facts::{ObservedInstance, ReportedServiceState};
use super::plan::PlanItem;
use super::policy;
use super::resource::{Spec, backup, catalog, source};

/// The `pg_hba.conf` line for `kubectl exec` and the backup program. The Unix socket is reachable
/// only from within the pod.
pub const LOCAL_HBA_LINE: &str = "local all postgres peer";
const PRIORITY: u32 = 100;

pub type Declaration = (ServiceSpec, ServiceSettings);

fn service(name: &ServiceName, instances: Vec<InstanceSpec>, policy: Policy) -> ServiceSpec {
    ServiceSpec {
        name: name.clone(),
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances,
        partitions: Vec::new(),
        policy,
    }
}

fn instance(name: &str, address: String, locality: Locality) -> Option<InstanceSpec> {
    Some(InstanceSpec { name: name.parse().ok()?, locality, address, priority: PRIORITY })
}

/// Builds and validates a resource's declaration, still without instances. The error lists each
/// invalid field with its fix.
///
/// Checks that depend on pod placement or on the coordinators' timing are left to the coordinators.
pub fn from_spec(name: &ServiceName, spec: &Spec) -> Result<Declaration, String> {
    let mut policy = policy::read(&spec.policy)?;
    policy.follow = spec.external_primary().map(|it| Box::new(it.to_follow_policy()));
    let given = spec.postgresql.clone().unwrap_or_default();
    let parameters = given.parameters.into_iter().flatten();
    // `wal_level` is left out, because it is set in the agent's configuration file.
    let parameters =
        parameters.filter(|it| it.0 != "wal_level" || spec.requests_logical_wal().is_none());
    let settings = ServiceSettings {
        parameters: parameters.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect(),
        access: given.access.map(|lines| [lines, vec![LOCAL_HBA_LINE.to_owned()]].concat()),
        ident: given.ident.filter(|all| !all.is_empty()),
        ..ServiceSettings::default()
    };
    let made_up = |at| instance(&format!("{name}-{at}"), format!("host:{at}"), Locality::default());
    let anywhere = Policy {
        survive: SurvivalTarget::Instance,
        placement: Default::default(),
        ..policy.clone()
    };
    let sample = service(name, (1..=spec.instances).filter_map(made_up).collect(), anywhere);
    let problems =
        sample.validate(&RaftTimingProfile::FAST).into_iter().chain(settings.validate(&sample));
    let field = |it| format!("spec.{it}").replace("spec.policy.follow", "spec.source.primary");
    let mut problems: Vec<_> = problems.map(field).collect();
    problems.extend(catalog::validation_errors(spec));
    problems.extend(backup::validation_errors(spec));
    problems.extend(source::validation_errors(name.as_str(), spec));
    if policy.check.as_ref().is_some_and(|it| it.user != spec.bootstrap.owner) {
        problems.push(
            "spec.policy.check.user: the agents do not have this user's password; use \
             bootstrap.owner"
                .to_owned(),
        );
    }
    if problems.is_empty() {
        Ok((service(name, Vec::new(), policy), settings))
    } else {
        Err(problems.join(". "))
    }
}

/// Checks that the lease TTL leaves enough time for fencing, because an agent gets no session
/// otherwise. A shorter TTL therefore waits until the agents report a fencing budget that fits.
/// Conversely, `fence_budget_ms` holds back a larger budget until its TTL is declared.
pub fn ttl_problem(
    ttl_ms: u64,
    spec: &Spec,
    timing: &RaftTimingProfile,
    nodes: &ReportedServiceState,
) -> Option<PlanItem> {
    let least_ms = timing.min_ttl_ms(spec.fence_budget_ms.unsigned_abs().into());
    if ttl_ms < least_ms {
        let fix = format!("use at least {least_ms}, or lower spec.fenceBudgetMs");
        return Some(PlanItem::Stall(
            "InvalidSpec",
            format!(
                "spec.policy.ttl_ms: {ttl_ms} is too short to leave time for fencing the \
                primary; {fix}"
            ),
        ));
    }
    let is_shorter = nodes.spec().is_some_and(|it| ttl_ms < it.policy.ttl_ms);
    (is_shorter && ttl_ms < timing.min_ttl_ms(nodes.fence_budgets_ms().max()?)).then(|| {
        PlanItem::Wait("waiting for the agents to apply the new spec.fenceBudgetMs".to_owned())
    })
}

/// Returns the fencing budget for the agents' configuration files: the requested one if the
/// declared TTL allows it, or else one that an agent already uses. `None` means the agent's
/// default, which every declared TTL allows.
pub fn fence_budget_ms(
    spec: &Spec,
    timing: &RaftTimingProfile,
    nodes: &ReportedServiceState,
) -> Option<u64> {
    let fits = |budget_ms: &u64| {
        nodes.spec().is_none_or(|it| it.policy.ttl_ms >= timing.min_ttl_ms(*budget_ms))
    };
    std::iter::once(spec.fence_budget_ms.unsigned_abs().into())
        .chain(nodes.fence_budgets_ms())
        .find(fits)
}

/// Returns the declarations to try in order, the complete one first. The fallbacks omit a part that
/// the coordinators may refuse (the removal of retired instances, or the resource's changes), so
/// that no refusal keeps a replacement instance from joining.
///
/// Each flag is true if the declaration includes the resource's changes.
pub fn declarations_to_try(
    desired: Option<&Declaration>,
    instances: &[ObservedInstance],
    nodes: &ReportedServiceState,
) -> Vec<(Declaration, bool)> {
    let active: Vec<_> =
        instances.iter().filter_map(|it| instance_spec(it, nodes.spec())).collect();
    if nodes.declared.is_none() && active.len() < instances.len() {
        return Vec::new();
    }
    let stored = nodes.spec().into_iter().flat_map(|it| &it.instances);
    let current =
        |old: &InstanceSpec| active.iter().find(|it| it.name == old.name).unwrap_or(old).clone();
    let mut with_retired: Vec<_> = stored.map(current).collect();
    let added: Vec<_> = active.iter().filter(|it| !with_retired.contains(it)).cloned().collect();
    with_retired.extend(added);
    let mut all = Vec::new();
    for (base, has_changes) in [(desired, true), (nodes.declared.as_ref(), false)] {
        let Some(base) = base else { continue };
        for members in [&active, &with_retired] {
            all.push((with_instances(base, members.clone(), nodes), has_changes));
        }
    }
    all.dedup();
    all
}

/// Returns `base` with these instances. Stored per-instance read weights and settings are
/// preserved, because the resource has no fields for them.
pub fn with_instances(
    base: &Declaration,
    instances: Vec<InstanceSpec>,
    nodes: &ReportedServiceState,
) -> Declaration {
    let (mut spec, mut settings) = base.clone();
    if let Some((stored, stored_settings)) = &nodes.declared {
        spec.policy.read_weights = stored.policy.read_weights.clone();
        settings.instances = stored_settings.instances.clone();
    }
    spec.policy.read_weights.0.retain(|name, _| instances.iter().any(|it| it.name == *name));
    settings.instances.retain(|name, _| instances.iter().any(|it| it.name == *name));
    (ServiceSpec { instances, ..spec }, settings)
}

/// Returns the declaration of an instance, or `None` for a new instance whose pod is not scheduled
/// yet. An existing instance keeps its stored locality while its pod is missing.
pub fn instance_spec(one: &ObservedInstance, stored: Option<&ServiceSpec>) -> Option<InstanceSpec> {
    let Some(mut declared) = stored.and_then(|it| it.instance(&one.name.parse().ok()?)).cloned()
    else {
        return instance(&one.name, one.address.clone()?, one.locality.clone()?);
    };
    declared.address = one.address.clone().unwrap_or(declared.address);
    if let Some(now) = &one.locality {
        // If changes require approval, a move to another host in the same zone is not worth an
        // approval request.
        let is_near =
            (&now.region, &now.zone) == (&declared.locality.region, &declared.locality.zone);
        if !(is_near && stored.is_some_and(|it| it.policy.approvals.is_stricter_than_single_vote()))
        {
            declared.locality = now.clone();
        }
    }
    Some(declared)
}
