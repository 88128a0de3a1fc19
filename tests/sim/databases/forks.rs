//! Simulates the timeline divergence rule (D16) for a standby whose WAL has forked from its
//! upstream's history. It mirrors `src/engine/postgres/replication/timeline_fork.rs`.

use regent_core::agent::StepResult;
use regent_core::mutant::{Mutant, is_rule_disabled};

use super::net::End;
use super::postgres::Sender;
use super::steps::At;
use super::wal::{Kind, Record};
use super::world::World;

impl World {
    /// Whether `up` is a primary that answers, of whichever cluster.
    pub fn ask_upstream(&mut self, at: At, up: usize) {
        let wait = self.small();
        self.then(at, wait, move |world| {
            let is_primary = world.answers(End::Instance(at.i), up)
                && world.hosts[up].server.as_ref().is_some_and(|server| server.primary);
            world.ok(at, StepResult::AskedUpstream { is_primary });
        });
    }

    /// Compares the WAL of an instance that is down with that of `up`.
    pub fn compare(&mut self, at: At, up: usize) {
        let wait = self.small();
        self.then(at, wait, move |world| {
            if !world.is_source(at.i, up) {
                return world.failed(at, "the upstream is no primary that answers");
            }
            let (mine, theirs) = (&world.hosts[at.i].dir.wal, &world.hosts[up].dir.wal);
            let diverged = mine.parts_from(theirs) < mine.end();
            world.ok(at, StepResult::Compared { has_diverged: diverged });
        });
    }

    /// Whether the running standby `i` may stream from `up`. A stream from another instance ends first.
    pub fn may_follow(&mut self, i: usize, up: usize) -> Result<bool, &'static str> {
        let dir = &self.hosts[i].dir;
        if dir.upstream == Some(up) && !dir.is_relayed || is_rule_disabled(Mutant::FollowCompares) {
            return Ok(true);
        }
        self.hosts[i].dir.upstream = None;
        if let Some(server) = self.hosts[i].server.as_mut() {
            server.upstream = None;
        }
        self.end_receiver(i);
        if !self.answers(End::Instance(i), up) {
            return Err("the upstream does not answer");
        }
        let (mine, theirs) = (&self.hosts[i].dir, &self.hosts[up].dir);
        let end = mine.wal.end();
        if mine.origin.system != theirs.origin.system
            || mine.wal.parts_from(&theirs.wal).min(theirs.wal.flushed) >= end
        {
            return Ok(true);
        }
        let is_later = theirs.wal.timeline(theirs.wal.end()) > mine.wal.timeline(end);
        if is_later || self.is_source(i, up) { Ok(false) } else { Err("it is no primary yet") }
    }

    /// The name under which the server of `i` connects.
    pub fn stream_name(&self, i: usize) -> usize {
        let host = &self.hosts[i];
        if host.server.as_ref().is_some_and(|it| it.is_relayed) {
            super::postgres::RELAYED
        } else {
            host.name
        }
    }

    /// Such a standby gets a stream up to the fork, and reports the end of its own WAL.
    pub fn stream_to_fork(&mut self, i: usize, from: usize) {
        let (name, flushed) = (self.stream_name(i), Some(self.hosts[i].dir.wal.end()));
        let Some(up) = self.hosts[from].server.as_mut().filter(|it| it.primary) else { return };
        up.senders.push(Sender { name, conn: 0, names: up.names, flushed });
        let at = up.senders.len() - 1;
        self.release(from, Some(at));
        if let Some(up) = self.hosts[from].server.as_mut() {
            up.senders.retain(|sender| sender.conn != 0);
        }
    }

    /// The primary `up` begins a new segment before `i` is rewound or cloned, beyond all WAL of `i`.
    pub fn leave_segment(&mut self, i: usize, up: usize) {
        while self.hosts[up].dir.wal.end() < self.hosts[i].dir.wal.end() {
            let id = self.fresh();
            let wal = &mut self.hosts[up].dir.wal;
            wal.flushed = wal.push(Record { id, kind: Kind::Write });
        }
    }
}
