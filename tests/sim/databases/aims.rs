//! The simulation profile `proofs`, which runs role changes back to back, each targeting one kind
//! of promotion proof and starting as soon as the service has recovered. Partitions last beyond the
//! grant so that the old and new primaries coexist, and some rounds add a fault from the profile
//! `mixed`. A target selects only faults and policy, and must never change the invariant checker.

use clap::ValueEnum;
use regent_core::id::Epoch;
use regent_core::spec::{ReplicationMode, SyncStandbyScope};

use super::Options;
use super::net::End;
use super::plan::{Plan, instance_name};
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};
use crate::agents::random::Random;

/// Between two looks at a round.
const POLL_INTERVAL: Time = 100 * MS;
/// A round waits this long for a grant, and as long for the service to recover.
const PATIENCE: Time = 12 * SECOND;
/// Per mille of rounds that get a second fault.
const DISTURBED: u64 = 200;

/// What happens to each primary of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Aim {
    /// Its server crashes.
    Crash,
    /// People ask for a switchover.
    Switchover,
    /// It is lost in lease mode.
    Lease,
    /// It is lost in quorum mode.
    Receipts,
    /// It is cut off with a standby, and the nodes have a fence hook.
    Hook,
    /// It is cut off with a standby, and people waive the proof of its end.
    Approval,
    /// It is cut off with a standby, and its hold has a limit.
    Hold,
    /// Its successor loses power at the grant.
    Heir,
    /// It is fenced while no standby hears the nodes.
    Return,
}

/// A fault that lasts until after the next grant.
struct Round {
    epoch: Epoch,
    until: Time,
    cuts: Vec<(End, End)>,
    off: Option<usize>,
}

impl Plan {
    /// Gives the service a shape in which the aim can be reached.
    pub(super) fn aimed(self, options: &Options, random: &mut Random) -> Self {
        let all = Aim::value_variants();
        let aim = options.aim.unwrap_or_else(|| all[random.index(all.len())]);
        let mode = options.mode.unwrap_or(match aim {
            Aim::Crash | Aim::Switchover | Aim::Return => self.mode,
            Aim::Lease => ReplicationMode::Lease,
            _ => ReplicationMode::Quorum,
        });
        let is_quorum = mode == ReplicationMode::Quorum;
        let instances = match aim {
            Aim::Return => self.instances.min(3),
            Aim::Hook | Aim::Approval | Aim::Hold => self.instances.max(4),
            _ => self.instances.max(3),
        };
        let is_far = is_quorum && matches!(aim, Aim::Hook | Aim::Hold) && random.chance(300);
        Self {
            aim: Some(aim),
            mode,
            instances,
            degrade: false,
            two_needed: is_quorum && self.two_needed && aim == Aim::Receipts,
            answers: 900,
            spare: false,
            missing: false,
            far: if is_far { 2 } else { 0 },
            scope: if is_far { SyncStandbyScope::Region } else { SyncStandbyScope::Everywhere },
            hold_limit_ms: if is_quorum && aim == Aim::Hold { 4_500 } else { 0 },
            after_stop: 2 * MS,
            hook_ms: (aim == Aim::Hook).then_some(1_000),
            ..self
        }
    }
}

impl World {
    /// Begins the next round when the service has recovered, or at `until`.
    pub(super) fn await_recovery(&mut self, aim: Aim, until: Time) {
        if self.now >= self.faults_end {
            return self.end_faults();
        }
        match self.holder().filter(|holder| self.has_recovered(*holder) || self.now >= until) {
            Some(holder) => self.begin_round(aim, holder),
            None => self
                .later(POLL_INTERVAL, Place::World, move |world| world.await_recovery(aim, until)),
        }
    }

    fn has_recovered(&self, holder: usize) -> bool {
        let senders = self.hosts[holder].server.as_ref().map_or(0, |server| server.senders.len());
        let is_covered = self.coord.role().is_some_and(|role| role.only_current_sync_set_matters());
        self.serves()
            && !self.is_changing()
            && senders + 1 >= self.plan.instances
            && (is_covered || self.plan.mode == ReplicationMode::Lease)
    }

    fn begin_round(&mut self, aim: Aim, holder: usize) {
        self.check.stats.faults += 1;
        self.say(|| format!("-- {aim:?} {holder}"));
        let epoch = self.coord.role().map_or(Epoch::NONE, |role| role.epoch);
        let mut round = Round { epoch, until: self.now + PATIENCE, cuts: Vec::new(), off: None };
        let others = self.others(holder);
        let other = others[self.random.index(others.len())];
        match aim {
            Aim::Crash => self.crash_server(holder),
            Aim::Switchover | Aim::Heir => {
                self.heir = (aim == Aim::Heir).then_some((other, epoch));
                self.switch_over(Some(instance_name(other)));
            }
            Aim::Lease | Aim::Receipts if self.hosts[holder].up && self.random.chance(250) => {
                self.power_off(holder);
                round.off = Some(holder);
            }
            Aim::Lease | Aim::Receipts => round.cuts = self.ends(holder, true),
            Aim::Hook | Aim::Hold if self.plan.far > 0 => round.cuts = self.border_of(holder),
            Aim::Hook | Aim::Approval | Aim::Hold => {
                round.cuts = self.border_of_pair(holder, other);
                self.fail_over_soon();
            }
            Aim::Return => {
                round.cuts = others.iter().flat_map(|it| self.ends(*it, false)).collect();
                self.fail_over_soon();
            }
        }
        for (from, to) in &round.cuts {
            self.net.cut(*from, *to);
        }
        if self.random.chance(DISTURBED) {
            let wait = self.random.between(MS, 1_500 * MS);
            self.later(wait.min(self.faults_end - self.now - 1), Place::World, Self::strike_any);
        }
        self.await_grant(aim, round);
    }

    fn fail_over_soon(&mut self) {
        let wait = self.random.between(20 * MS, 900 * MS);
        self.later(wait, Place::World, |world| world.fail_over(None));
    }

    fn await_grant(&mut self, aim: Aim, round: Round) {
        let is_granted = self.coord.role().is_some_and(|role| role.epoch > round.epoch);
        if !is_granted && self.now < round.until.min(self.faults_end) {
            return self
                .later(POLL_INTERVAL, Place::World, move |world| world.await_grant(aim, round));
        }
        // One writer looks for the new primary, and the other stays with the old one while that answers.
        self.leave(0);
        let wait = self.random.between(MS, 1_500 * MS);
        self.later(wait, Place::World, move |world| {
            world.net.heal(&round.cuts);
            if let Some(i) = round.off {
                world.power_on(i, 0);
            }
            world.await_recovery(aim, world.now + PATIENCE);
        });
    }
}
