//! Checks the invariants of an active-active pair's row. In particular, epochs never decrease, and
//! a partition changes its owner only through a completed handover or takeover.

use super::row::{PairRow, PartitionHandoverStage, SiteTakeoverStage};
use crate::reason;
use crate::state::invariants::{InvariantViolation, require};
use crate::state::tables::Tables;

/// Checks the pair's row and its change from `old`, the row before the current log entry.
pub(in crate::state) fn check(
    tables: &Tables,
    old: Option<&PairRow>,
    pair: &PairRow,
) -> Result<(), InvariantViolation> {
    let at = || format!("pair {}", pair.spec.name);
    let has_sites = pair.spec.sites.iter().all(|site| tables.services().contains_key(site));
    require(has_sites, reason!(broken_undeclared_site), at)?;
    let is_declared = |name: &str| pair.spec.partition(name).is_some();
    let is_complete = pair.grants.len() == pair.spec.partitions.len()
        && pair.grants.keys().all(|name| is_declared(name.as_str()));
    require(is_complete || pair.awaits_stored_owner_reports(), reason!(broken_owners), at)?;
    let is_busy = pair.lost_site().is_some() || pair.sites.iter().any(|site| site.refill.is_some());
    require(
        !is_busy || pair.handover_in_progress().is_none(),
        reason!(broken_hand_over_beside_refill),
        at,
    )?;
    let Some(old) = old else { return Ok(()) };
    require(pair.epoch >= old.epoch, reason!(broken_order_epoch_fell), at)?;
    let is_handed = |name| {
        let is_assigned =
            pair.hand_over.as_ref().is_some_and(|it| it.stage == PartitionHandoverStage::Assigned);
        old.is_closing_write_gate(name) && is_assigned
    };
    let was_out = old.takeover.as_ref().is_some_and(|it| it.stage == SiteTakeoverStage::Out);
    for (name, grant) in &pair.grants {
        let Some(was) = old.grants.get(name) else { continue };
        require(grant.epoch >= was.epoch, reason!(broken_partition_epoch_fell), at)?;
        let is_earned = grant.epoch > was.epoch && (is_handed(name) || was_out);
        require(grant.owner == was.owner || is_earned, reason!(broken_owner_unearned), at)?;
    }
    Ok(())
}
