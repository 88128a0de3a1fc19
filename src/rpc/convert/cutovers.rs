//! Converts cutovers (restores and major upgrades) to and from protobuf.

use regent_core::cutover::{ArchiveTimelineSelector, CutoverGoal, CutoverMode, UpgradeMethod};
use regent_core::id::ServiceName;
use regent_core::state::cutover::row::CutoverRow;
use regent_core::time::WallMs;

use super::InvalidField;
use super::common::{parse_instance_name, parse_service_name};
use super::reason::render_reasons;
use super::string_enums::CutoverState;
use crate::pb::v1;
use crate::pb::v1::begin_cutover_request as begin;

/// Parses the goal of a cutover request, and whether it is a dry run, a rehearsal or a full run.
///
/// # Errors
/// [`InvalidField`].
pub fn goal_from_proto(
    service: &ServiceName,
    request: &v1::BeginCutoverRequest,
    now: WallMs,
) -> Result<(CutoverGoal, CutoverMode), InvalidField> {
    let goal = match &request.goal {
        None => {
            return Err(InvalidField::new(
                "goal",
                "it is not set, or has a value that this release \
            does not know",
                "specify what to do, such as a restore or an upgrade",
            ));
        }
        Some(begin::Goal::Restore(it)) => restore_goal_from_proto(service, it, now)?,
        Some(
            begin::Goal::RestoreOn(v1::RestoreOnGoal { restore, .. })
            | begin::Goal::RestoreFrom(v1::RestoreFromGoal { restore, .. }),
        ) => restore_goal_from_proto(service, &restore.clone().unwrap_or_default(), now)?,
        Some(begin::Goal::Upgrade(it)) => CutoverGoal::Upgrade {
            version: it.version,
            way: if it.physical { UpgradeMethod::Physical } else { UpgradeMethod::Logical },
        },
        Some(begin::Goal::Back(_)) => CutoverGoal::Back,
        Some(begin::Goal::Discard(_)) => CutoverGoal::Discard,
    };
    let depth = match request.depth() {
        begin::Depth::Unspecified => {
            return Err(InvalidField::new(
                "depth",
                "it is not set, or has a value that this release \
                does not know",
                "start with DRY_RUN",
            ));
        }
        begin::Depth::DryRun => CutoverMode::DryRun,
        begin::Depth::Rehearsal => CutoverMode::Rehearsal,
        begin::Depth::Whole => CutoverMode::Whole,
    };
    Ok((goal, depth))
}

fn restore_goal_from_proto(
    service: &ServiceName,
    it: &v1::RestoreGoal,
    now: WallMs,
) -> Result<CutoverGoal, InvalidField> {
    if it.to_ms.is_some_and(|to| to > now.0) {
        return Err(InvalidField::new(
            "restore.to_ms",
            "it is in the future",
            "check the time zone",
        ));
    }
    Ok(CutoverGoal::Restore {
        of: if it.of.is_empty() {
            service.clone()
        } else {
            parse_service_name("restore.of", &it.of)?
        },
        to: it.to_ms.map(WallMs),
        delayed: (!it.delayed.is_empty())
            .then(|| parse_instance_name("restore.delayed", &it.delayed))
            .transpose()?,
    })
}

/// Parses the timeline of a restore, written as `3` or `SYSTEM/3`. Returns `None` if the text is
/// empty.
///
/// # Errors
/// [`InvalidField`].
pub fn restore_timeline_from_proto(
    field: &str,
    text: &str,
) -> Result<Option<ArchiveTimelineSelector>, InvalidField> {
    let wrong = |_| {
        InvalidField::new(
            field,
            "it is not a valid timeline",
            "use a timeline number such as 3, or SYSTEM/3, where SYSTEM is the database system \
             identifier",
        )
    };
    (!text.is_empty()).then(|| text.parse().map_err(wrong)).transpose()
}

/// Returns the timeline and the backup that a request selects for its restore.
///
/// # Errors
/// [`InvalidField`].
pub fn restore_source_from_proto(
    request: &v1::BeginCutoverRequest,
) -> Result<(Option<ArchiveTimelineSelector>, Option<String>), InvalidField> {
    match &request.goal {
        Some(begin::Goal::RestoreOn(it)) => {
            Ok((restore_timeline_from_proto("restore_on.history", &it.history)?, None))
        }
        Some(begin::Goal::RestoreFrom(it)) => {
            let is_delayed = it.restore.as_ref().is_some_and(|it| !it.delayed.is_empty());
            if it.backup.is_empty() || is_delayed {
                let fix = "specify a backup, and do not combine it with a delayed standby";
                return Err(InvalidField::new("restore_from.backup", "it cannot be used", fix));
            }
            Ok((
                restore_timeline_from_proto("restore_from.history", &it.history)?,
                Some(it.backup.clone()),
            ))
        }
        _ => Ok((None, None)),
    }
}

pub fn cutover_to_proto(row: &CutoverRow) -> v1::Cutover {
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
        notes: render_reasons(&row.notes),
        approvers: row.approvers.iter().cloned().collect(),
        approval: row
            .blocking_approval_request()
            .filter(|it| it.answer.is_none())
            .map_or(0, |it| it.id.0),
        state: state.into(),
        given_up: row.end.as_ref().map(|end| render_reasons(&end.given_up)).unwrap_or_default(),
        ended_ms: row.end.as_ref().map_or(0, |end| end.at.0),
        kept: row.kept.as_ref().map_or(0, |kept| kept.id.0),
    }
}
