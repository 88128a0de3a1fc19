//! What the row of each family tells about its operation. A row knows few times; the record adds the others.

use super::record::{Family, OperationEnd, OperationOutcome, OperationRecord, StageBegan};
use crate::id::{Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::{Phase, Turn, WorkKind};
use crate::state::cutover::row::Cutover;
use crate::state::drills::{self, Drill};
use crate::state::legacy::sentences::outcome_of_move;
use crate::state::moves::{Move, MoveKind};
use crate::state::pair::row::{HandOver, HandOverStage, Pair, Takeover, TakeoverStage};
use crate::state::role::row::Operation;
use crate::state::upkeep::Work;
use crate::state::verification::{Ending, Verification};
use crate::time::WallMs;

use OperationOutcome::{Aborted, Done, Missed};

fn began(name: &str, revision: Revision, at: WallMs) -> StageBegan {
    StageBegan { name: name.to_owned(), revision, at }
}

fn untimed(name: &str) -> StageBegan {
    began(name, Revision(0), WallMs(0))
}

impl OperationRecord {
    fn new(family: Family, kind: &str, (by, reason): (&str, &Reason), goal: Reason) -> Self {
        let (kind, by, reason) = (kind.to_owned(), by.to_owned(), reason.clone());
        Self { family, kind, by, reason, goal, stages: Vec::new(), end: None }
    }

    /// Adds a stage, unless it is the present one.
    fn at(mut self, stage: StageBegan) -> Self {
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
        Self { end: Some(OperationEnd { outcome, why }), ..self }.at(began(
            outcome.as_str(),
            revision,
            at,
        ))
    }
}

pub(super) fn role_change(row: &Operation) -> OperationRecord {
    let goal = row
        .kind
        .wanted()
        .map_or(reason!(goal_any_primary), |instance| reason!(goal_primary, instance));
    let mut record =
        OperationRecord::new(Family::RoleChange, row.kind.name(), (&row.by, &row.reason), goal);
    let open = row.history.iter().filter(|(phase, ..)| !phase.is_over());
    record.stages =
        open.map(|(phase, revision, at)| began(phase.as_str(), *revision, *at)).collect();
    let last = row.history.last().map(|(_, revision, at)| (*revision, *at)).unwrap_or_default();
    match (row.phase.is_over(), row.miss()) {
        (false, _) => record,
        (true, Some(miss)) => record.ended_at(Missed, miss, last),
        (true, None) if row.phase == Phase::GivenUp => record.ended_at(Aborted, Reason::NONE, last),
        (true, None) => record.ended_at(Done, Reason::NONE, last),
    }
}

pub(super) fn work(row: &Work) -> OperationRecord {
    let (kind, instances) = (row.kind.name(), row.instances.iter().collect::<Vec<_>>());
    let goal = reason!(goal_work, kind, instances);
    let record = OperationRecord::new(Family::Work, kind, (&row.by, &row.reason), goal);
    let record = record.at(began("running", row.id, row.at));
    match (&row.end, row.left().next()) {
        (Some(_), None) => record.ended(Done, Reason::NONE),
        (Some(why), Some(_)) => record.ended(Aborted, why.clone()),
        (None, _) if !matches!(row.kind, WorkKind::Restart { .. }) => record,
        (None, _) => match row.turn {
            Turn::Undecided => record,
            Turn::Standbys => record.at(untimed("standbys")),
            Turn::Primary => record.at(untimed("primary")),
        },
    }
}

pub(super) fn area_move(row: &Move) -> OperationRecord {
    let area = &row.wish.area;
    let (kind, goal) = match row.wish.kind {
        MoveKind::Failback => ("failback", reason!(goal_failback, area)),
        MoveKind::Planned | MoveKind::Forced => ("evacuation", reason!(goal_evacuation, area)),
    };
    let record =
        OperationRecord::new(Family::Move, kind, (&row.by, &row.wish.reason.as_str().into()), goal);
    let record = record.at(began("moving", row.round, row.at));
    match &row.end {
        Some(why) => record.ended(outcome_of_move(why), why.clone()),
        None => record,
    }
}

pub(super) fn drill(id: Revision, row: &Drill) -> OperationRecord {
    let goal = reason!(several, reasons = row.plan.steps);
    let record = OperationRecord::new(
        Family::Drill,
        "drill",
        (&row.by, &row.plan.name.as_str().into()),
        goal,
    );
    let record = record.at(began(drills::Stage::Waiting.as_str(), id, row.at));
    let Some((outcome, why)) = row.outcome.as_ref().filter(|_| row.stage == drills::Stage::Over)
    else {
        return record.at(began(row.stage.as_str(), row.since.revision, row.since.at));
    };
    let outcome = match outcome {
        drills::Outcome::Passed => Done,
        drills::Outcome::MissedTarget => Missed,
        drills::Outcome::Aborted | drills::Outcome::Interrupted | drills::Outcome::NotStarted => {
            Aborted
        }
    };
    record.ended_at(outcome, why.clone(), (row.since.revision, row.since.at))
}

pub(super) fn cutover(row: &Cutover) -> OperationRecord {
    let mut record =
        OperationRecord::new(Family::Cutover, row.goal.name(), (&row.by, &row.reason), row.title());
    record.stages =
        row.history.iter().map(|(stage, at)| began(stage.as_str(), Revision(0), *at)).collect();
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

/// The row of a hand-over has no requester and no reason.
pub(super) fn hand_over(pair: &Pair, row: &HandOver) -> OperationRecord {
    let goal = reason!(goal_hand_over, partition = row.partition, site = pair.spec.sites[row.to]);
    let record = OperationRecord::new(Family::HandOver, "hand-over", ("", &Reason::NONE), goal);
    let record = record.at(began("checks", row.id, WallMs(0)));
    match &row.stage {
        HandOverStage::Checks => record,
        HandOverStage::Shuts { .. } => record.at(untimed("shuts")),
        HandOverStage::Assigned => record.ended(Done, Reason::NONE),
        HandOverStage::GivenUp(why) => record.ended(Aborted, why.clone()),
    }
}

pub(super) fn takeover(pair: &Pair, row: &Takeover) -> OperationRecord {
    let (lost, survivor) = (&pair.spec.sites[row.lost], &pair.spec.sites[row.lost.other()]);
    let goal = reason!(goal_takeover, lost, survivor);
    let asked_at = row.asked.terms.as_ref().map_or(WallMs(0), |terms| terms.asked_at);
    let record = OperationRecord::new(Family::Takeover, "takeover", (&row.by, &row.reason), goal);
    let record = record.at(began("approval", row.asked.id, asked_at));
    match &row.stage {
        TakeoverStage::Asked if row.asked.is_denied() => record.ended(Aborted, reason!(denied)),
        TakeoverStage::Asked => record,
        TakeoverStage::Fenced => record.at(untimed("fence")),
        TakeoverStage::Out => record.at(untimed("pledge")),
        TakeoverStage::Taken(_) => record.at(untimed("return")),
        TakeoverStage::Returned(_) => record.ended(Done, Reason::NONE),
        TakeoverStage::Withdrawn(why) => record.ended(Aborted, why.clone()),
    }
}

pub(super) fn verification(subject: &ServiceName, row: &Verification) -> OperationRecord {
    let goal = reason!(goal_verify, subject);
    let record = OperationRecord::new(Family::Verification, "verify", (&row.by, &row.reason), goal);
    let record = record.at(began("comparing", row.id, row.at));
    match &row.end {
        None => record,
        Some((Ending::Aborted(why), _)) => record.ended(Aborted, why.clone()),
        Some((Ending::Finished(findings), _)) => {
            let is_equal = findings.difference_count == 0 && findings.omission_count == 0;
            record.ended(if is_equal { Done } else { Missed }, Verification::summary(findings))
        }
    }
}
