//! Starts a cutover (a restore, an upgrade, or the return to or removal of retained data). It
//! checks that the service is ready, and chooses the builder: the instance that builds the staged
//! copy of the data.

use std::collections::{BTreeMap, BTreeSet};

use super::CutoverUpdate;
use super::row::CutoverRow;
use crate::calendar::format_utc;
use crate::cutover::{
    ArchiveTimelineSelector, CutoverGoal, CutoverMode, CutoverPhase, StagedCopyInfo,
};
use crate::id::{InstanceName, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::spec::ServiceSpec;
use crate::state::describe::{check_reason_length, check_text_length, invalid};
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::role::row::ServiceRole;
use crate::state::role::{self, cutover as roles};
use crate::state::version::{BACKUP_SELECTION_LEVEL, SERVICE_EXTRAS_LEVEL};

pub(super) fn begin(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (goal, depth): (CutoverGoal, CutoverMode),
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let service = role::active_passive_service(tx, name)?;
    let last = tx.tables().cutovers().get(name).cloned();
    check_service_idle(tx, name, last.as_deref())?;
    let role = require_all_agents(tx, &service.spec)?;
    let kept = last.and_then(|row| row.kept.clone());
    let builder = match &goal {
        CutoverGoal::Upgrade { .. } => role.holder.clone().filter(|_| role.fence.is_none()),
        CutoverGoal::Back => {
            let primary = kept.as_ref().and_then(|kept| kept.primary.clone());
            let problem = reason!(no_kept_data, service = name);
            Some(primary.ok_or_else(|| invalid("goal", problem, reason!(fix_restore_backup)))?)
        }
        CutoverGoal::Restore { of, delayed, .. } => {
            check_restore_source(tx, &service.spec, of, delayed.as_ref())?;
            choose_builder(&service.spec, &role)
        }
        CutoverGoal::Discard => choose_builder(&service.spec, &role),
    };
    let may_lead = |it: &InstanceName| {
        service.spec.instance(it).is_some_and(|one| service.spec.can_be_primary(one))
    };
    let builder = builder.filter(may_lead).ok_or_else(|| {
        let problem = reason!(no_builder, service = name);
        invalid("service", problem, reason!(fix_see_explain))
    })?;
    let is_restore = matches!(goal, CutoverGoal::Restore { .. });
    let returns = kept.as_ref().filter(|_| goal == CutoverGoal::Back);
    let row = CutoverRow {
        id: tx.revision,
        returns_to: returns.map(|kept| kept.id),
        goal,
        depth,
        by: tx.principal.to_string(),
        reason,
        builder,
        epoch: role.epoch,
        timeline: role.newest_timeline().saturating_add(1),
        stage: CutoverPhase::Check,
        history: Vec::new(),
        due: BTreeSet::new(),
        progress: BTreeMap::new(),
        notes: returns
            .map(|it| reason!(returns_to_kept_data, time = format_utc(it.at), cutover = it.id))
            .into_iter()
            .collect(),
        staged: StagedCopyInfo::default(),
        approvers: BTreeSet::new(),
        kept,
        end: None,
        approval: None,
    };
    if is_restore && depth == CutoverMode::Whole {
        roles::reserve_timeline(tx, name, row.timeline);
    }
    let mut run = CutoverUpdate { tx, name, service, row };
    let title = run.row.title();
    run.record_audit("cutover.begun", &title);
    run.enter_stage(CutoverPhase::Check);
    Ok(run.save())
}

/// Like [`begin`], but for a restore with a chosen timeline history or backup. Refused if any agent
/// is too old, because that agent would ignore the choice.
pub(super) fn begin_with_source(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    what: (CutoverGoal, CutoverMode),
    reason: Reason,
    (history, backup): (Option<ArchiveTimelineSelector>, Option<String>),
) -> Result<Reply, Rejection> {
    backup.iter().try_for_each(|it| check_text_length("backup", it, MAX_NAME_BYTES))?;
    let service = role::active_passive_service(tx, name)?;
    let role = require_all_agents(tx, &service.spec)?;
    let row = tx.tables().extras().get(name);
    let (field, level) = if backup.is_some() {
        ("backup", BACKUP_SELECTION_LEVEL)
    } else {
        ("timeline", SERVICE_EXTRAS_LEVEL)
    };
    if let Some(old) =
        role.instances.keys().find(|it| row.is_none_or(|row| !row.agent_supports_level(it, level)))
    {
        let problem = reason!(agent_too_old, instance = old);
        return Err(invalid(field, problem, reason!(fix_upgrade_agents)));
    }
    let (reply, id) = (begin(tx, name, what, reason)?, tx.revision);
    if let Some(history) = history {
        extras::update(tx, name, |row| row.history = Some((id, history)));
        let chosen = reason!(history_chosen, cutover = id, timeline = history);
        tx.audit("cutover.history", name.as_str(), "", chosen);
    }
    if let Some(backup) = backup {
        let chosen = reason!(backup_chosen, cutover = id, backup = backup.as_str());
        extras::update(tx, name, |row| row.backup = Some((id, backup)));
        tx.audit("cutover.backup", name.as_str(), "", chosen);
    }
    Ok(reply)
}

/// Rejects a new cutover if another cutover or a maintenance operation is unfinished, or if the
/// service is part of an active-active pair.
fn check_service_idle(
    tx: &Transaction<'_>,
    name: &ServiceName,
    last: Option<&CutoverRow>,
) -> Result<(), Rejection> {
    let rows = tx.tables();
    let work = rows.maintenance().get(name).and_then(|row| row.work.as_ref());
    let by = if let Some(open) = last.filter(|row| row.is_in_progress()) {
        reason!(cutover_under_way, cutover = open.id)
    } else if let Some((last, late)) = last.and_then(|row| Some((row, row.due.first()?))) {
        reason!(swap_missing, instance = late, cutover = last.id)
    } else if let Some(work) = work.filter(|work| work.end.is_none()) {
        reason!(work_under_way, kind = work.kind.name(), id = work.id)
    } else if let Some(pair) = rows.pairs().values().find(|it| it.spec.sites.contains(name)) {
        reason!(site_of_the_pair, pair = pair.spec.name)
    } else {
        return Ok(());
    };
    Err(Rejection::InUse { what: "service".to_owned(), name: name.to_string(), by })
}

/// Returns the service's role state, or an error if a declared instance has never started its agent
/// or is quarantined.
fn require_all_agents(tx: &Transaction<'_>, spec: &ServiceSpec) -> Result<ServiceRole, Rejection> {
    let role = tx.tables().roles().get(&spec.name);
    let is_absent = |name: &&InstanceName| {
        let row = role.and_then(|role| role.instances.get(*name));
        row.is_none_or(|row| row.quarantined.is_some())
    };
    let names = spec.instances.iter().map(|one| &one.name);
    let absent: Vec<_> = names.filter(is_absent).map(InstanceName::as_str).collect();
    match role.filter(|_| absent.is_empty()) {
        Some(role) => Ok(ServiceRole::clone(role)),
        None => Err(invalid(
            "instances",
            reason!(agents_missing, instances = absent),
            reason!(fix_start_agents),
        )),
    }
}

/// Chooses the instance that builds the staged copy. The primary is preferred because its host has
/// the newest WAL; otherwise the eligible instance with the highest priority is chosen.
fn choose_builder(spec: &ServiceSpec, role: &ServiceRole) -> Option<InstanceName> {
    let able = spec.instances.iter().filter(|one| spec.can_be_primary(one));
    let rank = |one: &&crate::spec::InstanceSpec| {
        (role.holder.as_ref() == Some(&one.name), one.priority, std::cmp::Reverse(one.name.clone()))
    };
    able.max_by_key(rank).map(|one| one.name.clone())
}

/// Validates the source of a restore. A delayed standby must belong to this service, and data must
/// not be copied out of the source service's `data_regions`.
fn check_restore_source(
    tx: &Transaction<'_>,
    spec: &ServiceSpec,
    of: &ServiceName,
    delayed: Option<&InstanceName>,
) -> Result<(), Rejection> {
    if let Some(name) = delayed.filter(|it| *of != spec.name || spec.instance(it).is_none()) {
        let problem = reason!(delayed_not_of_service, instance = name);
        return Err(invalid("delayed", problem, reason!(fix_name_delayed)));
    }
    let Some(source) = tx.tables().services().get(of) else { return Ok(()) };
    let regions = &source.spec.policy.placement.data_regions;
    let mut places = spec.instances.iter().map(|one| &one.locality.region);
    match places.find(|region| !regions.is_empty() && !regions.contains(region)) {
        Some(region) => Err(invalid(
            "of",
            reason!(data_outside_regions, service = of, region),
            reason!(fix_restore_within_regions),
        )),
        None => Ok(()),
    }
}
