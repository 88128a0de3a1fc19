//! Converts the row of each family of operations into a uniform `OperationRecord`. Rows store few
//! timestamps, so the missing ones are zero here and are filled in when the record is stored.

use super::record::{OperationEnd, OperationFamily, OperationOutcome, OperationRecord, StageStart};
use crate::id::{Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::{MaintenanceKind, RoleChangePhase, RollingRestartTurn};
use crate::state::cutover::row::CutoverRow;
use crate::state::drills::{self, DrillRow};
use crate::state::legacy::sentences::outcome_of_move;
use crate::state::maintenance::MaintenanceTask;
use crate::state::moves::{MoveKind, PrimaryMoveRow};
use crate::state::pair::row::{
    PairRow, PartitionHandover, PartitionHandoverStage, SiteTakeoverStage, Takeover,
};
use crate::state::role::row::RoleOperation;
use crate::state::verification::{DataVerification, VerificationOutcome};
use crate::time::WallMs;

use OperationOutcome::{Aborted, Done, Missed};

fn timed_stage(name: &str, revision: Revision, at: WallMs) -> StageStart {
    StageStart { name: name.to_owned(), revision, at }
}

fn untimed_stage(name: &str) -> StageStart {
    timed_stage(name, Revision(0), WallMs(0))
}

impl OperationRecord {
    fn new(
        family: OperationFamily,
        kind: &str,
        (by, reason): (&str, &Reason),
        goal: Reason,
    ) -> Self {
        let (kind, by, reason) = (kind.to_owned(), by.to_owned(), reason.clone());
        Self { family, kind, by, reason, goal, stages: Vec::new(), end: None }
    }

    /// Appends a stage, unless it is already the current stage.
    fn with_stage(mut self, stage: StageStart) -> Self {
        if self.stage() != stage.name {
            self.stages.push(stage);
        }
        self
    }

    pub(super) fn ended(self, outcome: OperationOutcome, why: Reason) -> Self {
        self.ended_at(outcome, why, (Revision(0), WallMs(0)))
    }

    fn ended_at(
        self,
        outcome: OperationOutcome,
        why: Reason,
        (revision, at): (Revision, WallMs),
    ) -> Self {
        Self { end: Some(OperationEnd { outcome, why }), ..self }.with_stage(timed_stage(
            outcome.as_str(),
            revision,
            at,
        ))
    }
}

pub(super) fn role_change_record(row: &RoleOperation) -> OperationRecord {
    let goal = row
        .kind
        .requested_candidate()
        .map_or(reason!(goal_any_primary), |instance| reason!(goal_primary, instance));
    let mut record = OperationRecord::new(
        OperationFamily::RoleChange,
        row.kind.name(),
        (&row.by, &row.reason),
        goal,
    );
    let open = row.history.iter().filter(|(phase, ..)| !phase.is_finished());
    record.stages =
        open.map(|(phase, revision, at)| timed_stage(phase.as_str(), *revision, *at)).collect();
    let last = row.history.last().map(|(_, revision, at)| (*revision, *at)).unwrap_or_default();
    match (row.phase.is_finished(), row.missed_goal()) {
        (false, _) => record,
        (true, Some(miss)) => record.ended_at(Missed, miss, last),
        (true, None) if row.phase == RoleChangePhase::GivenUp => {
            record.ended_at(Aborted, Reason::NONE, last)
        }
        (true, None) => record.ended_at(Done, Reason::NONE, last),
    }
}

pub(super) fn maintenance_record(row: &MaintenanceTask) -> OperationRecord {
    let (kind, instances) = (row.kind.name(), row.instances.iter().collect::<Vec<_>>());
    let goal = reason!(goal_work, kind, instances);
    let record = OperationRecord::new(OperationFamily::Work, kind, (&row.by, &row.reason), goal);
    let record = record.with_stage(timed_stage("running", row.id, row.at));
    match (&row.end, row.remaining_instances().next()) {
        (Some(_), None) => record.ended(Done, Reason::NONE),
        (Some(why), Some(_)) => record.ended(Aborted, why.clone()),
        (None, _) if !matches!(row.kind, MaintenanceKind::Restart { .. }) => record,
        (None, _) => match row.turn {
            RollingRestartTurn::Undecided => record,
            RollingRestartTurn::Standbys => record.with_stage(untimed_stage("standbys")),
            RollingRestartTurn::Primary => record.with_stage(untimed_stage("primary")),
        },
    }
}

pub(super) fn area_move_record(row: &PrimaryMoveRow) -> OperationRecord {
    let area = &row.wish.area;
    let (kind, goal) = match row.wish.kind {
        MoveKind::Failback => ("failback", reason!(goal_failback, area)),
        MoveKind::Planned | MoveKind::Forced => ("evacuation", reason!(goal_evacuation, area)),
    };
    let record = OperationRecord::new(
        OperationFamily::Move,
        kind,
        (&row.by, &row.wish.reason.as_str().into()),
        goal,
    );
    let record = record.with_stage(timed_stage("moving", row.round, row.at));
    match &row.end {
        Some(why) => record.ended(outcome_of_move(why), why.clone()),
        None => record,
    }
}

pub(super) fn drill_record(id: Revision, row: &DrillRow) -> OperationRecord {
    let goal = reason!(several, reasons = row.plan.steps);
    let record = OperationRecord::new(
        OperationFamily::Drill,
        "drill",
        (&row.by, &row.plan.name.as_str().into()),
        goal,
    );
    let record = record.with_stage(timed_stage(drills::DrillStage::Waiting.as_str(), id, row.at));
    let Some((outcome, why)) =
        row.outcome.as_ref().filter(|_| row.stage == drills::DrillStage::Over)
    else {
        return record.with_stage(timed_stage(
            row.stage.as_str(),
            row.since.revision,
            row.since.at,
        ));
    };
    let outcome = match outcome {
        drills::DrillOutcome::Passed => Done,
        drills::DrillOutcome::MissedTarget => Missed,
        drills::DrillOutcome::Aborted
        | drills::DrillOutcome::Interrupted
        | drills::DrillOutcome::NotStarted => Aborted,
    };
    record.ended_at(outcome, why.clone(), (row.since.revision, row.since.at))
}

pub(super) fn cutover_record(row: &CutoverRow) -> OperationRecord {
    let mut record = OperationRecord::new(
        OperationFamily::Cutover,
        row.goal.name(),
        (&row.by, &row.reason),
        row.title(),
    );
    record.stages = row
        .history
        .iter()
        .map(|(stage, at)| timed_stage(stage.as_str(), Revision(0), *at))
        .collect();
    match &row.end {
        None => record,
        Some(end) if end.given_up.is_empty() => {
            record.ended_at(Done, Reason::NONE, (Revision(0), end.at))
        }
        Some(end) => record.ended_at(
            Aborted,
            reason!(several, reasons = end.given_up),
            (Revision(0), end.at),
        ),
    }
}

/// Builds the record of a partition handover. The requester and reason are empty, because the row
/// does not store them.
pub(super) fn hand_over_record(pair: &PairRow, row: &PartitionHandover) -> OperationRecord {
    let goal = reason!(goal_hand_over, partition = row.partition, site = pair.spec.sites[row.to]);
    let record =
        OperationRecord::new(OperationFamily::HandOver, "hand-over", ("", &Reason::NONE), goal);
    let record = record.with_stage(timed_stage("checks", row.id, WallMs(0)));
    match &row.stage {
        PartitionHandoverStage::Checks => record,
        PartitionHandoverStage::Shuts { .. } => record.with_stage(untimed_stage("shuts")),
        PartitionHandoverStage::Assigned => record.ended(Done, Reason::NONE),
        PartitionHandoverStage::GivenUp(why) => record.ended(Aborted, why.clone()),
    }
}

pub(super) fn takeover_record(pair: &PairRow, row: &Takeover) -> OperationRecord {
    let (lost, survivor) = (&pair.spec.sites[row.lost], &pair.spec.sites[row.lost.other()]);
    let goal = reason!(goal_takeover, lost, survivor);
    let asked_at = row.asked.terms.as_ref().map_or(WallMs(0), |terms| terms.asked_at);
    let record =
        OperationRecord::new(OperationFamily::Takeover, "takeover", (&row.by, &row.reason), goal);
    let record = record.with_stage(timed_stage("approval", row.asked.id, asked_at));
    match &row.stage {
        SiteTakeoverStage::Asked if row.asked.is_denied() => record.ended(Aborted, reason!(denied)),
        SiteTakeoverStage::Asked => record,
        SiteTakeoverStage::Fenced => record.with_stage(untimed_stage("fence")),
        SiteTakeoverStage::Out => record.with_stage(untimed_stage("pledge")),
        SiteTakeoverStage::Taken(_) => record.with_stage(untimed_stage("return")),
        SiteTakeoverStage::Returned(_) => record.ended(Done, Reason::NONE),
        SiteTakeoverStage::Withdrawn(why) => record.ended(Aborted, why.clone()),
    }
}

pub(super) fn verification_record(
    subject: &ServiceName,
    row: &DataVerification,
) -> OperationRecord {
    let goal = reason!(goal_verify, subject);
    let record =
        OperationRecord::new(OperationFamily::Verification, "verify", (&row.by, &row.reason), goal);
    let record = record.with_stage(timed_stage("comparing", row.id, row.at));
    match &row.end {
        None => record,
        Some((VerificationOutcome::Aborted(why), _)) => record.ended(Aborted, why.clone()),
        Some((VerificationOutcome::Finished(findings), _)) => {
            let is_equal = findings.difference_count == 0 && findings.omission_count == 0;
            record.ended(if is_equal { Done } else { Missed }, DataVerification::summary(findings))
        }
    }
}
