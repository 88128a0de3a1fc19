//! Permits for voluntary disruptions (protocol.md V). A service has at most one.
//!
//! `apply` gives a permit only after the stop check, and takes it back in the entry that changes the role, or
//! that loses a standby on which the check has counted. An agent is told of work or of a drill's fault only
//! while its instance has the permit. S1 and S2 do not rest on permits.

mod check;

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub use self::check::Answer;
use self::check::{is_there, may_stop};
use super::journal::{Draft, SessionWas};
use super::role::by_cluster;
use super::role::row::ServiceRole;
use super::upkeep::{self, Upkeep, Work};
use super::version::PERMITS_LEVEL;
use super::{annex, role};
use crate::command::RoleCommand;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{Turn, WorkKind};

/// The right to disrupt one instance.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Permit {
    /// The revision that gave it.
    #[n(0)]
    pub id: Revision,
    #[n(1)]
    pub instance: InstanceName,
    /// It ends with this epoch, or with a fence under it.
    #[n(2)]
    pub epoch: Epoch,
    #[n(3)]
    pub purpose: Purpose,
    /// The standbys on which the check has counted.
    #[n(4)]
    pub relies_on: BTreeSet<InstanceName>,
}

/// The disruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Purpose {
    /// The restart or the reinit with this id.
    #[n(0)]
    Work(#[n(0)] Revision),
    /// The switchover of the restart with this id. The role change takes the place of the permit.
    #[n(1)]
    Switchover(#[n(0)] Revision),
    /// The standby connects again, under the new name of its stream (D18).
    #[n(2)]
    Rename,
    /// The fault that the drill with this id causes.
    #[n(3)]
    Drill(#[n(0)] Revision),
}

impl Permit {
    /// Whether `instance` may be disrupted for `purpose`. A node hears of the rows of an entry one by one,
    /// so the role may be newer than the permit.
    pub fn allows(&self, instance: &InstanceName, purpose: Purpose, role: &ServiceRole) -> bool {
        (&self.instance, self.purpose) == (instance, purpose) && self.is_of(role)
    }

    fn is_of(&self, role: &ServiceRole) -> bool {
        self.epoch == role.epoch && role.fence.is_none()
    }
}

impl Work {
    /// The answer for this work, of the check's answer. A clone can take hours, so commits never wait for one
    /// unless an operator has overridden the check. An override ends with its epoch.
    pub fn judge(&self, answer: Answer, instance: &InstanceName, role: &ServiceRole) -> Answer {
        let is_clone = matches!(self.kind, WorkKind::Reinit { .. });
        match answer {
            _ if is_clone && role.holder.as_ref() == Some(instance) => {
                Answer::Waits(reason!(instance_is_primary, instance))
            }
            Answer::Waits(why) if self.is_forced_in(role) => {
                Answer::Pauses(reason!(stop_forced, by = self.by, why))
            }
            Answer::Pauses(_) if is_clone && !self.is_forced_in(role) => {
                Answer::Waits(reason!(clone_pauses, instance))
            }
            answer => answer,
        }
    }
}

fn refused(why: Reason) -> Rejection {
    Rejection::RoleRule { rule: RoleRule::WrongPhase, why }
}

/// The leader asks for a permit, with the standbys that it has seen stream under the epoch `seen`.
pub(super) fn ask(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (instance, purpose): (InstanceName, Purpose),
    seen: Epoch,
    mut streaming: BTreeSet<InstanceName>,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let (_, role, primary) = role::load_held(draft, name, seen)?;
    let mut row = upkeep::row(draft, name);
    if let Some(other) = &row.permit {
        let (what, name) = ("permit of".to_owned(), name.to_string());
        return Err(Rejection::Conflict { what, name, expected: Revision(0), found: other.id });
    }
    let mut answer = may_stop(draft.rows(), name, &instance, &streaming);
    let mut of_work = None;
    if let Purpose::Work(id) | Purpose::Switchover(id) = purpose {
        let is_due = |it: &&Work| it.id == id && it.left().any(|one| *one == instance);
        let work = row.open_work().filter(is_due).ok_or_else(|| upkeep::not_open(name, id))?;
        answer = work.judge(answer, &instance, &role);
        let turn = if instance == primary { Turn::Primary } else { Turn::Standbys };
        of_work = Some(Work { waits_for: None, turn, ..work.clone() });
    }
    if let Answer::Waits(why) = answer {
        return Err(refused(why));
    }
    let resource = format!("{name}/{instance}");
    match (purpose, &mut of_work) {
        (Purpose::Switchover(id), Some(work)) => {
            let (to, reason) = (None, reason!(of_restart, id, why = work.reason));
            role::run(draft, name, RoleCommand::PlanSwitchover { to, seen, reason })?;
            work.turn = Turn::Standbys;
        }
        _ => {
            // The repair of a standby that does not stream relies on no other one.
            let is_needed = streaming.remove(&instance) || instance == primary;
            streaming.retain(|one| is_needed && is_there(draft.rows(), &role, one));
            let (id, relies_on) = (draft.revision, streaming);
            if purpose == Purpose::Rename {
                // The primary has no stream, so its name changes with the first one.
                annex::rename(draft, name, |one| *one != instance && *one != primary);
            }
            row.permit = Some(Permit { id, instance, epoch: seen, purpose, relies_on });
        }
    }
    draft.note("permit.given", &resource, why(purpose), answer.why());
    row.work = of_work.or(row.work);
    draft.set_upkeep(name, Some(row));
    Ok(Reply::Done { revision: draft.revision })
}

fn why(purpose: Purpose) -> Reason {
    match purpose {
        Purpose::Work(id) | Purpose::Switchover(id) | Purpose::Drill(id) => {
            reason!(permit_for_operation, id)
        }
        Purpose::Rename => reason!(permit_for_rename),
    }
}

/// The leader ends a permit: a rename is over, or the check would fail now.
pub(super) fn revoke(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    id: Revision,
    why: &Reason,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    if upkeep::row(draft, name).permit.is_none_or(|it| it.id != id) {
        return Ok(Reply::Unchanged { revision: draft.revision });
    }
    end(draft, name, why);
    Ok(Reply::Done { revision: draft.revision })
}

/// An empty `why`: the disruption is over, which its own record says.
fn end(draft: &mut Draft<'_>, name: &ServiceName, why: &Reason) {
    let mut row = upkeep::row(draft, name);
    let Some(permit) = row.permit.take() else { return };
    draft.set_upkeep(name, (row != Upkeep::default()).then_some(row));
    if !why.is_empty() {
        let resource = format!("{name}/{}", permit.instance);
        draft.note("permit.revoked", &resource, why, reason!(permit_revoked, id = permit.id));
    }
}

/// V2, after each command: ends the permits that the entry has made void.
pub(super) fn settle(draft: &mut Draft<'_>) {
    if draft.level() < PERMITS_LEVEL {
        return;
    }
    let was = draft.touched();
    let drilled = was.drills.values().flatten().map(|row| row.plan.service.clone());
    let left = draft.touched_sessions().iter().filter_map(|was| match was {
        SessionWas::Row(_, row) => Some(row.as_ref()?.owner.instance()?.0),
        SessionWas::Marks(..) => None,
    });
    let touched: BTreeSet<_> =
        was.roles.keys().chain(was.upkeep.keys()).cloned().chain(drilled).chain(left).collect();
    for name in &touched {
        if let Some(why) = why_void(draft, name) {
            end(draft, name, &why);
        }
        pass_to_old_primary(draft, name);
    }
}

fn why_void(draft: &Draft<'_>, name: &ServiceName) -> Option<Reason> {
    let rows = draft.rows();
    let row = rows.upkeep().get(name)?;
    let permit = row.permit.as_ref()?;
    let is_wanted = match permit.purpose {
        Purpose::Work(id) | Purpose::Switchover(id) => row
            .open_work()
            .is_some_and(|it| it.id == id && it.left().any(|one| *one == permit.instance)),
        Purpose::Drill(id) => {
            let step = rows.drills().get(&id).and_then(|row| row.running());
            step.is_some_and(|step| step.begun.revision == permit.id)
        }
        Purpose::Rename => true,
    };
    let role = rows.roles().get(name).filter(|role| role.holder.is_some());
    let Some(role) = role.filter(|_| is_wanted) else { return Some(Reason::NONE) };
    if !permit.is_of(role) {
        return Some(reason!(permit_role_changes));
    }
    let before = draft.touched().roles.get(name).and_then(|was| was.as_ref()?.set.as_ref());
    let has_left_set = |one: &InstanceName| {
        before.is_some_and(|set| set.members.contains(one))
            && role.set.as_ref().is_some_and(|set| !set.members.contains(one))
    };
    let lost = permit.relies_on.iter().find(|one| !is_there(rows, role, one) || has_left_set(one));
    lost.filter(|_| !leaves_out(Mutant::LossRevokes)).map(|lost| reason!(permit_lost, lost))
}

/// A grant has stopped the old primary. If a restart is due there, its next start is that restart. No other
/// instance restarts before it is back, because the cause of its end may be a setting that all share.
fn pass_to_old_primary(draft: &mut Draft<'_>, name: &ServiceName) {
    let was = draft.touched().roles.get(name).and_then(|was| was.as_ref()?.holder.clone());
    let (Some(instance), Some(role)) = (was, draft.rows().roles().get(name)) else { return };
    if role.holder.as_ref().is_none_or(|holder| *holder == instance) {
        return;
    }
    let mut row = upkeep::row(draft, name);
    let is_due = |work: &&mut Work| {
        work.end.is_none()
            && work.needs_permit()
            && matches!(work.kind, WorkKind::Restart { .. })
            && work.left().any(|one| *one == instance)
    };
    let Some(work) = row.work.as_mut().filter(is_due) else { return };
    (work.turn, work.waits_for) = (Turn::Standbys, None);
    let (id, epoch, purpose) = (draft.revision, role.epoch, Purpose::Work(work.id));
    draft.note("permit.given", &format!("{name}/{instance}"), why(purpose), reason!(stop_is_over));
    row.permit = Some(Permit { id, instance, epoch, purpose, relies_on: BTreeSet::new() });
    draft.set_upkeep(name, Some(row));
}

/// A drill's fault needs a permit too. The leader has seen all standbys stream.
pub(super) fn for_drill(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    (instance, drill): (&InstanceName, Revision),
    seen: Epoch,
) -> Result<(), Rejection> {
    let Some(role) = draft.rows().roles().get(name).filter(|_| draft.level() >= PERMITS_LEVEL)
    else {
        return Ok(());
    };
    let standbys = role.instances.keys().filter(|one| role.holder.as_ref() != Some(*one));
    let streaming = standbys.cloned().collect();
    ask(draft, name, (instance.clone(), Purpose::Drill(drill)), seen, streaming).map(drop)
}
