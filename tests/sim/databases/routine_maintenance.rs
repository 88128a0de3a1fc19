//! The simulation profile for maintenance: restarts, reinitializations and renaming of replication
//! streams (protocol.md, section V). Half of the seeds mix these with all other faults, and the
//! rest run episodes of one persistent but survivable fault followed by one voluntary disruption.
//! In such an episode Regent itself causes any pause in writes, and must have announced it.

use regent_core::command::{ClusterCommand, MaintenanceCommand, StateCommand};
use regent_core::effect::AppliedEntry;
use regent_core::role::MaintenanceKind;
use regent_core::state::version::FEATURE_LEVEL;

use super::plan::{index_of, instance_name, service_name};
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};

/// The time that the service gets for a lasting fault, and for its end.
const SETTLES: Time = 6 * SECOND;
const EPISODE: Time = 25 * SECOND;
/// The longest pause that needs no announcement. Steps and reloads of this simulation can take a second each.
const UNNOTICED: Time = 4 * SECOND;
/// The announced pause of a primary that has standbys: a switchover, or a failed start and the failover.
const OF_PRIMARY: Time = 12 * SECOND;

/// What has happened, over a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Restarts and reinits that are done.
    pub done: u64,
    /// Times that work had to wait.
    pub waits: u64,
    /// Permits that the log has taken back.
    pub revoked: u64,
    /// Streams with a new name.
    pub renames: u64,
    /// Episodes whose pauses were judged.
    pub episodes: u64,
}

impl Counts {
    pub fn add(&mut self, other: &Self) {
        self.done += other.done;
        self.waits += other.waits;
        self.revoked += other.revoked;
        self.renames += other.renames;
        self.episodes += other.episodes;
    }
}

/// The lasting faults of an episode, and its judge.
#[derive(Debug, Default)]
pub struct RoutineMaintenance {
    /// No server starts before this time: a setting is wrong.
    pub starts_fail_until: Time,
    /// This standby replays nothing beyond this position until then, and so cannot connect again.
    backlog: Option<(usize, usize, Time)>,
    /// This standby had WAL up to this position at this time, and receives one record a second since.
    pub slow_link: Option<(usize, usize, Time)>,
    /// The agent of this standby reports that it is delayed on purpose.
    pub delayed: Option<usize>,
    /// The count of acknowledged writes, and when it last rose.
    acked: (u64, Time),
    /// A pause is announced until then.
    excused_until: Time,
    /// Enough instances run for a failover after which commits return.
    has_spare: bool,
}

impl World {
    /// An operator asks for a restart or a reinit.
    pub(super) fn ask_for_work(&mut self) {
        let one = instance_name(self.random.index(self.plan.instances));
        let restart = MaintenanceKind::Restart { in_place: self.random.chance(400) };
        let (kind, instances) = match self.random.below(4) {
            0 => (MaintenanceKind::Reinit { discard: false }, [one].into()),
            1 => (restart, [one].into()),
            _ => (restart, [].into()),
        };
        self.say(|| format!("-- {kind:?} {instances:?}"));
        let begin = MaintenanceCommand::Begin { kind, instances, reason: "because".into() };
        self.person(&StateCommand::Work(service_name(), begin));
    }

    /// Begins a lasting fault, and the disruption beside it.
    pub(super) fn episode(&mut self) {
        let holder = self.coord.role().and_then(|role| role.holder.as_ref()).map(index_of);
        let Some(primary) = holder.filter(|_| self.now + SETTLES + EPISODE < self.faults_end)
        else {
            return self.later(
                self.faults_end.saturating_sub(self.now),
                Place::World,
                Self::end_faults,
            );
        };
        let count = self.plan.instances;
        let standby = (primary + 1 + self.random.index(count - 1)) % count;
        let (end, renames) =
            (self.now + SETTLES + EPISODE, self.coord.state.feature_level() < FEATURE_LEVEL);
        // The loss of a standby that commits need is an outage by itself.
        let is_dead = !renames && count > 2 && self.random.chance(500);
        if is_dead {
            self.power_cycle(standby, SETTLES + EPISODE, false);
        }
        if renames {
            self.stall_replay(standby, end - SETTLES);
        } else if self.random.chance(500) {
            self.routine_maintenance.starts_fail_until = end;
        }
        self.routine_maintenance.has_spare = count - usize::from(is_dead) > 2;
        self.later(SETTLES, Place::World, move |world| {
            match renames {
                true => {
                    world.commit_now(&StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel {
                        to: FEATURE_LEVEL,
                    }))
                }
                false => world.ask_for_work(),
            }
            (world.routine_maintenance.acked.1, world.routine_maintenance.excused_until) =
                (world.now, 0);
            world.judge_pauses(end);
        });
    }

    fn judge_pauses(&mut self, until: Time) {
        let (acked, maintenance) = (self.check.stats.acked, &mut self.routine_maintenance);
        if acked > maintenance.acked.0 || self.now < maintenance.excused_until {
            maintenance.acked = (acked, self.now);
        }
        let pause = self.now - maintenance.acked.1;
        if pause > UNNOTICED {
            self.check.broken(format!(
                "V writes have paused for {} ms without an announcement",
                pause / MS
            ));
        } else if self.now < until {
            self.later(100 * MS, Place::World, move |world| world.judge_pauses(until));
        } else {
            self.check.stats.routine_maintenance.episodes += 1;
            self.later(2 * SETTLES, Place::World, Self::end_episode);
        }
    }

    /// Work that has waited for the fault goes on after it. The next episode begins without any.
    fn end_episode(&mut self) {
        let row = self.coord.state.maintenance().get(&service_name());
        if let Some(work) = row.and_then(|row| row.running_task()).map(|work| work.id) {
            let end = MaintenanceCommand::End { work, reason: "because".into() };
            self.person(&StateCommand::Work(service_name(), end));
        }
        self.later(SETTLES, Place::World, Self::episode);
    }

    /// Reads the announcements in the audit records of an entry.
    pub(super) fn hear_of_permits(&mut self, applied: &AppliedEntry) {
        for record in &applied.audit {
            let counts = &mut self.check.stats.routine_maintenance;
            let (why, outcome) = (record.why.code(), record.outcome.code());
            let is_rename = why == Some("permit_for_rename");
            counts.renames += u64::from(is_rename);
            counts.revoked += u64::from(record.what == "permit.revoked");
            counts.waits += u64::from(record.what == "work.waits");
            counts.done += u64::from(outcome == Some("work_done"));
            let fails = self.routine_maintenance.starts_fail_until.saturating_sub(self.now);
            let pause = match outcome {
                Some("stop_pauses") if is_rename => SECOND,
                Some("stop_of_primary") if self.routine_maintenance.has_spare => OF_PRIMARY,
                // An announcement excuses a failed start only in a service that can have no spare.
                Some("stop_pauses" | "stop_of_primary") if self.plan.instances == 2 => {
                    OF_PRIMARY + fails
                }
                _ => continue,
            };
            self.routine_maintenance.excused_until =
                self.routine_maintenance.excused_until.max(self.now + pause);
        }
    }

    /// The position up to which WAL can have reached this instance by now.
    pub(super) fn link_limit(&self, i: usize) -> usize {
        let slow = self.routine_maintenance.slow_link.filter(|(of, ..)| *of == i);
        slow.map_or(usize::MAX, |(_, from, since)| from + ((self.now - since) / SECOND) as usize)
    }

    pub(super) fn stall_replay(&mut self, standby: usize, until: Time) {
        self.routine_maintenance.backlog =
            Some((standby, self.hosts[standby].dir.wal.flushed, until));
    }

    /// The WAL that a standby has flushed, and cannot replay yet; `None`: it replays.
    pub(super) fn backlog_of(&self, i: usize) -> Option<u64> {
        let (_, from, _) = self
            .routine_maintenance
            .backlog
            .filter(|(of, _, until)| *of == i && self.now < *until)?;
        Some(self.hosts[i].dir.wal.flushed.saturating_sub(from) as u64)
    }
}
