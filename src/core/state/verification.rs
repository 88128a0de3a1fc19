//! The verifications table: the newest verification of each service and pair, and the differences that are
//! known.
//!
//! A difference stays known until a later verification has found its place equal. So an aborted run, or one
//! that cannot reach the standby, never hides a difference. The table also records when the last difference
//! ended, because an older backup may still contain it.

use std::sync::Arc;

use minicbor::{Decode, Encode};
use serde::Serialize;

use super::State;
use super::describe::{check_reason, clip, clipped, invalid, not_found};
use super::journal::Draft;
use super::role;
use super::tables::Tables;
use super::version::{EVIDENCE_LEVEL, RULED_OUT_LEVEL, VERIFY_LEVEL};
use crate::command::VerifyCommand;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::site::Side;
use crate::time::WallMs;
use crate::verify::{Aspect, Difference, Effort, Findings, Headway, MAX_LISTED, MAX_WORDS_BYTES};

/// One verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct Verification {
    /// The revision that began it.
    #[n(0)]
    pub id: Revision,
    /// The principal that asked.
    #[n(1)]
    pub by: String,
    /// Why.
    #[n(2)]
    pub reason: Reason,
    /// When it began.
    #[n(3)]
    pub at: WallMs,
    /// How it reads.
    #[n(4)]
    pub effort: Effort,
    /// The service whose primary compares: the subject itself, or the first site of a pair.
    #[n(5)]
    pub site: ServiceName,
    /// That primary.
    #[n(6)]
    pub runner: InstanceName,
    /// Its epoch. The verification is void under another one.
    #[n(7)]
    pub epoch: Epoch,
    /// The newest progress that its agent has reported.
    #[n(8)]
    pub progress: String,
    /// How it ended, and when; `None`: it goes on.
    #[n(9)]
    pub end: Option<(Ending, WallMs)>,
    /// The differences of this verification and of earlier ones that no later one has ruled out.
    #[n(10)]
    pub known: Vec<Difference>,
    /// The second site of a pair.
    #[n(11)]
    pub other_site: Option<ServiceName>,
    /// When the last difference ended. `None`: the row was written below feature level 20, which does not
    /// record that.
    #[n(12)]
    pub last_repair: Option<LastRepair>,
}

/// When verifications last stopped knowing of any difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Encode, Decode)]
pub enum LastRepair {
    /// No difference has ended so far.
    #[n(0)]
    Never,
    /// The last difference ended at this time, or earlier.
    #[n(1)]
    At(#[n(0)] WallMs),
}

/// The end of a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Encode, Decode)]
pub enum Ending {
    /// It ran to its end.
    #[n(0)]
    Finished(#[n(0)] Findings),
    /// It was aborted or has failed, for this reason.
    #[n(1)]
    Aborted(#[n(0)] Reason),
}

impl Verification {
    /// A backup that ended at this time or earlier may contain a difference that has been repaired since.
    /// If the row does not record repairs, any verification so far may have ended a difference.
    pub fn backups_suspect_until(&self) -> Option<WallMs> {
        match self.last_repair {
            Some(LastRepair::Never) => None,
            Some(LastRepair::At(at)) => Some(at),
            None => Some(self.end.as_ref().map_or(self.at, |(_, at)| *at)),
        }
    }

    /// The command or the step that mends a difference.
    pub fn repair(&self, subject: &ServiceName, difference: &Difference) -> Reason {
        let (service, at) = (subject, &difference.at);
        match (difference.aspect, self.other_site.is_some()) {
            (Aspect::Damage, _) => reason!(repair_damage, service),
            (Aspect::Settings, false) => reason!(repair_settings),
            (_, false) => reason!(repair_standby, service, instance = at),
            (Aspect::Rows, true) => reason!(repair_sites, pair = subject),
            (Aspect::LargeObjects, true) => reason!(repair_large_objects),
            (_, true) => reason!(repair_migrate, pair = subject),
        }
    }

    /// The result in one sentence.
    pub fn summary(findings: &Findings) -> Reason {
        let Findings { table_count, row_count, difference_count, omission_count, .. } = findings;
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
    /// The verifications of a service, and of the pair of which it is a site.
    pub(super) fn verifications_of(&self, site: &ServiceName) -> Verifications {
        if self.verifications().is_empty() {
            return Vec::new();
        }
        let pair = self.pair_of(site).map(|(pair, _)| &pair.spec.name);
        let row =
            |name: &ServiceName| Some((name.clone(), self.verifications().get(name)?.clone()));
        [site].into_iter().chain(pair).filter_map(row).collect()
    }

    /// The first known difference in the data of a pair. A hand-over would make the wrong side the owner.
    pub(super) fn sites_differ(&self, pair: &ServiceName) -> Option<Reason> {
        let row = self.verifications().get(pair)?;
        let is_data = |it: &&Difference| matches!(it.aspect, Aspect::Rows | Aspect::LargeObjects);
        let first = row.known.iter().find(is_data)?;
        Some(reason!(sites_differ, object = first.object, repair = row.repair(pair, first), pair))
    }
}

/// Verifications with their subjects.
pub type Verifications = Vec<(ServiceName, Arc<Verification>)>;

impl State {
    /// The verifications that concern the agents of a service.
    pub fn verifications_of(&self, site: &ServiceName) -> Verifications {
        self.tables.verifications_of(site)
    }

    /// The known difference for which a pair's hand-overs are refused.
    pub fn sites_differ(&self, pair: &ServiceName) -> Option<Reason> {
        self.tables.sites_differ(pair)
    }

    /// Why no verification of this service or pair can begin now.
    pub fn why_no_verification(&self, subject: &ServiceName) -> Option<Rejection> {
        runner(&self.tables, subject).err()
    }
}

pub(super) fn run(
    draft: &mut Draft<'_>,
    subject: &ServiceName,
    command: VerifyCommand,
) -> Result<Reply, Rejection> {
    match command {
        VerifyCommand::Begin { effort, reason } => begin(draft, subject, effort, reason),
        VerifyCommand::Report { id, headway } => report(draft, subject, id, *headway),
        VerifyCommand::Abort { id, reason } => {
            check_reason("reason", &reason, MAX_TEXT_BYTES)?;
            let row = open(draft, subject, id);
            let row =
                row.ok_or_else(|| not_found("open verification", format!("{subject}/{id}")))?;
            Ok(end(draft, subject, row, Ending::Aborted(reason)))
        }
    }
}

/// The service, the instance and the epoch that a new verification would run under.
fn runner(
    rows: &Tables,
    subject: &ServiceName,
) -> Result<(ServiceName, InstanceName, Epoch), Rejection> {
    let not_now = |problem| invalid("service", problem, reason!(fix_verify_later));
    let sites = match rows.pairs().get(subject) {
        Some(pair) => {
            let is_behind = |side: &Side| !pair.is_current(*side);
            if let Some(side) = Side::BOTH.into_iter().find(is_behind) {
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
    let level = rows.annexes().get(site).and_then(|annex| annex.agent_levels.get(&primary));
    if level.is_none_or(|level| *level < VERIFY_LEVEL) {
        let problem = reason!(agent_cannot_verify, instance = primary);
        return Err(invalid("service", problem, reason!(fix_upgrade_agent)));
    }
    let is_busy = |(_, row): &(_, Arc<Verification>)| row.end.is_none() && row.site == *site;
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
    draft: &mut Draft<'_>,
    subject: &ServiceName,
    effort: Effort,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let (site, runner, epoch) = runner(draft.rows(), subject)?;
    role::active(draft, &site)?;
    let previous = draft.rows().verifications().get(subject);
    let known = previous.map(|was| was.known.clone());
    let repaired_at = previous.and_then(|was| was.backups_suspect_until());
    let last_repair = (draft.rows().cluster().feature_level >= EVIDENCE_LEVEL)
        .then(|| repaired_at.map_or(LastRepair::Never, LastRepair::At));
    draft.note("verify.begun", subject.as_str(), &reason, reason!(verifies, instance = runner));
    let row = Verification {
        id: draft.revision,
        by: draft.by.to_string(),
        reason,
        at: draft.at,
        effort,
        site,
        runner,
        epoch,
        progress: String::new(),
        end: None,
        known: known.unwrap_or_default(),
        other_site: draft.rows().pairs().get(subject).map(|pair| pair.spec.sites[1].clone()),
        last_repair,
    };
    draft.set_verification(subject, Some(row));
    Ok(Reply::Done { revision: draft.revision })
}

fn open(draft: &Draft<'_>, subject: &ServiceName, id: Revision) -> Option<Verification> {
    let row = draft.rows().verifications().get(subject)?;
    (row.id == id && row.end.is_none()).then(|| Verification::clone(row))
}

/// A report that comes late or twice changes nothing, and is no error.
fn report(
    draft: &mut Draft<'_>,
    subject: &ServiceName,
    id: Revision,
    headway: Headway,
) -> Result<Reply, Rejection> {
    let unchanged = Reply::Unchanged { revision: draft.revision };
    let Some(mut row) = open(draft, subject, id) else { return Ok(unchanged) };
    if draft.by.instance() != Some((row.site.clone(), row.runner.clone())) {
        let problem = reason!(not_the_runner, by = draft.by, id);
        return Err(invalid("report", problem, reason!(fix_end_agent)));
    }
    if draft.rows().roles().get(&row.site).is_none_or(|role| role.epoch != row.epoch) {
        return Ok(end(draft, subject, row, Ending::Aborted(reason!(primary_changed))));
    }
    Ok(match headway {
        Headway::Progress(text) if clip(&text, MAX_TEXT_BYTES) == row.progress => unchanged,
        Headway::Progress(text) => {
            clip(&text, MAX_TEXT_BYTES).clone_into(&mut row.progress);
            draft.set_verification(subject, Some(row));
            Reply::Done { revision: draft.revision }
        }
        Headway::Failed(why) => {
            end(draft, subject, row, Ending::Aborted(clipped(why.into(), MAX_TEXT_BYTES)))
        }
        Headway::Done(findings) => {
            let findings = bounded(findings);
            let is_new = |old: &Difference| {
                let same = |it: &Difference| {
                    (&it.at, it.aspect, &it.object) == (&old.at, old.aspect, &old.object)
                };
                !findings.differences.iter().any(same)
            };
            let source =
                if row.other_site.is_some() { row.site.as_str() } else { row.runner.as_str() };
            let has_ended = |old: &Difference| match draft.rows().cluster().feature_level {
                RULED_OUT_LEVEL.. => findings.rules_out(old, row.effort, source),
                _ => findings.covers(old, row.effort),
            };
            let had_differences = !row.known.is_empty();
            row.known.retain(|old| is_new(old) && !has_ended(old));
            row.known.extend(findings.differences.iter().cloned());
            row.known.sort_by_key(|it| it.aspect);
            row.known.truncate(MAX_LISTED);
            let records_repairs = draft.rows().cluster().feature_level >= EVIDENCE_LEVEL;
            if records_repairs && had_differences && row.known.is_empty() {
                row.last_repair = Some(LastRepair::At(draft.at));
            }
            end(draft, subject, row, Ending::Finished(findings))
        }
    })
}

fn bounded(mut findings: Findings) -> Findings {
    findings.differences.truncate(MAX_LISTED);
    findings.omissions.truncate(MAX_LISTED);
    findings.delayed.truncate(MAX_LISTED);
    let differences = findings.differences.iter_mut();
    let omissions = findings.omissions.iter_mut();
    let texts = (differences.flat_map(|it| [&mut it.at, &mut it.object, &mut it.detail]))
        .chain(omissions.flat_map(|it| [&mut it.at, &mut it.object, &mut it.why]))
        .chain(&mut findings.delayed);
    texts.for_each(|text| text.truncate(clip(text, MAX_WORDS_BYTES).len()));
    findings
}

fn end(draft: &mut Draft<'_>, subject: &ServiceName, row: Verification, ending: Ending) -> Reply {
    let (what, outcome) = match &ending {
        Ending::Finished(findings) => ("verify.done", Verification::summary(findings)),
        Ending::Aborted(why) => ("verify.aborted", why.clone()),
    };
    draft.note(what, subject.as_str(), &row.reason, outcome);
    let row = Verification { end: Some((ending, draft.at)), progress: String::new(), ..row };
    draft.set_verification(subject, Some(row));
    Reply::Done { revision: draft.revision }
}

/// The row goes with its service or its pair.
pub(super) fn forget(draft: &mut Draft<'_>, subject: &ServiceName) {
    if draft.rows().verifications().contains_key(subject) {
        draft.set_verification(subject, None);
    }
}
