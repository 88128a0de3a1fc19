//! Creates, changes and deletes active-active pairs. It also checks changes to the two services
//! (sites) that form a pair, and resets pairs after the coordinators are restored.

use std::collections::BTreeMap;

use super::row::{PairRow, SiteState, SiteTakeoverStage};
use super::{save, wrong_phase};
use crate::command::Expect;
use crate::id::ServiceName;
use crate::limits::MAX_ACTIVE_ACTIVE_PAIRS;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::site::PairSide;
use crate::spec::{PairSpec, ServiceSpec, TopologyKind};
use crate::state::describe::{check_expected_revision, invalid, not_found};
use crate::state::journal::Transaction;
use crate::state::service;
use crate::state::tables::Tables;
use crate::state::verification;

fn in_use(what: &str, name: &ServiceName, by: Reason) -> Rejection {
    Rejection::InUse { what: what.to_owned(), name: name.to_string(), by }
}

pub(super) fn put(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    spec: PairSpec,
    expect: Expect,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    if spec.name != *name {
        return Err(invalid("name", reason!(entry_of_other_pair), reason!(fix_send_again)));
    }
    let old = tx.tables().pairs().get(name).cloned();
    check_expected_revision("pair", name.as_str(), old.as_ref().map(|row| row.declared), expect)?;
    if let Some(old) = old.as_ref().filter(|old| old.spec == spec) {
        return Ok(Reply::Unchanged { revision: old.declared });
    }
    if old.is_none() && tx.tables().pairs().len() >= MAX_ACTIVE_ACTIVE_PAIRS {
        return Err(Rejection::Quota {
            what: reason!(limit_pairs),
            limit: MAX_ACTIVE_ACTIVE_PAIRS as u64,
        });
    }
    service::reject_first_problem(spec.validate(), "")?;
    check_names(tx.tables(), &spec)?;
    spec.sites
        .iter()
        .try_for_each(|site| crate::state::cutover::check_no_open_cutover(tx.tables(), site))?;
    let outcome = reason!(
        pair_declared,
        partition_count = spec.partitions.len(),
        first_site = spec.sites[0],
        second_site = spec.sites[1]
    );
    let mut pair = match old.as_deref() {
        Some(old) if !old.awaits_stored_owner_reports() || old.lost_site().is_some() => {
            apply_spec_change(tx, old, spec)?
        }
        _ => new_pair(tx, spec),
    };
    // A pair replaces an active-active service with the same name. The deletion succeeds only if no
    // instance of that service owns a partition.
    if tx.tables().services().contains_key(name) {
        service::delete(tx, name, Expect::Any)?;
    }
    pair.declared = tx.revision;
    tx.audit(
        if old.is_some() { "pair.changed" } else { "pair.declared" },
        name.as_str(),
        "",
        &outcome,
    );
    Ok(save(tx, pair))
}

/// Creates a pair whose partitions have no owners yet. The sites' databases may have owners from an
/// earlier declaration, so they must report first; see the partition ownership recovery rule (P4).
fn new_pair(tx: &Transaction<'_>, spec: PairSpec) -> PairRow {
    PairRow {
        spec,
        declared: tx.revision,
        changed: tx.revision,
        epoch: tx.epoch_for_new_grant(),
        grants: BTreeMap::new(),
        sites: [SiteState::default(), SiteState::default()],
        hand_over: None,
        takeover: None,
        exported: None,
    }
}

fn check_names(rows: &Tables, spec: &PairSpec) -> Result<(), Rejection> {
    for site in &spec.sites {
        let row = rows.services().get(site).ok_or_else(|| not_found("service", site))?;
        if let Some((problem, fix)) = row.spec.pair_membership_problem() {
            return Err(invalid("sites", reason!(said_of, subject = site, said = problem), fix));
        }
        if let Some((other, _)) = rows.pair_of(site).filter(|(it, _)| it.spec.name != spec.name) {
            return Err(in_use("service", site, reason!(site_of, pair = other.spec.name)));
        }
    }
    let namesake = rows.services().get(&spec.name);
    let is_plain = namesake.is_some_and(|row| row.spec.topology == TopologyKind::ActivePassive);
    let taken = spec.partition_route_names().find(|route| rows.services().contains_key(route));
    match taken.or(is_plain.then(|| spec.name.clone())) {
        Some(name) => Err(in_use("name", &name, reason!(name_of_service))),
        None => Ok(()),
    }
}

/// Applies a changed declaration to an existing pair. The sites, the database, the partition column
/// and each partition's value cannot change, because existing table rows depend on them.
fn apply_spec_change(
    tx: &Transaction<'_>,
    old: &PairRow,
    spec: PairSpec,
) -> Result<PairRow, Rejection> {
    let was = &old.spec;
    let fixed = [
        ("sites", was.sites != spec.sites),
        ("database", was.database != spec.database),
        ("column", was.column != spec.column),
    ];
    if let Some((field, _)) = fixed.into_iter().find(|(_, differs)| *differs) {
        return Err(invalid(field, reason!(fixed_while_owned), reason!(fix_keep)));
    }
    let stays = |name: &str, value| spec.partition(name).is_some_and(|now| now.value == value);
    if let Some(gone) = was.partitions.iter().find(|it| !stays(it.name.as_str(), it.value)) {
        let problem = reason!(rows_without_owner, partition = gone.name);
        return Err(invalid("partitions", problem, reason!(fix_keep_partition)));
    }
    let added: Vec<_> = spec
        .partitions
        .iter()
        .filter(|it| was.partition(it.name.as_str()).is_none())
        .cloned()
        .collect();
    // A reload that is already running would omit the new partition.
    let refills = old.sites.iter().any(|site| site.refill.is_some());
    if old.handover_in_progress().is_some()
        || !added.is_empty() && (refills || old.awaits_stored_owner_reports())
    {
        return Err(wrong_phase(reason!(pair_busy_or_refilling)));
    }
    let mut pair = PairRow { spec, ..old.clone() };
    for one in added {
        let owner = pair.first_owner(&one.home);
        pair.assign(&one.name, owner, tx.epoch_for_new_grant());
    }
    Ok(pair)
}

impl PairRow {
    /// True if the site was declared lost in an approved takeover, and has not been reloaded since.
    fn is_site_lost(&self, side: PairSide) -> bool {
        let is_lost = self.takeover.as_ref().is_some_and(|it| it.lost == side);
        self.lost_site() == Some(side) || is_lost && !self.sites[side].is_whole
    }

    /// Returns the owner for a partition that has never had one: its home site, unless that site is
    /// lost or lacks a complete copy.
    pub(super) fn first_owner(&self, home: &ServiceName) -> PairSide {
        let home = self.spec.side_of(home).unwrap_or(PairSide::First);
        if self.sites[home].is_whole && self.lost_site() != Some(home) {
            home
        } else {
            home.other()
        }
    }
}

/// Deletes a pair. One site must own every partition, because Regent stops maintaining replication
/// between the sites.
pub(super) fn delete(
    tx: &mut Transaction<'_>,
    pair: &PairRow,
    expect: Expect,
) -> Result<Reply, Rejection> {
    let name = &pair.spec.name;
    check_expected_revision("pair", name.as_str(), Some(pair.declared), expect)?;
    if PairSide::BOTH.into_iter().all(|side| pair.owns_any_partition(side)) {
        return Err(in_use("pair", name, reason!(both_sites_own)));
    }
    let is_settled = |name| pair.writable_site(name).is_some() && pair.grants[name].is_confirmed;
    if pair.handover_in_progress().is_some() || !pair.grants.keys().all(is_settled) {
        return Err(wrong_phase(reason!(pair_busy)));
    }
    // A lost site may return with open write gates on its disk, and only the pair's commands would
    // close them; see the write gate initialization rule (P3).
    if let Some(side) = PairSide::BOTH.into_iter().find(|side| pair.is_site_lost(*side)) {
        let site = &pair.spec.sites[side];
        return Err(wrong_phase(reason!(site_without_copy, site)));
    }
    if pair.awaits_stored_owner_reports() && pair.declared < pair.epoch.revision {
        return Err(wrong_phase(reason!(sites_unsurveyed_since_restore)));
    }
    tx.set_pair(name, None);
    verification::remove_row(tx, name);
    tx.audit("pair.deleted", name.as_str(), "", "deleted");
    Ok(Reply::Done { revision: tx.revision })
}

/// Rejects a service declaration whose name is used by a pair, or that would make the service
/// unsuitable as a site of its pair.
pub(in crate::state) fn check_service_declaration(
    rows: &Tables,
    spec: &ServiceSpec,
) -> Result<(), Rejection> {
    if rows.pairs().contains_key(&spec.name) || rows.partition_named(&spec.name).is_some() {
        return Err(in_use("name", &spec.name, reason!(name_of_pair)));
    }
    match rows.pair_of(&spec.name).zip(spec.pair_membership_problem()) {
        Some(((pair, _), (problem, fix))) => {
            Err(invalid("policy", reason!(unfit_site, pair = pair.spec.name, problem), fix))
        }
        None => Ok(()),
    }
}

/// Deletes the pair when one of its sites is deleted, which is allowed only after a takeover and if
/// that site is not serving. Returns false if the service is not part of a pair.
pub(in crate::state) fn delete_with_site(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
) -> Result<bool, Rejection> {
    let Some((pair, _)) = tx.tables().pair_of(name) else { return Ok(false) };
    let is_out = pair.takeover.as_ref().is_some_and(|it| it.stage != SiteTakeoverStage::Fenced);
    let is_split = is_out && PairSide::BOTH.into_iter().any(|side| pair.is_site_lost(side));
    let pair = pair.spec.name.clone();
    if !is_split || tx.tables().is_serving(name) {
        return Err(in_use("service", name, reason!(site_of, pair)));
    }
    tx.set_pair(&pair, None);
    verification::remove_row(tx, &pair);
    tx.audit("pair.deleted", pair.as_str(), reason!(site_deleted, site = name), "deleted");
    Ok(true)
}

/// Clears all partition owners after the coordinators are restored. Owners may have changed since
/// the backup, so the sites must report them; see the partition ownership recovery rule (P4).
pub(in crate::state) fn reset_after_restore(tx: &mut Transaction<'_>) {
    let pairs: Vec<_> = tx.tables().pairs().values().cloned().collect();
    for old in pairs {
        let pair = PairRow { declared: old.declared, ..new_pair(tx, old.spec.clone()) };
        save(tx, pair);
    }
}
