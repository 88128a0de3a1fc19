//! The takeover of a lost site's partitions by the other site of an active-active pair. Under the
//! site takeover rule (P10), it needs an approval of the loss bound, proof that the lost primary is
//! fenced, and the surviving site's durable promise.
//!
//! The vote that completes the approval also opens a fence for the lost site's primary. A lease
//! renewal by that primary therefore either precedes this log entry and invalidates the request, or
//! follows it and is refused. Any later primary of that site sets its write gates before it admits
//! clients; see the write gate initialization rule (P3).

use super::row::{PairRow, SiteTakeoverStage, Takeover};
use super::{hand_over, wrong_phase};
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RoleChangeRule};
use crate::role::FencingProof;
use crate::role::{DataLoss, FenceKind, LeaseHolderInstant};
use crate::site::{AppliedPosition, PairSide, SiteHeartbeat, SiteReplicationState};
use crate::spec::ApprovalPolicy;
use crate::state::ReplicatedState;
use crate::state::approvals::ballot;
use crate::state::describe::not_found;
use crate::state::journal::Transaction;
use crate::state::role::approval_request::{ApprovalTerms, VoteChoice};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::Approval;
use crate::state::role::{self};
use crate::state::tables::Tables;
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::{Micros, WallMs};
use crate::timing::TtlRequest;

fn failover_evidence<'t>(rows: &'t Tables, site: &ServiceName) -> Option<FailoverEvidence<'t>> {
    let (service, role) = (rows.services().get(site)?, rows.roles().get(site)?);
    Some(FailoverEvidence::from_tables(rows, site, &service.spec, role, None))
}

fn approval_rules(rows: &Tables, site: &ServiceName) -> ApprovalPolicy {
    rows.services().get(site).map(|row| row.spec.policy.approvals.clone()).unwrap_or_default()
}

/// Returns the maximum and the likely data loss in milliseconds, given the newest heartbeat that
/// the surviving site has received. The likely loss assumes that the primary stopped right after
/// its last contact. All instants are on the lost primary's clock, and `None` means unknown.
fn loss_ms(
    rows: &Tables,
    site: &ServiceName,
    heartbeat: Option<SiteHeartbeat>,
) -> (Option<u64>, Option<u64>) {
    let known = || {
        let (case, heartbeat) = (failover_evidence(rows, site)?, heartbeat?);
        let last = case
            .last_renewal()
            .filter(|it| it.epoch == case.role.epoch && it.report.boot == heartbeat.boot)?;
        let since = |end: LeaseHolderInstant| end.since(heartbeat.at).0.div_ceil(1_000);
        let next = Micros::from_ms(TtlRequest::default_interval_ms(last.ttl_ms));
        Some((case.failsafe_end().map(since), Some(since(last.report.sent.plus(next)))))
    };
    known().unwrap_or_default()
}

/// Returns the maximum and the likely loss for the newest heartbeat that the surviving site has
/// reported. Both are unknown while the lost site's primary still renews its lease, or while the
/// surviving site has a reload outstanding and so may lack whole tables.
fn current_loss_ms(rows: &Tables, pair: &PairRow, lost: PairSide) -> (Option<u64>, Option<u64>) {
    let site = &pair.spec.sites[lost];
    match rows.stream_of(pair, lost.other()).filter(|_| pair.sites[lost.other()].refill.is_none()) {
        Some(SiteReplicationState::Stalled { heartbeat, .. }) if !rows.is_serving(site) => {
            loss_ms(rows, site, *heartbeat)
        }
        _ => (None, None),
    }
}

/// Checks that the surviving site can take over all partitions.
fn check_takeover_possible(rows: &Tables, pair: &PairRow, lost: PairSide) -> Result<(), Reason> {
    let heir = &pair.spec.sites[lost.other()];
    if let Some(closed) = pair.lost_site() {
        Err(reason!(site_given_up_already, site = pair.spec.sites[closed]))
    } else if !pair.sites[lost.other()].is_whole {
        Err(reason!(no_whole_copy, site = heir))
    } else if !rows.is_serving(heir) {
        Err(reason!(site_without_primary, site = heir))
    } else {
        Ok(())
    }
}

/// Returns why a takeover's approval request no longer describes the situation, or `None` if it
/// still does.
fn outdated_reason(rows: &Tables, pair: &PairRow, open: &Takeover, now: WallMs) -> Option<Reason> {
    let site = &pair.spec.sites[open.lost];
    let (shown, (bound, _)) = (open.asked.loss.ms, current_loss_ms(rows, pair, open.lost));
    if granted_epoch(rows, site) != open.role || open.is_automatic() && rows.is_serving(site) {
        Some(reason!(site_has_primary, site))
    } else if open.asked.is_denied() {
        None
    } else if shown.is_some_and(|shown| bound.is_none_or(|bound| bound > shown)) {
        Some(reason!(loss_above_shown))
    } else {
        open.asked.stale_reason(&approval_rules(rows, site), now)
    }
}

/// Returns the proof that the lost site's primary is fenced, or an error that explains what is
/// missing.
fn fencing_proof(rows: &Tables, pair: &PairRow, open: &Takeover) -> Result<Reason, Reason> {
    let case =
        failover_evidence(rows, &pair.spec.sites[open.lost]).ok_or(reason!(never_had_primary))?;
    // After a coordinator restore the state machine did not know the primary, so no fence was
    // opened and nothing is proven.
    if open.role.incarnation != rows.cluster_row().incarnation.counter {
        return Err(reason!(primary_unknown_since_restore));
    }
    if case.role.epoch > open.role {
        return Ok(reason!(later_primary_is_shut));
    }
    case.fencing_proof_without_approval().map(FencingProof::reason)
}

/// Returns the epoch of a site's primary, or `Epoch::NONE` if it has none. A fence opened under the
/// missing former primary rule (G1) also raises the epoch, but no primary has served in that epoch,
/// so a later increase would prove nothing about the former primary.
fn granted_epoch(rows: &Tables, site: &ServiceName) -> Epoch {
    let has_holder = rows.roles().get(site).is_some_and(|role| role.holder.is_some());
    let is_granted = has_holder || rows.cluster_row().feature_level < STRICT_EVIDENCE_LEVEL;
    if is_granted { rows.role_epoch(site) } else { Epoch::NONE }
}

impl ReplicatedState {
    /// True if approval can be requested for a takeover from the site `lost`.
    pub fn may_request_site_takeover(&self, pair: &PairRow, lost: PairSide) -> bool {
        check_takeover_possible(&self.tables, pair, lost).is_ok()
    }

    /// Returns why the pair's takeover request must be withdrawn, or `None` if it is still valid or
    /// there is none.
    pub fn takeover_withdrawal_reason(&self, pair: &PairRow, now: WallMs) -> Option<Reason> {
        outdated_reason(&self.tables, pair, pair.requested_takeover()?, now)
    }

    /// Returns the fencing proof for an approved takeover, or an error that explains what is
    /// missing. Returns `None` if no takeover is waiting for that proof.
    pub fn takeover_fencing_proof(&self, pair: &PairRow) -> Option<Result<Reason, Reason>> {
        let open = pair.takeover.as_ref().filter(|it| it.stage == SiteTakeoverStage::Fenced)?;
        Some(fencing_proof(&self.tables, pair, open))
    }
}

/// Returns true if a pause or an unanswered approval request may be what keeps the site from
/// failing over to one of its own standbys.
fn awaits_operator(rows: &Tables, site: &ServiceName) -> bool {
    let is_paused = rows.roles().get(site).is_some_and(|role| role.paused.is_some());
    let mut open = rows.role_operations_of(site).filter(|(_, it)| !it.phase.is_finished());
    is_paused || open.any(|(_, it)| it.approval.as_ref().is_some_and(|it| it.answer.is_none()))
}

fn new_takeover(tx: &Transaction<'_>, pair: &PairRow, lost: PairSide, reason: Reason) -> Takeover {
    let (rows, site, heir) = (tx.tables(), &pair.spec.sites[lost], &pair.spec.sites[lost.other()]);
    let (ms, likely_ms) = current_loss_ms(rows, pair, lost);
    let ends_after_ms =
        failover_evidence(rows, site).and_then(|case| case.failsafe_stop_bound_ms().ok());
    let terms = ApprovalTerms {
        likely_ms,
        ends_after_ms,
        ..ApprovalTerms::new(&approval_rules(rows, site), tx.proposed_at)
    };
    let warning = match pair.sites[lost.other()].refill {
        Some(_) => reason!(refill_prevents_export),
        None => Reason::NONE,
    };
    let warning = match awaits_operator(rows, site) && tx.feature_level() >= STRICT_EVIDENCE_LEVEL {
        true => reason!(site_may_fail_over, warning, site),
        false => warning,
    };
    let asked = Approval {
        id: tx.revision,
        candidate: InstanceName::parse(heir.as_str()).expect("all names have the same rules"),
        loss: DataLoss { ms, bytes: None },
        without_out: false,
        question: reason!(ask_takeover, site, survivor = heir, warning),
        answer: None,
        terms: Some(Box::new(terms)),
    };
    let (role, by) = (granted_epoch(rows, site), tx.principal.to_string());
    Takeover { lost, role, by, reason, asked, stage: SiteTakeoverStage::Asked }
}

pub(super) fn request_takeover(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    lost: PairSide,
    reason: Reason,
) -> Result<(), Rejection> {
    check_takeover_possible(tx.tables(), pair, lost).map_err(wrong_phase)?;
    if pair.requested_takeover().is_some_and(|open| open.lost == lost && !open.asked.is_denied()) {
        return Ok(());
    }
    let takeover = new_takeover(tx, pair, lost, reason);
    let Approval { id, question, loss, .. } = &takeover.asked;
    let bound = loss.ms.map_or(reason!(loss_unknown), |ms| reason!(loss_at_most, ms));
    let outcome = reason!(takeover_asked, id, question, bound);
    tx.audit("approval.asked", pair.spec.name.as_str(), &takeover.reason, &outcome);
    pair.takeover = Some(takeover);
    Ok(())
}

fn mark_withdrawn(tx: &mut Transaction<'_>, pair: &mut PairRow, why: Reason) {
    let Some(open) = &mut pair.takeover else { return };
    let outcome = reason!(approval_withdrawn, id = open.asked.id);
    tx.audit("approval.withdrawn", pair.spec.name.as_str(), &why, &outcome);
    open.stage = SiteTakeoverStage::Withdrawn(why);
}

pub(super) fn withdraw(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    id: Revision,
    reason: Reason,
) -> Result<(), Rejection> {
    role::require_coordinator(tx)?;
    if pair.requested_takeover().is_some_and(|open| open.asked.id == id) {
        mark_withdrawn(tx, pair, reason);
    }
    Ok(())
}

/// Returns the takeover with this id, or an error if approvers can no longer vote on it.
fn votable_takeover(
    tx: &Transaction<'_>,
    pair: &PairRow,
    id: Revision,
) -> Result<Takeover, Rejection> {
    let open = pair.takeover.as_ref().filter(|it| it.asked.id == id);
    let open = open.ok_or_else(|| not_found("approval", format!("{}/{id}", pair.spec.name)))?;
    let why = match &open.stage {
        SiteTakeoverStage::Asked => outdated_reason(tx.tables(), pair, open, tx.proposed_at)
            .or_else(|| check_takeover_possible(tx.tables(), pair, open.lost).err()),
        SiteTakeoverStage::Fenced => None,
        SiteTakeoverStage::Withdrawn(why) => Some(why.clone()),
        _ => Some(reason!(takeover_begun)),
    };
    why.map_or(Ok(open.clone()), |why| Err(wrong_phase(reason!(approval_closed, id, why))))
}

pub(super) fn vote(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    id: Revision,
    say: VoteChoice,
    reason: Reason,
) -> Result<(), Rejection> {
    let mut open = votable_takeover(tx, pair, id)?;
    let site = pair.spec.sites[open.lost].clone();
    let outcome = ballot::add_vote(
        tx,
        &mut open.asked,
        (&approval_rules(tx.tables(), &site), (&open.by, "takeover")),
        say,
        &reason,
    )?;
    let (was_fenced, is_granted) =
        (open.stage == SiteTakeoverStage::Fenced, open.asked.is_granted());
    if is_granted && !was_fenced {
        fence_site_primary(tx, &site, &reason)?;
        hand_over::abort(tx, pair, reason!(site_given_up));
        (open.stage, pair.epoch) = (SiteTakeoverStage::Fenced, tx.epoch_for_new_grant());
    }
    tx.audit(
        "approval.answered",
        pair.spec.name.as_str(),
        &reason,
        reason!(about, subject = id, why = outcome),
    );
    let (lost, is_waived) = (open.lost, is_granted && open.asked.without_out);
    pair.takeover = Some(open);
    if is_waived {
        mark_proven_fenced(tx, pair, reason!(proof_waived));
    } else if was_fenced && !is_granted {
        mark_withdrawn(tx, pair, reason!(yes_withdrawn));
        pair.epoch = tx.epoch_for_new_grant();
        let own = pair.grants.iter().filter(|(_, grant)| grant.owner == lost);
        for name in own.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            pair.assign(&name, lost, tx.epoch_for_new_grant());
        }
    }
    Ok(())
}

/// Opens a fence for the site's primary, unless one is open, so that the primary can no longer
/// renew its lease.
fn fence_site_primary(
    tx: &mut Transaction<'_>,
    site: &ServiceName,
    reason: &Reason,
) -> Result<(), Rejection> {
    let Some(row) = tx.tables().roles().get(site).filter(|row| row.holder.is_some()) else {
        return Ok(());
    };
    match &row.fence {
        Some(open) if open.uncut => Err(wrong_phase(reason!(site_switches_over, site))),
        Some(_) => Ok(()),
        None => {
            let (kind, epoch) =
                (FenceKind::Failover { verdict: "takeover".to_owned(), to: None }, row.epoch);
            role::fence::open(tx, site, kind, epoch, reason.to_owned()).map(drop)
        }
    }
}

/// Rejects cancelling the fence of a site whose takeover is approved. That primary must not renew
/// its lease again, because the approved loss bound is measured from its last renewal.
pub(in crate::state) fn check_fence_closable(
    rows: &Tables,
    site: &ServiceName,
) -> Result<(), Rejection> {
    match rows.pair_of(site).filter(|(pair, side)| pair.lost_site() == Some(*side)) {
        Some((pair, _)) => Err(Rejection::RoleRule {
            rule: RoleChangeRule::TooLate,
            why: reason!(given_up_by_pair, pair = pair.spec.name),
        }),
        None => Ok(()),
    }
}

pub(super) fn confirm_fenced(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    id: Revision,
) -> Result<(), Rejection> {
    role::require_coordinator(tx)?;
    let waits = |it: &&Takeover| it.asked.id == id && it.stage == SiteTakeoverStage::Fenced;
    let Some(open) = pair.takeover.as_ref().filter(waits) else { return Ok(()) };
    let proof = fencing_proof(tx.tables(), pair, open);
    mark_proven_fenced(
        tx,
        pair,
        &proof.map_err(|why| Rejection::RoleRule { rule: RoleChangeRule::NotOut, why })?,
    );
    Ok(())
}

pub(super) fn mark_proven_fenced(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    why: impl Into<Reason>,
) {
    let Some(open) = &mut pair.takeover else { return };
    (open.stage, pair.epoch) = (SiteTakeoverStage::Out, tx.epoch_for_new_grant());
    // The approvers accepted the loss of whatever the surviving site lacks, so no owner waits for a
    // handover barrier.
    pair.grants.values_mut().for_each(|grant| grant.barrier = Epoch::NONE);
    tx.audit("site.out", pair.spec.sites[open.lost].as_str(), why, reason!(site_out));
}

/// Assigns all partitions to the surviving site, which has made its durable promise.
pub(super) fn transfer_partitions(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    heard: AppliedPosition,
    heartbeat: Option<SiteHeartbeat>,
) {
    let Some(open) = &mut pair.takeover else { return };
    open.stage = SiteTakeoverStage::Taken(heard);
    let (lost, epoch) = (open.lost, tx.epoch_for_new_grant());
    let heartbeat = heartbeat.filter(|_| pair.sites[lost.other()].refill.is_none());
    for name in pair.partition_names() {
        if pair.grants.get(&name).is_none_or(|grant| grant.owner == lost) {
            pair.assign(&name, lost.other(), epoch);
        }
    }
    pair.epoch = epoch;
    for site in &mut pair.sites {
        (site.inventory, site.refill, site.stream) = (None, None, None);
    }
    pair.sites[lost].is_whole = false;
    let (site, heir) = (&pair.spec.sites[lost], &pair.spec.sites[lost.other()]);
    let bound = loss_ms(tx.tables(), site, heartbeat)
        .0
        .map_or(reason!(unknown), |ms| reason!(milliseconds, ms));
    let outcome = reason!(site_taken_over, site = heir, epoch, bound);
    let position = heard.position;
    let why = reason!(survivor_pledged, survivor = heir, site, position);
    tx.audit("site.taken_over", pair.spec.name.as_str(), &why, &outcome);
}

/// Reconstructs a takeover after a coordinator restore, from the durable promise that the surviving
/// site has stored.
pub(super) fn recover_takeover(
    tx: &mut Transaction<'_>,
    pair: &mut PairRow,
    lost: PairSide,
    heard: AppliedPosition,
) {
    pair.takeover = Some(new_takeover(tx, pair, lost, reason!(pledged_before)));
    transfer_partitions(tx, pair, heard, None);
}
