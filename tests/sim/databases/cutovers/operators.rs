//! Simulates operators who start and abort cutovers, approvers who allow them, and faults timed to
//! a particular phase. The timing is needed because random faults would rarely hit the short phases
//! without writes. No cutover may start after the last fault, because the checker waits for the
//! open cutover to end.

use regent_core::command::StateCommand;
use regent_core::cutover::{CutoverGoal, CutoverMode, CutoverPhase, UpgradeMethod};
use regent_core::state::cutover::CutoverTransition;
use regent_core::state::cutover::row::CutoverRow;
use regent_core::time::WallMs;

use crate::agents::machine::{MS, SECOND};
use crate::databases::net::End;
use crate::databases::plan::{index_of, service_name};
use crate::databases::world::{Place, World};

impl World {
    /// The newest cutover, as it is committed.
    pub(super) fn cutover(&self) -> Option<&CutoverRow> {
        self.coord.state.cutovers().get(&service_name()).map(AsRef::as_ref)
    }

    /// People look at the service, again and again.
    pub fn steer_cutovers(&mut self) {
        let wait = self.random.between(200 * MS, 2 * SECOND);
        self.later(wait, Place::World, Self::steer_cutovers);
        let (reason, is_fault_free) = ("because".to_owned(), self.now >= self.faults_end);
        let open = self.cutover().filter(|row| row.is_in_progress()).map(|row| (row.id, row.stage));
        match open {
            Some((id, CutoverPhase::Ask)) if !is_fault_free && self.random.chance(600) => {
                self.cutovers.approved.insert(id);
                self.change_cutover(CutoverTransition::Approve { id, reason: reason.into() });
            }
            Some((id, _)) if !is_fault_free && self.random.chance(30) => {
                self.change_cutover(CutoverTransition::GiveUp { id, reason: reason.into() });
            }
            None if !is_fault_free && self.random.chance(500) => self.begin_cutover(),
            _ => {}
        }
    }

    fn change_cutover(&mut self, change: CutoverTransition) {
        self.person(&StateCommand::Cutover(service_name(), Box::new(change)));
    }

    fn begin_cutover(&mut self) {
        let (mut wait, moment) = (0, WallMs(self.now / MS));
        let goal = match self.random.below(20) {
            0..6 => {
                let first = self.fresh();
                self.cutovers.moments.entry(moment).or_insert(first);
                wait = self.random.between(MS, 2 * SECOND).min(self.faults_end - self.now);
                CutoverGoal::Restore { of: service_name(), to: Some(moment), delayed: None }
            }
            6..10 => CutoverGoal::Upgrade { version: 18, way: UpgradeMethod::Logical },
            10..14 => CutoverGoal::Upgrade { version: 18, way: UpgradeMethod::Physical },
            14..19 => CutoverGoal::Back,
            _ => CutoverGoal::Discard,
        };
        let depth = match self.random.below(20) {
            0 => CutoverMode::DryRun,
            1 => CutoverMode::Rehearsal,
            _ => CutoverMode::Whole,
        };
        let begin = CutoverTransition::Begin { goal, depth, reason: "because".into() };
        self.later(wait, Place::World, move |world| world.change_cutover(begin));
    }

    /// The cutover has entered a stage, or has ended.
    pub(super) fn disturb_stage(&mut self, row: &CutoverRow) {
        if row.stage < CutoverPhase::Ready || self.now + 3 * SECOND >= self.faults_end {
            return;
        }
        let wait = self.random.between(1, 150 * MS);
        let (builder, any) = (index_of(&row.builder), self.random.index(self.plan.instances));
        let victim = if self.random.chance(500) { builder } else { any };
        match self.random.below(100) {
            0..12 => self.later(wait, Place::World, Self::strike_any),
            12..15 => self.later(wait, Place::World, move |world| world.die(victim)),
            15..19 => self.later(wait, Place::World, move |world| {
                let lasts = world.random.between(100 * MS, 9 * SECOND);
                world.power_cycle(victim, lasts, false);
            }),
            19..26 => self.lag_a_node(victim),
            26..50 if row.stage == CutoverPhase::Ready && any != builder => {
                // The data that this standby keeps lacks the last commits.
                let (one, other) = (End::Instance(builder), End::Instance(any));
                self.cut_for(vec![(one, other), (other, one)], SECOND);
            }
            26..45 if row.stage == CutoverPhase::Swap && row.is_in_progress() && any != builder => {
                // The grant comes without this standby, and the new primary ends before it has covered a set.
                let lasts = self.random.between(6 * SECOND, 10 * SECOND);
                self.later(1, Place::World, move |world| world.power_cycle(any, lasts, false));
                self.heir = self.coord.role().map(|role| (builder, role.epoch));
            }
            _ => {}
        }
    }

    /// R2: a node keeps its old rows, and an agent loses its stream, so that it may come to that node.
    fn lag_a_node(&mut self, i: usize) {
        let n = self.random.index(self.coord.nodes.len());
        self.coord.nodes[n].lags_until = self.now + 3 * SECOND;
        let wait = self.random.between(20 * MS, 400 * MS);
        self.later(wait, Place::World, move |world| {
            for id in world.streams_of(End::Instance(i)) {
                world.end_stream(id);
                if world.hosts[i].agent.is_some() {
                    world.detached(i, id);
                }
            }
        });
    }
}
