//! Whether a cutover may begin, and which instance builds its copy.

use std::collections::{BTreeMap, BTreeSet};

use super::Run;
use super::row::Cutover;
use crate::calendar::utc;
use crate::cutover::{Depth, Goal, History, Stage, Staged};
use crate::id::{InstanceName, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::spec::ServiceSpec;
use crate::state::annex;
use crate::state::describe::{check_reason, check_text, invalid};
use crate::state::journal::Draft;
use crate::state::role::row::ServiceRole;
use crate::state::role::{self, cutover as roles};
use crate::state::version::{ANNEX_LEVEL, BACKUP_LEVEL};

pub(super) fn begin(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (goal, depth): (Goal, Depth),
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let service = role::active(draft, name)?;
    let last = draft.rows().cutovers().get(name).cloned();
    is_free(draft, name, last.as_deref())?;
    let role = all_started(draft, &service.spec)?;
    let kept = last.and_then(|row| row.kept.clone());
    let builder = match &goal {
        Goal::Upgrade { .. } => role.holder.clone().filter(|_| role.fence.is_none()),
        Goal::Back => {
            let primary = kept.as_ref().and_then(|kept| kept.primary.clone());
            let problem = reason!(no_kept_data, service = name);
            Some(primary.ok_or_else(|| invalid("goal", problem, reason!(fix_restore_backup)))?)
        }
        Goal::Restore { of, delayed, .. } => {
            may_read(draft, &service.spec, of, delayed.as_ref())?;
            any_builder(&service.spec, &role)
        }
        Goal::Discard => any_builder(&service.spec, &role),
    };
    let may_lead =
        |it: &InstanceName| service.spec.instance(it).is_some_and(|one| service.spec.may_lead(one));
    let builder = builder.filter(may_lead).ok_or_else(|| {
        let problem = reason!(no_builder, service = name);
        invalid("service", problem, reason!(fix_see_explain))
    })?;
    let is_restore = matches!(goal, Goal::Restore { .. });
    let returns = kept.as_ref().filter(|_| goal == Goal::Back);
    let row = Cutover {
        id: draft.revision,
        returns_to: returns.map(|kept| kept.id),
        goal,
        depth,
        by: draft.by.to_string(),
        reason,
        builder,
        epoch: role.epoch,
        timeline: role.newest_timeline().saturating_add(1),
        stage: Stage::Check,
        history: Vec::new(),
        due: BTreeSet::new(),
        progress: BTreeMap::new(),
        notes: returns
            .map(|it| reason!(returns_to_kept_data, time = utc(it.at), cutover = it.id))
            .into_iter()
            .collect(),
        staged: Staged::default(),
        approvers: BTreeSet::new(),
        kept,
        end: None,
        approval: None,
    };
    if is_restore && depth == Depth::Whole {
        roles::set_timeline_aside(draft, name, row.timeline);
    }
    let mut run = Run { draft, name, service, row };
    let title = run.row.title();
    run.note("cutover.begun", &title);
    run.enter(Stage::Check);
    Ok(run.save())
}

/// As [`begin`], for a restore with a chosen history or backup. An older agent would overlook the choice.
pub(super) fn begin_on(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    what: (Goal, Depth),
    reason: Reason,
    (history, backup): (Option<History>, Option<String>),
) -> Result<Reply, Rejection> {
    backup.iter().try_for_each(|it| check_text("backup", it, MAX_NAME_BYTES))?;
    let service = role::active(draft, name)?;
    let role = all_started(draft, &service.spec)?;
    let row = draft.rows().annexes().get(name);
    let (field, level) =
        if backup.is_some() { ("backup", BACKUP_LEVEL) } else { ("timeline", ANNEX_LEVEL) };
    if let Some(old) = role.instances.keys().find(|it| row.is_none_or(|row| !row.knows(it, level)))
    {
        let problem = reason!(agent_too_old, instance = old);
        return Err(invalid(field, problem, reason!(fix_upgrade_agents)));
    }
    let (reply, id) = (begin(draft, name, what, reason)?, draft.revision);
    if let Some(history) = history {
        annex::change(draft, name, |row| row.history = Some((id, history)));
        let chosen = reason!(history_chosen, cutover = id, timeline = history);
        draft.note("cutover.history", name.as_str(), "", chosen);
    }
    if let Some(backup) = backup {
        let chosen = reason!(backup_chosen, cutover = id, backup = backup.as_str());
        annex::change(draft, name, |row| row.backup = Some((id, backup)));
        draft.note("cutover.backup", name.as_str(), "", chosen);
    }
    Ok(reply)
}

/// Nothing else works on the data of the service.
fn is_free(draft: &Draft<'_>, name: &ServiceName, last: Option<&Cutover>) -> Result<(), Rejection> {
    let rows = draft.rows();
    let work = rows.upkeep().get(name).and_then(|row| row.work.as_ref());
    let by = if let Some(open) = last.filter(|row| row.is_open()) {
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

/// The role, if each declared instance has an agent that can report.
fn all_started(draft: &Draft<'_>, spec: &ServiceSpec) -> Result<ServiceRole, Rejection> {
    let role = draft.rows().roles().get(&spec.name);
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

/// The primary, because its host has the newest WAL. Without one, the instance with the highest priority.
fn any_builder(spec: &ServiceSpec, role: &ServiceRole) -> Option<InstanceName> {
    let able = spec.instances.iter().filter(|one| spec.may_lead(one));
    let rank = |one: &&crate::spec::InstanceSpec| {
        (role.holder.as_ref() == Some(&one.name), one.priority, std::cmp::Reverse(one.name.clone()))
    };
    able.max_by_key(rank).map(|one| one.name.clone())
}

/// A restore must not carry another service's data out of its regions.
fn may_read(
    draft: &Draft<'_>,
    spec: &ServiceSpec,
    of: &ServiceName,
    delayed: Option<&InstanceName>,
) -> Result<(), Rejection> {
    if let Some(name) = delayed.filter(|it| *of != spec.name || spec.instance(it).is_none()) {
        let problem = reason!(delayed_not_of_service, instance = name);
        return Err(invalid("delayed", problem, reason!(fix_name_delayed)));
    }
    let Some(source) = draft.rows().services().get(of) else { return Ok(()) };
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
