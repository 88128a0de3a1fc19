//! Scripted multi-step faults, each targeting one safety rule. Random faults would produce these
//! combinations too rarely.

use regent_core::command::{RoleCommand, StateCommand};
use regent_core::role::DataLoss;

use super::Profile;
use super::net::End;
use super::plan::{index_of, instance_name, service_name};
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};

impl World {
    pub(super) fn holder(&self) -> Option<usize> {
        self.coord.role()?.holder.as_ref().map(index_of)
    }

    pub(super) fn ends(&self, of: usize, with_peers: bool) -> Vec<(End, End)> {
        let me = End::Instance(of);
        let peers = (0..self.hosts.len()).filter(|it| *it != of && with_peers).map(End::Instance);
        let nodes = (0..self.coord.nodes.len()).map(End::Node);
        nodes.chain(peers).flat_map(|it| [(me, it), (it, me)]).collect()
    }

    /// The links between two instances and all other ends.
    pub(super) fn border_of_pair(&self, one: usize, other: usize) -> Vec<(End, End)> {
        let both = [End::Instance(one), End::Instance(other)];
        let mut cuts = self.ends(one, true);
        cuts.extend(self.ends(other, true));
        cuts.retain(|(from, to)| !(both.contains(from) && both.contains(to)));
        cuts
    }

    pub(super) fn cut_for(&mut self, cuts: Vec<(End, End)>, lasts: Time) {
        for (from, to) in &cuts {
            self.net.cut(*from, *to);
        }
        self.later(lasts, Place::World, move |world| world.net.heal(&cuts));
    }

    /// C1 against C2: the primary acts to the end of its lease, and a machine that A1 allows stands
    /// still within it.
    pub(super) fn long_cut(&mut self) {
        let Some(holder) = self.holder() else { return };
        let ttl = self.plan.ttl_ms * MS;
        let cuts = self.ends(holder, true);
        self.cut_for(cuts, ttl + ttl / 5);
        if self.random.chance(700) {
            let (wait, class) = (self.random.between(MS, ttl * 9 / 10), self.options.class);
            self.later(wait, Place::World, move |world| {
                world.hosts[holder].machine.pause(world.now, class, &mut world.random);
            });
        }
        // An agent shuts its clients out before the end of its lease. If it hangs, its fencer alone
        // is left.
        let until = self.now + ttl + ttl / 5;
        if self.hosts[holder].agent.is_some() && self.random.chance(700) {
            self.hang_agent(holder, until);
        }
    }

    /// D, detach: a primary that serves on by certificates, while people fence it.
    pub(super) fn cut_and_fail(&mut self) {
        let Some(holder) = self.holder() else { return };
        let lasts = self.random.between(4 * SECOND, 12 * SECOND);
        let cuts = self.ends(holder, false);
        self.cut_for(cuts, lasts);
        let wait = self.random.between(50 * MS, 900 * MS);
        self.later(wait, Place::World, |world| world.fail_over(None));
    }

    /// E5: what its renewals said of the pause is all that is known of a primary that is alone.
    pub(super) fn pause_and_cut(&mut self) {
        let Some(holder) = self.holder() else { return };
        self.set_pause(true);
        let ttl = self.plan.ttl_ms * MS;
        let wait = match self.random.chance(500) {
            true => self.random.between(MS, 400 * MS),
            false => self.random.between(400 * MS, 2 * SECOND),
        };
        let cuts = self.ends(holder, true);
        // Below the level at which renewals report anything, people are asked about each loss first.
        let lasts = if self.options.profile == Profile::Upgrades { 10 * ttl } else { 3 * ttl };
        self.later(wait, Place::World, move |world| world.cut_for(cuts, lasts));
        let resumed = wait + self.random.between(20 * MS, 2 * ttl);
        self.later(resumed, Place::World, |world| world.set_pause(false));
    }

    /// D, changing a set: `away` streams again at about the time when the primary gets the names of the
    /// set without it; then only `stays` is left, which had a slow disk meanwhile.
    pub(super) fn flap(&mut self) {
        let Some(holder) = self.holder() else { return };
        let others = self.others(holder);
        let away = others[self.random.index(others.len())];
        let stays: Vec<usize> = others.into_iter().filter(|it| *it != away).collect();
        let (me, it) = (End::Instance(holder), End::Instance(away));
        let heals = self.random.between(3_000 * MS, 3_700 * MS);
        self.cut_for(vec![(me, it), (it, me)], heals);
        let until = self.now + heals + 2_500 * MS;
        self.later(heals.saturating_sub(700 * MS), Place::World, move |world| {
            for i in stays {
                if let Some(server) = world.hosts[i].server.as_mut() {
                    server.stalled_until = until;
                }
            }
        });
        let gone = self.now + heals + 700 * MS;
        self.flapping = Some((holder, away, gone));
    }

    /// The set without the one that is away is covered, as the primary says: now both are gone.
    pub(super) fn covered(&mut self) {
        let Some((holder, away, gone)) = self.flapping.filter(|(_, _, gone)| self.now <= *gone)
        else {
            return;
        };
        let Some(role) = self.coord.role().filter(|role| role.only_current_sync_set_matters())
        else {
            return;
        };
        let without =
            role.set.as_ref().is_some_and(|it| !it.members.contains(&instance_name(away)));
        let early = self.now + 1_000 * MS < gone;
        if !without || role.holder != Some(instance_name(holder)) || early {
            return;
        }
        self.flapping = None;
        // Another node leads before the old leader has seen that `away` streams again. The new
        // leader never sees it, because both hosts are gone then.
        self.later(1, Place::World, move |world| {
            world.elect();
            for i in [holder, away] {
                if world.hosts[i].up {
                    world.power_off(i);
                    let off = world.random.between(3 * SECOND, 6 * SECOND);
                    world.later(off, Place::World, move |world| world.power_on(i, 0));
                }
            }
        });
    }

    /// OUT (c): the primary and one member of its set are on one side. All nodes and instances that
    /// could prove something are on the other.
    pub(super) fn split(&mut self) {
        let Some(holder) = self.holder() else { return };
        let others = self.others(holder);
        let with = others[self.random.index(others.len())];
        let cuts = self.border_of_pair(holder, with);
        let lasts = self.random.between(6 * SECOND, 12 * SECOND);
        self.cut_for(cuts, lasts);
        self.later(500 * MS, Place::World, |world| world.fail_over(None));
    }

    /// K9: the primary loses only the coordinators, and keeps its route after its lease has expired. Then it
    /// loses its standbys too, or an operator fails over, while a coordinator that lags still names it.
    pub(super) fn hold_and_fail(&mut self) {
        let Some(holder) = self.holder() else { return };
        let held = self.random.between(4 * SECOND, 6 * SECOND);
        self.cut_for(self.ends(holder, false), held + 6 * SECOND);
        let is_cut_off = self.random.chance(500);
        self.later(held, Place::World, move |world| match is_cut_off {
            true => world.cut_for(world.ends(holder, true), 6 * SECOND),
            false => world.fail_over(None),
        });
    }

    /// D, receipts: one standby alone gets what the primary acknowledges last. Then the primary is
    /// gone, and this standby too, as soon as it is granted the role.
    pub(super) fn heir_dies(&mut self) {
        let Some(holder) = self.holder() else { return };
        let others = self.others(holder);
        let heir = others[self.random.index(others.len())];
        let me = End::Instance(holder);
        let behind = others.iter().filter(|it| **it != heir).map(|it| End::Instance(*it));
        let cuts = behind.flat_map(|it| [(me, it), (it, me)]).collect();
        let away = self.random.between(12 * SECOND, 25 * SECOND);
        self.cut_for(cuts, away);
        let wait = self.random.between(150 * MS, 900 * MS);
        self.later(wait, Place::World, move |world| {
            let epoch = world.coord.role().map(|role| role.epoch);
            let Some(epoch) = epoch.filter(|_| world.holder() == Some(holder)) else { return };
            if world.hosts[holder].up {
                world.power_off(holder);
                world.later(away, Place::World, move |world| world.power_on(holder, 0));
                world.heir = Some((heir, epoch));
            }
        });
    }

    /// D, H: two standbys lose their primary, one a little later than the other. Then the primary
    /// is gone, and with it all instances that hold what it acknowledged last. People are asked
    /// about the standby that holds more.
    pub(super) fn approved_dies(&mut self) {
        let Some(holder) = self.holder() else { return };
        let mut others = self.others(holder);
        if others.len() < 3 {
            return self.heir_dies();
        }
        let heir = others.swap_remove(self.random.index(others.len()));
        let behind = others.swap_remove(self.random.index(others.len()));
        let me = End::Instance(holder);
        let away = self.random.between(12 * SECOND, 25 * SECOND);
        let both = move |it: usize| vec![(me, End::Instance(it)), (End::Instance(it), me)];
        self.cut_for(both(behind), away);
        let wait = self.random.between(50 * MS, 400 * MS);
        self.later(wait, Place::World, move |world| world.cut_for(both(heir), away));
        let gone = wait + self.random.between(50 * MS, 400 * MS);
        self.later(gone, Place::World, move |world| {
            let epoch = world.coord.role().map(|role| role.epoch);
            let Some(epoch) = epoch.filter(|_| world.holder() == Some(holder)) else { return };
            for i in others.into_iter().chain([holder]) {
                if world.hosts[i].up {
                    world.power_off(i);
                    world.later(away, Place::World, move |world| world.power_on(i, 0));
                }
            }
            world.heir = Some((heir, epoch));
            world.later(SECOND, Place::World, |world| world.fail_over(None));
        });
    }

    /// A grant was made. If it is the heir's, the host of the heir is gone before the heir acts.
    /// People do not wait for it: their fence is there when it comes back.
    pub(super) fn granted(&mut self) {
        let Some((heir, before)) = self.heir else { return };
        let Some(epoch) = self.coord.role().map(|role| role.epoch).filter(|it| *it > before) else {
            return;
        };
        self.heir = None;
        if self.holder() != Some(heir) {
            return;
        }
        self.later(1, Place::World, move |world| {
            if !world.hosts[heir].up {
                return;
            }
            world.power_off(heir);
            let off = world.random.between(SECOND, 4 * SECOND);
            world.later(off, Place::World, move |world| world.power_on(heir, 0));
            let wait = world.random.between(20 * MS, 900 * MS);
            world.later(wait, Place::World, move |world| {
                if world.coord.role().is_some_and(|role| role.epoch == epoch) {
                    world.fail_over(None);
                }
            });
        });
    }

    /// S6: what is granted rests on the log, and on nothing that its proposer thought.
    pub(super) fn rogue(&mut self, i: usize) {
        let (name, service) = (self.name_of(i), service_name());
        let Some(role) = self.coord.role() else { return };
        let Some(fence) = role.fence.as_ref().map(|fence| fence.fence) else {
            let Some(set) = role.set.clone() else { return };
            if role.holder.as_ref() == Some(&name) {
                return;
            }
            let (seen, members) = (set.revision, [name].into());
            return self.propose_at_leader(&StateCommand::Role(
                service,
                RoleCommand::ChangeSet { seen, members, k: 1 },
            ));
        };
        let operation = role
            .operation
            .and_then(|id| self.coord.state.operations().get(&(service_name(), id)).cloned());
        let approval = operation.and_then(|row| row.approval.as_ref().map(|asked| asked.id));
        let loss = match self.random.chance(500) {
            true => DataLoss::default(),
            false => DataLoss { ms: Some(0), bytes: Some(0) },
        };
        let command = match self.random.below(6) {
            5 => {
                let (candidate, question) = (name, "well?".into());
                let (loss, without_out) = (DataLoss::default(), true);
                StateCommand::Role(
                    service,
                    RoleCommand::OpenApproval { fence, candidate, loss, without_out, question },
                )
            }
            0 => StateCommand::Role(service, RoleCommand::CutStandbys { fence }),
            1 => {
                let (verdict, reason) = ("PrimaryProcessDead".into(), "because".into());
                StateCommand::Role(service, RoleCommand::TakeOverFence { fence, verdict, reason })
            }
            _ => StateCommand::Role(
                service,
                RoleCommand::GrantRole { fence, candidate: name, loss, approval, slots: None },
            ),
        };
        self.propose_at_leader(&command);
        let again = self.random.between(2 * MS, 40 * MS);
        if self.random.chance(800) {
            let i = self.random.index(self.hosts.len());
            self.later(again, Place::World, move |world| world.rogue(i));
        }
    }

    fn propose_at_leader(&mut self, command: &StateCommand) {
        let (leader, by) = (self.coord.leader, regent_core::authz::Principal::cluster_identity());
        self.propose(leader, by, command, Box::new(|_, _| {}));
    }
}
