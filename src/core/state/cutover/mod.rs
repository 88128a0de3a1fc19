//! State machine for cutovers: operations that replace a service's data directories, such as a
//! restore or a major upgrade. The log entry with the last agent report of a stage also begins the
//! next stage, so the Raft leader only needs to act when an agent is lost.
//!
//! Under the final data swap rule (R4), a cutover enters `Swap` only after every instance has
//! reported that its server has stopped, and cannot be aborted afterwards.

pub(super) mod approval;
mod begin;
pub mod row;

use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use self::row::{CutoverEnd, CutoverRow, RetainedDataDirectories};
use super::describe::{check_reason_length, invalid, not_found, truncate_reason, truncate_text};
use super::journal::Transaction;
use super::role::{self, cutover as roles, require_coordinator};
use super::service::DeclaredService;
use super::tables::Tables;
use super::version::{
    BACKUP_SELECTION_LEVEL, CUTOVERS_LEVEL, SERVICE_EXTRAS_LEVEL, STRICT_EVIDENCE_LEVEL,
};
use crate::cutover::{
    ArchiveTimelineSelector, CutoverGoal, CutoverMode, CutoverPhase, CutoverPhaseStatus,
    CutoverReport, StagedCopyInfo,
};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::spec::ServiceSpec;

/// Maximum number of notes, reasons or extension names that a cutover row stores.
const MAX_LINES: usize = 200;

/// A command that begins, advances or aborts a cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[allow(missing_docs)]
pub enum CutoverTransition {
    /// An operator requests a cutover.
    #[n(0)]
    Begin {
        #[n(0)]
        goal: CutoverGoal,
        #[n(1)]
        depth: CutoverMode,
        #[n(2)]
        reason: Reason,
    },
    /// An agent reports its progress or result in the current stage.
    #[n(1)]
    Report(#[n(0)] CutoverReport),
    /// An approver accepts the data loss that the cutover causes.
    #[n(2)]
    Approve {
        #[n(0)]
        id: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// An operator or the Raft leader aborts the cutover.
    #[n(3)]
    GiveUp {
        #[n(0)]
        id: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// The Raft leader makes `candidate` the primary, without waiting for instances that have not
    /// swapped their data yet.
    #[n(4)]
    Grant {
        #[n(0)]
        id: Revision,
        #[n(1)]
        candidate: InstanceName,
    },
    /// An operator requests a restore along a chosen timeline history.
    #[n(5)]
    BeginOn {
        #[n(0)]
        goal: CutoverGoal,
        #[n(1)]
        depth: CutoverMode,
        #[n(2)]
        reason: Reason,
        #[n(3)]
        history: ArchiveTimelineSelector,
    },
    /// An operator requests a restore from a chosen backup.
    #[n(6)]
    BeginFrom {
        #[n(0)]
        goal: CutoverGoal,
        #[n(1)]
        depth: CutoverMode,
        #[n(2)]
        reason: Reason,
        #[n(3)]
        history: Option<ArchiveTimelineSelector>,
        #[n(4)]
        backup: String,
    },
}

impl CutoverTransition {
    /// The feature level that this change needs.
    pub(crate) const fn level(&self) -> u32 {
        match self {
            Self::Report(report) if report.is_archive_in_use().is_some() => STRICT_EVIDENCE_LEVEL,
            Self::BeginFrom { .. } => BACKUP_SELECTION_LEVEL,
            Self::BeginOn { .. } => SERVICE_EXTRAS_LEVEL,
            _ => CUTOVERS_LEVEL,
        }
    }

    /// Returns the name of this command in the audit record of a refused attempt.
    pub(crate) const fn attempt(&self) -> &'static str {
        match self {
            Self::Begin { .. } | Self::BeginOn { .. } | Self::BeginFrom { .. } => "cutover.begin",
            Self::Report(_) => "cutover.report",
            Self::Approve { .. } => "cutover.approve",
            Self::GiveUp { .. } => "cutover.give_up",
            Self::Grant { .. } => "cutover.grant",
        }
    }
}

pub(super) fn run(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    change: CutoverTransition,
) -> Result<Reply, Rejection> {
    match change {
        CutoverTransition::Begin { goal, depth, reason } => {
            begin::begin(tx, name, (goal, depth), reason)
        }
        CutoverTransition::BeginOn { goal, depth, reason, history } => {
            begin::begin_with_source(tx, name, (goal, depth), reason, (Some(history), None))
        }
        CutoverTransition::BeginFrom { goal, depth, reason, history, backup } => {
            begin::begin_with_source(tx, name, (goal, depth), reason, (history, Some(backup)))
        }
        CutoverTransition::Report(report) => {
            CutoverUpdate::load(tx, name, report.id)?.apply_report(report)
        }
        CutoverTransition::Approve { id, reason } => {
            CutoverUpdate::load(tx, name, id)?.approve(&reason)
        }
        CutoverTransition::GiveUp { id, reason } => {
            check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
            let mut run = CutoverUpdate::load(tx, name, id)?;
            if !run.row.is_in_progress() || run.row.stage == CutoverPhase::Swap {
                let problem = reason!(cutover_past_abort, cutover = id);
                return Err(invalid("id", problem, reason!(fix_database_back)));
            }
            let why = reason!(about, subject = run.tx.principal, why = reason);
            run.abort(vec![why]);
            Ok(run.save())
        }
        CutoverTransition::Grant { id, candidate } => {
            require_coordinator(tx)?;
            let mut run = CutoverUpdate::load(tx, name, id)?;
            if !run.row.is_in_progress() || !run.can_lead(&candidate) {
                let problem = reason!(copy_incomplete, candidate);
                return Err(invalid("candidate", problem, reason!(fix_leader_retries)));
            }
            run.grant_primary(candidate);
            Ok(run.save())
        }
    }
}

/// Aborts a cutover that has not reached the data swap when one of the service's agents restarts.
/// The restarted agent has lost its staged server and has forgotten any command to halt; see the
/// cutover abort rule (R3).
pub(super) fn abort_on_agent_restart(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
) {
    if let Some(mut run) = CutoverUpdate::load_latest(tx, name)
        && run.row.is_in_progress()
        && run.row.stage < CutoverPhase::Swap
    {
        run.abort(vec![reason!(agent_restarted, instance)]);
        run.save();
    }
}

/// Returns an error if the service has a cutover in progress.
pub(super) fn check_no_open_cutover(rows: &Tables, name: &ServiceName) -> Result<(), Rejection> {
    match rows.cutovers().get(name).filter(|row| row.is_in_progress()) {
        Some(row) => Err(Rejection::InUse {
            what: "service".to_owned(),
            name: name.to_string(),
            by: reason!(cutover_under_way, cutover = row.id),
        }),
        None => Ok(()),
    }
}

/// Rejects a change to the service's instances or topology during a cutover, because the cutover
/// counts the reports of those instances.
pub(super) fn check_spec_change(rows: &Tables, spec: &ServiceSpec) -> Result<(), Rejection> {
    let was = rows.services().get(&spec.name);
    let is_same = was.is_none_or(|was| {
        (&was.spec.instances, was.spec.topology) == (&spec.instances, spec.topology)
    });
    if is_same { Ok(()) } else { check_no_open_cutover(rows, &spec.name) }
}

/// Stops waiting for the data swap of instances that were removed from the declaration.
pub(super) fn drop_removed_instances(tx: &mut Transaction<'_>, spec: &ServiceSpec) {
    let Some(was) = tx.tables().cutovers().get(&spec.name) else { return };
    let mut row = CutoverRow::clone(was);
    row.due.retain(|name| spec.instance(name).is_some());
    if row != **was {
        tx.set_cutover(&spec.name, Some(row));
    }
}

/// Deletes the cutover row of a service that is being deleted.
pub(super) fn delete_for_service(tx: &mut Transaction<'_>, name: &ServiceName) {
    if tx.tables().cutovers().contains_key(name) {
        tx.set_cutover(name, None);
    }
}

/// Deletes all cutover rows after the coordinators are restored, because rows from a backup do not
/// describe the current data directories.
pub(super) fn reset_after_restore(tx: &mut Transaction<'_>) {
    for name in tx.tables().cutovers().keys().cloned().collect::<Vec<_>>() {
        tx.set_cutover(&name, None);
    }
}

/// A working copy of one cutover row, which is modified and saved while one log entry is applied.
struct CutoverUpdate<'d, 'a> {
    tx: &'d mut Transaction<'a>,
    name: &'d ServiceName,
    service: Arc<DeclaredService>,
    row: CutoverRow,
}

impl<'d, 'a> CutoverUpdate<'d, 'a> {
    fn load_latest(tx: &'d mut Transaction<'a>, name: &'d ServiceName) -> Option<Self> {
        let row = CutoverRow::clone(tx.tables().cutovers().get(name)?);
        let service = tx.tables().services().get(name)?.clone();
        Some(Self { tx, name, service, row })
    }

    fn load(
        tx: &'d mut Transaction<'a>,
        name: &'d ServiceName,
        id: Revision,
    ) -> Result<Self, Rejection> {
        role::active_passive_service(tx, name)?;
        let run = Self::load_latest(tx, name).filter(|run| run.row.id == id);
        run.ok_or_else(|| not_found("cutover", format!("{name}/{id}")))
    }

    fn save(self) -> Reply {
        self.tx.set_cutover(self.name, Some(self.row));
        Reply::Done { revision: self.tx.revision }
    }

    fn record_audit(&mut self, what: &'static str, outcome: impl Into<Reason>) {
        let why = reason!(of_cutover, cutover = self.row.id, why = self.row.reason);
        let (why, outcome) =
            (truncate_reason(why, MAX_TEXT_BYTES), truncate_reason(outcome.into(), MAX_TEXT_BYTES));
        self.tx.audit(what, self.name.as_str(), why, outcome);
    }

    fn apply_report(mut self, report: CutoverReport) -> Result<Reply, Rejection> {
        let speaker =
            self.tx.principal.service_and_instance().filter(|(service, _)| service == self.name);
        let role = self.tx.tables().roles().get(self.name);
        let is_newest = |instance: &InstanceName| {
            let row = role.and_then(|role| role.instances.get(instance));
            row.is_some_and(|row| row.nonce == report.nonce && row.quarantined.is_none())
        };
        let Some((_, instance)) = speaker.filter(|(_, instance)| is_newest(instance)) else {
            let problem = reason!(not_newest_start, by = self.tx.principal);
            return Err(invalid("report", problem, reason!(fix_end_agent)));
        };
        let is_due = self.row.stage == report.stage && self.row.due.contains(&instance);
        let may_fail = self.row.is_in_progress() && self.row.stage < CutoverPhase::Swap;
        match report.said {
            // A staged server can fail even when its agent has no work in the current stage, so a
            // failure is accepted from any instance.
            CutoverPhaseStatus::Failed(why) if may_fail => {
                self.abort(why.iter().map(|why| reason!(about, subject = instance, why)).collect());
            }
            _ if !is_due => return Ok(Reply::Unchanged { revision: self.tx.revision }),
            CutoverPhaseStatus::Failed(why) => self.set_progress(instance, &why.join("; ")),
            CutoverPhaseStatus::Progress(text) => self.set_progress(instance, &text),
            CutoverPhaseStatus::Done { notes, staged } => {
                self.row.due.remove(&instance);
                self.row.progress.remove(&instance);
                self.row.notes.extend(clip_reasons(notes));
                self.row.notes.truncate(MAX_LINES);
                if let Some(staged) = staged.filter(|_| instance == self.row.builder) {
                    let extensions = staged.extensions.iter().take(MAX_LINES);
                    let extensions =
                        extensions.map(|it| truncate_text(it, MAX_NAME_BYTES).to_owned()).collect();
                    self.row.staged = StagedCopyInfo { extensions, ..staged };
                }
                self.advance_stages();
            }
        }
        Ok(self.save())
    }

    fn set_progress(&mut self, instance: InstanceName, text: &str) {
        self.row.progress.insert(instance, truncate_text(text, MAX_TEXT_BYTES).to_owned());
    }

    /// Advances through the stages until one has to wait for an agent or an approval, or the
    /// cutover ends.
    fn advance_stages(&mut self) {
        let service = self.service.clone();
        while self.row.is_in_progress() && self.row.due.is_empty() {
            if self.waits_for_approvers() {
                return;
            }
            match (self.row.next_stage(&service.spec), self.abort_reason()) {
                (_, Some(why)) => self.abort(vec![why]),
                (Some(stage), None) => self.enter_stage(stage),
                (None, None) if self.row.stage == CutoverPhase::Swap => {
                    return self.grant_primary(self.row.builder.clone());
                }
                (None, None) => self.finish(),
            }
        }
    }

    fn abort_reason(&self) -> Option<Reason> {
        let role = self.tx.tables().roles().get(self.name)?;
        self.row.abort_reason(role)
    }

    fn enter_stage(&mut self, stage: CutoverPhase) {
        let all = self.service.spec.instances.iter().map(|one| &one.name);
        self.row.due = all.filter(|name| self.row.takes_part(name, stage)).cloned().collect();
        self.row.stage = stage;
        self.row.history.push((stage, self.tx.proposed_at));
        match stage {
            CutoverPhase::Stop => roles::close_routes(self.tx, self.name),
            CutoverPhase::Swap => {
                let primary = roles::remove_primary(self.tx, self.name, self.row.staged.timeline);
                self.row.kept = Some(RetainedDataDirectories {
                    id: self.row.id,
                    primary,
                    at: self.tx.proposed_at,
                });
            }
            _ => {}
        }
        if stage > CutoverPhase::Check {
            self.record_audit("cutover.advanced", stage.as_str());
        }
    }

    fn can_lead(&self, candidate: &InstanceName) -> bool {
        let role = self.tx.tables().roles().get(self.name);
        role.is_some_and(|role| self.row.can_become_primary(&self.service.spec, role, candidate))
    }

    fn grant_primary(&mut self, candidate: InstanceName) {
        if !self.can_lead(&candidate) {
            return;
        }
        let all = self.service.spec.instances.iter().map(|one| one.name.clone());
        let swapped = all.filter(|name| !self.row.due.contains(name)).collect();
        roles::grant(self.tx, self.name, candidate, swapped, self.row.id);
        if self.row.goal == CutoverGoal::Back
            && self.tx.feature_level() >= super::version::CUTOVER_ROLLBACK_STANDBYS_LEVEL
        {
            roles::require_all_standbys(self.tx, &self.service.spec);
        }
        self.finish();
    }

    fn finish(&mut self) {
        if self.row.goal == CutoverGoal::Discard && self.row.depth == CutoverMode::Whole {
            self.row.kept = None;
        }
        self.row.end = Some(CutoverEnd { at: self.tx.proposed_at, given_up: Vec::new() });
        let outcome = [self.row.title()].into_iter().chain(self.row.notes.iter().rev().cloned());
        self.record_audit("cutover.done", reason!(several, reasons = outcome.collect::<Vec<_>>()));
    }

    /// Aborts the cutover. The agents return to their previous roles, and the primary's agent
    /// reopens the routes.
    fn abort(&mut self, why: Vec<Reason>) {
        let mut given_up = clip_reasons(why);
        if given_up.is_empty() {
            given_up.push(reason!(no_reason));
        }
        self.record_audit("cutover.given_up", reason!(several, reasons = given_up));
        self.row.end = Some(CutoverEnd { at: self.tx.proposed_at, given_up });
        self.row.due.clear();
        self.row.progress.clear();
    }
}

fn clip_reasons(all: Vec<impl Into<Reason>>) -> Vec<Reason> {
    all.into_iter()
        .take(MAX_LINES)
        .map(|line| truncate_reason(line.into(), MAX_TEXT_BYTES))
        .collect()
}
