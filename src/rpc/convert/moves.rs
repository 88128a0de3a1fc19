//! Converts moves to and from protobuf. A move relocates the primaries of many services, for
//! example out of a zone or region.

use regent_core::decide::moves::plan::{self, MovePlanInput, MoveStep};
use regent_core::decide::moves::{ServiceMoveProgress, started_operations};
use regent_core::id::Revision;
use regent_core::state::ReplicatedState;
use regent_core::state::moves::{MoveKind, PrimaryMoveRequest, PrimaryMoveRow, ZoneOrRegion};

use super::InvalidField;
use super::common::parse_text;
use super::operation::approval_to_proto;
use super::string_enums::StepProgress;
use crate::pb::v1;
use crate::pb::v1::move_wish::Kind;

/// Number of concurrent switchovers if the request does not specify one.
const DEFAULT_PARALLELISM: u32 = 4;

/// Parses the request for a move.
///
/// # Errors
/// [`InvalidField`] if the kind is not set or the reason is not plain text.
pub fn move_request_from_proto(
    wish: Option<v1::MoveWish>,
) -> Result<PrimaryMoveRequest, InvalidField> {
    let wish = wish.unwrap_or_default();
    let kind = match wish.kind() {
        Kind::Planned => MoveKind::Planned,
        Kind::Forced => MoveKind::Forced,
        Kind::Failback => MoveKind::Failback,
        Kind::Unspecified => {
            return Err(InvalidField::new(
                "wish.kind",
                "it is not set",
                "use PLANNED, FORCED or FAILBACK",
            ));
        }
    };
    Ok(PrimaryMoveRequest {
        kind,
        area: ZoneOrRegion { region: wish.region, zone: wish.zone },
        to_region: wish.to_region,
        parallel: if wish.parallel == 0 { DEFAULT_PARALLELISM } else { wish.parallel },
        reason: parse_text("reason", &wish.reason)?,
    })
}

pub fn move_request_to_proto(wish: &PrimaryMoveRequest) -> v1::MoveWish {
    let PrimaryMoveRequest {
        kind,
        area: ZoneOrRegion { region, zone },
        to_region,
        parallel,
        reason,
    } = wish.clone();
    let kind = match kind {
        MoveKind::Planned => Kind::Planned,
        MoveKind::Forced => Kind::Forced,
        MoveKind::Failback => Kind::Failback,
    };
    v1::MoveWish { kind: kind.into(), region, zone, to_region, parallel, reason }
}

/// A move without its steps.
pub fn move_to_proto(id: Revision, row: &PrimaryMoveRow) -> v1::Move {
    v1::Move {
        id: id.0,
        wish: Some(move_request_to_proto(&row.wish)),
        by: row.by.clone(),
        at_ms: row.at.0,
        end: row.end.clone().unwrap_or_default().to_string(),
        closed: row.closes,
        ..v1::Move::default()
    }
}

/// A step that has not begun.
pub fn step_to_proto(step: &MoveStep) -> v1::MoveStep {
    v1::MoveStep {
        service: step.service.to_string(),
        tier: step.tier,
        from: step.from.to_string(),
        to: step.to.as_ref().map(|(to, _)| to.to_string()).unwrap_or_default(),
        obstacle: step.to.clone().err().unwrap_or_default().to_string(),
        forced: step.forced,
        progress: StepProgress::Waiting.into(),
        approval: None,
    }
}

/// The steps of a move's newest round, then the services that are still to move.
pub fn steps_to_proto(
    state: &ReplicatedState,
    row: &PrimaryMoveRow,
    known: &[MovePlanInput<'_>],
) -> Vec<v1::MoveStep> {
    let begun = started_operations(state, row).map(|(name, operation, progress)| v1::MoveStep {
        service: name.to_string(),
        tier: state.services().get(name).map_or(0, |it| it.spec.policy.placement.tier),
        from: operation.from.as_ref().map(ToString::to_string).unwrap_or_default(),
        to: operation
            .to
            .as_ref()
            .or(operation.kind.requested_candidate())
            .map(ToString::to_string)
            .unwrap_or_default(),
        obstacle: String::new(),
        forced: !operation.kind.is_switchover(),
        progress: String::from(match progress {
            ServiceMoveProgress::Running => StepProgress::Running,
            ServiceMoveProgress::Asking => StepProgress::Asking,
            ServiceMoveProgress::Moved => StepProgress::Moved,
            ServiceMoveProgress::Failed => StepProgress::Failed,
        }),
        approval: operation.approval.as_ref().map(approval_to_proto),
    });
    let steps = plan::remaining_steps(&row.wish, known);
    let waiting = steps.iter().filter(|step| !row.begun.contains_key(&step.service)).map(|step| {
        match row.skipped.contains(&step.service) {
            true => v1::MoveStep { progress: StepProgress::Skipped.into(), ..step_to_proto(step) },
            false => step_to_proto(step),
        }
    });
    begun.chain(waiting).collect()
}
