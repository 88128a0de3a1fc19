//! What the holder of a role said last (protocol.md C4), and the policies it has not taken up yet (C7).
//!
//! This is a table of its own, because a row changes with each renewal: watchers are not told, and
//! the role's row stands. It does not decide which instance is the holder.
//!
//! What a holder said stays here when its session ends, until the next holder *acts*. A holder that
//! never confirmed its grant wrote nothing (C8), so what could be lost is still what the holder
//! before it had.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::row::ServiceRole;
use super::{approval_request, outstanding};
use crate::id::{Epoch, InstanceName, RenewalNumber, Revision, ServiceName, SessionId};
use crate::limits::{MAX_FORMER_POLICIES, MAX_WATERMARKS};
use crate::mutant::{Mutant, leaves_out};
use crate::role::{HolderInstant, HolderReport, StopInstant, Watermark};
use crate::spec::Policy;
use crate::state::extras;
use crate::state::journal::Transaction;
use crate::state::session::SessionRow;
use crate::state::version::{REGIONS_LEVEL, RENEWAL_REPORTS_LEVEL};
use crate::time::Micros;

/// So many of the newest watermarks are never thinned: the usual loss bound needs each of them.
pub(super) const DENSE_WATERMARKS: usize = MAX_WATERMARKS / 2;
/// Watermarks reach this far back. The loss of a standby that is further behind is unknown.
const WATERMARK_RETENTION: Micros = Micros::from_ms(3_600_000);

/// What is known of a service's holder beside the role's row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct HolderRow {
    /// The last committed renewal that carried a report; `None`: there was none, or one without a
    /// report came after it.
    #[n(0)]
    pub renewal: Option<LastRenewal>,
    /// Policies of before, which a holder may still act by; the oldest first.
    #[n(1)]
    pub former: Vec<FormerPolicy>,
}

/// A policy that was replaced and may still be in force at the holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FormerPolicy {
    /// The revision that replaced it: a holder that names this one, or a later one, is done with it.
    #[n(0)]
    pub until: Revision,
    /// As it was.
    #[n(1)]
    pub policy: Policy,
}

/// The last committed renewal of a holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LastRenewal {
    /// Whose.
    #[n(0)]
    pub instance: InstanceName,
    /// Under which epoch.
    #[n(1)]
    pub epoch: Epoch,
    /// Over which session.
    #[n(2)]
    pub session: SessionId,
    /// Its number.
    #[n(3)]
    pub number: RenewalNumber,
    /// The longest ttl that any renewal of this epoch has named, in milliseconds: its deadlines only
    /// rise (docs/adr/0010).
    #[n(4)]
    pub ttl_ms: u64,
    /// What it said.
    #[n(5)]
    pub report: HolderReport,
    /// Watermarks of this epoch and this boot of its machine, the oldest first; both fields rise.
    #[n(6)]
    pub marks: Vec<Watermark>,
    /// When its last process had ended, as its receipt said.
    #[n(7)]
    pub stopped: Option<StopInstant>,
    /// By when it was out, once the next epoch was granted. `None`: that is not known.
    #[n(8)]
    pub out_by: Option<HolderInstant>,
}

impl HolderRow {
    /// The policy that binds (C7): a change is in force for safety only when the holder has named its
    /// revision in a renewal; until then each rule is the safer of both.
    pub fn policy_in_force(&self, declared: &Policy) -> Policy {
        self.former.iter().fold(declared.clone(), |binds, former| binds.safer(&former.policy))
    }
}

/// Whether the cluster has the level for any of this.
pub(in crate::state) fn stores_renewals(tx: &Transaction<'_>) -> bool {
    tx.tables().cluster().feature_level >= RENEWAL_REPORTS_LEVEL
}

/// A renewal of the lease of `service` was taken. One that does not name the grant is of a holder that
/// does not act yet (C8).
pub(in crate::state) fn record_renewal(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    id: SessionId,
    report: Option<&HolderReport>,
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
        // The last one says nothing, so nothing is known (C4).
        if let Some(old) = old.filter(|old| old.renewal.is_some()) {
            let row = HolderRow { renewal: None, former: old.former.clone() };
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
    tx.set_holder(service, Some(HolderRow { renewal, former: former.unwrap_or_default() }));
    if let Some(last) = replaced {
        outstanding::record_primary_active(tx, service, &last);
    }
    if report.promises.as_ref().is_some_and(|it| it.rpo.is_some()) && !leaves_out(Mutant::LiftEnds)
    {
        extras::end_rpo_suspension(tx, service);
    }
}

fn build_last_renewal(
    role: &ServiceRole,
    holder: &InstanceName,
    id: SessionId,
    session: &SessionRow,
    before: Option<&LastRenewal>,
    report: HolderReport,
) -> LastRenewal {
    let before = before.filter(|last| last.epoch == role.epoch && last.instance == *holder);
    let same_clock = before.filter(|last| last.report.boot == report.boot);
    let mut marks = same_clock.map_or_else(Vec::new, |last| last.marks.clone());
    if let Some(mark) = report.watermark {
        push_watermark(&mut marks, mark);
    }
    LastRenewal {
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

/// Takes a mark in. The same end, seen later, is the newer watermark of the two; one that goes back
/// says nothing that may be believed.
fn push_watermark(marks: &mut Vec<Watermark>, mark: Watermark) {
    if let Some(last) = marks.last_mut() {
        if !mark.at.covers(&last.at) || mark.sampled < last.sampled {
            return;
        }
        if last.at.covers(&mark.at) {
            *last = mark;
            return;
        }
    }
    if marks.len() >= MAX_WATERMARKS {
        marks.remove(0);
    }
    marks.push(mark);
}

/// Makes room for the next mark. It takes out the one whose absence makes a bound least wider, relative to
/// that bound. So the gaps grow with their age, and a standby that is minutes behind still holds a mark.
fn thin_watermarks(marks: &mut Vec<Watermark>) {
    let Some(now) = marks.last().filter(|_| marks.len() >= MAX_WATERMARKS).map(|it| it.sampled)
    else {
        return;
    };
    let age = |at: usize| now.since(marks[at].sampled);
    let widens = |at: &usize| age(at - 1).0.saturating_mul(1_000) / age(at + 1).0.max(1);
    let least = (1..marks.len() - DENSE_WATERMARKS).min_by_key(widens);
    let at = least.filter(|_| age(1) < WATERMARK_RETENTION).unwrap_or(0);
    marks.remove(at);
}

/// The holder's receipt said when its last process had ended.
pub(super) fn record_stop_time(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    stopped: StopInstant,
) {
    let rows = tx.tables();
    let (Some(role), Some(old)) = (rows.roles().get(service), rows.holders().get(service)) else {
        return;
    };
    let Some(last) = &old.renewal else { return };
    // An end of another boot than that of the renewals is on another clock.
    let of_it = last.epoch == role.epoch
        && role.holder.as_ref() == Some(&last.instance)
        && last.report.boot == stopped.boot;
    if of_it && last.stopped.is_none() {
        let mut row = HolderRow::clone(old);
        row.renewal = row.renewal.map(|last| LastRenewal { stopped: Some(stopped), ..last });
        tx.set_holder(service, Some(row));
    }
}

/// An instance has a new disk. Its receipt says nothing about the host that was a witness (K8, H8).
pub(super) fn remove_witness(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    instance: &InstanceName,
) {
    let Some(old) = tx.tables().holders().get(service) else { return };
    let mut row = HolderRow::clone(old);
    if let Some(promises) = row.renewal.as_mut().and_then(|last| last.report.promises.as_mut()) {
        promises.hold.iter_mut().for_each(|it| _ = it.witnesses.remove(instance));
        promises.rpo.iter_mut().for_each(|it| _ = it.witnesses.remove(instance));
        tx.set_holder(service, Some(row));
    }
}

/// The next epoch is granted: by when the old holder was out, of one that ever acted.
pub(super) fn record_fenced_time(
    tx: &mut Transaction<'_>,
    service: &ServiceName,
    former: Epoch,
    out_by: Option<HolderInstant>,
) {
    let Some(old) = tx.tables().holders().get(service) else { return };
    if old.renewal.as_ref().is_some_and(|last| last.epoch == former) {
        let mut row = HolderRow::clone(old);
        row.renewal = row.renewal.map(|last| LastRenewal { out_by, ..last });
        tx.set_holder(service, Some(row));
    }
}

/// A policy is replaced at this revision: a holder may go on by it (C7).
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
    let mut row = old.map(|row| HolderRow::clone(row)).unwrap_or_default();
    row.former.push(FormerPolicy { until: tx.revision, policy });
    if row.former.len() > MAX_FORMER_POLICIES {
        // Two become one that is as careful as both.
        let oldest = row.former.remove(0);
        if let Some(next) = row.former.first_mut() {
            next.policy = next.policy.safer(&oldest.policy);
        }
    }
    tx.set_holder(service, Some(row));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::role::{Lsn, Position};

    fn mark(end: u64, ms: u64) -> Watermark {
        let at = Position { end: Lsn(end), ..Position::default() };
        Watermark { at, sampled: HolderInstant(ms * 1_000) }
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
            let held = marks.iter().rev().find(|it| it.at.end.0 <= now_ms - lag_ms).unwrap();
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
