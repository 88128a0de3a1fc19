//! Checks the invariants of an active-active pair against a ledger of acknowledged writes and
//! approved losses.
//!
//! - Single writer: no partition is writable at both sites. If approvers waive the fencing proof,
//!   that site is exempt until its failsafe mode ends.
//! - No loss: a site that can write a partition has every acknowledged write, except those whose
//!   loss was approved.
//! - Loss bound: a takeover loses only writes within the bound that the approvers saw, and the
//!   export lists each lost write.
//! - Routes point only to a partition's owner.

use std::collections::BTreeSet;

use regent_core::id::Revision;
use regent_core::route::table::{
    LeaseAdvertisability, ReadFitnessByInstance, ReceivedReadFitness, Routes,
};
use regent_core::site::{PairSide, SiteDirective};

use super::database::{Rows, WriteId};
use super::log::{PARTITIONS, name, site};
use super::world::World;

#[derive(Clone, Copy, Debug)]
struct Write {
    side: PairSide,
    part: usize,
    acked_at: u64,
}

#[derive(Debug, Default)]
pub struct Ledger {
    pub violation: Option<String>,
    writes: Vec<Write>,
    /// For each partition, the acknowledged writes that people have not given up.
    kept: [BTreeSet<WriteId>; PARTITIONS.len()],
    /// For each site, the writes that its export must name.
    required: [BTreeSet<WriteId>; 2],
    /// For each site, the instant before which its takeover may lose nothing.
    safe_before: [u64; 2],
    /// For each site, until when a waived proof excuses it.
    excused_until: [u64; 2],
    /// For each site, whether the other one has pledged since people last gave it up.
    is_unheard: [bool; 2],
    routed: Revision,
}

impl Ledger {
    pub fn commit(&mut self, side: PairSide, part: usize) -> WriteId {
        self.writes.push(Write { side, part, acked_at: 0 });
        self.writes.len() - 1
    }

    /// People have seen this bound. It counts back from the end of the hold.
    pub fn approved(&mut self, lost: PairSide, bound_ms: Option<u64>, holds_until: u64) {
        self.is_unheard[lost] = false;
        self.safe_before[lost] = bound_ms.map_or(0, |ms| holds_until.saturating_sub(ms));
    }

    pub fn waived(&mut self, lost: PairSide, holds_until: u64) {
        self.excused_until[lost] = holds_until;
    }

    /// A restored log does not know the fence, and gives the primary a new hold.
    pub fn adopted(&mut self, side: PairSide, now: u64, holds_until: u64) {
        if now < self.excused_until[side] {
            self.excused_until[side] = holds_until;
        }
    }
}

impl World {
    pub fn violated(&mut self, why: String) {
        self.ledger.violation.get_or_insert(format!("at {} ms: {why}", self.log.now));
    }

    fn is_excused(&self, side: PairSide) -> bool {
        self.log.now < self.ledger.excused_until[side]
    }

    pub fn acknowledge(&mut self, id: WriteId) {
        self.ledger.writes[id].acked_at = self.log.now;
        let Write { side, part, .. } = self.ledger.writes[id];
        if self.is_excused(side) && self.ledger.is_unheard[side] {
            self.ledger.required[side].insert(id);
        } else {
            self.ledger.kept[part].insert(id);
        }
        self.count("acknowledged");
    }

    pub fn check_writers(&mut self) {
        for (part, partition) in PARTITIONS.into_iter().enumerate() {
            let writes =
                |side: &PairSide| self.sites[*side].can_write(part) && !self.is_excused(*side);
            let mut writers = PairSide::BOTH.into_iter().filter(writes);
            let Some(side) = writers.next() else { continue };
            let why = match writers.next() {
                Some(_) => Some(format!("both sites can write {partition}")),
                None => self.why_incomplete(side, part),
            };
            if let Some(why) = why {
                self.violated(why);
            }
        }
    }

    fn why_incomplete(&self, side: PairSide, part: usize) -> Option<String> {
        let (rows, kept) = (&self.sites[side].db.disk.rows[part], &self.ledger.kept[part]);
        let (id, what) = match kept.difference(&rows.inserted).next() {
            Some(id) => (id, "lacks"),
            None => (kept.last().filter(|id| rows.updated < Some(**id))?, "has overwritten"),
        };
        let (site, partition) = (site(side), PARTITIONS[part]);
        Some(format!(
            "{site} can write {partition}, and {what} write {id}: {:?}",
            self.ledger.writes[*id]
        ))
    }

    /// People give up what a role change takes from a site. They keep what the other site owns and has.
    pub fn approve_loss(&mut self, side: PairSide, before: &[Rows]) {
        let pair = self.log.pair();
        for (part, before) in before.iter().enumerate() {
            let is_theirs = pair.grants.get(PARTITIONS[part]).is_some_and(|it| it.owner != side);
            let [own, theirs] =
                [side, side.other()].map(|it| &self.sites[it].db.disk.rows[part].inserted);
            for id in
                before.inserted.difference(own).filter(|id| !is_theirs || !theirs.contains(id))
            {
                self.ledger.kept[part].remove(id);
                self.ledger.required[side].remove(id);
            }
        }
        // The bound that people saw rested on a beat that this site may have lost now.
        self.ledger.safe_before[side.other()] = 0;
    }

    /// From the pledge on, what the heir lacks of the lost site's partitions is lost.
    pub fn check_detach_promise(&mut self, heir: PairSide, order: &SiteDirective) {
        let (lost, me) = (heir.other(), site(heir));
        self.ledger.is_unheard[lost] = true;
        for gate in order.gates.iter().filter(|it| it.owner.as_ref().is_none_or(|it| it.0 != me)) {
            let part = gate.value as usize;
            let has = &self.sites[heir].db.disk.rows[part].inserted;
            for id in self.ledger.kept[part].difference(has).copied().collect::<Vec<_>>() {
                let (write, safe_before) = (self.ledger.writes[id], self.ledger.safe_before[lost]);
                if write.acked_at < safe_before {
                    self.violated(format!(
                        "{write:?} is lost, and the bound began at {safe_before} ms"
                    ));
                }
                self.ledger.kept[part].remove(&id);
                self.ledger.required[lost].extend((write.side == lost).then_some(id));
                self.count(if safe_before > 0 {
                    "lost within a bound"
                } else {
                    "lost without a bound"
                });
            }
        }
    }

    pub fn check_export(&mut self, side: PairSide, exported: &[WriteId]) {
        let has = |side: PairSide, id: &WriteId| {
            self.sites[side].db.disk.rows[self.ledger.writes[*id].part].inserted.contains(id)
        };
        let is_missed =
            |id: &&WriteId| has(side, id) && !has(side.other(), id) && !exported.contains(id);
        if let Some(id) = self.ledger.required[side].iter().find(is_missed) {
            self.violated(format!("the export lacks write {id}: {:?}", self.ledger.writes[*id]));
        }
        self.count("exports");
    }

    pub fn check_routes(&mut self) {
        let (state, pair) = (&self.log.state, self.log.pair());
        let changed = state.roles().values().map(|it| it.changed).fold(pair.changed, Ord::max);
        if std::mem::replace(&mut self.ledger.routed, changed) == changed {
            return;
        }
        let sites = pair.spec.sites.each_ref().map(|site| {
            let (at, role) = ((state.incarnation(), changed), state.roles().get(site));
            let heard = ReceivedReadFitness { rows: &ReadFitnessByInstance::new(), settled: true };
            Routes::build(at, &state.services()[site], role.map(|it| &**it), None, heard, |_| {
                LeaseAdvertisability::Live
            })
        });
        for (part, route) in pair.spec.partition_route_names().enumerate() {
            let routes = Routes::for_partition(&route, &pair, &name(PARTITIONS[part]), &sites);
            let Some(primary) = routes.write.primary() else { continue };
            let is_right = pair.grants.get(PARTITIONS[part]).is_some_and(|grant| {
                let other = grant.owner.other();
                primary.address.starts_with(site(grant.owner).as_str())
                    && (!self.sites[other].can_write(part) || self.is_excused(other))
            });
            if !is_right {
                self.violated(format!(
                    "{route} leads to {}, which is not its owner",
                    primary.instance
                ));
            }
        }
    }

    /// What is missing for two equal sites, in which each partition has a writer.
    pub fn why_unsettled(&self) -> Option<String> {
        let [first, second] = &self.sites;
        PARTITIONS.into_iter().enumerate().find_map(|(part, partition)| {
            if first.db.disk.rows[part] != second.db.disk.rows[part] {
                return Some(format!("the sites differ in {partition}"));
            }
            let has_writer = first.can_write(part) || second.can_write(part);
            (!has_writer).then(|| format!("{partition} has no writer"))
        })
    }
}
