//! Stores the recovery targets (RTO, RPO and availability) of each service tier, and the outage
//! history that is measured against them (docs/drills.md).
//!
//! These figures are based on wall clocks and are only reported to operators. No failover decision
//! depends on them.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::describe::{check_text_length, invalid, not_found};
use super::journal::Transaction;
use super::role::require_coordinator;
use super::role::row::RoleOperation;
use super::version::{DISASTER_RECOVERY_LEVEL, LOSS_MEASUREMENT_LEVEL, STRICT_EVIDENCE_LEVEL};
use super::windows::WindowKind;
use crate::calendar::TimeSpan;
use crate::drill::RecoveryTargets;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_INSTANCES, MAX_NAME_BYTES, MAX_OUTAGES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::FenceKind;
use crate::role::observe::DiscardedCommits;
use crate::spec::{LEAST_IMPORTANT_TIER, ServiceSpec};
use crate::time::WallMs;

/// 100% availability, in parts per million.
pub const FULL_AVAILABILITY_PPM: u32 = 1_000_000;
/// Maximum number of data loss measurements kept per service. It depends on the instance limit,
/// because one failover can rewind every instance.
const MAX_LOSSES: usize = 2 * MAX_INSTANCES;

/// The recovery targets that all services of one tier should meet. A field that is `None` sets no
/// target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TierRecoveryTargets {
    /// The RTO and RPO for each outage, and for drills that specify no targets of their own.
    #[n(0)]
    pub recovery: RecoveryTargets,
    /// The required fraction of time in which a primary accepts writes, in parts per million.
    #[n(1)]
    pub availability_ppm: Option<u32>,
    /// Maximum time since the last successful drill, in milliseconds.
    #[n(2)]
    pub max_drill_age_ms: Option<u64>,
}

/// A period in which a service had no primary that accepted writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Outage {
    /// The period from the primary's last healthy report until writes were accepted again.
    #[n(0)]
    pub span: TimeSpan,
    /// The time at which the Raft leader detected the outage.
    #[n(1)]
    pub detected_at: WallMs,
    /// The instance that was the primary when the outage began.
    #[n(2)]
    pub from: InstanceName,
    /// The cause: the name of a failure verdict or a health condition, or one of `switchover`,
    /// `drill` and `cutover`.
    #[n(3)]
    pub cause: String,
    /// Id of the operation that ended the outage, if an operation did.
    #[n(4)]
    pub operation: Option<Revision>,
    /// Upper bound on the lost writes, in milliseconds. `None` if no bound is known.
    #[n(5)]
    pub lost_ms: Option<u64>,
    /// Milliseconds of the outage that fell within maintenance windows. The state machine computes
    /// this value when it records the outage.
    #[n(6)]
    pub planned_ms: u64,
    /// Milliseconds of the outage spent waiting for an approval, or `None` if there was no such
    /// wait. The state machine computes this value when it records the outage.
    #[n(7)]
    #[serde(skip)]
    pub approval_ms: Option<u64>,
}

impl Outage {
    /// Returns true if a switchover, a drill or a cutover caused the outage, rather than a failure.
    pub fn is_intended(&self) -> bool {
        ["switchover", "drill", "cutover"].contains(&self.cause.as_str())
    }
}

/// The history of one service's outages, data losses and drills.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OutageHistory {
    /// The most recent outages, oldest first. They never overlap.
    #[n(0)]
    pub outages: VecDeque<Outage>,
    /// Outages that ended at or before this time were dropped to keep the list within its size
    /// limit.
    #[n(1)]
    pub forgotten_until: WallMs,
    /// Time of the last successful drill, or `None` if no drill has passed.
    #[n(2)]
    pub drilled_at: Option<WallMs>,
    /// The time since which this service's outages have been recorded. `None` below feature level
    /// 18.
    #[n(3)]
    #[serde(skip)]
    pub since: Option<WallMs>,
    /// The most recent data loss measurements, oldest first.
    #[n(4)]
    #[serde(skip)]
    pub losses: Option<Vec<MeasuredDataLoss>>,
    /// Failovers that still need an operator's attention because they waived fencing or may have
    /// lost commits, oldest first. `None` below feature level 19.
    #[n(5)]
    #[serde(skip)]
    pub aftermath: Option<Vec<super::role::aftermath::UnresolvedFailover>>,
}

/// The transactions that one instance discarded in a rewind, because the new primary did not have
/// them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct MeasuredDataLoss {
    /// The instance that was rewound.
    #[n(0)]
    pub instance: InstanceName,
    /// Id of the failover or switchover that lost the transactions, or `None` if it is unknown.
    #[n(1)]
    pub operation: Option<Revision>,
    /// The discarded transactions, as counted by the instance's agent.
    #[n(2)]
    pub discarded: DiscardedCommits,
}

impl MeasuredDataLoss {
    /// Returns true if both measurements describe the same rewind: the same instance and the same
    /// point of WAL divergence.
    pub fn is_same_rewind(&self, other: &Self) -> bool {
        self.instance == other.instance && self.discarded.fork == other.discarded.fork
    }

    /// Describes the loss in one sentence, for audit records and log messages.
    pub fn describe(&self) -> Reason {
        let (instance, DiscardedCommits { count, is_partial, kept_in, .. }) =
            (&self.instance, &self.discarded);
        match (count, is_partial) {
            (0, false) => reason!(rewind_discarded_none, instance),
            (_, false) => reason!(rewind_discarded, instance, count, kept_in),
            (_, true) => reason!(rewind_discarded_at_least, instance, count, kept_in),
        }
    }
}

/// A service's availability over a reporting period, compared with the targets of its tier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AvailabilitySummary<'s> {
    /// The targets of the service's tier.
    pub targets: TierRecoveryTargets,
    /// The outages that overlap the reporting period.
    pub outages: Vec<&'s Outage>,
    /// The service's retained data loss measurements, regardless of the reporting period.
    pub losses: &'s [MeasuredDataLoss],
    /// True if older outages of the period were dropped from the history, so that the figures
    /// overstate availability.
    pub is_partial: bool,
    /// Milliseconds in which the service accepted no writes, excluding maintenance windows.
    pub down_ms: u64,
    /// Milliseconds of the reporting period during which outages were being recorded.
    pub observed_ms: u64,
    /// The fraction of `observed_ms` that was not downtime, in parts per million.
    pub availability_ppm: u32,
    /// The error budget: the largest `down_ms` that meets the availability target. `None` if there
    /// is no such target.
    pub budget_ms: Option<u64>,
    /// Milliseconds since the last successful drill, or `None` if no drill has passed.
    pub drill_age_ms: Option<u64>,
    /// True if the tier requires regular drills, and none has passed recently enough.
    pub is_drill_due: bool,
}

impl ReplicatedState {
    /// Returns the most recent data loss measurements of a service, oldest first.
    pub fn measured_losses(&self, service: &ServiceName) -> &[MeasuredDataLoss] {
        self.records().get(service).and_then(|row| row.losses.as_deref()).unwrap_or_default()
    }

    /// Computes a service's availability over `period`, which must end at the current time, and
    /// compares it with the targets of the service's tier.
    pub fn availability_summary(
        &self,
        spec: &ServiceSpec,
        period: TimeSpan,
    ) -> AvailabilitySummary<'_> {
        let targets = self
            .tiers()
            .get(&spec.policy.placement.tier)
            .map_or_else(TierRecoveryTargets::default, |row| **row);
        let record = self.records().get(&spec.name);
        let all = record.into_iter().flat_map(|record| &record.outages);
        let outages: Vec<_> =
            all.filter(|outage| outage.span.intersection(period).is_some()).collect();
        let counted = |it: &&Outage| {
            it.span.length_ms().saturating_sub(it.planned_ms).min(period.covered_ms(vec![it.span]))
        };
        let (down_ms, whole_ms): (u64, _) =
            (outages.iter().map(counted).sum(), period.length_ms().max(1));
        let observed_ms = match record.and_then(|it| it.since) {
            Some(since) => {
                let since = outages.first().map_or(since, |first| first.span.from.min(since));
                period.until.0.saturating_sub(since.max(period.from).0)
            }
            None if outages.is_empty() && self.feature_level() >= LOSS_MEASUREMENT_LEVEL => 0,
            None => whole_ms,
        };
        let down_ppm =
            down_ms.saturating_mul(FULL_AVAILABILITY_PPM.into()).div_ceil(observed_ms.max(1));
        let drill_age_ms =
            record.and_then(|it| it.drilled_at).map(|at| period.until.0.saturating_sub(at.0));
        let budget = |ppm: u32| {
            whole_ms.saturating_mul((FULL_AVAILABILITY_PPM - ppm).into())
                / u64::from(FULL_AVAILABILITY_PPM)
        };
        AvailabilitySummary {
            targets,
            outages,
            down_ms,
            observed_ms,
            losses: self.measured_losses(&spec.name),
            drill_age_ms,
            is_partial: record.is_some_and(|it| it.forgotten_until > period.from),
            availability_ppm: FULL_AVAILABILITY_PPM
                .saturating_sub(down_ppm.try_into().unwrap_or(FULL_AVAILABILITY_PPM)),
            budget_ms: targets.availability_ppm.map(budget),
            is_drill_due: targets
                .max_drill_age_ms
                .is_some_and(|most| drill_age_ms.is_none_or(|age| age > most)),
        }
    }
}

pub(super) fn set_targets(
    tx: &mut Transaction<'_>,
    tier: u32,
    targets: TierRecoveryTargets,
) -> Result<Reply, Rejection> {
    if targets.availability_ppm > Some(FULL_AVAILABILITY_PPM) {
        return Err(invalid("availability", reason!(above_100_percent), reason!(fix_availability)));
    }
    if tier > LEAST_IMPORTANT_TIER {
        return Err(invalid("tier", reason!(no_such_tier, tier), reason!(fix_tier)));
    }
    let all = [
        ("rto_ms", targets.recovery.rto_ms),
        ("rpo_ms", targets.recovery.rpo_ms),
        ("availability_ppm", targets.availability_ppm.map(u64::from)),
        ("max_drill_age_ms", targets.max_drill_age_ms),
    ];
    let named: Vec<_> = all
        .into_iter()
        .filter_map(|(name, value)| Some(reason!(said_of, subject = name, said = value?)))
        .collect();
    tx.audit("targets.set", &format!("tier {tier}"), "", reason!(targets, targets = named));
    tx.set_tier(&tier, (!named.is_empty()).then_some(targets));
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn history_of(tx: &Transaction<'_>, name: &ServiceName) -> OutageHistory {
    tx.tables().records().get(name).map(|row| OutageHistory::clone(row)).unwrap_or_default()
}

/// Appends an outage to the service's history. Time that an earlier outage already covers is
/// trimmed off, so a duplicate proposal is harmless.
pub(super) fn record_outage(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    mut outage: Outage,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    check_text_length("cause", &outage.cause, MAX_NAME_BYTES)?;
    let (rows, mut record) = (tx.tables(), history_of(tx, name));
    let spec = &rows.services().get(name).ok_or_else(|| not_found("service", name))?.spec;
    outage.span.from =
        outage.span.from.max(record.outages.back().map_or(WallMs(0), |last| last.span.until));
    if outage.span.length_ms() == 0 {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    let planned = rows.windows().values().filter(|row| {
        row.spec.kind == WindowKind::Maintenance && row.spec.selector.matches(spec, &outage.from)
    });
    outage.planned_ms = outage
        .span
        .covered_ms(planned.flat_map(|row| row.open_periods_within(outage.span)).collect());
    // A crashed primary restarts while its failover is waiting for approval. If that restart ended
    // the outage, do not count the unanswered request as time spent waiting for approval.
    let has_restarted = outage.operation.is_none() && tx.feature_level() >= STRICT_EVIDENCE_LEVEL;
    let awaited = rows
        .role_operations_of(name)
        .filter(|(_, row)| !(has_restarted && is_unanswered_crash(row)));
    let waits = awaited.flat_map(|(_, row)| row.approval_spans(tx.proposed_at));
    outage.approval_ms = Some(outage.span.covered_ms(waits.collect()))
        .filter(|ms| *ms > 0 && tx.feature_level() >= DISASTER_RECOVERY_LEVEL);
    record.outages.push_back(outage);
    if record.outages.len() > MAX_OUTAGES
        && let Some(oldest) = record.outages.pop_front()
    {
        record.forgotten_until = oldest.span.until;
    }
    tx.set_record(name, Some(record));
    Ok(Reply::Done { revision: tx.revision })
}

fn is_unanswered_crash(row: &RoleOperation) -> bool {
    matches!(&row.kind, FenceKind::Failover { verdict, .. } if verdict == "PrimaryProcessDead")
        && row.approval.as_ref().is_none_or(|asked| asked.answer.is_none())
}

/// Records the time from which a service's outages are tracked. A service that already has outages
/// from an older release counts as tracked since its oldest outage.
pub(super) fn begin_history(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    tx.tables().services().get(name).ok_or_else(|| not_found("service", name))?;
    let mut record = history_of(tx, name);
    if record.since.is_some() {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    record.since = Some(record.outages.front().map_or(tx.proposed_at, |oldest| oldest.span.from));
    tx.set_record(name, Some(record));
    Ok(Reply::Done { revision: tx.revision })
}

/// Records the transactions that a rewind discarded. Each rewind is stored only once, so a
/// duplicate proposal is harmless.
pub(super) fn record_loss(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    loss: MeasuredDataLoss,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    check_text_length("kept_in", &loss.discarded.kept_in, MAX_TEXT_BYTES)?;
    tx.tables().services().get(name).ok_or_else(|| not_found("service", name))?;
    let mut record = history_of(tx, name);
    let losses = record.losses.get_or_insert_default();
    if losses.iter().any(|it| it.is_same_rewind(&loss)) {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    let why = loss.operation.map_or(Reason::NONE, |id| reason!(rewind_after, id));
    tx.audit("loss.measured", name.as_str(), why, loss.describe());
    losses.push(loss);
    losses.drain(..losses.len().saturating_sub(MAX_LOSSES));
    tx.set_record(name, Some(record));
    Ok(Reply::Done { revision: tx.revision })
}

pub(super) fn record_passed_drill(tx: &mut Transaction<'_>, name: &ServiceName) {
    if tx.tables().services().contains_key(name) {
        let record = OutageHistory { drilled_at: Some(tx.proposed_at), ..history_of(tx, name) };
        tx.set_record(name, Some(record));
    }
}

/// Deletes the outage history of a service that is being deleted, and ends the service's drill
/// schedules.
pub(super) fn remove_history(tx: &mut Transaction<'_>, name: &ServiceName) {
    super::drills::schedule::end_for_service(tx, name);
    if tx.tables().records().contains_key(name) {
        tx.set_record(name, None);
    }
}
