//! Cutovers, for the wire.

use regent_core::cutover::{Depth, Goal, History, Way};
use regent_core::id::ServiceName;
use regent_core::state::cutover::row::Cutover;
use regent_core::time::WallMs;

use super::Invalid;
use super::common::{instance_name, service_name};
use super::reason::sentences;
use super::words::CutoverState;
use crate::pb::v1;
use crate::pb::v1::begin_cutover_request as begin;

/// What a request asks for `service` at `now`.
///
/// # Errors
/// [`Invalid`].
pub fn goal_in(
    service: &ServiceName,
    request: &v1::BeginCutoverRequest,
    now: WallMs,
) -> Result<(Goal, Depth), Invalid> {
    let goal = match &request.goal {
        None => {
            return Err(Invalid::new(
                "goal",
                "it is not set, or has a value that this release \
            does not know",
                "specify what to do, such as a restore or an upgrade",
            ));
        }
        Some(begin::Goal::Restore(it)) => restore_in(service, it, now)?,
        Some(
            begin::Goal::RestoreOn(v1::RestoreOnGoal { restore, .. })
            | begin::Goal::RestoreFrom(v1::RestoreFromGoal { restore, .. }),
        ) => restore_in(service, &restore.clone().unwrap_or_default(), now)?,
        Some(begin::Goal::Upgrade(it)) => Goal::Upgrade {
            version: it.version,
            way: if it.physical { Way::Physical } else { Way::Logical },
        },
        Some(begin::Goal::Back(_)) => Goal::Back,
        Some(begin::Goal::Discard(_)) => Goal::Discard,
    };
    let depth = match request.depth() {
        begin::Depth::Unspecified => {
            return Err(Invalid::new(
                "depth",
                "it is not set, or has a value that this release \
                does not know",
                "start with DRY_RUN",
            ));
        }
        begin::Depth::DryRun => Depth::DryRun,
        begin::Depth::Rehearsal => Depth::Rehearsal,
        begin::Depth::Whole => Depth::Whole,
    };
    Ok((goal, depth))
}

fn restore_in(service: &ServiceName, it: &v1::RestoreGoal, now: WallMs) -> Result<Goal, Invalid> {
    if it.to_ms.is_some_and(|to| to > now.0) {
        return Err(Invalid::new("restore.to_ms", "it is in the future", "check the time zone"));
    }
    Ok(Goal::Restore {
        of: if it.of.is_empty() { service.clone() } else { service_name("restore.of", &it.of)? },
        to: it.to_ms.map(WallMs),
        delayed: (!it.delayed.is_empty())
            .then(|| instance_name("restore.delayed", &it.delayed))
            .transpose()?,
    })
}

/// The history that a field names; `None`: the field is empty.
///
/// # Errors
/// [`Invalid`].
pub fn history_in(field: &str, text: &str) -> Result<Option<History>, Invalid> {
    let wrong = |_| {
        Invalid::new(
            field,
            "it is not a valid timeline",
            "use a timeline number such as 3, or SYSTEM/3, where SYSTEM is the database system \
             identifier",
        )
    };
    (!text.is_empty()).then(|| text.parse().map_err(wrong)).transpose()
}

/// The history and the backup that a request chooses for its restore.
///
/// # Errors
/// [`Invalid`].
pub fn choices_in(
    request: &v1::BeginCutoverRequest,
) -> Result<(Option<History>, Option<String>), Invalid> {
    match &request.goal {
        Some(begin::Goal::RestoreOn(it)) => {
            Ok((history_in("restore_on.history", &it.history)?, None))
        }
        Some(begin::Goal::RestoreFrom(it)) => {
            let is_delayed = it.restore.as_ref().is_some_and(|it| !it.delayed.is_empty());
            if it.backup.is_empty() || is_delayed {
                let fix = "specify a backup, and do not combine it with a delayed standby";
                return Err(Invalid::new("restore_from.backup", "it cannot be used", fix));
            }
            Ok((history_in("restore_from.history", &it.history)?, Some(it.backup.clone())))
        }
        _ => Ok((None, None)),
    }
}

/// A cutover for people.
pub fn cutover_out(row: &Cutover) -> v1::Cutover {
    let stage =
        |(stage, at): &(_, WallMs)| v1::CutoverStage { name: format!("{stage}"), at_ms: at.0 };
    let said = |name| row.progress.get(name).cloned().unwrap_or_default();
    let state = match &row.end {
        None => CutoverState::Open,
        Some(end) if end.given_up.is_empty() => CutoverState::Done,
        Some(_) => CutoverState::GivenUp,
    };
    v1::Cutover {
        id: row.id.0,
        goal: row.goal.name().to_owned(),
        title: row.title().to_string(),
        by: row.by.clone(),
        reason: row.reason.to_string(),
        builder: row.builder.to_string(),
        stages: row.history.iter().map(stage).collect(),
        due: row.due.iter().map(|name| (name.to_string(), said(name))).collect(),
        notes: sentences(&row.notes),
        approvers: row.approvers.iter().cloned().collect(),
        approval: row.binding_approval().filter(|it| it.answer.is_none()).map_or(0, |it| it.id.0),
        state: state.into(),
        given_up: row.end.as_ref().map(|end| sentences(&end.given_up)).unwrap_or_default(),
        ended_ms: row.end.as_ref().map_or(0, |end| end.at.0),
        kept: row.kept.as_ref().map_or(0, |kept| kept.id.0),
    }
}
