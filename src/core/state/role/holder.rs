//! Stores the last lease renewal of each service's primary (the lease holder), and the replaced
//! policies that the primary may still be following.
//!
//! Fencing proofs and data loss bounds are computed from these rows, so that they never depend on
//! what one Raft leader remembers. See the logged lease expiry rule (C4) and the safer policy rule
//! (C7). The rows have their own table because they change with every renewal, which should neither
//! rewrite the role row nor notify watchers. They do not decide which instance is the primary.
//!
//! A renewal stays here after its session ends, until the next primary confirms its grant. Under
//! the grant confirmation rule (C8), a primary that never confirmed has written nothing, so the
//! data at risk is still that of the primary before it.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::row::ServiceRole;
use super::{approval_request, outstanding};
use crate::id::{Epoch, InstanceName, RenewalNumber, Revision, ServiceName, SessionId};
use crate::limits::{MAX_FORMER_POLICIES, MAX_WATERMARKS};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::{
    LeaseHolderInstant, PrimaryRenewalReport, PrimaryStopInstant, WalFlushWatermark,
};
use crate::spec::Policy;
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::session::SessionRow;
use crate::state::version::{REGIONS_LEVEL, RENEWAL_REPORTS_LEVEL};
use crate::time::Micros;

/// Number of newest watermarks (timestamped WAL positions of the primary) that are never thinned
/// out, because the loss bound of a standby with ordinary lag needs all of them.
pub(super) const DENSE_WATERMARKS: usize = MAX_WATERMARKS / 2;
/// How far back the primary's timestamped WAL positions are kept. For a standby that lags by more
/// than this, the possible data loss is unknown.
const WATERMARK_RETENTION: Micros = Micros::from_ms(3_600_000);

/// What the Raft log knows from the lease renewals of a service's primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LeaseHolderRow {
    /// The last committed lease renewal. `None` if there has been no renewal, or if the last one
    /// carried no report.
    #[n(0)]
    pub renewal: Option<LastLeaseRenewal>,
    /// Replaced policies that the primary may still be following, oldest first.
    #[n(1)]
    pub former: Vec<FormerPolicy>,
}

/// A policy that has been replaced, but that the primary may still be following because it has not
/// confirmed the new one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FormerPolicy {
    /// Revision at which the policy was replaced. The policy stops applying once a lease renewal
    /// from the primary reports this policy revision or a later one.
    #[n(0)]
    pub until: Revision,
    /// The policy as it was before the change.
    #[n(1)]
    pub policy: Policy,
}

/// The last committed lease renewal of a primary, with the WAL positions collected from its earlier
/// renewals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LastLeaseRenewal {
    /// The primary that sent the renewal.
    #[n(0)]
    pub instance: InstanceName,
    /// The epoch in which the instance was primary.
    #[n(1)]
    pub epoch: Epoch,
    /// The session that was renewed.
    #[n(2)]
    pub session: SessionId,
    /// Sequence number of the renewal within its session.
    #[n(3)]
    pub number: RenewalNumber,
    /// The longest lease TTL of any renewal in this epoch, in milliseconds. The longest one counts
    /// because the primary's deadline never moves earlier within an epoch (docs/adr/0010).
    #[n(4)]
    pub ttl_ms: u64,
    /// The state that the primary reported with the renewal.
    #[n(5)]
    pub report: PrimaryRenewalReport,
    /// Timestamped WAL positions that the primary reported in this epoch and since its host last
    /// booted, oldest first. Neither the position nor the time ever decreases.
    #[n(6)]
    pub marks: Vec<WalFlushWatermark>,
    /// The time at which the primary's last process exited, according to its fence acknowledgement.
    /// `None` if it has not reported one.
    #[n(7)]
    pub stopped: Option<PrimaryStopInstant>,
    /// The time, on this primary's clock, by which it had stopped acknowledging commits. It is set
    /// when the next primary is chosen. `None` if unknown.
    #[n(8)]
    pub out_by: Option<LeaseHolderInstant>,
}

impl LeaseHolderRow {
    /// Returns the policy that safety decisions must use. Under the safer policy rule (C7), each
    /// setting takes its safer value from the old and new policies until a lease renewal shows that
    /// the primary has the new one. Otherwise a relaxed limit could be applied to a primary that
    /// never received it.
    pub fn policy_in_force(&self, declared: &Policy) -> Policy {
        self.former
            .iter()
            .fold(declared.clone(), |binds, former| binds.stricter_with(&former.policy))
    }
}

/// Returns true if the cluster's feature level is high enough to store the reports that come with
/// lease renewals.
pub(in crate::state) fn stores_renewals(tx: &Transaction<'_>) -> bool {
    tx.tables().cluster_row().feature_level >= RENEWAL_REPORTS_LEVEL
}

/// Stores an accepted lease renewal of the primary of `service`, and withdraws approval requests
/// that the renewal makes obsolete. A renewal that does not refer to the current grant is not
/// stored, because under the grant confirmation rule (C8) its sender is not acting as primary yet.
pub(in crate::state) fn record_renewal(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    id: SessionId,
    report: Option<&PrimaryRenewalReport>,
) {
    approval_request::withdraw_for_renewal(tx, service);
    let rows = tx.tables();
    let (Some(role), Some(session)) = (rows.roles().get(service), rows.sessions().get(&id)) else {
        return;
    };
    let named =
        role.lease.as_ref().is_some_and(|lease| session.known_grant >= lease.lease_revision);
    let Some(holder) = role.holder.as_ref().filter(|_| named) else { return };
    let old = rows.holders().get(service);
    let Some(report) = report else {
        // Forget the previous report, because it may no longer be true. Under the logged lease
        // expiry rule (C4), only the last committed renewal counts.
        if let Some(old) = old.filter(|old| old.renewal.is_some()) {
            let row = LeaseHolderRow { renewal: None, former: old.former.clone() };
            tx.set_holder(service, Some(row));
        }
        return;
    };
    let before = old.and_then(|old| old.renewal.as_ref());
    let replaced = before.filter(|last| last.epoch != role.epoch).cloned();
    let mut renewal = build_last_renewal(role, holder, id, session, before, report.clone());
    if tx.feature_level() >= REGIONS_LEVEL {
        thin_watermarks(&mut renewal.marks);
    }
    let renewal = Some(renewal);
    let taken_up = |former: &&FormerPolicy| former.until > report.policy;
    let former = old.map(|old| old.former.iter().filter(taken_up).cloned().collect());
    tx.set_holder(service, Some(LeaseHolderRow { renewal, former: former.unwrap_or_default() }));
    if let Some(last) = replaced {
        outstanding::record_primary_active(tx, service, &last);
    }
    if report.promises.as_ref().is_some_and(|promises| promises.rpo.is_some())
        && !is_rule_disabled(Mutant::LiftEnds)
    {
        extras::end_rpo_suspension(tx, service);
    }
}

/// Builds the record of a new renewal. It inherits the longest TTL from `before` if the primary and
/// the epoch are the same, and also the watermarks if the host has not rebooted.
fn build_last_renewal(
    role: &ServiceRole,
    holder: &InstanceName,
    id: SessionId,
    session: &SessionRow,
    before: Option<&LastLeaseRenewal>,
    report: PrimaryRenewalReport,
) -> LastLeaseRenewal {
    let before = before.filter(|last| last.epoch == role.epoch && last.instance == *holder);
    let same_clock = before.filter(|last| last.report.boot == report.boot);
    let mut marks = same_clock.map_or_else(Vec::new, |last| last.marks.clone());
    if let Some(mark) = report.watermark {
        push_watermark(&mut marks, mark);
    }
    LastLeaseRenewal {
        instance: holder.clone(),
        epoch: role.epoch,
        session: id,
        number: session.renewed,
        ttl_ms: before.map_or(0, |last| last.ttl_ms).max(session.ttl_ms),
        report,
        marks,
        stopped: None,
        out_by: None,
    }
}

/// Appends a timestamped WAL position to `marks`. If the position has not advanced, the new sample
/// replaces the last one. A sample whose position or time goes backwards cannot be trusted, and is
/// ignored.
fn push_watermark(marks: &mut Vec<WalFlushWatermark>, mark: WalFlushWatermark) {
    if let Some(last) = marks.last_mut() {
        if !mark.at.is_at_or_beyond(&last.at) || mark.sampled < last.sampled {
            return;
        }
        if last.at.is_at_or_beyond(&mark.at) {
            *last = mark;
            return;
        }
    }
    if marks.len() >= MAX_WATERMARKS {
        marks.remove(0);
    }
    marks.push(mark);
}

/// Removes one watermark from a full list, to free space for the next one.
///
/// It removes the watermark whose absence widens a loss bound by the smallest factor, or the oldest
/// one once the list spans `WATERMARK_RETENTION` without it. The gaps therefore grow with age, and
/// a standby that lags by minutes can still be matched to a watermark.
fn thin_watermarks(marks: &mut Vec<WalFlushWatermark>) {
    let Some(now) = marks.last().filter(|_| marks.len() >= MAX_WATERMARKS).map(|mark| mark.sampled)
    else {
        return;
    };
    let age = |at: usize| now.since(marks[at].sampled);
    let widens = |at: &usize| age(at - 1).0.saturating_mul(1_000) / age(at + 1).0.max(1);
    let least = (1..marks.len() - DENSE_WATERMARKS).min_by_key(widens);
    let at = least.filter(|_| age(1) < WATERMARK_RETENTION).unwrap_or(0);
    marks.remove(at);
}

/// Records when the primary's last process exited, as reported in its fence acknowledgement.
pub(super) fn record_stop_time(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    stopped: PrimaryStopInstant,
) {
    let rows = tx.tables();
    let (Some(role), Some(old)) = (rows.roles().get(service), rows.holders().get(service)) else {
        return;
    };
    let Some(last) = &old.renewal else { return };
    // Ignore a stop time from another boot of the host, because it cannot be compared with the
    // clock readings in the renewals.
    let of_it = last.epoch == role.epoch
        && role.holder.as_ref() == Some(&last.instance)
        && last.report.boot == stopped.boot;
    if of_it && last.stopped.is_none() {
        let mut row = LeaseHolderRow::clone(old);
        row.renewal = row.renewal.map(|last| LastLeaseRenewal { stopped: Some(stopped), ..last });
        tx.set_holder(service, Some(row));
    }
}

/// Removes `instance` from the witness standbys listed in the primary's last renewal, because the
/// instance now has a new disk. A fence acknowledgement from the new disk proves nothing about the
/// original host, which may still be confirming the primary's commits. See the witness fencing rule
/// (K8) and the recovery point bound (H8).
pub(super) fn remove_witness(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    instance: &InstanceName,
) {
    let Some(old) = tx.tables().holders().get(service) else { return };
    let mut row = LeaseHolderRow::clone(old);
    if let Some(promises) = row.renewal.as_mut().and_then(|last| last.report.promises.as_mut()) {
        promises.hold.iter_mut().for_each(|failsafe| _ = failsafe.witnesses.remove(instance));
        promises.rpo.iter_mut().for_each(|rpo| _ = rpo.witnesses.remove(instance));
        tx.set_holder(service, Some(row));
    }
}

/// Records the time by which the primary of epoch `former` was fenced, when its successor is
/// chosen. Does nothing if that primary never stored a renewal.
pub(super) fn record_fenced_time(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    former: Epoch,
    out_by: Option<LeaseHolderInstant>,
) {
    let Some(old) = tx.tables().holders().get(service) else { return };
    if old.renewal.as_ref().is_some_and(|last| last.epoch == former) {
        let mut row = LeaseHolderRow::clone(old);
        row.renewal = row.renewal.map(|last| LastLeaseRenewal { out_by, ..last });
        tx.set_holder(service, Some(row));
    }
}

/// Remembers a policy that the current log entry replaces. Under the safer policy rule (C7), it
/// still counts until the primary confirms the new policy.
pub(in crate::state) fn record_replaced_policy(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    policy: Policy,
) {
    let held = tx.tables().roles().get(service).is_some_and(|role| role.holder.is_some());
    if !held || !stores_renewals(tx) {
        return;
    }
    let old = tx.tables().holders().get(service);
    let mut row = old.map(|row| LeaseHolderRow::clone(row)).unwrap_or_default();
    row.former.push(FormerPolicy { until: tx.revision, policy });
    if row.former.len() > MAX_FORMER_POLICIES {
        // To keep the list bounded, merge the two oldest policies into one that has the safer value
        // of each setting.
        let oldest = row.former.remove(0);
        if let Some(next) = row.former.first_mut() {
            next.policy = next.policy.stricter_with(&oldest.policy);
        }
    }
    tx.set_holder(service, Some(row));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::role::{Lsn, Position};

    fn mark(end: u64, ms: u64) -> WalFlushWatermark {
        let at = Position { end: Lsn(end), ..Position::default() };
        WalFlushWatermark { at, sampled: LeaseHolderInstant(ms * 1_000) }
    }

    #[test]
    fn an_idle_primary_does_not_push_its_watermarks_out() {
        let mut marks = Vec::new();
        for ms in 0..1_000 {
            push_watermark(&mut marks, mark(7, ms));
        }
        assert_eq!(marks, [mark(7, 999)], "the newest instant of the same end");
        for end in 8..1_000 {
            push_watermark(&mut marks, mark(end, 1_000 + end));
        }
        assert_eq!(marks.len(), MAX_WATERMARKS);
        assert_eq!(marks.last(), Some(&mark(999, 1_999)));
    }

    #[test]
    fn a_standby_up_to_an_hour_behind_holds_a_mark_of_at_most_three_times_its_lag() {
        let (mut marks, now_ms) = (Vec::new(), 20_000_000);
        for ms in (0..=now_ms).step_by(500) {
            push_watermark(&mut marks, mark(ms, ms));
            thin_watermarks(&mut marks);
        }
        for lag_ms in (1_000..3_600_000).step_by(1_000) {
            let held = marks.iter().rev().find(|mark| mark.at.end.0 <= now_ms - lag_ms).unwrap();
            assert!(now_ms - held.at.end.0 <= 3 * lag_ms, "{lag_ms} ms behind: {held:?}");
        }
    }

    #[test]
    fn a_mark_that_goes_back_in_wal_or_in_time_is_not_taken() {
        let mut marks = vec![mark(10, 500)];
        push_watermark(&mut marks, mark(9, 600));
        push_watermark(&mut marks, mark(11, 400));
        assert_eq!(marks, [mark(10, 500)]);
    }
}
