//! Proves that an old primary has stopped when nothing in its region can be reached.
//!
//! There are two such proofs. Under the failsafe expiry rule (K6), the primary's failsafe time
//! limit has passed, so its fencer has killed it. Under the verified fence hook rule (D14), an
//! external hook has confirmed that the host is powered off.
//!
//! Each proof is valid only for the fence under which it was recorded, because after an aborted
//! fence the primary can renew its lease and start again. This module also defines the row that
//! stores these proofs and related evidence.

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
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{AgentStartReport, FencerGuarantee, FencingProof, LeaseHolderInstant};
use crate::spec::{ReplicationMode, ServiceSpec};
use crate::state::describe::truncate_text;
use crate::state::journal::Transaction;
use crate::state::version::REGIONS_LEVEL;

/// Evidence about whether a service's primary has stopped, other than the fence acknowledgements of
/// instances.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FencingEvidenceRow {
    /// Summary of the fencer processes that supervised the primary before its current fencer.
    #[n(0)]
    pub earlier: Option<EarlierFencerRuns>,
    /// The id of the fence under which the primary's failsafe time limit expired, and the time of
    /// that expiry on the primary's clock.
    #[n(1)]
    pub lapsed: Option<(Revision, LeaseHolderInstant)>,
    /// The most recent call of the fence hook.
    #[n(2)]
    pub call: Option<FenceHookCall>,
    /// The id of the fence under which the Raft leader has waited a full lease TTL after a witness
    /// standby last flushed WAL. Under the witness fencing rule (K8), that wait ends the primary's
    /// failsafe mode.
    #[n(3)]
    #[serde(skip)]
    pub witnessed: Option<Revision>,
    /// The primary from before a restore of the coordinators. The record is kept until a new
    /// primary is chosen. See the missing former primary rule (G1).
    #[n(4)]
    #[serde(skip)]
    pub former: Option<Box<FormerPrimary>>,
    /// Set once the post-restore fencing wait (G2) has finished. It contains the id of the fence,
    /// and the standbys that had detached before the wait began.
    #[n(5)]
    #[serde(skip)]
    pub outwaited: Option<(Revision, BTreeSet<InstanceName>)>,
    /// Epochs that were created only to fence a missing former primary, so that no instance was
    /// ever primary in them. They are kept until a new primary is chosen.
    #[n(6)]
    #[serde(skip)]
    pub unused_epochs: Option<BTreeSet<Epoch>>,
    /// The revision since which some commits are known not to wait for the synchronous standbys,
    /// for example because of `synchronous_commit = off`. `None` if no such commits are known.
    #[n(7)]
    #[serde(skip)]
    pub unprotected_since: Option<Revision>,
    /// Id of the fencer process whose lease most recently ended while the service was paused. Under
    /// the maintenance pause rule (E5), only that fencer may continue in the same epoch.
    #[n(8)]
    #[serde(skip)]
    pub paused_fencer: Option<Nonce>,
}

/// Summarizes the primary's earlier fencer processes that the Raft log never saw exit. One of them
/// may still be running a primary, if the host was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct EarlierFencerRuns {
    /// The epoch in which these fencers supervised the primary.
    #[n(0)]
    pub epoch: Epoch,
    /// The longest failsafe time limit of these fencers, in milliseconds. `None` if one of them had
    /// no known limit, so that waiting cannot prove that it has stopped.
    #[n(1)]
    pub limit_ms: Option<u64>,
}

/// One call of the fence hook, the external action that powers off the old primary's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FenceHookCall {
    /// Revision of the log entry that started the call.
    #[n(0)]
    pub id: Revision,
    /// Id of the fence for which the hook was called. The result proves nothing for any other
    /// fence.
    #[n(1)]
    pub fence: Revision,
    /// The instance whose host the hook powers off.
    #[n(2)]
    pub instance: InstanceName,
    /// Time after which the coordinator aborts the hook, in milliseconds.
    #[n(3)]
    pub timeout_ms: u64,
    /// The result: whether the hook verified that the host is off, and its final message. `None`
    /// while the hook may still be running.
    #[n(4)]
    pub end: Option<(bool, String)>,
}

impl FailoverEvidence<'_> {
    /// Returns how many milliseconds after its last committed lease renewal the primary is certain
    /// to have stopped, even in failsafe mode. See the failsafe expiry rule (K6).
    ///
    /// # Errors
    /// Returns the reason why waiting proves nothing, for example because the primary has no
    /// failsafe time limit.
    pub fn failsafe_stop_bound_ms(&self) -> Result<u64, Reason> {
        let last = self.renewal_in_epoch().ok_or(reason!(no_renewal_in_epoch))?;
        if last.report.armed != FencerGuarantee::Armed {
            return Err(reason!(fencer_weak));
        }
        if last.report.hold_limit_ms == 0 {
            return Err(reason!(no_hold_limit));
        }
        let session = self.role.instances.get(&last.instance).map(|row| row.session);
        if session != Some(last.session) && !is_rule_disabled(Mutant::HoldOfThisStart) {
            return Err(reason!(agent_restarted_since_renewal));
        }
        let earlier = self.earlier_fencer_limit_ms().ok_or(reason!(earlier_fencer_unlimited))?;
        Ok(last.report.hold_limit_ms.max(last.ttl_ms).max(earlier))
    }

    /// Returns the longest failsafe time limit of the primary's earlier fencer processes in this
    /// epoch, or 0 if there were none. Returns `None` if one of them had no known limit.
    pub(crate) fn earlier_fencer_limit_ms(&self) -> Option<u64> {
        let earlier = self.fencing_evidence.and_then(|row| row.earlier);
        let earlier = earlier.filter(|runs| {
            runs.epoch == self.role.epoch && !is_rule_disabled(Mutant::HoldOfEachRun)
        });
        earlier.map_or(Some(0), |runs| runs.limit_ms)
    }

    /// Returns how many milliseconds after its last lease renewal the primary is certain to have
    /// stopped, because its lease or its failsafe time limit has expired. Returns `None` if it may
    /// run indefinitely.
    pub fn primary_stop_bound_ms(&self) -> Option<u64> {
        let last = self.renewal_in_epoch()?;
        let stops_at_lease_expiry =
            self.can_fence_by_lease_expiry() && self.promised_failsafe_terms().is_none();
        stops_at_lease_expiry.then_some(last.ttl_ms).or(self.failsafe_stop_bound_ms().ok())
    }

    /// Returns true if the expiry of the primary's lease, past or future, can count as a fencing
    /// proof. The fencer must be guaranteed to kill the server, the service must not be paused, and
    /// commits must be able to complete without a standby.
    pub fn can_fence_by_lease_expiry(&self) -> bool {
        let fencer = self.role.lease.as_ref().map(|lease| lease.fencer).or(self.role.lapsed);
        let Some(last) = self.renewal_in_epoch() else { return false };
        let is_armed =
            fencer == Some(FencerGuarantee::Armed) && last.report.armed == FencerGuarantee::Armed;
        let is_unpaused = self.role.paused.is_none() && last.report.pause.is_none();
        self.role.can_expiry_prove_fencing(self.policy.mode) && is_armed && is_unpaused
    }

    /// Returns the time at which the primary's failsafe mode ended, on its own clock, if that
    /// expiry was recorded under the open fence.
    fn recorded_failsafe_expiry(&self) -> Option<LeaseHolderInstant> {
        let (fence, end) = self.fencing_evidence?.lapsed?;
        (fence == self.role.fence.as_ref()?.fence).then_some(end)
    }

    /// Returns the time, on the primary's clock, at which its failsafe mode ends unless another
    /// lease renewal is committed. Returns `None` if no time limit is certain to apply.
    pub(crate) fn failsafe_end(&self) -> Option<LeaseHolderInstant> {
        if let Some(end) = self.recorded_failsafe_expiry() {
            return Some(end);
        }
        let renewal_sent_at = self.last_renewal()?.report.sent;
        let limit_ms = self.failsafe_stop_bound_ms().ok()?;
        Some(renewal_sent_at.plus(ClockMargins::PRODUCTION.shortened_ttl(limit_ms)))
    }

    /// Returns the most recent call of the fence hook, if it was made for the open fence.
    pub fn current_fence_hook_call(&self) -> Option<&FenceHookCall> {
        let fence = self.role.fence.as_ref()?.fence;
        self.fencing_evidence?.call.as_ref().filter(|call| call.fence == fence)
    }

    /// Returns a proof that the old primary is fenced that needs no reply from any instance: a
    /// fence hook powered off its host, or its failsafe time limit expired. The hook is preferred,
    /// because it does not depend on clocks. These are cases (d) and (g) of the fencing proof rule
    /// (D2).
    pub(super) fn remote_fencing_proof(&self) -> Option<FencingProof> {
        let end = self.current_fence_hook_call().and_then(|call| call.end.as_ref());
        if end.is_some_and(|(is_off, _)| *is_off || is_rule_disabled(Mutant::HookVerified)) {
            return Some(FencingProof::SwitchedOff);
        }
        self.recorded_failsafe_expiry().map(|_| FencingProof::HoldLapsed)
    }

    /// Explains why neither the failsafe time limit nor the fence hook proves yet that the old
    /// primary has stopped. A mechanism that is not in use is not mentioned.
    pub(super) fn explain_missing_remote_proof(&self) -> Vec<Reason> {
        let failsafe = match self.failsafe_stop_bound_ms() {
            Ok(ms) => Some(reason!(hold_not_over, ms)),
            Err(why) => (self.spec.policy.placement.hold_limit_ms > 0)
                .then(|| reason!(time_proves_nothing, why)),
        };
        let hook = self.current_fence_hook_call().map(|call| match &call.end {
            None => reason!(hook_runs),
            Some((_, detail)) => reason!(hook_failed, detail),
        });
        failsafe.into_iter().chain(hook).collect()
    }

    /// Checks that no running fence hook targets the host of `instance`. Under the verified fence
    /// hook rule (D14), the instance cannot become primary until the hook ends, because a slow hook
    /// could power off the new primary.
    pub(super) fn check_no_running_hook(&self, instance: &InstanceName) -> Result<(), Reason> {
        let call = self.fencing_evidence.and_then(|row| row.call.as_ref());
        let is_running = call.is_some_and(|call| call.end.is_none() && call.instance == *instance);
        if is_running && !is_rule_disabled(Mutant::HookEnds) {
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

/// Clears the evidence about the primary from before a restore of the coordinators, because the
/// service now has a new primary. Only `unprotected_since` is kept.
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

/// Handles an accepted agent start, where `role` is the row from before that start. If the primary
/// now has a different fencer process, the previous fencer's failsafe time limit is remembered,
/// because that fencer may still be running if the host was copied.
pub(super) fn record_fencer_change(
    tx: &mut Transaction<'_>,
    spec: &ServiceSpec,
    role: &ServiceRole,
    instance: &InstanceName,
    start: &AgentStartReport,
) {
    let has_new_fencer = role.instances.get(instance).is_some_and(|row| row.run != start.run);
    let tracks_fencers =
        tx.feature_level() >= REGIONS_LEVEL && spec.policy.mode == ReplicationMode::Quorum;
    let case = FailoverEvidence::from_tables(tx.tables(), &spec.name, spec, role, None);
    let is_primary = role.holder.as_ref() == Some(instance);
    if tracks_fencers && has_new_fencer && is_primary && case.is_grant_confirmed() {
        let earlier =
            EarlierFencerRuns { epoch: role.epoch, limit_ms: case.failsafe_stop_bound_ms().ok() };
        update_row(tx, &spec.name, |row| row.earlier = Some(earlier));
    }
}

/// Records that the Raft leader has waited long enough for the primary's failsafe mode to end. The
/// command is rejected if `seen` is not the last committed renewal, or if `waited_ms` is too short.
///
/// In lease mode, the witness fencing rule (K8) requires a witness standby's fence acknowledgement
/// and a wait of one lease TTL. Otherwise the failsafe expiry rule (K6) requires a wait of the
/// whole failsafe time limit.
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
    let saw_last_renewal = case
        .last_renewal()
        .is_some_and(|last| (last.session, last.number) == (seen.session, seen.seen));
    if let Some(last) = case.last_renewal()
        && case.promised_failsafe_terms().is_some()
    {
        let limit_ms = last.ttl_ms;
        let receipts = &require_open_fence(&role, fence)?.receipts;
        let witness = case.failsafe_witnesses().find(|name| receipts.contains_key(*name));
        if witness.is_none() || !saw_last_renewal || waited_ms < limit_ms {
            return Err(rule_violation(
                RoleChangeRule::NotOut,
                reason!(witness_not_awaited, limit_ms),
            ));
        }
        update_row(tx, name, |row| row.witnessed = Some(fence));
        save_role(tx, name, role);
        let outcome = reason!(hold_ended, limit_ms);
        tx.audit("role.hold_lapsed", name.as_str(), reason!(fence, fence), &outcome);
        return Ok(Reply::Done { revision: tx.revision });
    }
    let limit_ms = case
        .failsafe_stop_bound_ms()
        .map_err(|why| rule_violation(RoleChangeRule::NotOut, why.to_owned()))?;
    let has_waited = saw_last_renewal && waited_ms >= limit_ms;
    let Some(end) = case.failsafe_end().filter(|_| has_waited) else {
        let why = reason!(leader_has_not_waited, limit_ms);
        return Err(rule_violation(RoleChangeRule::NotOut, why));
    };
    update_row(tx, name, |row| row.lapsed = Some((fence, end)));
    save_role(tx, name, role);
    let outcome = reason!(hold_lapsed, limit_ms);
    tx.audit("role.hold_lapsed", name.as_str(), reason!(fence, fence), &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Records a call of the fence hook before the hook runs, so that the instance cannot be promoted
/// while its host may be powered off. The command is rejected if a call is still running, or if the
/// old primary is already proven fenced.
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
    let last_call = case.fencing_evidence.and_then(|row| row.call.as_ref());
    let is_running = last_call.is_some_and(|call| call.end.is_none());
    let is_needed = || !is_running && case.fencing_proof_without_approval().is_err();
    let Some(instance) = role.holder.clone().filter(|_| is_needed()) else {
        return Err(rule_violation(RoleChangeRule::WrongPhase, reason!(hook_needless)));
    };
    let id = tx.revision;
    let resource = instance_path(name, &instance);
    update_row(tx, name, |row| {
        row.call = Some(FenceHookCall { id, fence, instance, timeout_ms, end: None })
    });
    save_role(tx, name, role);
    tx.audit("hook.begun", &resource, reason!(fence, fence), reason!(hook_begun));
    Ok(Reply::Done { revision: id })
}

/// Records the result of the fence hook call `id`. A result for an older or already finished call
/// is ignored.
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
    // Keep the hook's message short, because it may be quoted in an approval request, where all
    // reasons share one size limit.
    let detail = truncate_text(&detail, MAX_TEXT_BYTES / 4);
    let outcome = if is_off { reason!(host_is_off) } else { reason!(nothing_proved) };
    tx.audit("hook.ended", &instance_path(name, &call.instance), detail, outcome);
    call.end = Some((is_off, detail.to_owned()));
    update_row(tx, name, |row| row.call = Some(call));
    save_role(tx, name, role);
    Ok(Reply::Done { revision: tx.revision })
}
