//! The targets of each tier, and the outages of each service against them (docs/drills.md).
//!
//! These are figures for people, on wall clocks. No decision rests on them.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::describe::{check_text_length, invalid, not_found};
use super::journal::Transaction;
use super::role::require_coordinator;
use super::role::row::RoleOperation;
use super::version::{DISASTER_RECOVERY_LEVEL, EVIDENCE_LEVEL, LOSS_MEASUREMENT_LEVEL};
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
use crate::spec::{LAST_TIER, ServiceSpec};
use crate::time::WallMs;

/// 100 %.
pub const FULL_AVAILABILITY_PPM: u32 = 1_000_000;
/// The measured losses that a service keeps. One failover can rewind each instance.
const MAX_LOSSES: usize = 2 * MAX_INSTANCES;

/// What the services of a tier have to meet; `None`: anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TierTargets {
    /// For each outage, and for drills that name none.
    #[n(0)]
    pub recovery: RecoveryTargets,
    /// The share of the time with a primary that takes writes, in parts per million.
    #[n(1)]
    pub availability_ppm: Option<u32>,
    /// The longest time since a drill has passed.
    #[n(2)]
    pub max_drill_age_ms: Option<u64>,
}

/// One time without a primary that takes writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Outage {
    /// From the last good report of the primary, until writes were taken again.
    #[n(0)]
    pub span: TimeSpan,
    /// When the leader knew of it.
    #[n(1)]
    pub detected_at: WallMs,
    /// The primary before.
    #[n(2)]
    pub from: InstanceName,
    /// A verdict, a condition, `switchover`, `drill` or `cutover`.
    #[n(3)]
    pub cause: String,
    /// The operation that ended it.
    #[n(4)]
    pub operation: Option<Revision>,
    /// The bound of its loss; `None`: there is none.
    #[n(5)]
    pub lost_ms: Option<u64>,
    /// The part of it in windows of maintenance. `apply` computes that.
    #[n(6)]
    pub planned_ms: u64,
    /// The part of it in which an approval request waited; `None`: no part. `apply` computes that too.
    #[n(7)]
    #[serde(skip)]
    pub approval_ms: Option<u64>,
}

impl Outage {
    /// Whether an operator or a drill has asked for the work that caused it.
    pub fn is_intended(&self) -> bool {
        ["switchover", "drill", "cutover"].contains(&self.cause.as_str())
    }
}

/// The past of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct OutageHistory {
    /// The newest outages, the oldest first. They do not overlap.
    #[n(0)]
    pub outages: VecDeque<Outage>,
    /// Outages until here were dropped for room.
    #[n(1)]
    pub forgotten_until: WallMs,
    /// When a drill passed last.
    #[n(2)]
    pub drilled_at: Option<WallMs>,
    /// Since when leaders record its outages; `None` below feature level 18.
    #[n(3)]
    #[serde(skip)]
    pub since: Option<WallMs>,
    /// The newest measured losses, the oldest first.
    #[n(4)]
    #[serde(skip)]
    pub losses: Option<Vec<MeasuredLoss>>,
    /// The failovers that have left something open, the oldest first; `None` below feature level 19.
    #[n(5)]
    #[serde(skip)]
    pub aftermath: Option<Vec<super::role::aftermath::FailoverAftermath>>,
}

/// The transactions that one instance had, and the next primary lacked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct MeasuredLoss {
    /// The instance that was rewound.
    #[n(0)]
    pub instance: InstanceName,
    /// The role change that left them behind; `None`: unknown.
    #[n(1)]
    pub operation: Option<Revision>,
    /// What its agent has counted.
    #[n(2)]
    pub discarded: DiscardedCommits,
}

impl MeasuredLoss {
    /// Whether both are counts of the same WAL on the same instance.
    pub fn is_same_rewind(&self, other: &Self) -> bool {
        self.instance == other.instance && self.discarded.fork == other.discarded.fork
    }

    /// The loss for the audit chain and the log.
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

/// One service against its targets, over a period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AvailabilitySummary<'s> {
    /// Those of its tier.
    pub targets: TierTargets,
    /// The outages that reach into the period.
    pub outages: Vec<&'s Outage>,
    /// The measured losses of the service.
    pub losses: &'s [MeasuredLoss],
    /// Older outages of the period were dropped, so the figures are too good.
    pub is_partial: bool,
    /// Time without writes, outside of maintenance.
    pub down_ms: u64,
    /// The part of the period in which outages were recorded.
    pub observed_ms: u64,
    /// The share of `observed_ms` beside `down_ms`.
    pub availability_ppm: u32,
    /// The most that `down_ms` may be.
    pub budget_ms: Option<u64>,
    /// The time since a drill has passed.
    pub drill_age_ms: Option<u64>,
    /// That is too long.
    pub is_drill_due: bool,
}

impl ReplicatedState {
    /// The newest measured losses of a service, the oldest first.
    pub fn measured_losses(&self, service: &ServiceName) -> &[MeasuredLoss] {
        self.records().get(service).and_then(|row| row.losses.as_deref()).unwrap_or_default()
    }

    /// A service against its targets, over a period that ends now.
    pub fn availability_summary(
        &self,
        spec: &ServiceSpec,
        period: TimeSpan,
    ) -> AvailabilitySummary<'_> {
        let targets = self
            .tiers()
            .get(&spec.policy.placement.tier)
            .map_or_else(TierTargets::default, |row| **row);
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
    targets: TierTargets,
) -> Result<Reply, Rejection> {
    if targets.availability_ppm > Some(FULL_AVAILABILITY_PPM) {
        return Err(invalid("availability", reason!(above_100_percent), reason!(fix_availability)));
    }
    if tier > LAST_TIER {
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

/// Time that is recorded already counts once, so a proposal may come twice.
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
    outage.planned_ms =
        outage.span.covered_ms(planned.flat_map(|row| row.openings_within(outage.span)).collect());
    // A crashed primary restarts while its failover is waiting for approval. If that restart ends the outage,
    // the service has not waited for an answer.
    let has_restarted = outage.operation.is_none() && tx.feature_level() >= EVIDENCE_LEVEL;
    let awaited =
        rows.operations_of(name).filter(|(_, row)| !(has_restarted && is_unanswered_crash(row)));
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

/// A service of an older release was watched at least since its oldest outage.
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

/// A rewind counts once, so a proposal may come twice.
pub(super) fn record_loss(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    loss: MeasuredLoss,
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

/// The service is deleted.
pub(super) fn remove_history(tx: &mut Transaction<'_>, name: &ServiceName) {
    super::drills::schedule::end_for_service(tx, name);
    if tx.tables().records().contains_key(name) {
        tx.set_record(name, None);
    }
}
