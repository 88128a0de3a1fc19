//! Checks restores and upgrades by comparing the simulated directories and servers with the
//! acknowledged writes, never trusting an agent's report. The writes that a cutover keeps remain
//! subject to the commit durability rule (S2), so no later failover may lose them.
//!
//! - Final data swap (R4): no server runs during the swap, and afterwards only the new data has a
//!   primary.
//! - Upgrade catch-up (R1): every copy made by an upgrade contains every acknowledged write.
//! - A restore discards only writes after its recovery target, and a rollback only writes newer
//!   than the retained data.
//! - Restore approval (R5): if the service requires approval, the approvers have accepted the loss.
//! - Operation liveness (S13): every cutover ends or waits for a person.

use std::collections::{BTreeMap, BTreeSet};

use regent_core::cutover::{CutoverGoal, CutoverPhase};
use regent_core::id::Revision;
use regent_core::state::cutover::row::CutoverRow;
use regent_core::time::WallMs;

use crate::agents::machine::MS;
use crate::databases::check::Acked;
use crate::databases::plan::{index_of, instance_name};
use crate::databases::world::World;

/// What became of cutovers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Swaps to a restored copy.
    pub restored: u64,
    /// Swaps to an upgraded copy.
    pub upgraded: u64,
    /// Swaps to kept data.
    pub returned: u64,
    /// Cutovers that were given up after they had begun to stop the primary.
    pub given_up: u64,
    /// Grants while an instance had not swapped.
    pub partial: u64,
    /// Orders that were older than one that the agent had.
    pub late_orders: u64,
    /// Writes that a restore gave up, and that the WAL of its builder lacks. The report cannot list them.
    pub unlisted: u64,
}

impl Counts {
    /// Adds those of another run.
    pub fn add(&mut self, other: &Self) {
        self.restored += other.restored;
        self.upgraded += other.upgraded;
        self.returned += other.returned;
        self.given_up += other.given_up;
        self.partial += other.partial;
        self.late_orders += other.late_orders;
        self.unlisted += other.unlisted;
    }
}

/// What people have done, and the judge's memory.
#[derive(Default)]
pub struct Cutovers {
    /// Each moment that people may restore, with the first id that a later record has.
    pub(super) moments: BTreeMap<WallMs, u64>,
    /// The cutovers that an approver has said yes to.
    pub(super) approved: BTreeSet<Revision>,
    /// The cutover that has made the data of the service; 0: none.
    data: Revision,
    /// For each swap: the data that it has put aside, and the writes that this data owes.
    kept: BTreeMap<Revision, (Revision, Vec<Acked>)>,
    /// The newest cutover, its stage, and whether it is open.
    seen: Option<(Revision, CutoverPhase, bool)>,
}

impl World {
    /// An entry has changed rows of the service.
    pub fn judge_cutover(&mut self) {
        let Some(row) = self.cutover().cloned() else { return };
        let now = Some((row.id, row.stage, row.is_in_progress()));
        if std::mem::replace(&mut self.cutovers.seen, now) == now {
            return;
        }
        self.say(|| format!("cutover {} ({}): {}, {:?}", row.id, row.title(), row.stage, row.end));
        let counts = &mut self.check.stats.cutovers;
        match (row.stage, row.is_in_progress()) {
            (CutoverPhase::Swap, true) => self.judge_swap(&row),
            (CutoverPhase::Swap, false) => counts.partial += u64::from(!row.due.is_empty()),
            (CutoverPhase::Stop | CutoverPhase::Seal, false) => counts.given_up += 1,
            _ => {}
        }
        self.disturb_stage(&row);
    }

    fn judge_swap(&mut self, row: &CutoverRow) {
        let id = row.id;
        if let Some(i) = self.hosts.iter().position(|host| host.runs_fenced()) {
            self.check.broken(format!("R4: cutover {id} swaps while the server of {i} runs"));
        }
        if self.plan.guarded && row.goal.loses_commits() && !self.cutovers.approved.contains(&id) {
            self.check.broken(format!("R5: cutover {id} swaps without an approval"));
        }
        let acked = std::mem::take(&mut self.check.acked);
        let (data, required) = self.promised(row, &acked);
        // Kept standbys may lag.
        let builder = index_of(&row.builder);
        for i in (0..self.plan.instances).filter(|i| *i == builder || row.goal != CutoverGoal::Back)
        {
            let copy = self.hosts[i].aside.incoming(&row.agent_command_for(&instance_name(i)));
            let lacks = |it: &&Acked| copy.is_none_or(|copy| !copy.wal.holds(it.end, it.id));
            if let Some(first) = required.iter().find(lacks) {
                let (title, at) = (row.title(), first.at / MS);
                self.check.broken(format!(
                    "S2: cutover {id} ({title}): the new data of {i} lacks the write of {at} ms"
                ));
            }
        }
        self.check.acked = required;
        let before = std::mem::replace(&mut self.cutovers.data, data);
        self.cutovers.kept.insert(id, (before, self.required_of_holder(acked)));
    }

    /// The data that the service gets, and the acknowledged writes that it must hold.
    fn promised(&mut self, row: &CutoverRow, acked: &[Acked]) -> (Revision, Vec<Acked>) {
        let counts = &mut self.check.stats.cutovers;
        match row.goal {
            CutoverGoal::Restore { to, .. } => {
                let is_before = |it: &Acked| to.is_none_or(|to| it.at / MS < to.0);
                let (required, later): (Vec<_>, Vec<_>) =
                    acked.iter().copied().partition(is_before);
                let wal = &self.hosts[index_of(&row.builder)].dir.wal;
                counts.restored += 1;
                counts.unlisted +=
                    later.iter().filter(|it| !wal.holds(it.end, it.id)).count() as u64;
                (row.id, required)
            }
            CutoverGoal::Upgrade { .. } => {
                counts.upgraded += 1;
                (row.id, acked.to_vec())
            }
            CutoverGoal::Back | CutoverGoal::Discard => {
                counts.returned += 1;
                row.returns_to.and_then(|id| self.cutovers.kept.remove(&id)).unwrap_or_default()
            }
        }
    }

    /// A holder that has not led yet may lack writes that its grant has excused.
    fn required_of_holder(&self, mut acked: Vec<Acked>) -> Vec<Acked> {
        if let Some((_, holder, false)) = self.check.in_force() {
            acked.retain(|it| self.hosts[holder].dir.wal.holds(it.end, it.id));
        }
        acked
    }

    /// An instance becomes a primary, or acknowledges a write.
    pub fn judge_data(&mut self, i: usize) {
        let (has, expected) = (self.hosts[i].dir.origin.cutover, self.cutovers.data);
        if has != expected {
            let text =
                format!("S1: {i} is a primary on the data of cutover {has}, and not {expected}");
            self.check.broken(text);
        }
    }

    /// Whether a cutover has work left that needs no person.
    pub fn is_cutting_over(&self) -> bool {
        self.cutover().is_some_and(|row| match row.is_in_progress() {
            true => row.stage != CutoverPhase::Ask && !self.swap_needs_operator(),
            false => row.due.iter().any(|name| self.hosts[index_of(name)].up),
        })
    }

    /// Whether the only instance that may lead the kept data is gone. People must bring it back.
    pub fn swap_needs_operator(&self) -> bool {
        self.cutover().is_some_and(|row| {
            let is_gone = !self.hosts[index_of(&row.builder)].up;
            row.is_in_progress()
                && (row.stage, &row.goal) == (CutoverPhase::Swap, &CutoverGoal::Back)
                && is_gone
        })
    }

    /// S13, at the end of a run.
    pub fn judge_last_cutover(&mut self) {
        if self.options.liveness && self.check.violations.is_empty() && self.is_cutting_over() {
            let text =
                format!("S13: a cutover neither ends nor waits for a person: {:?}", self.cutover());
            self.check.broken(text);
        }
    }
}
