//! Decides whether the consumers of the primary's logical replication slots could continue on a
//! standby. The health summary, the forecast, the ranking of candidates and the record of a role
//! change all use these rules. No safety proof depends on them.

use std::collections::BTreeMap;

use super::facts::is_report_fresh;
use super::view::LeaderView;
use crate::id::{InstanceName, ServiceName};
use crate::role::CompletenessProof;
use crate::role::logical_slots::{
    LogicalSlot, LogicalSlotSample, MAX_LOGICAL_SLOTS, SlotCheck, SlotReadiness,
};

/// Age at which a sample of a server's slots is outdated. Agents take one every second.
const MAX_SAMPLE_AGE_MS: u64 = 5_000;
/// The same for a primary that is being fenced. Its last sample ages while the failure is detected
/// and the proofs are collected, but a failed server gains no slots.
const MAX_FENCED_SAMPLE_AGE_MS: u64 = 60_000;

/// Checks the primary's logical slots for a promotion of `standby` with this `proof`, where `None`
/// stands for a promotion that may lose commits. Returns `None` if the primary has not reported its
/// slots, and no standby's report suggests that there could be any.
pub(super) fn check_slots(
    view: &LeaderView<'_>,
    service: &ServiceName,
    standby: &InstanceName,
    proof: Option<CompletenessProof>,
) -> Option<SlotCheck> {
    let role = view.state.roles().get(service)?;
    let original = role.holder.as_ref().and_then(|primary| last_sample(view, service, primary));
    if original.is_some_and(|(sample, _)| !sample.may_have_slots()) {
        return Some(SlotCheck { slots: Vec::new(), is_complete: true });
    }
    let reports = view.facts.service_reports(service);
    let samples = Vec::from_iter(reports.filter_map(|it| it.observation.logical_slots.as_ref()));
    if !samples.iter().any(|sample| sample.may_have_slots()) {
        return None;
    }
    let is_fenced = role.fence.is_some();
    let max_age_ms = if is_fenced { MAX_FENCED_SAMPLE_AGE_MS } else { MAX_SAMPLE_AGE_MS };
    let original = original.filter(|(sample, _)| !sample.in_recovery);
    let is_current = original.is_some_and(|(_, age_ms)| age_ms <= max_age_ms)
        && !role.holder.as_ref().is_some_and(|it| has_outlived_agent(view, service, it));
    // A Raft leader that was elected after the primary failed has no report from it. The copies on
    // the standbys then show at least some of its slots.
    let mut slots = BTreeMap::new();
    if !is_current {
        let copies = samples.iter().filter(|it| it.in_recovery).flat_map(|it| &it.slots);
        slots.extend(
            copies
                .filter(|it| it.is_synchronized)
                .map(|copy| (&copy.name, LogicalSlot { is_invalidated: false, ..copy.clone() })),
        );
    }
    let originals = original.iter().flat_map(|(sample, _)| &sample.slots);
    slots.extend(originals.map(|slot| (&slot.name, slot.clone())));
    // A primary that may still be running can have changed its slots since an outdated sample.
    let copies = current_copies(view, service, standby).filter(|_| is_current || is_fenced);
    let is_complete = is_current && original.is_some_and(|(sample, _)| !sample.is_truncated);
    let checked = slots.into_values().take(MAX_LOGICAL_SLOTS).map(|slot| {
        let readiness = judge_slot(&slot, copies, proof);
        (slot.name, readiness)
    });
    Some(SlotCheck { slots: checked.collect(), is_complete })
}

/// Counts the usable copies of logical slots on a standby. It needs no report from the primary, so
/// a newly elected Raft leader ranks the candidates as its predecessor would have.
pub(super) fn usable_copy_count(
    view: &LeaderView<'_>,
    service: &ServiceName,
    standby: &InstanceName,
) -> usize {
    let copies = current_copies(view, service, standby).into_iter().flat_map(|it| &it.slots);
    copies.filter(|copy| copy_defect(copy).is_none()).count()
}

/// Returns true if a peer has reached the `primary` long after its agent's last report. Clients may
/// then have created slots that no sample shows.
fn has_outlived_agent(
    view: &LeaderView<'_>,
    service: &ServiceName,
    primary: &InstanceName,
) -> bool {
    let Some(last_report) = view.facts.latest_report(service, primary) else { return false };
    let mut answer_ages_ms = view.facts.service_reports(service).filter_map(|peer| {
        let probe = peer.observation.peer_probes.iter().find(|it| it.instance == *primary)?;
        Some(probe.last_answer_age_ms?.saturating_add(peer.age(view.now).as_ms()))
    });
    let silent_ms = last_report.age(view.now).as_ms();
    answer_ages_ms.any(|age_ms| silent_ms.saturating_sub(age_ms) > MAX_SAMPLE_AGE_MS)
}

/// Returns an instance's last sample of its slots, with the age of that sample in milliseconds.
fn last_sample<'v>(
    view: &LeaderView<'v>,
    service: &ServiceName,
    instance: &InstanceName,
) -> Option<(&'v LogicalSlotSample, u64)> {
    let report = view.facts.latest_report(service, instance)?;
    let sample = report.observation.logical_slots.as_ref()?;
    Some((sample, sample.age_ms.saturating_add(report.age(view.now).as_ms())))
}

/// Returns the slots of a standby, or `None` if they are not known to be current.
fn current_copies<'v>(
    view: &LeaderView<'v>,
    service: &ServiceName,
    standby: &InstanceName,
) -> Option<&'v LogicalSlotSample> {
    let is_reporting = is_report_fresh(view.facts.latest_report(service, standby)?, view.now);
    let (sample, age_ms) = last_sample(view, service, standby)?;
    (is_reporting && sample.in_recovery && age_ms <= MAX_SAMPLE_AGE_MS).then_some(sample)
}

fn judge_slot(
    slot: &LogicalSlot,
    copies: Option<&LogicalSlotSample>,
    proof: Option<CompletenessProof>,
) -> SlotReadiness {
    if slot.is_invalidated {
        return SlotReadiness::Invalidated;
    }
    if !slot.is_synchronized {
        return SlotReadiness::NotCopied;
    }
    let Some(copies) = copies else { return SlotReadiness::Unknown };
    let Some(copy) = copies.slot(&slot.name) else {
        return if copies.is_truncated { SlotReadiness::Unknown } else { SlotReadiness::Missing };
    };
    // The slot was dropped and created again, and the standby still has a copy of the earlier one.
    if copy.plugin != slot.plugin || copy.database != slot.database {
        return SlotReadiness::Unsynchronized;
    }
    let has_all_consumed_wal = match proof {
        Some(CompletenessProof::HoldsResign) => true,
        // The consumer waits for every synchronous standby, and the new primary has at least as
        // much WAL as one of them.
        Some(CompletenessProof::Recruits) => slot.waits_for_standbys,
        _ => false,
    };
    copy_defect(copy).unwrap_or(match has_all_consumed_wal {
        true => SlotReadiness::Ready,
        false => SlotReadiness::SwitchoverOnly,
    })
}

/// Returns why a consumer could not continue from this copy, or `None` if it could.
const fn copy_defect(copy: &LogicalSlot) -> Option<SlotReadiness> {
    if !copy.is_synchronized {
        Some(SlotReadiness::Unsynchronized)
    } else if copy.is_invalidated {
        Some(SlotReadiness::CopyInvalidated)
    } else if copy.is_temporary {
        Some(SlotReadiness::Temporary)
    } else {
        None
    }
}
