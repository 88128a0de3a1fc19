//! The upkeep table: the settings that a service declares for its PostgreSQL servers, and the work that
//! operators asked for.
//!
//! No safety rests on it. An agent does its work only as far as its directive allows, and the primary's role
//! changes by a switchover like any other.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::describe::check_reason;
use super::journal::Draft;
use super::role;
use super::tables::Tables;
use crate::authz::Role;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{Turn, WorkKind};
use crate::spec::{ServiceSpec, Settings};
use crate::time::WallMs;

/// What is kept of one service beside its declaration and its role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Upkeep {
    /// Parameters, access rules, tags.
    #[n(0)]
    pub settings: Settings,
    /// Revision of their last change; 0: there were never any.
    #[n(1)]
    pub declared: Revision,
    /// The newest work.
    #[n(2)]
    pub work: Option<Work>,
}

impl Upkeep {
    /// The work that goes on. The row also keeps work that has ended.
    pub fn open_work(&self) -> Option<&Work> {
        self.work.as_ref().filter(|work| work.end.is_none())
    }
}

/// One piece of work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Work {
    /// Revision that began it: its id.
    #[n(0)]
    pub id: Revision,
    /// What is to be done.
    #[n(1)]
    pub kind: WorkKind,
    /// Where.
    #[n(2)]
    pub instances: BTreeSet<InstanceName>,
    /// Where it is done.
    #[n(3)]
    pub done: BTreeSet<InstanceName>,
    /// Whose turn it is.
    #[n(4)]
    pub turn: Turn,
    /// The principal that asked for it.
    #[n(5)]
    pub by: String,
    /// Why.
    #[n(6)]
    pub reason: Reason,
    /// When, for people.
    #[n(7)]
    pub at: WallMs,
    /// How it ended; `None`: it goes on.
    #[n(8)]
    pub end: Option<Reason>,
}

impl Work {
    /// Whether `instance` is to do it now.
    pub fn is_for(&self, instance: &InstanceName, holder: Option<&InstanceName>) -> bool {
        let is_primary = holder == Some(instance);
        let turn = match self.kind {
            WorkKind::Reload => true,
            WorkKind::Reinit { .. } => !is_primary,
            WorkKind::Restart { .. } => match self.turn {
                Turn::Undecided => false,
                Turn::Standbys => !is_primary,
                Turn::Primary => is_primary,
            },
        };
        self.end.is_none()
            && turn
            && self.instances.contains(instance)
            && !self.done.contains(instance)
    }

    /// The instances that are not done yet.
    pub fn left(&self) -> impl Iterator<Item = &InstanceName> {
        self.instances.difference(&self.done)
    }
}

fn row(draft: &Draft<'_>, name: &ServiceName) -> Upkeep {
    draft.rows().upkeep().get(name).map(|row| Upkeep::clone(row)).unwrap_or_default()
}

/// The stored settings, and those after a declaration of `spec` with `settings`.
pub(super) fn before_and_after(
    rows: &Tables,
    spec: &ServiceSpec,
    settings: Option<&Settings>,
) -> (Settings, Settings) {
    let stored = rows.upkeep().get(&spec.name).map(|row| row.settings.clone()).unwrap_or_default();
    let mut after = settings.unwrap_or(&stored).clone();
    after.instances.retain(|name, _| spec.instance(name).is_some());
    (stored, after)
}

/// Replaces the settings. Returns whether they were others.
pub(super) fn set_settings(draft: &mut Draft<'_>, name: &ServiceName, settings: Settings) -> bool {
    let was = row(draft, name);
    let differs = was.settings != settings;
    if differs {
        draft.set_upkeep(name, Some(Upkeep { settings, declared: draft.revision, ..was }));
    }
    differs
}

/// Instances that are gone have neither settings nor work.
pub(super) fn align(draft: &mut Draft<'_>, spec: &ServiceSpec) {
    let Some(was) = draft.rows().upkeep().get(&spec.name).cloned() else { return };
    let mut now = Upkeep::clone(&was);
    let declared = |name: &InstanceName| spec.instances.iter().any(|one| one.name == *name);
    now.settings.instances.retain(|name, _| declared(name));
    if let Some(work) = now.work.as_mut().filter(|work| work.end.is_none()) {
        work.instances.retain(declared);
        finish(work);
    }
    if now != *was {
        draft.set_upkeep(&spec.name, Some(now));
    }
}

fn finish(work: &mut Work) {
    if work.left().next().is_none() {
        work.end = Some(reason!(done));
    }
}

/// The service goes, and this with it.
pub(super) fn forget(draft: &mut Draft<'_>, name: &ServiceName) {
    if draft.rows().upkeep().contains_key(name) {
        draft.set_upkeep(name, None);
    }
}

fn invalid(field: &str, problem: Reason, fix: impl Into<Reason>) -> Rejection {
    Rejection::Invalid { field: field.to_owned(), problem, fix: fix.into() }
}

pub(super) fn begin(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    kind: WorkKind,
    mut instances: BTreeSet<InstanceName>,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let service = role::active(draft, name)?;
    let all: BTreeSet<_> = service.spec.instances.iter().map(|one| one.name.clone()).collect();
    if let Some(unknown) = instances.difference(&all).next() {
        let name = format!("{name}/{unknown}");
        return Err(Rejection::NotFound { what: "instance".to_owned(), name });
    }
    super::cutover::none_open(draft.rows(), name)?;
    let mut row = row(draft, name);
    if let Some(open) = row.open_work() {
        let by = reason!(work_under_way, kind = open.kind.name(), id = open.id);
        let (what, name) = ("service".to_owned(), name.to_string());
        return Err(Rejection::InUse { what, name, by });
    }
    let roles = draft.rows().roles().get(name).cloned();
    if matches!(kind, WorkKind::Reinit { .. }) {
        if instances.len() != 1 {
            let problem = reason!(instances_named, count = instances.len());
            return Err(invalid("instances", problem, reason!(fix_one_instance)));
        }
        may_be_copied(roles.as_deref(), &instances)?;
    } else if instances.is_empty() {
        instances = all;
    }
    let work = Work {
        id: draft.revision,
        kind,
        instances,
        done: BTreeSet::new(),
        turn: Turn::default(),
        by: draft.by.to_string(),
        reason: reason.clone(),
        at: draft.at,
        end: None,
    };
    let names: Vec<_> = work.instances.iter().map(InstanceName::as_str).collect();
    let outcome = reason!(work_begun, kind = kind.name(), instances = names);
    row.work = Some(work);
    draft.set_upkeep(name, Some(row));
    draft.note("work.begun", name.as_str(), &reason, &outcome);
    Ok(Reply::Done { revision: draft.revision })
}

/// A copy takes the instance away for as long as it lasts. Commits must not wait for it meanwhile.
fn may_be_copied(
    roles: Option<&role::row::ServiceRole>,
    instances: &BTreeSet<InstanceName>,
) -> Result<(), Rejection> {
    let (Some(roles), Some(instance)) = (roles, instances.first()) else { return Ok(()) };
    let Some(holder) = &roles.holder else {
        let why = reason!(no_primary_to_clone);
        return Err(Rejection::RoleRule { rule: RoleRule::NotAdopted, why });
    };
    if holder == instance {
        let problem = reason!(instance_is_primary, instance);
        return Err(invalid("instances", problem, reason!(fix_switch_over)));
    }
    if roles.instances.get(instance).is_some_and(|row| row.quarantined.is_some()) {
        let problem = reason!(quarantined_data, instance);
        let fix = reason!(fix_remove_data);
        return Err(invalid("instances", problem, fix));
    }
    let needs = roles.set.as_ref().filter(|set| set.members.contains(instance));
    match needs.filter(|set| set.members.len() <= set.k as usize) {
        Some(set) => {
            let problem = reason!(commits_wait_for, instance, set);
            let fix = reason!(fix_add_standby);
            Err(invalid("instances", problem, fix))
        }
        None => Ok(()),
    }
}

fn open(draft: &Draft<'_>, name: &ServiceName, id: Revision) -> Result<(Upkeep, Work), Rejection> {
    role::active(draft, name)?;
    let row = row(draft, name);
    match row.work.clone().filter(|work| work.id == id && work.end.is_none()) {
        Some(work) => Ok((row, work)),
        None => {
            let name = format!("{name}/{id}");
            Err(Rejection::NotFound { what: "open work".to_owned(), name })
        }
    }
}

/// The cluster saw that instances are done, or another turn begins.
pub(super) fn advance(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
    done: BTreeSet<InstanceName>,
    turn: Turn,
) -> Result<Reply, Rejection> {
    if draft.by.role != Role::Node {
        let problem = reason!(not_the_cluster_for_work, by = draft.by);
        return Err(invalid("work", problem, reason!(fix_cluster_advances_work)));
    }
    let (row, was) = open(draft, name, id)?;
    let mut work = was.clone();
    work.done.extend(done.into_iter().filter(|name| was.instances.contains(name)));
    work.turn = turn;
    finish(&mut work);
    if work == was {
        return Ok(Reply::Unchanged { revision: draft.revision });
    }
    let outcome = match &work.end {
        Some(_) => reason!(work_done, kind = work.kind.name(), id),
        None => {
            let left: Vec<_> = work.left().map(InstanceName::as_str).collect();
            reason!(work_goes_on, kind = work.kind.name(), id, instances = left)
        }
    };
    draft.set_upkeep(name, Some(Upkeep { work: Some(work), ..row }));
    draft.note("work.advanced", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: draft.revision })
}

/// Gives work up. What is done stays done.
pub(super) fn end(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", reason, MAX_TEXT_BYTES)?;
    let (row, mut work) = open(draft, name, id)?;
    work.end = Some(reason!(given_up, why = reason));
    let outcome = reason!(work_aborted, kind = work.kind.name(), id);
    draft.set_upkeep(name, Some(Upkeep { work: Some(work), ..row }));
    draft.note("work.ended", name.as_str(), reason, &outcome);
    Ok(Reply::Done { revision: draft.revision })
}
