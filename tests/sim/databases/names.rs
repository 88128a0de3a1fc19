//! Simulates the agent steps that change `synchronous_standby_names`, mirroring
//! `src/engine/postgres/replication/synchronous_standbys.rs`.

use regent_core::agent::StepResult;
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::role::SyncSet;

use super::net::End;
use super::plan::index_of;
use super::postgres::Names;
use super::steps::{At, COMMIT};
use super::wal::Kind;
use super::world::World;
use crate::agents::machine::{MS, Time};

impl World {
    /// H7: no commit returns afterwards.
    pub(super) fn block_commits(&mut self, at: At) {
        if !self.asks(at) {
            return;
        }
        let (by, wait) = (self.now + 1_200 * MS, self.small());
        self.then(at, wait, move |world| {
            world.put_names(at.i, Names::Blocked);
            let number = world.own_commit(at.i, Kind::Write, COMMIT, Box::new(|_, _| {}));
            world.block(at, Names::Blocked, number, by, StepResult::Blocked(Names::Blocked.text()));
        });
    }

    pub(super) fn set_names(&mut self, at: At, set: &SyncSet) {
        let i = at.i;
        let revision = set.revision;
        if !self.hosts[i].runs_fenced() {
            return self.then(at, MS, move |world| {
                world.done(at, StepResult::WillHaveNames(revision));
            });
        }
        let names = match set.is_degraded() {
            true => Names::Unprotected,
            false => Names::Any {
                k: set.k,
                members: set.members.iter().map(|name| 1 << index_of(name)).sum(),
            },
        };
        if !self.asks(at) {
            return;
        }
        let by = self.now + COMMIT;
        let wait = self.small();
        let primary = self.hosts[i].server.as_ref().is_some_and(|server| server.primary);
        let change = StepResult::HasNames(revision, names.text());
        if !primary {
            return self.then(at, wait, move |world| {
                world.put_names(i, names);
                let wait = world.small();
                world.then(at, wait, move |world| match world.has_names(i, names) {
                    true => world.ok(at, change),
                    false => world.failed(at, "the names were not read"),
                });
            });
        }
        if names == Names::Unprotected {
            return self.then(at, wait, move |world| {
                world.put_names(i, names);
                world.prove_names(at, names, by, change);
            });
        }
        // The names match no standby for a while, so that no mixture of two sets releases anything.
        self.then(at, wait, move |world| {
            world.put_names(i, Names::Blocked);
            let number = world.own_commit(i, Kind::Write, COMMIT, Box::new(|_, _| {}));
            world.block(at, names, number, by, change);
        });
    }

    pub(super) fn put_names(&mut self, i: usize, names: Names) {
        self.hosts[i].dir.names = names;
        self.reload(i);
    }

    pub(super) fn has_names(&self, i: usize, names: Names) -> bool {
        self.hosts[i].server.as_ref().is_some_and(|server| server.names == names)
    }

    /// Until no walsender holds the old names and a probe is seen waiting.
    fn block(&mut self, at: At, names: Names, probe: u64, by: Time, change: StepResult) {
        let i = at.i;
        let Some(server) = self.hosts[i].server.as_ref() else {
            return self.failed(at, "it ended");
        };
        let settled = server.names == Names::Blocked
            && server.senders.iter().all(|sender| sender.names == Names::Blocked);
        let passes = is_rule_disabled(Mutant::NamesThroughNobody);
        if passes || settled && self.waits_in_syncrep(i, probe) {
            if names == Names::Blocked {
                self.check.stats.blocks += 1;
                return self.ok(at, change);
            }
            self.put_names(i, names);
            let wait = self.small();
            return self.then(at, wait, move |world| world.prove_names(at, names, by, change));
        }
        if self.now >= by || !self.answers(End::Instance(i), i) {
            return self.failed(at, "timed out");
        }
        // A walsender with the old names may have released the probe.
        let probe = match self.agent(i).commits.contains_key(&probe) {
            true => probe,
            false => self.own_commit(i, Kind::Write, COMMIT, Box::new(|_, _| {})),
        };
        let wait = self.random.between(MS, 5 * MS);
        self.then(at, wait, move |world| world.block(at, names, probe, by, change));
    }

    /// Until a commit that was begun under the names has returned.
    fn prove_names(&mut self, at: At, names: Names, by: Time, change: StepResult) {
        if is_rule_disabled(Mutant::CoveredByNewTransaction) {
            return self.ok(at, change);
        }
        if !self.has_names(at.i, names) {
            return self.failed(at, "the names were not read");
        }
        let within = by.saturating_sub(self.now).max(MS);
        let callback = move |world: &mut Self, returned: bool| {
            if !world.is_at(at) {
            } else if returned {
                world.ok(at, change);
            } else {
                world.failed(at, "no commit returned");
            }
        };
        self.own_commit(at.i, Kind::Write, within, Box::new(callback));
    }
}
