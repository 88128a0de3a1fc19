//! Two proofs of a primary's end that need no word from its region: the lapse of its hold (protocol.md K6),
//! and a hook that has switched its host off (D14).
//!
//! Each counts for one fence only. After a fence that was given up the primary can renew, and start again.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::grant_checks::FailoverEvidence;
use super::row::{FormerPrimary, ServiceRole};
use super::{
    instance_path, load_role, require_coordinator, require_open_fence, rule_violation, save_role,
};
use crate::command::ExpiredSession;
use crate::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use crate::lease::ClockMargins;
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{AgentStart, FencerGuarantee, FencingProof, HolderInstant};
use crate::spec::{ReplicationMode, ServiceSpec};
use crate::state::describe::truncate_text;
use crate::state::journal::Transaction;
use crate::state::version::REGIONS_LEVEL;

/// What is known of the end of one service's primary, beside receipts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FencingEvidenceRow {
    /// The fencers that guarded the primary before its present one.
    #[n(0)]
    pub earlier: Option<EarlierFencerRuns>,
    /// The fence under which the hold lapsed, and the end of that hold on the primary's clock.
    #[n(1)]
    pub lapsed: Option<(Revision, HolderInstant)>,
    /// The newest call of the fence hook.
    #[n(2)]
    pub call: Option<FenceHookCall>,
    /// The fence under which the leader has waited for a ttl after the last flush of a witness (K8).
    #[n(3)]
    #[serde(skip)]
    pub witnessed: Option<Revision>,
    /// The primary from before a restore of the coordinators, until the next grant (G1).
    #[n(4)]
    #[serde(skip)]
    pub former: Option<Box<FormerPrimary>>,
    /// A fence without a holder, and the standbys after whose receipts the leader has waited (G2).
    #[n(5)]
    #[serde(skip)]
    pub outwaited: Option<(Revision, BTreeSet<InstanceName>)>,
    /// The epochs of the fences without a holder, until the next grant. No instance has led them.
    #[n(6)]
    #[serde(skip)]
    pub unused_epochs: Option<BTreeSet<Epoch>>,
    /// The entry since which commits are known to skip the sync set.
    #[n(7)]
    #[serde(skip)]
    pub unprotected_since: Option<Revision>,
    /// The run of the fencer under which a lease last ended during a pause (E5).
    #[n(8)]
    #[serde(skip)]
    pub paused_fencer: Option<Nonce>,
}

/// Runs of a fencer whose end the log has not seen. One of them may go on, on a copy of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct EarlierFencerRuns {
    /// Their epoch.
    #[n(0)]
    pub epoch: Epoch,
    /// Their longest hold limit in milliseconds; `None`: one of them had none.
    #[n(1)]
    pub limit_ms: Option<u64>,
}

/// One call of the fence hook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FenceHookCall {
    /// The revision that began it.
    #[n(0)]
    pub id: Revision,
    /// The fence that it is for.
    #[n(1)]
    pub fence: Revision,
    /// The instance whose host is switched off.
    #[n(2)]
    pub instance: InstanceName,
    /// After this time the node ends the hook.
    #[n(3)]
    pub timeout_ms: u64,
    /// Whether the host is off, and the hook's last words; `None`: the hook may still run.
    #[n(4)]
    pub end: Option<(bool, String)>,
}

impl FailoverEvidence<'_> {
    /// How long after its last committed renewal the holder has ended, in milliseconds.
    ///
    /// # Errors
    /// Why time proves nothing.
    pub fn failsafe_limit_ms(&self) -> Result<u64, Reason> {
        let last = self.last_renewal().filter(|last| last.epoch == self.role.epoch);
        let last = last.ok_or(reason!(no_renewal_in_epoch))?;
        if last.report.armed != FencerGuarantee::Armed {
            return Err(reason!(fencer_weak));
        }
        if last.report.hold_limit_ms == 0 {
            return Err(reason!(no_hold_limit));
        }
        let session = self.role.instances.get(&last.instance).map(|row| row.session);
        if session != Some(last.session) && !leaves_out(Mutant::HoldOfThisStart) {
            return Err(reason!(agent_restarted_since_renewal));
        }
        let earlier = self.earlier_fencer_limit_ms().ok_or(reason!(earlier_fencer_unlimited))?;
        Ok(last.report.hold_limit_ms.max(last.ttl_ms).max(earlier))
    }

    /// The longest limit of the former fencers of this epoch; `None`: one of them had none.
    pub(crate) fn earlier_fencer_limit_ms(&self) -> Option<u64> {
        let earlier = self.fencing_evidence.and_then(|row| row.earlier);
        let earlier =
            earlier.filter(|it| it.epoch == self.role.epoch && !leaves_out(Mutant::HoldOfEachRun));
        earlier.map_or(Some(0), |runs| runs.limit_ms)
    }

    /// How long after its last renewal the holder has ended, by its hold limit or by its lease.
    pub fn stops_after_ms(&self) -> Option<u64> {
        let last = self.last_renewal().filter(|last| last.epoch == self.role.epoch)?;
        let lapses = self.can_fence_by_lease_expiry() && self.failsafe_promise().is_none();
        lapses.then_some(last.ttl_ms).or(self.failsafe_limit_ms().ok())
    }

    /// Whether the lapse of the lease counts, or will count.
    pub fn can_fence_by_lease_expiry(&self) -> bool {
        let armed = self.role.lease.as_ref().map(|lease| lease.fencer).or(self.role.lapsed);
        self.last_renewal().filter(|last| last.epoch == self.role.epoch).is_some_and(|last| {
            self.role.can_expiry_prove_fencing(self.policy.mode)
                && (armed, last.report.armed)
                    == (Some(FencerGuarantee::Armed), FencerGuarantee::Armed)
                && self.role.paused.is_none()
                && last.report.pause.is_none()
        })
    }

    fn recorded_failsafe_expiry(&self) -> Option<HolderInstant> {
        let (fence, end) = self.fencing_evidence?.lapsed?;
        (fence == self.role.fence.as_ref()?.fence).then_some(end)
    }

    /// When the hold ends on the holder's clock, if no further renewal is committed.
    pub(crate) fn failsafe_end(&self) -> Option<HolderInstant> {
        self.recorded_failsafe_expiry().or_else(|| {
            Some(
                self.last_renewal()?
                    .report
                    .sent
                    .plus(ClockMargins::PRODUCTION.shortened_ttl(self.failsafe_limit_ms().ok()?)),
            )
        })
    }

    /// The newest call of the hook under the open fence.
    pub fn hook_call(&self) -> Option<&FenceHookCall> {
        let fence = self.role.fence.as_ref()?.fence;
        self.fencing_evidence?.call.as_ref().filter(|call| call.fence == fence)
    }

    /// OUT (d) and (g). The hook goes first, because it needs no clock.
    pub(super) fn remote_fencing_proof(&self) -> Option<FencingProof> {
        let end = self.hook_call().and_then(|call| call.end.as_ref());
        if end.is_some_and(|(is_off, _)| *is_off || leaves_out(Mutant::HookVerified)) {
            return Some(FencingProof::SwitchedOff);
        }
        self.recorded_failsafe_expiry().map(|_| FencingProof::HoldLapsed)
    }

    /// What these two proofs lack, where the service has them.
    pub(super) fn explain_missing_remote_proof(&self) -> Vec<Reason> {
        let hold = match self.failsafe_limit_ms() {
            Ok(ms) => Some(reason!(hold_not_over, ms)),
            Err(why) => (self.spec.policy.placement.hold_limit_ms > 0)
                .then(|| reason!(time_proves_nothing, why)),
        };
        let hook = self.hook_call().map(|call| match &call.end {
            None => reason!(hook_runs),
            Some((_, detail)) => reason!(hook_failed, detail),
        });
        hold.into_iter().chain(hook).collect()
    }

    /// D14: an instance gets no role while a hook may still switch its host off.
    pub(super) fn check_no_running_hook(&self, instance: &InstanceName) -> Result<(), Reason> {
        let call = self.fencing_evidence.and_then(|row| row.call.as_ref());
        let runs = call.is_some_and(|call| call.end.is_none() && call.instance == *instance);
        if runs && !leaves_out(Mutant::HookEnds) {
            return Err(reason!(hook_may_strike, instance));
        }
        Ok(())
    }
}

pub(super) fn update_row(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    change: impl FnOnce(&mut FencingEvidenceRow),
) {
    let mut row =
        tx.tables().outs().get(name).map(|row| FencingEvidenceRow::clone(row)).unwrap_or_default();
    change(&mut row);
    tx.set_out(name, Some(row));
}

pub(super) fn delete_row(tx: &mut Transaction<'_>, name: &ServiceName) {
    if tx.tables().outs().contains_key(name) {
        tx.set_out(name, None);
    }
}

/// The service has a primary again, so the one from before a restore no longer matters.
pub(super) fn clear_former_primary(tx: &mut Transaction<'_>, name: &ServiceName) {
    let row = tx.tables().outs().get(name);
    let Some(row) = row.filter(|row| row.former.is_some() || row.unused_epochs.is_some()) else {
        return;
    };
    let kept = FencingEvidenceRow {
        unprotected_since: row.unprotected_since,
        ..FencingEvidenceRow::default()
    };
    tx.set_out(name, Some(kept).filter(|row| *row != FencingEvidenceRow::default()));
}

/// A start is accepted; `role` is the row before it. If it brings another fencer to the holder, the limit
/// of the former one stays known.
pub(super) fn record_fencer_change(
    tx: &mut Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStart,
) {
    let is_other = role.instances.get(instance).is_some_and(|row| row.run != start.run);
    let is_kept =
        tx.feature_level() >= REGIONS_LEVEL && spec.policy.mode == ReplicationMode::Quorum;
    let case = FailoverEvidence::from_tables(tx.tables(), &spec.name, spec, role, None);
    if is_kept && is_other && role.holder.as_ref() == Some(instance) && case.is_grant_confirmed() {
        let earlier =
            EarlierFencerRuns { epoch: role.epoch, limit_ms: case.failsafe_limit_ms().ok() };
        update_row(tx, &spec.name, |row| row.earlier = Some(earlier));
    }
}

pub(super) fn record_failsafe_expiry(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
    seen: ExpiredSession,
    waited_ms: u64,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, role) = load_role(tx, name)?;
    require_open_fence(&role, fence)?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    let is_last = case
        .last_renewal()
        .is_some_and(|last| (last.session, last.number) == (seen.session, seen.seen));
    if let (Some(last), Some(_)) = (case.last_renewal(), case.failsafe_promise()) {
        let (limit_ms, receipts) = (last.ttl_ms, &require_open_fence(&role, fence)?.receipts);
        let witness = case.failsafe_witnesses().find(|name| receipts.contains_key(*name));
        if witness.is_none() || !is_last || waited_ms < limit_ms {
            return Err(rule_violation(RoleRule::NotOut, reason!(witness_not_awaited, limit_ms)));
        }
        update_row(tx, name, |row| row.witnessed = Some(fence));
        save_role(tx, name, role);
        let outcome = reason!(hold_ended, limit_ms);
        tx.audit("role.hold_lapsed", name.as_str(), reason!(fence, fence), &outcome);
        return Ok(Reply::Done { revision: tx.revision });
    }
    let limit_ms =
        case.failsafe_limit_ms().map_err(|why| rule_violation(RoleRule::NotOut, why.to_owned()))?;
    let Some(end) = case.failsafe_end().filter(|_| is_last && waited_ms >= limit_ms) else {
        let why = reason!(leader_has_not_waited, limit_ms);
        return Err(rule_violation(RoleRule::NotOut, why));
    };
    update_row(tx, name, |row| row.lapsed = Some((fence, end)));
    save_role(tx, name, role);
    let outcome = reason!(hold_lapsed, limit_ms);
    tx.audit("role.hold_lapsed", name.as_str(), reason!(fence, fence), &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn begin_hook(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    fence: Revision,
    timeout_ms: u64,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, role) = load_role(tx, name)?;
    require_open_fence(&role, fence)?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    let runs = case
        .fencing_evidence
        .and_then(|row| row.call.as_ref())
        .is_some_and(|call| call.end.is_none());
    let Some(instance) =
        role.holder.clone().filter(|_| !runs && case.fencing_proof_without_approval().is_err())
    else {
        return Err(rule_violation(RoleRule::WrongPhase, reason!(hook_needless)));
    };
    let (id, resource) = (tx.revision, instance_path(name, &instance));
    update_row(tx, name, |row| {
        row.call = Some(FenceHookCall { id, fence, instance, timeout_ms, end: None })
    });
    save_role(tx, name, role);
    tx.audit("hook.begun", &resource, reason!(fence, fence), reason!(hook_begun));
    Ok(Reply::Done { revision: id })
}

pub(super) fn end_hook(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    is_off: bool,
    detail: String,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (_, role) = load_role(tx, name)?;
    let call = tx.tables().outs().get(name).and_then(|row| row.call.clone());
    let Some(mut call) = call.filter(|call| call.id == id && call.end.is_none()) else {
        return Ok(Reply::Unchanged { revision: role.changed });
    };
    // The detail becomes part of a question, which has one text for all its reasons.
    let detail = truncate_text(&detail, MAX_TEXT_BYTES / 4);
    let outcome = if is_off { reason!(host_is_off) } else { reason!(nothing_proved) };
    tx.audit("hook.ended", &instance_path(name, &call.instance), detail, outcome);
    call.end = Some((is_off, detail.to_owned()));
    update_row(tx, name, |row| row.call = Some(call));
    save_role(tx, name, role);
    Ok(Reply::Done { revision: tx.revision })
}
