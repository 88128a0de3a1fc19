//! The targets of each tier, and the outages of each service against them (docs/drills.md).
//!
//! These are figures for people, on wall clocks. No decision rests on them.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::State;
use super::describe::{check_text, invalid, not_found};
use super::journal::Draft;
use super::role::by_cluster;
use super::role::row::Operation;
use super::version::{EVIDENCE_LEVEL, MEASURES_LEVEL, RECOVERY_LEVEL};
use super::windows::WindowKind;
use crate::calendar::Span;
use crate::drill::Targets;
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::{MAX_INSTANCES, MAX_NAME_BYTES, MAX_OUTAGES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::FenceKind;
use crate::role::observe::Discarded;
use crate::spec::{LAST_TIER, ServiceSpec};
use crate::time::WallMs;

/// 100 %.
pub const ALWAYS_PPM: u32 = 1_000_000;
/// The measured losses that a service keeps. One failover can rewind each instance.
const MAX_LOSSES: usize = 2 * MAX_INSTANCES;

/// What the services of a tier have to meet; `None`: anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TierTargets {
    /// For each outage, and for drills that name none.
    #[n(0)]
    pub recovery: Targets,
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
    pub span: Span,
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
pub struct Record {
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
    pub aftermath: Option<Vec<super::role::aftermath::Aftermath>>,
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
    pub discarded: Discarded,
}

impl MeasuredLoss {
    /// Whether both are counts of the same WAL on the same instance.
    pub fn is_same_rewind(&self, other: &Self) -> bool {
        self.instance == other.instance && self.discarded.fork == other.discarded.fork
    }

    /// The loss for the audit chain and the log.
    pub fn sentence(&self) -> Reason {
        let (instance, Discarded { count, is_partial, kept_in, .. }) =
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
pub struct Summary<'s> {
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

impl State {
    /// The newest measured losses of a service, the oldest first.
    pub fn measured_losses(&self, service: &ServiceName) -> &[MeasuredLoss] {
        self.records().get(service).and_then(|row| row.losses.as_deref()).unwrap_or_default()
    }

    /// A service against its targets, over a period that ends now.
    pub fn recovery_of(&self, spec: &ServiceSpec, period: Span) -> Summary<'_> {
        let targets = self
            .tiers()
            .get(&spec.policy.placement.tier)
            .map_or_else(TierTargets::default, |row| **row);
        let record = self.records().get(&spec.name);
        let all = record.into_iter().flat_map(|record| &record.outages);
        let outages: Vec<_> = all.filter(|outage| outage.span.within(period).is_some()).collect();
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
            None if outages.is_empty() && self.level() >= MEASURES_LEVEL => 0,
            None => whole_ms,
        };
        let down_ppm = down_ms.saturating_mul(ALWAYS_PPM.into()).div_ceil(observed_ms.max(1));
        let drill_age_ms =
            record.and_then(|it| it.drilled_at).map(|at| period.until.0.saturating_sub(at.0));
        let budget =
            |ppm: u32| whole_ms.saturating_mul((ALWAYS_PPM - ppm).into()) / u64::from(ALWAYS_PPM);
        Summary {
            targets,
            outages,
            down_ms,
            observed_ms,
            losses: self.measured_losses(&spec.name),
            drill_age_ms,
            is_partial: record.is_some_and(|it| it.forgotten_until > period.from),
            availability_ppm: ALWAYS_PPM.saturating_sub(down_ppm.try_into().unwrap_or(ALWAYS_PPM)),
            budget_ms: targets.availability_ppm.map(budget),
            is_drill_due: targets
                .max_drill_age_ms
                .is_some_and(|most| drill_age_ms.is_none_or(|age| age > most)),
        }
    }
}

pub(super) fn set_targets(
    draft: &mut Draft<'_>,
    tier: u32,
    targets: TierTargets,
) -> Result<Reply, Rejection> {
    if targets.availability_ppm > Some(ALWAYS_PPM) {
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
    draft.note("targets.set", &format!("tier {tier}"), "", reason!(targets, targets = named));
    draft.set_tier(&tier, (!named.is_empty()).then_some(targets));
    Ok(Reply::Done { revision: draft.revision })
}

pub(super) fn record_of(draft: &Draft<'_>, name: &ServiceName) -> Record {
    draft.rows().records().get(name).map(|row| Record::clone(row)).unwrap_or_default()
}

/// Time that is recorded already counts once, so a proposal may come twice.
pub(super) fn record(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    mut outage: Outage,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    check_text("cause", &outage.cause, MAX_NAME_BYTES)?;
    let (rows, mut record) = (draft.rows(), record_of(draft, name));
    let spec = &rows.services().get(name).ok_or_else(|| not_found("service", name))?.spec;
    outage.span.from =
        outage.span.from.max(record.outages.back().map_or(WallMs(0), |last| last.span.until));
    if outage.span.length_ms() == 0 {
        return Ok(Reply::Unchanged { revision: draft.revision });
    }
    let planned = rows.windows().values().filter(|row| {
        row.spec.kind == WindowKind::Maintenance && row.spec.selector.matches(spec, &outage.from)
    });
    outage.planned_ms =
        outage.span.covered_ms(planned.flat_map(|row| row.open_within(outage.span)).collect());
    // A crashed primary restarts while its failover is waiting for approval. If that restart ends the outage,
    // the service has not waited for an answer.
    let has_restarted = outage.operation.is_none() && draft.level() >= EVIDENCE_LEVEL;
    let awaited =
        rows.operations_of(name).filter(|(_, row)| !(has_restarted && is_unanswered_crash(row)));
    let waits = awaited.flat_map(|(_, row)| row.approval_spans(draft.at));
    outage.approval_ms = Some(outage.span.covered_ms(waits.collect()))
        .filter(|ms| *ms > 0 && draft.level() >= RECOVERY_LEVEL);
    record.outages.push_back(outage);
    if record.outages.len() > MAX_OUTAGES
        && let Some(oldest) = record.outages.pop_front()
    {
        record.forgotten_until = oldest.span.until;
    }
    draft.set_record(name, Some(record));
    Ok(Reply::Done { revision: draft.revision })
}

fn is_unanswered_crash(row: &Operation) -> bool {
    matches!(&row.kind, FenceKind::Failover { verdict, .. } if verdict == "PrimaryProcessDead")
        && row.approval.as_ref().is_none_or(|asked| asked.answer.is_none())
}

/// A service of an older release was watched at least since its oldest outage.
pub(super) fn begin(draft: &mut Draft<'_>, name: &ServiceName) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    draft.rows().services().get(name).ok_or_else(|| not_found("service", name))?;
    let mut record = record_of(draft, name);
    if record.since.is_some() {
        return Ok(Reply::Unchanged { revision: draft.revision });
    }
    record.since = Some(record.outages.front().map_or(draft.at, |oldest| oldest.span.from));
    draft.set_record(name, Some(record));
    Ok(Reply::Done { revision: draft.revision })
}

/// A rewind counts once, so a proposal may come twice.
pub(super) fn record_loss(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    loss: MeasuredLoss,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    check_text("kept_in", &loss.discarded.kept_in, MAX_TEXT_BYTES)?;
    draft.rows().services().get(name).ok_or_else(|| not_found("service", name))?;
    let mut record = record_of(draft, name);
    let losses = record.losses.get_or_insert_default();
    if losses.iter().any(|it| it.is_same_rewind(&loss)) {
        return Ok(Reply::Unchanged { revision: draft.revision });
    }
    let why = loss.operation.map_or(Reason::NONE, |id| reason!(rewind_after, id));
    draft.note("loss.measured", name.as_str(), why, loss.sentence());
    losses.push(loss);
    losses.drain(..losses.len().saturating_sub(MAX_LOSSES));
    draft.set_record(name, Some(record));
    Ok(Reply::Done { revision: draft.revision })
}

pub(super) fn drilled(draft: &mut Draft<'_>, name: &ServiceName) {
    if draft.rows().services().contains_key(name) {
        let record = Record { drilled_at: Some(draft.at), ..record_of(draft, name) };
        draft.set_record(name, Some(record));
    }
}

/// The service is deleted.
pub(super) fn forget(draft: &mut Draft<'_>, name: &ServiceName) {
    super::drills::schedule::forget(draft, name);
    if draft.rows().records().contains_key(name) {
        draft.set_record(name, None);
    }
}
