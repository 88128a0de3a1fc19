//! The verifications table. A verification compares the data of a primary with its standbys, or the
//! two sites of an active-active pair (a site is one half of a pair). The table keeps the most
//! recent verification of each service and pair, and all known differences.
//!
//! A difference stays on record until a later verification finds the same object equal. An aborted
//! run, or a run that cannot reach the standby, therefore never hides a difference. The table also
//! records when the last difference was repaired, because an older backup may still contain it.

use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::Serialize;

use super::ReplicatedState;
use super::describe::{check_reason_length, invalid, not_found, truncate_reason, truncate_text};
use super::journal::Transaction;
use super::role;
use super::tables::Tables;
use super::version::{DATA_VERIFICATION_LEVEL, DIFFERENCE_RETENTION_LEVEL, STRICT_EVIDENCE_LEVEL};
use crate::command::DataVerificationCommand;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::site::PairSide;
use crate::time::WallMs;
use crate::verify::{
    DatabaseAspect, Difference, MAX_FINDING_TEXT_BYTES, MAX_LISTED_FINDINGS, VerifyEffort,
    VerifyFindings, VerifyProgress,
};

/// One run of the data consistency check between a primary and its standbys, or between the two
/// halves of an active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct DataVerification {
    /// The verification's id, which is the revision of the log entry that began it.
    #[n(0)]
    pub id: Revision,
    /// The principal that requested the verification.
    #[n(1)]
    pub by: String,
    /// The reason that the requester gave.
    #[n(2)]
    pub reason: Reason,
    /// Wall-clock time at which the verification began.
    #[n(3)]
    pub at: WallMs,
    /// Whether the verification also runs `amcheck`, and how fast it may read.
    #[n(4)]
    pub effort: VerifyEffort,
    /// The service whose primary runs the comparison: the verified service itself, or the first
    /// half of an active-active pair.
    #[n(5)]
    pub site: ServiceName,
    /// The primary instance whose agent runs the comparison.
    #[n(6)]
    pub runner: InstanceName,
    /// The epoch of the primary that runs the comparison. A report that arrives under another epoch
    /// aborts the verification.
    #[n(7)]
    pub epoch: Epoch,
    /// The most recent progress message from the agent that runs the comparison.
    #[n(8)]
    pub progress: String,
    /// How and when the verification ended, or `None` while it is running.
    #[n(9)]
    pub end: Option<(VerificationOutcome, WallMs)>,
    /// The differences that this or an earlier verification found, and that no later verification
    /// has ruled out.
    #[n(10)]
    pub known: Vec<Difference>,
    /// The second half of an active-active pair, or `None` if a single service is verified.
    #[n(11)]
    pub other_site: Option<ServiceName>,
    /// When the last known difference was found to be repaired. `None` if the row was written below
    /// feature level 20, which does not record this.
    #[n(12)]
    pub last_repair: Option<LastDataRepair>,
}

/// When a verification last found that all known data differences had been repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Encode, Decode)]
pub enum LastDataRepair {
    /// No repair of the known differences has been recorded so far.
    #[n(0)]
    Never,
    /// The last known difference was repaired at or before this time.
    #[n(1)]
    At(#[n(0)] WallMs),
}

/// The way in which a verification ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Encode, Decode)]
pub enum VerificationOutcome {
    /// The verification ran to completion, with these findings.
    #[n(0)]
    Finished(#[n(0)] VerifyFindings),
    /// The verification was aborted or failed, for this reason.
    #[n(1)]
    Aborted(#[n(0)] Reason),
}

impl DataVerification {
    /// Returns the time up to which backups may contain a data difference that has since been
    /// repaired, or `None` if nothing was repaired. An older row that does not record repairs is
    /// treated as if its last verification had seen a repair.
    pub fn backups_suspect_until(&self) -> Option<WallMs> {
        match self.last_repair {
            Some(LastDataRepair::Never) => None,
            Some(LastDataRepair::At(at)) => Some(at),
            None => Some(self.end.as_ref().map_or(self.at, |(_, at)| *at)),
        }
    }

    /// Returns advice for the operator: the command or step that repairs `difference`.
    pub fn repair_advice(&self, subject: &ServiceName, difference: &Difference) -> Reason {
        let (service, at) = (subject, &difference.at);
        match (difference.aspect, self.other_site.is_some()) {
            (DatabaseAspect::Damage, _) => reason!(repair_damage, service),
            (DatabaseAspect::Settings, false) => reason!(repair_settings),
            (_, false) => reason!(repair_standby, service, instance = at),
            (DatabaseAspect::Rows, true) => reason!(repair_sites, pair = subject),
            (DatabaseAspect::LargeObjects, true) => reason!(repair_large_objects),
            (_, true) => reason!(repair_migrate, pair = subject),
        }
    }

    /// Summarizes the findings of a verification in one sentence.
    pub fn summary(findings: &VerifyFindings) -> Reason {
        let VerifyFindings { table_count, row_count, difference_count, omission_count, .. } =
            findings;
        match (findings.differences.first(), omission_count) {
            (Some(first), _) => {
                reason!(verified_differs, difference_count, object = first.object, at = first.at)
            }
            (None, 0) => reason!(verified_equal, table_count, row_count),
            (None, _) => reason!(verified_in_part, table_count, row_count, omission_count),
        }
    }
}

impl Tables {
    /// Returns the verification of a service, and that of the active-active pair to which the
    /// service belongs.
    pub(super) fn verifications_of(&self, site: &ServiceName) -> VerificationList {
        if self.verifications().is_empty() {
            return Vec::new();
        }
        let pair = self.pair_of(site).map(|(pair, _)| &pair.spec.name);
        let row =
            |name: &ServiceName| Some((name.clone(), self.verifications().get(name)?.clone()));
        [site].into_iter().chain(pair).filter_map(row).collect()
    }

    /// Describes the first known data difference between the two halves of an active-active pair,
    /// if any. Such a difference blocks partition handovers, which could make the half with the
    /// wrong data the owner.
    pub(super) fn pair_data_difference(&self, pair: &ServiceName) -> Option<Reason> {
        let row = self.verifications().get(pair)?;
        let is_data = |it: &&Difference| {
            matches!(it.aspect, DatabaseAspect::Rows | DatabaseAspect::LargeObjects)
        };
        let first = row.known.iter().find(is_data)?;
        Some(reason!(
            sites_differ,
            object = first.object,
            repair = row.repair_advice(pair, first),
            pair
        ))
    }
}

/// A list of verifications, each with the name of the service or active-active pair that it checks.
pub type VerificationList = Vec<(ServiceName, Arc<DataVerification>)>;

impl ReplicatedState {
    /// Returns the verifications that involve a service's agents: the service's own, and that of
    /// its active-active pair.
    pub fn verifications_of(&self, site: &ServiceName) -> VerificationList {
        self.tables.verifications_of(site)
    }

    /// Describes the known data difference that blocks partition handovers in an active-active
    /// pair, or returns `None` if there is none.
    pub fn pair_data_difference(&self, pair: &ServiceName) -> Option<Reason> {
        self.tables.pair_data_difference(pair)
    }

    /// Returns the reason why a verification of this service or active-active pair cannot begin
    /// now, or `None` if it can.
    pub fn verification_blocker(&self, subject: &ServiceName) -> Option<Rejection> {
        select_runner(&self.tables, subject).err()
    }
}

pub(super) fn run(
    tx: &mut Transaction<'_>,
    subject: &ServiceName,
    command: DataVerificationCommand,
) -> Result<Reply, Rejection> {
    match command {
        DataVerificationCommand::Begin { effort, reason } => begin(tx, subject, effort, reason),
        DataVerificationCommand::Report { id, headway } => apply_report(tx, subject, id, *headway),
        DataVerificationCommand::Abort { id, reason } => {
            check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
            let row = get_running(tx, subject, id);
            let row =
                row.ok_or_else(|| not_found("open verification", format!("{subject}/{id}")))?;
            Ok(end(tx, subject, row, VerificationOutcome::Aborted(reason)))
        }
    }
}

/// Checks that a verification can begin, and returns the service, the primary instance and the
/// epoch under which it would run.
fn select_runner(
    rows: &Tables,
    subject: &ServiceName,
) -> Result<(ServiceName, InstanceName, Epoch), Rejection> {
    let not_now = |problem| invalid("service", problem, reason!(fix_verify_later));
    let sites = match rows.pairs().get(subject) {
        Some(pair) => {
            let is_behind = |side: &PairSide| !pair.has_readable_copy(*side);
            if let Some(side) = PairSide::BOTH.into_iter().find(is_behind) {
                return Err(not_now(reason!(site_not_current, site = pair.spec.sites[side])));
            }
            &pair.spec.sites[..]
        }
        None if rows.services().contains_key(subject) => std::slice::from_ref(subject),
        None => return Err(not_found("service", subject)),
    };
    if let Some(site) = sites.iter().find(|site| !rows.is_serving(site)) {
        return Err(not_now(reason!(site_without_primary, site)));
    }
    let (site, role) = (&sites[0], &rows.roles()[&sites[0]]);
    let primary =
        role.holder.clone().ok_or_else(|| not_now(reason!(site_without_primary, site)))?;
    let level = rows.extras().get(site).and_then(|extras| extras.agent_levels.get(&primary));
    if level.is_none_or(|level| *level < DATA_VERIFICATION_LEVEL) {
        let problem = reason!(agent_cannot_verify, instance = primary);
        return Err(invalid("service", problem, reason!(fix_upgrade_agent)));
    }
    let is_busy = |(_, row): &(_, Arc<DataVerification>)| row.end.is_none() && row.site == *site;
    match rows.verifications_of(site).into_iter().find(is_busy) {
        Some((_, open)) => Err(Rejection::InUse {
            what: "service".to_owned(),
            name: site.to_string(),
            by: reason!(verification_under_way, id = open.id),
        }),
        None => Ok((site.clone(), primary, role.epoch)),
    }
}

fn begin(
    tx: &mut Transaction<'_>,
    subject: &ServiceName,
    effort: VerifyEffort,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let (site, runner, epoch) = select_runner(tx.tables(), subject)?;
    role::active_passive_service(tx, &site)?;
    let previous = tx.tables().verifications().get(subject);
    let known = previous.map(|was| was.known.clone());
    let repaired_at = previous.and_then(|was| was.backups_suspect_until());
    let last_repair = (tx.tables().cluster_row().feature_level >= STRICT_EVIDENCE_LEVEL)
        .then(|| repaired_at.map_or(LastDataRepair::Never, LastDataRepair::At));
    tx.audit("verify.begun", subject.as_str(), &reason, reason!(verifies, instance = runner));
    let row = DataVerification {
        id: tx.revision,
        by: tx.principal.to_string(),
        reason,
        at: tx.proposed_at,
        effort,
        site,
        runner,
        epoch,
        progress: String::new(),
        end: None,
        known: known.unwrap_or_default(),
        other_site: tx.tables().pairs().get(subject).map(|pair| pair.spec.sites[1].clone()),
        last_repair,
    };
    tx.set_verification(subject, Some(row));
    Ok(Reply::Done { revision: tx.revision })
}

fn get_running(
    tx: &Transaction<'_>,
    subject: &ServiceName,
    id: Revision,
) -> Option<DataVerification> {
    let row = tx.tables().verifications().get(subject)?;
    (row.id == id && row.end.is_none()).then(|| DataVerification::clone(row))
}

/// Applies an agent's report of progress, failure or completion. A late or duplicate report changes
/// nothing and is not an error.
fn apply_report(
    tx: &mut Transaction<'_>,
    subject: &ServiceName,
    id: Revision,
    headway: VerifyProgress,
) -> Result<Reply, Rejection> {
    let unchanged = Reply::Unchanged { revision: tx.revision };
    let Some(mut row) = get_running(tx, subject, id) else { return Ok(unchanged) };
    if tx.principal.service_and_instance() != Some((row.site.clone(), row.runner.clone())) {
        let problem = reason!(not_the_runner, by = tx.principal, id);
        return Err(invalid("report", problem, reason!(fix_end_agent)));
    }
    if tx.tables().roles().get(&row.site).is_none_or(|role| role.epoch != row.epoch) {
        return Ok(end(tx, subject, row, VerificationOutcome::Aborted(reason!(primary_changed))));
    }
    Ok(match headway {
        VerifyProgress::Progress(text) if truncate_text(&text, MAX_TEXT_BYTES) == row.progress => {
            unchanged
        }
        VerifyProgress::Progress(text) => {
            truncate_text(&text, MAX_TEXT_BYTES).clone_into(&mut row.progress);
            tx.set_verification(subject, Some(row));
            Reply::Done { revision: tx.revision }
        }
        VerifyProgress::Failed(why) => end(
            tx,
            subject,
            row,
            VerificationOutcome::Aborted(truncate_reason(why.into(), MAX_TEXT_BYTES)),
        ),
        VerifyProgress::Done(findings) => {
            let findings = truncate_findings(findings);
            let is_new = |old: &Difference| {
                let same = |it: &Difference| {
                    (&it.at, it.aspect, &it.object) == (&old.at, old.aspect, &old.object)
                };
                !findings.differences.iter().any(same)
            };
            let source =
                if row.other_site.is_some() { row.site.as_str() } else { row.runner.as_str() };
            let has_ended = |old: &Difference| match tx.tables().cluster_row().feature_level {
                DIFFERENCE_RETENTION_LEVEL.. => {
                    findings.rules_out_difference(old, row.effort, source)
                }
                _ => findings.examined_object_of(old, row.effort),
            };
            let had_differences = !row.known.is_empty();
            row.known.retain(|old| is_new(old) && !has_ended(old));
            row.known.extend(findings.differences.iter().cloned());
            row.known.sort_by_key(|it| it.aspect);
            row.known.truncate(MAX_LISTED_FINDINGS);
            let records_repairs = tx.tables().cluster_row().feature_level >= STRICT_EVIDENCE_LEVEL;
            if records_repairs && had_differences && row.known.is_empty() {
                row.last_repair = Some(LastDataRepair::At(tx.proposed_at));
            }
            end(tx, subject, row, VerificationOutcome::Finished(findings))
        }
    })
}

fn truncate_findings(mut findings: VerifyFindings) -> VerifyFindings {
    findings.differences.truncate(MAX_LISTED_FINDINGS);
    findings.omissions.truncate(MAX_LISTED_FINDINGS);
    findings.delayed.truncate(MAX_LISTED_FINDINGS);
    let differences = findings.differences.iter_mut();
    let omissions = findings.omissions.iter_mut();
    let texts = (differences.flat_map(|it| [&mut it.at, &mut it.object, &mut it.detail]))
        .chain(omissions.flat_map(|it| [&mut it.at, &mut it.object, &mut it.why]))
        .chain(&mut findings.delayed);
    texts.for_each(|text| text.truncate(truncate_text(text, MAX_FINDING_TEXT_BYTES).len()));
    findings
}

fn end(
    tx: &mut Transaction<'_>,
    subject: &ServiceName,
    row: DataVerification,
    ending: VerificationOutcome,
) -> Reply {
    let (what, outcome) = match &ending {
        VerificationOutcome::Finished(findings) => {
            ("verify.done", DataVerification::summary(findings))
        }
        VerificationOutcome::Aborted(why) => ("verify.aborted", why.clone()),
    };
    tx.audit(what, subject.as_str(), &row.reason, outcome);
    let row =
        DataVerification { end: Some((ending, tx.proposed_at)), progress: String::new(), ..row };
    tx.set_verification(subject, Some(row));
    Reply::Done { revision: tx.revision }
}

/// Deletes the verification of a service or active-active pair that is being deleted.
pub(super) fn remove_row(tx: &mut Transaction<'_>, subject: &ServiceName) {
    if tx.tables().verifications().contains_key(subject) {
        tx.set_verification(subject, None);
    }
}
