//! Simulates the host replacement rule (B3a): a standby's host is lost permanently, and operators
//! replace it. Most replacement hosts start without data, but some get a copy that is older than
//! what the lost host acknowledged.

use regent_core::authz::{AccessRole, Principal};
use regent_core::command::{RoleCommand, StateCommand};
use regent_core::reply::Reply;

use super::plan::{instance_name, service_name};
use super::postgres::Dir;
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND};

impl World {
    /// A standby's host ends with all that it had.
    pub(super) fn host_is_lost(&mut self, i: usize) {
        let whole = |world: &Self, i: usize| {
            let dir = &world.hosts[i].dir;
            dir.present && !dir.broken
        };
        let others: Vec<usize> = self.others(i).into_iter().filter(|it| whole(self, *it)).collect();
        if !self.hosts[i].up || self.holder() == Some(i) || others.is_empty() {
            return;
        }
        let of = others[self.random.index(others.len())];
        let backup = self.random.chance(300).then(|| self.hosts[of].dir.clone());
        let wait = self.random.between(MS, 3 * SECOND);
        self.later(wait, Place::Host(i), move |world| {
            if world.holder() != Some(i) && world.others(i).iter().any(|it| whole(world, *it)) {
                world.say(|| format!("-- {i} is lost for good"));
                world.power_off(i);
                world.wipe(i);
                world.replaced.insert(i);
                world.replace_host(i, backup);
            }
        });
    }

    /// People tell the cluster, again and again until it agrees, and start the new host then.
    fn replace_host(&mut self, i: usize, backup: Option<Dir>) {
        if self.hosts[i].up {
            return;
        }
        if self.holder().is_none() {
            // Before the first grant a new host is taken like any other.
            return self.power_on(i, 0);
        }
        let (service, instance) = (service_name(), instance_name(i));
        let command = StateCommand::Role(
            service,
            RoleCommand::ReplaceInstance { instance, reason: "because".into() },
        );
        let (leader, by) = (self.coord.leader, Principal::new(AccessRole::Operator, "ann"));
        let brought = backup.clone();
        let callback = move |world: &mut Self, reply: &Reply| {
            if matches!(reply, Reply::Rejected(_)) || world.hosts[i].up {
                return;
            }
            world.check.stats.replaced += 1;
            if let Some(mut dir) = brought {
                dir.wal.flushed = dir.wal.end();
                dir.generation = world.fresh();
                world.hosts[i].dir = dir;
            }
            world.power_on(i, 0);
        };
        self.propose(leader, by, &command, Box::new(callback));
        self.later(SECOND, Place::World, move |world| world.replace_host(i, backup));
    }
}
