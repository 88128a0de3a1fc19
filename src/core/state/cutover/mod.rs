//! The cutovers table (protocol.md R). The last report of a stage begins the next one in the same entry, so
//! a cutover needs the leader only when an agent is lost.
//!
//! It must never enter `Swap` before each instance has reported its server as stopped, and never give up
//! after that.

pub(super) mod approval;
mod begin;
pub mod row;

use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use self::row::{Cutover, End, Kept};
use super::describe::{check_reason, clip, clipped, invalid, not_found};
use super::journal::Draft;
use super::role::{self, by_cluster, cutover as roles};
use super::service::Service;
use super::tables::Tables;
use super::version::{ANNEX_LEVEL, BACKUP_LEVEL, CUTOVERS_LEVEL, EVIDENCE_LEVEL};
use crate::cutover::{CutoverReport, Depth, Goal, History, Said, Stage, Staged};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::spec::ServiceSpec;

/// The most notes, reasons or extensions that a row keeps.
const MAX_LINES: usize = 200;

/// What happens to a cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[allow(missing_docs)]
pub enum CutoverChange {
    /// An operator asks for one.
    #[n(0)]
    Begin {
        #[n(0)]
        goal: Goal,
        #[n(1)]
        depth: Depth,
        #[n(2)]
        reason: Reason,
    },
    /// An agent reports its part.
    #[n(1)]
    Report(#[n(0)] CutoverReport),
    /// An approver allows its loss.
    #[n(2)]
    Approve {
        #[n(0)]
        id: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// An operator or the leader gives it up.
    #[n(3)]
    GiveUp {
        #[n(0)]
        id: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// The leader waits no longer for instances that have not swapped.
    #[n(4)]
    Grant {
        #[n(0)]
        id: Revision,
        #[n(1)]
        candidate: InstanceName,
    },
    /// An operator asks for a restore, and chooses the history.
    #[n(5)]
    BeginOn {
        #[n(0)]
        goal: Goal,
        #[n(1)]
        depth: Depth,
        #[n(2)]
        reason: Reason,
        #[n(3)]
        history: History,
    },
    /// An operator asks for a restore, and chooses the backup.
    #[n(6)]
    BeginFrom {
        #[n(0)]
        goal: Goal,
        #[n(1)]
        depth: Depth,
        #[n(2)]
        reason: Reason,
        #[n(3)]
        history: Option<History>,
        #[n(4)]
        backup: String,
    },
}

impl CutoverChange {
    /// The feature level that this change needs.
    pub(crate) const fn level(&self) -> u32 {
        match self {
            Self::Report(report) if report.is_archive_in_use().is_some() => EVIDENCE_LEVEL,
            Self::BeginFrom { .. } => BACKUP_LEVEL,
            Self::BeginOn { .. } => ANNEX_LEVEL,
            _ => CUTOVERS_LEVEL,
        }
    }

    /// As in the record of a refusal.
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
    draft: &mut Draft<'_>,
    name: &ServiceName,
    change: CutoverChange,
) -> Result<Reply, Rejection> {
    match change {
        CutoverChange::Begin { goal, depth, reason } => {
            begin::begin(draft, name, (goal, depth), reason)
        }
        CutoverChange::BeginOn { goal, depth, reason, history } => {
            begin::begin_on(draft, name, (goal, depth), reason, (Some(history), None))
        }
        CutoverChange::BeginFrom { goal, depth, reason, history, backup } => {
            begin::begin_on(draft, name, (goal, depth), reason, (history, Some(backup)))
        }
        CutoverChange::Report(report) => Run::of(draft, name, report.id)?.report(report),
        CutoverChange::Approve { id, reason } => Run::of(draft, name, id)?.approve(&reason),
        CutoverChange::GiveUp { id, reason } => {
            check_reason("reason", &reason, MAX_TEXT_BYTES)?;
            let mut run = Run::of(draft, name, id)?;
            if !run.row.is_open() || run.row.stage == Stage::Swap {
                let problem = reason!(cutover_past_abort, cutover = id);
                return Err(invalid("id", problem, reason!(fix_database_back)));
            }
            let why = reason!(about, subject = run.draft.by, why = reason);
            run.give_up(vec![why]);
            Ok(run.save())
        }
        CutoverChange::Grant { id, candidate } => {
            by_cluster(draft)?;
            let mut run = Run::of(draft, name, id)?;
            if !run.row.is_open() || !run.can_lead(&candidate) {
                let problem = reason!(copy_incomplete, candidate);
                return Err(invalid("candidate", problem, reason!(fix_leader_retries)));
            }
            run.grant(candidate);
            Ok(run.save())
        }
    }
}

/// R3: an agent that has started again has lost its staged server, and knows of no halt.
pub(super) fn agent_started(draft: &mut Draft<'_>, name: &ServiceName, instance: &InstanceName) {
    if let Some(mut run) = Run::newest(draft, name)
        && run.row.is_open()
        && run.row.stage < Stage::Swap
    {
        run.give_up(vec![reason!(agent_restarted, instance)]);
        run.save();
    }
}

/// Refuses what would compete with an open cutover.
pub(super) fn none_open(rows: &Tables, name: &ServiceName) -> Result<(), Rejection> {
    match rows.cutovers().get(name).filter(|row| row.is_open()) {
        Some(row) => Err(Rejection::InUse {
            what: "service".to_owned(),
            name: name.to_string(),
            by: reason!(cutover_under_way, cutover = row.id),
        }),
        None => Ok(()),
    }
}

/// The instances of a service stay as they are while a cutover counts their reports.
pub(super) fn may_change(rows: &Tables, spec: &ServiceSpec) -> Result<(), Rejection> {
    let was = rows.services().get(&spec.name);
    let is_same = was.is_none_or(|was| {
        (&was.spec.instances, was.spec.topology) == (&spec.instances, spec.topology)
    });
    if is_same { Ok(()) } else { none_open(rows, &spec.name) }
}

/// An instance that is removed owes no swap.
pub(super) fn align(draft: &mut Draft<'_>, spec: &ServiceSpec) {
    let Some(was) = draft.rows().cutovers().get(&spec.name) else { return };
    let mut row = Cutover::clone(was);
    row.due.retain(|name| spec.instance(name).is_some());
    if row != **was {
        draft.set_cutover(&spec.name, Some(row));
    }
}

/// The row goes with its service.
pub(super) fn forget(draft: &mut Draft<'_>, name: &ServiceName) {
    if draft.rows().cutovers().contains_key(name) {
        draft.set_cutover(name, None);
    }
}

/// A cutover in a backup of the nodes says nothing about the directories of today.
pub(super) fn begin_anew(draft: &mut Draft<'_>) {
    for name in draft.rows().cutovers().keys().cloned().collect::<Vec<_>>() {
        draft.set_cutover(&name, None);
    }
}

/// One cutover in one entry.
struct Run<'d, 'a> {
    draft: &'d mut Draft<'a>,
    name: &'d ServiceName,
    service: Arc<Service>,
    row: Cutover,
}

impl<'d, 'a> Run<'d, 'a> {
    fn newest(draft: &'d mut Draft<'a>, name: &'d ServiceName) -> Option<Self> {
        let row = Cutover::clone(draft.rows().cutovers().get(name)?);
        let service = draft.rows().services().get(name)?.clone();
        Some(Self { draft, name, service, row })
    }

    fn of(
        draft: &'d mut Draft<'a>,
        name: &'d ServiceName,
        id: Revision,
    ) -> Result<Self, Rejection> {
        role::active(draft, name)?;
        let run = Self::newest(draft, name).filter(|run| run.row.id == id);
        run.ok_or_else(|| not_found("cutover", format!("{name}/{id}")))
    }

    fn save(self) -> Reply {
        self.draft.set_cutover(self.name, Some(self.row));
        Reply::Done { revision: self.draft.revision }
    }

    fn note(&mut self, what: &'static str, outcome: impl Into<Reason>) {
        let why = reason!(of_cutover, cutover = self.row.id, why = self.row.reason);
        let (why, outcome) =
            (clipped(why, MAX_TEXT_BYTES), clipped(outcome.into(), MAX_TEXT_BYTES));
        self.draft.note(what, self.name.as_str(), why, outcome);
    }

    fn report(mut self, report: CutoverReport) -> Result<Reply, Rejection> {
        let speaker = self.draft.by.instance().filter(|(service, _)| service == self.name);
        let role = self.draft.rows().roles().get(self.name);
        let is_newest = |instance: &InstanceName| {
            let row = role.and_then(|role| role.instances.get(instance));
            row.is_some_and(|row| row.nonce == report.nonce && row.quarantined.is_none())
        };
        let Some((_, instance)) = speaker.filter(|(_, instance)| is_newest(instance)) else {
            let problem = reason!(not_newest_start, by = self.draft.by);
            return Err(invalid("report", problem, reason!(fix_end_agent)));
        };
        let is_due = self.row.stage == report.stage && self.row.due.contains(&instance);
        let may_fail = self.row.is_open() && self.row.stage < Stage::Swap;
        match report.said {
            // A staged server can fail while its agent has no part in the stage.
            Said::Failed(why) if may_fail => {
                self.give_up(
                    why.iter().map(|why| reason!(about, subject = instance, why)).collect(),
                );
            }
            _ if !is_due => return Ok(Reply::Unchanged { revision: self.draft.revision }),
            Said::Failed(why) => self.set_progress(instance, &why.join("; ")),
            Said::Progress(text) => self.set_progress(instance, &text),
            Said::Done { notes, staged } => {
                self.row.due.remove(&instance);
                self.row.progress.remove(&instance);
                self.row.notes.extend(lines(notes));
                self.row.notes.truncate(MAX_LINES);
                if let Some(staged) = staged.filter(|_| instance == self.row.builder) {
                    let extensions = staged.extensions.iter().take(MAX_LINES);
                    let extensions =
                        extensions.map(|it| clip(it, MAX_NAME_BYTES).to_owned()).collect();
                    self.row.staged = Staged { extensions, ..staged };
                }
                self.go_on();
            }
        }
        Ok(self.save())
    }

    fn set_progress(&mut self, instance: InstanceName, text: &str) {
        self.row.progress.insert(instance, clip(text, MAX_TEXT_BYTES).to_owned());
    }

    /// Enters each stage that waits for nothing more.
    fn go_on(&mut self) {
        let service = self.service.clone();
        while self.row.is_open() && self.row.due.is_empty() {
            if self.waits_for_approvers() {
                return;
            }
            match (self.row.next_stage(&service.spec), self.broken()) {
                (_, Some(why)) => self.give_up(vec![why]),
                (Some(stage), None) => self.enter(stage),
                (None, None) if self.row.stage == Stage::Swap => {
                    return self.grant(self.row.builder.clone());
                }
                (None, None) => self.finish(),
            }
        }
    }

    fn broken(&self) -> Option<Reason> {
        let role = self.draft.rows().roles().get(self.name)?;
        self.row.broken_by(role)
    }

    fn enter(&mut self, stage: Stage) {
        let all = self.service.spec.instances.iter().map(|one| &one.name);
        self.row.due = all.filter(|name| self.row.takes_part(name, stage)).cloned().collect();
        self.row.stage = stage;
        self.row.history.push((stage, self.draft.at));
        match stage {
            Stage::Stop => roles::close_routes(self.draft, self.name),
            Stage::Swap => {
                let primary = roles::vacate(self.draft, self.name, self.row.staged.timeline);
                self.row.kept = Some(Kept { id: self.row.id, primary, at: self.draft.at });
            }
            _ => {}
        }
        if stage > Stage::Check {
            self.note("cutover.advanced", stage.as_str());
        }
    }

    fn can_lead(&self, candidate: &InstanceName) -> bool {
        let role = self.draft.rows().roles().get(self.name);
        role.is_some_and(|role| self.row.can_lead(&self.service.spec, role, candidate))
    }

    fn grant(&mut self, candidate: InstanceName) {
        if !self.can_lead(&candidate) {
            return;
        }
        let all = self.service.spec.instances.iter().map(|one| one.name.clone());
        let swapped = all.filter(|name| !self.row.due.contains(name)).collect();
        roles::grant(self.draft, self.name, candidate, swapped, self.row.id);
        if self.row.goal == Goal::Back && self.draft.level() >= super::version::KEPT_LEVEL {
            roles::count_all_standbys(self.draft, &self.service.spec);
        }
        self.finish();
    }

    fn finish(&mut self) {
        if self.row.goal == Goal::Discard && self.row.depth == Depth::Whole {
            self.row.kept = None;
        }
        self.row.end = Some(End { at: self.draft.at, given_up: Vec::new() });
        let outcome = [self.row.title()].into_iter().chain(self.row.notes.iter().rev().cloned());
        self.note("cutover.done", reason!(several, reasons = outcome.collect::<Vec<_>>()));
    }

    /// The agents take their old orders up again. The primary's agent opens the routes.
    fn give_up(&mut self, why: Vec<Reason>) {
        let mut given_up = lines(why);
        if given_up.is_empty() {
            given_up.push(reason!(no_reason));
        }
        self.note("cutover.given_up", reason!(several, reasons = given_up));
        self.row.end = Some(End { at: self.draft.at, given_up });
        self.row.due.clear();
        self.row.progress.clear();
    }
}

fn lines(all: Vec<impl Into<Reason>>) -> Vec<Reason> {
    all.into_iter().take(MAX_LINES).map(|line| clipped(line.into(), MAX_TEXT_BYTES)).collect()
}
