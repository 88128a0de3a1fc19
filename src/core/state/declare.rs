//! Validates and stores a service's declaration: its spec together with the settings of its
//! database servers.
//!
//! The same validation serves both the real command and a dry run. Applying an unchanged
//! declaration writes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::describe::{check_expected_revision, truncate_text};
use super::journal::Transaction;
use super::service::{DeclaredService, ServiceLifecycle};
use super::tables::Tables;
use super::version::ACCESS_CONTROL_LEVEL;
use super::{ReplicatedState, change_approval, cutover, maintenance, pair, role, service};
use crate::authz::{AccessRole, Principal};
use crate::command::Expect;
use crate::limits::{MAX_SERVICES, MAX_TEXT_BYTES};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::spec::{
    DeclarationKeyChange, Placement, ServiceDeclaration, ServiceSettings, ServiceSpec,
};
use crate::time::WallMs;

/// Maximum number of bytes of a changed value that an audit record shows. Longer values are
/// truncated.
const MAX_AUDITED_VALUE_BYTES: usize = MAX_TEXT_BYTES / 4;
/// Maximum number of changed keys in one audit record. Further keys go into additional records.
const KEYS_PER_AUDIT_RECORD: usize = 8;

/// A declaration that has passed validation, together with the stored values that it would replace.
struct ValidatedDeclaration {
    old_service: Option<Arc<DeclaredService>>,
    stored_settings: ServiceSettings,
    settings: ServiceSettings,
    changes_spec: bool,
}

impl ReplicatedState {
    /// Validates a declaration without applying it, and returns true if it would change anything.
    /// If `settings` is `None`, the stored settings are kept.
    ///
    /// # Errors
    /// Returns the rejection that applying the declaration would produce.
    pub fn dry_run_declaration(
        &self,
        (by, now): (&Principal, WallMs),
        spec: &ServiceSpec,
        settings: Option<&ServiceSettings>,
        expect: Expect,
    ) -> Result<bool, Rejection> {
        let judged = validate_declaration(&self.tables, (by, now), spec, settings, expect)?;
        Ok(judged.changes_spec || judged.stored_settings != judged.settings)
    }
}

fn validate_declaration(
    rows: &Tables,
    (by, now): (&Principal, WallMs),
    spec: &ServiceSpec,
    settings: Option<&ServiceSettings>,
    expect: Expect,
) -> Result<ValidatedDeclaration, Rejection> {
    let (cluster, name) = (rows.cluster_row(), &spec.name);
    let level = cluster.feature_level;
    if let Some(settings) = settings {
        service::reject_first_problem(settings.validate_at_feature_level(spec, level), "")?;
    }
    rows.require_bootstrapped()?;
    let old_service = match service::get_unquarantined_in(rows, name) {
        Ok(row) => Some(row),
        Err(Rejection::NotFound { .. }) => None,
        Err(refused) => return Err(refused),
    };
    check_expected_revision(
        "service",
        name.as_str(),
        old_service.as_ref().map(|row| row.changed),
        expect,
    )?;
    let (stored_settings, settings) = maintenance::stored_and_new_settings(rows, spec, settings);
    let changes_spec = old_service.as_ref().is_none_or(|old_service| old_service.spec != *spec);
    if changes_spec {
        if old_service.is_none() && rows.services().len() >= MAX_SERVICES {
            return Err(Rejection::Quota {
                what: reason!(limit_services),
                limit: MAX_SERVICES as u64,
            });
        }
        service::reject_first_problem(spec.validate_at_feature_level(&cluster.timing, level), "")?;
        if let Some(old_service) = &old_service {
            check_regions(by, &old_service.spec.policy.placement, &spec.policy.placement)?;
        }
        check_partition_owners(rows, spec)?;
    }
    if let Some(old_service) = &old_service {
        let old_service =
            ServiceDeclaration { spec: &old_service.spec, settings: &stored_settings };
        change_approval::check_approvals(
            rows,
            (by, now),
            old_service,
            ServiceDeclaration { spec, settings: &settings },
        )?;
    }
    if changes_spec || stored_settings != settings {
        role::engines::check_declaration(rows, spec, &settings)?;
    }
    if changes_spec {
        role::lifecycle::check_spec_change(rows, spec)?;
        role::external_primary::check_follow_change(rows, spec)?;
        cutover::check_spec_change(rows, spec)?;
        pair::check_service_declaration(rows, spec)?;
    }
    Ok(ValidatedDeclaration { old_service, stored_settings, settings, changes_spec })
}

/// Creates or changes a service. Repeating the same declaration changes nothing, not even the
/// service's revision, so that `services apply` can be run from a timer.
pub(super) fn put(
    tx: &mut Transaction<'_>,
    spec: ServiceSpec,
    settings: Option<ServiceSettings>,
    expect: Expect,
) -> Result<Reply, Rejection> {
    let ValidatedDeclaration { old_service, stored_settings, settings, changes_spec } =
        validate_declaration(
            tx.tables(),
            (tx.principal, tx.proposed_at),
            &spec,
            settings.as_ref(),
            expect,
        )?;
    let (name, is_one_document) = (spec.name.clone(), tx.feature_level() >= ACCESS_CONTROL_LEVEL);
    if let Some(old_service) =
        old_service.as_ref().filter(|_| !changes_spec && stored_settings == settings)
    {
        return Ok(Reply::Unchanged { revision: old_service.changed });
    }
    let was = ServiceDeclaration {
        spec: old_service.as_ref().map_or(&spec, |old_service| &old_service.spec),
        settings: &stored_settings,
    };
    let changes = was.changes_to(ServiceDeclaration { spec: &spec, settings: &settings });
    let (instance_count, partition_count) = (spec.instances.len(), spec.partitions.len());
    if changes_spec || is_one_document {
        write_service(tx, old_service.as_deref(), spec, changes_spec);
    }
    if old_service.is_none() || changes_spec && !is_one_document {
        let what = if old_service.is_some() { "service.changed" } else { "service.declared" };
        tx.audit(
            what,
            name.as_str(),
            "",
            reason!(service_declared, instance_count, partition_count),
        );
    }
    let (parameter_count, rule_count) =
        (settings.parameters.len(), settings.access.as_ref().map_or(0, Vec::len));
    if maintenance::set_settings(tx, &name, settings) && !is_one_document {
        tx.audit(
            "service.settings",
            name.as_str(),
            "",
            reason!(settings_declared, parameter_count, rule_count),
        );
    }
    for (what, is_setting) in [("service.changed", false), ("service.settings", true)] {
        let own = changes.iter().filter(|it| is_one_document && it.is_setting == is_setting);
        let own: Vec<_> = own.map(|it| describe_key_change(it, MAX_AUDITED_VALUE_BYTES)).collect();
        for changes in own.chunks(KEYS_PER_AUDIT_RECORD) {
            tx.audit(what, name.as_str(), "", reason!(keys_changed, changes));
        }
    }
    Ok(Reply::Done { revision: tx.revision })
}

/// Writes the service's row at the current revision. If `spec` has changed, this also updates the
/// rows that depend on it.
fn write_service(
    tx: &mut Transaction<'_>,
    old: Option<&DeclaredService>,
    spec: ServiceSpec,
    changes_spec: bool,
) {
    let name = spec.name.clone();
    change_approval::remove_approval(tx, &name);
    if changes_spec {
        service::sync_partitions(tx, &name, spec.partitions.iter().collect());
        role::lifecycle::apply_spec_change(tx, &spec);
        role::external_primary::apply_declaration(tx, &spec);
        if let Some(old) = old.filter(|old| old.spec.policy != spec.policy) {
            role::holder::record_replaced_policy(tx, &name, old.spec.policy.clone());
        }
        maintenance::remove_undeclared_instances(tx, &spec);
        cutover::drop_removed_instances(tx, &spec);
    }
    let row = DeclaredService {
        spec,
        life: old.map_or(ServiceLifecycle::Declared, |row| row.life),
        created: old.map_or(tx.revision, |row| row.created),
        changed: tx.revision,
        quarantine: None,
    };
    tx.set_service(&name, Some(row));
}

/// Describes the change of one key for operators, truncating each value to `most` bytes.
pub(super) fn describe_key_change(change: &DeclarationKeyChange, most: usize) -> Reason {
    let DeclarationKeyChange { key, from, to, hides, .. } = change;
    let [from, to] = [from, to].map(|value| {
        let text = value.as_ref()?.to_string();
        Some(if text.len() > most { format!("{}...", truncate_text(&text, most)) } else { text })
    });
    let change = match (from, to) {
        (Some(from), Some(to)) => reason!(policy_key_changes, key, from, to),
        (None, to) => reason!(key_added, key, to = to.unwrap_or_default()),
        (Some(from), None) => reason!(key_removed, key, from),
    };
    if *hides { reason!(key_hides, change) } else { change }
}

/// Rejects a change that allows a service's data in additional regions, unless the caller is an
/// admin. Other roles may only narrow the allowed regions.
pub(super) fn check_regions(
    by: &Principal,
    was: &Placement,
    now: &Placement,
) -> Result<(), Rejection> {
    let may_widen = by.role == AccessRole::Admin || is_rule_disabled(Mutant::AdminWidens);
    let Some((list, more)) = was.region_list_widened_by(now).filter(|_| !may_widen) else {
        return Ok(());
    };
    let regions = if more.is_empty() { reason!(all_regions) } else { reason!(list, items = more) };
    Err(Rejection::Invalid {
        field: format!("policy.{list}"),
        problem: reason!(may_not_widen, by, regions),
        fix: reason!(fix_ask_admin),
    })
}

/// Rejects a declaration that removes an owned partition or the instance that owns one. Otherwise
/// the owner would keep writing under an epoch that clients can no longer see.
fn check_partition_owners(rows: &Tables, spec: &ServiceSpec) -> Result<(), Rejection> {
    let instances: BTreeSet<_> = spec.instances.iter().map(|instance| &instance.name).collect();
    let partitions: BTreeSet<_> = spec.partitions.iter().collect();
    for (partition, owner) in service::owned_partitions(rows, &spec.name) {
        if !partitions.contains(partition) {
            let by = reason!(partition_owned, owner);
            let name = partition.to_string();
            return Err(Rejection::InUse { what: "partition".to_owned(), name, by });
        }
        if !instances.contains(owner) {
            let by = reason!(instance_owns, partition);
            let name = owner.to_string();
            return Err(Rejection::InUse { what: "instance".to_owned(), name, by });
        }
    }
    Ok(())
}
