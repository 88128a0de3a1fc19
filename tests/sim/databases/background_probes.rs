//! Simulates an agent's background probes: polling its server, opening fresh connections and
//! running test commits. It mirrors `src/agent/postgres/monitor` and `peer_probe.rs`.

use regent_core::agent::idle_polling::{IDLE_TEST_PROBE_INTERVAL, PRIMARY_PING_TIMEOUT};
use regent_core::agent::machine::{AgentEvent, ProbeOutcome};
use regent_core::agent::{DataDirContents, ServerSnapshot, WalReceiverSnapshot};
use regent_core::id::Revision;
use regent_core::role::Lsn;
use regent_core::role::observe::WalSenderStatus;
use regent_core::time::{ClockReading, Micros};

use super::agent::{PROBE_EVERY, Tried};
use super::net::End;
use super::plan::{address_of, index_of, instance_name};
use super::postgres::{Dir, Waiter};
use super::steps::OnReturn;
use super::wal::Kind;
use super::world::World;
use crate::agents::machine::{MS, SECOND, Time};

/// What lies in a data directory.
pub(super) fn found(dir: &Dir) -> DataDirContents {
    match dir {
        Dir { broken: true, .. } => DataDirContents::Broken("it was interrupted".into()),
        Dir { present: false, .. } => DataDirContents::Empty,
        Dir { signal, generation, origin, .. } => DataDirContents::Cluster {
            system_id: origin.system + 1,
            generation: *generation,
            is_standby: *signal,
        },
    }
}

impl World {
    pub(super) fn observes(&mut self, i: usize) {
        let now = self.hosts[i].machine.read(self.now);
        let machine = &self.agent(i).machine;
        let since = now.since(machine.local_state().poll_started_at).0;
        // The kernel tells a resting agent of the end of its walreceiver.
        let rests = machine
            .poll_mode()
            .idle_polling_interval()
            .is_some_and(|rest| since + 60 * MS < rest.0);
        let seen = self.observe_server(i);
        let is_same = seen.as_ref().is_some_and(|(_, it)| !it.in_recovery || it.receiver.is_some());
        let running = self.agent(i).machine.local_state().running;
        let pause = match &seen {
            None if running => 12 * MS,
            Some((_, seen)) if seen.in_recovery => 60 * MS,
            _ => PROBE_EVERY,
        };
        let place = self.agent_place(i);
        self.later(pause, place, move |world| world.observes(i));
        self.deliver(i, seen.filter(|_| !(rests && is_same)));
    }

    /// A look is wanted now.
    pub fn poll_server(&mut self, i: usize) {
        if std::mem::replace(&mut self.agent(i).is_polling, true) {
            return;
        }
        let place = self.agent_place(i);
        self.later(MS / 2, place, move |world| {
            world.agent(i).is_polling = false;
            let seen = world.observe_server(i);
            world.deliver(i, seen);
        });
    }

    pub(super) fn deliver(&mut self, i: usize, seen: Option<(ClockReading, ServerSnapshot)>) {
        let Some((polled_at, seen)) = seen else { return };
        let wait = self.random.between(50, 2 * MS);
        let place = self.agent_place(i);
        let seen = ProbeOutcome::Seen { polled_at, seen: Box::new(seen), foreign: Vec::new() };
        self.later(wait, place, move |world| world.drive(i, AgentEvent::Probed(seen)));
    }

    pub(super) fn observe_server(&self, i: usize) -> Option<(ClockReading, ServerSnapshot)> {
        if !self.answers(End::Instance(i), i) {
            return None;
        }
        let host = &self.hosts[i];
        let server = host.server.as_ref()?;
        let receiver = server.receiver.and_then(|id| self.conns.get(&id));
        let receiver = receiver.map(|conn| WalReceiverSnapshot {
            address: address_of(conn.from),
            is_streaming: true,
            silent_ms: (self.now - conn.alive) / MS,
            upstream_end_lsn: Lsn(0),
        });
        let sender = |it: &super::postgres::Sender| WalSenderStatus {
            standby: instance_name(it.name),
            is_streaming: it.flushed.is_some(),
            is_sync: true,
            flush_lsn: Lsn(it.flushed.unwrap_or_default() as u64),
        };
        let seen = ServerSnapshot {
            in_recovery: !server.primary,
            position: host.dir.wal.position(host.dir.wal.flushed),
            replay_lag_bytes: self.backlog_of(i).unwrap_or(0),
            receiver,
            senders: server
                .senders
                .iter()
                .filter(|it| it.name != super::postgres::RELAYED)
                .map(sender)
                .collect(),
            sync_names: server.names.text(),
            is_sync_commit_lowered: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        };
        Some((host.machine.read(self.now), seen))
    }

    /// Fresh connections: to its own server, and to the neighbours.
    pub(super) fn probes(&mut self, i: usize) {
        let place = self.agent_place(i);
        self.later(PROBE_EVERY, place, move |world| world.probes(i));
        self.probe_neighbours(i);
        let login = match self.answers(End::Instance(i), i) {
            true => ProbeOutcome::LoggedIn { took: Micros(MS) },
            false => ProbeOutcome::LoginFailed {
                why: "silent".into(),
                is_postmaster_active: false,
                elapsed: Micros(0),
            },
        };
        self.drive(i, AgentEvent::Probed(login));
    }

    pub(super) fn probe_neighbours(&mut self, i: usize) {
        let (now, machine) = (self.now, &self.agent(i).machine);
        let neighbours = machine.peers_to_probe().into_iter();
        let neighbours: Vec<usize> = neighbours.map(|one| index_of(&one.name)).collect();
        self.agent(i).sights.retain(|other, _| neighbours.contains(other));
        let mut is_news = false;
        for other in neighbours {
            let (host, answers) = (&self.hosts[other], self.answers(End::Instance(i), other));
            let is_reached = host.up
                && host.machine.runs(now)
                && self.net.joins(End::Instance(i), End::Instance(other));
            let refused = is_reached && !host.server.as_ref().is_some_and(|it| it.fenced && it.up);
            let sights = &mut self.agent(i).sights;
            let last = sights.get(&other);
            is_news |= last.is_some_and(|it| {
                (it.answered == Some(it.tried), it.refused) != (answers, refused)
            });
            let answered = if answers { Some(now) } else { last.and_then(|it| it.answered) };
            sights.insert(other, Tried { answered, refused, tried: now });
        }
        if is_news {
            // A resting agent reports a ping when it is late.
            let wait = self
                .agent(i)
                .machine
                .poll_mode()
                .idle_polling_interval()
                .map_or(0, |_| PRIMARY_PING_TIMEOUT.0);
            let news = AgentEvent::Probed(ProbeOutcome::NeighbourChanged);
            self.later(wait, self.agent_place(i), move |world| world.drive(i, news));
        }
    }

    pub(super) fn certify(&mut self, i: usize, set: Option<Revision>) {
        let agent = self.agent(i);
        agent.canary = set;
        if set.is_some() && !std::mem::replace(&mut agent.certifying, true) {
            self.later(MS, self.agent_place(i), move |world| world.certifies(i));
        }
    }

    /// Waits for the next own commit. The last one began at `since`.
    fn certifies_again(&mut self, i: usize, since: Time) {
        self.later(PROBE_EVERY, self.agent_place(i), move |world| {
            match world.agent(i).machine.may_reduce_test_commit_rate()
                && world.now < since + IDLE_TEST_PROBE_INTERVAL.0
            {
                true => world.certifies_again(i, since),
                false => world.certifies(i),
            }
        });
    }

    /// Own commits while there is a set to certify.
    fn certifies(&mut self, i: usize) {
        let Some(set) = self.agent(i).canary else {
            self.agent(i).certifying = false;
            return;
        };
        let (sent, since) = (self.hosts[i].machine.read(self.now), self.now);
        let returned = move |world: &mut World, has_returned: bool| {
            let same = world.agent(i).canary.filter(|now| *now == set);
            world.certifies_again(i, since);
            world.drive(
                i,
                AgentEvent::Probed(ProbeOutcome::Committed { sent, set: same, has_returned }),
            );
            if has_returned
                && world.agent(i).machine.write_permission().quorum_confirmation
                    == Some((sent, set))
            {
                world.pages.certified(i, since);
                world.check.stats.certificates += 1;
            }
        };
        self.own_commit(i, Kind::Write, 5 * SECOND, Box::new(returned));
    }

    pub(super) fn want_nudges(&mut self, i: usize, is_requested: bool) {
        self.agent(i).nudges += 1;
        let order = self.agent(i).nudges;
        if is_requested {
            self.later(MS, self.agent_place(i), move |world| world.nudges(i, order));
        }
    }

    /// Own commits that wait for the local disk alone.
    fn nudges(&mut self, i: usize, order: u64) {
        if self.agent(i).nudges != order {
            return;
        }
        let (sent, since, place) =
            (self.hosts[i].machine.read(self.now), self.now, self.agent_place(i));
        self.later(150 * MS, place, move |world| world.nudges(i, order));
        let (life, number) = (self.agent(i).life, self.fresh());
        let answers = self.answers(End::Instance(i), i);
        let Some(id) = answers
            .then(|| self.commit_write(i, Kind::Write, Waiter::Agent(life, number)))
            .flatten()
        else {
            return;
        };
        self.give_up(i, |who| matches!(who, Waiter::Agent(_, of) if *of == number));
        let end = self.hosts[i].dir.wal.end();
        self.later(3 * MS, place, move |world| {
            let wal = &world.hosts[i].dir.wal;
            if wal.flushed >= end && wal.holds(end, id) {
                world.pages.certified(i, since);
                world.check.stats.nudges += 1;
                world.drive(i, AgentEvent::Probed(ProbeOutcome::Nudged(sent)));
            }
        });
    }

    /// A commit of the agent's own; `callback` whether it returned in time.
    pub fn own_commit(&mut self, i: usize, kind: Kind, within: Time, callback: OnReturn) -> u64 {
        let number = self.fresh();
        let place = self.agent_place(i);
        let life = self.agent(i).life;
        let written = match self.answers(End::Instance(i), i) {
            true => self.commit_write(i, kind, Waiter::Agent(life, number)),
            false => None,
        };
        self.agent(i).commits.insert(number, callback);
        let wait = if written.is_some() { within } else { MS };
        self.later(wait, place, move |world| {
            if let Some(callback) = world.agent(i).commits.remove(&number) {
                world.give_up(i, |who| matches!(who, Waiter::Agent(_, of) if *of == number));
                callback(world, false);
            }
        });
        number
    }

    /// An own commit returned.
    pub fn returned(&mut self, i: usize, number: u64) {
        if let Some(callback) = self.agent(i).commits.remove(&number) {
            callback(self, true);
        }
    }
}
