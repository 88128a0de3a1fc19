//! A simulated host with power, clocks, a disk and a fencer that PostgreSQL cannot outlive. The
//! fencer's deadline rules are the real code, while its process handling is a model of
//! `src/fencer/init`.

use regent_core::agent::AgentState;
use regent_core::agent::machine::{AgentEvent, ServerExitKind};
use regent_core::id::{Nonce, Revision};
use regent_fencer::FencerDeadline;
use regent_fencer::lease::FencerLease;
use regent_fencer::receipt::{ProgramExit, StopRecord, TerminationProof, TerminationReason};
use regent_fencer::wire::{FencerLeaseStatus, InitialLeaseDeadline, ProcessContainment, StopMode};

use super::agent::Agent;
use super::cutovers::Aside;
use super::postgres::{Dir, Server};
use super::wal::{Kind, Record};
use super::world::{Place, World};
use crate::agents::machine::{MS, Machine, SECOND, Time};

/// How long a fencer may take to end everything (C6).
pub const FENCE_BUDGET_MS: u64 = 250;

/// A host and what lies on its disk.
pub struct Host {
    /// The instance that its agent speaks for.
    pub name: usize,
    pub machine: Machine,
    pub up: bool,
    /// Which boot of the machine this is.
    pub boot: u64,
    pub dir: Dir,
    pub aside: Aside,
    /// The agent's notebook, as it is fsynced.
    pub book: Option<AgentState>,
    /// An image of both, taken earlier.
    pub image: Option<(Dir, AgentState)>,
    pub fencer: Fencer,
    pub server: Option<Server>,
    pub agent: Option<Agent>,
}

/// A fencer.
pub struct Fencer {
    pub up: bool,
    pub life: u64,
    pub lease: FencerLease,
    pub receipt: Option<StopRecord>,
    timer: u64,
}

/// What a fencer says of itself, as far as its agent keeps it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    /// Something runs, and has no deadline.
    pub unbounded: bool,
    pub lease: FencerLeaseStatus,
}

impl Host {
    pub fn new(i: usize, machine: Machine) -> Self {
        let mut dir =
            Dir { present: i == 0, timelines: 1, generation: i as u64 + 1, ..Dir::default() };
        if i == 0 {
            dir.wal.push(Record { id: 1, kind: Kind::Write });
            dir.wal.flushed = 1;
        }
        Self {
            name: i,
            machine,
            up: true,
            boot: 1,
            dir,
            aside: Aside::default(),
            book: None,
            image: None,
            fencer: Fencer {
                up: false,
                life: 0,
                lease: FencerLease::default(),
                receipt: None,
                timer: 0,
            },
            server: None,
            agent: None,
        }
    }

    /// Another machine with what lies on the disk of this one, as after a power cut.
    pub fn twin(&self, machine: Machine, boot: u64, life: u64) -> Self {
        let mut dir = self.dir.clone();
        let flushed = dir.wal.flushed;
        dir.wal.truncate(flushed);
        let receipt = self.fencer.receipt.clone();
        let fencer = Fencer { up: false, life, lease: FencerLease::default(), receipt, timer: 0 };
        let (book, (server, agent)) = (self.book.clone(), (None, None));
        let (name, aside) = (self.name, Aside::default());
        Self { name, machine, up: true, boot, dir, aside, book, image: None, fencer, server, agent }
    }

    /// What its fencer would say.
    pub fn status(&self) -> Status {
        let lease = self.fencer.lease.status();
        Status { unbounded: self.runs_fenced() && lease.until.is_none(), lease }
    }

    /// Whether the end of what ran last is proven, to an agent that comes up.
    pub fn is_proven(&self) -> bool {
        let receipt = self.fencer.receipt.as_ref();
        receipt.is_some_and(|receipt| receipt.proves_termination(&self.boot.to_string()))
    }

    /// Whether the fencer has something running.
    pub fn runs_fenced(&self) -> bool {
        self.server.as_ref().is_some_and(|server| server.fenced)
    }
}

impl Fencer {
    /// The number of the newest receipt.
    pub fn sequence(&self) -> u64 {
        self.receipt.as_ref().map_or(0, |receipt| receipt.sequence)
    }
}

impl World {
    fn fencer_place(&self, i: usize) -> Place {
        Place::Fencer(i, self.hosts[i].fencer.life)
    }

    /// A fencer is launched, where none is left.
    pub fn launch_fencer(&mut self, i: usize) {
        let host = &mut self.hosts[i];
        if host.fencer.up {
            return;
        }
        host.fencer.up = true;
        host.fencer.life += 1;
        host.fencer.lease = FencerLease::from_stop_record(host.fencer.receipt.as_ref());
    }

    /// A deadline is posted; posts arrive in their order.
    pub fn post_arm(&mut self, i: usize, arm: FencerDeadline) {
        let place = self.fencer_place(i);
        self.later(200, place, move |world| world.arm(i, &arm));
    }

    /// The deadline is removed: for this pause, or again for the pause that was obeyed last.
    pub fn post_disarm(&mut self, i: usize, pause: Option<Revision>) {
        let place = self.fencer_place(i);
        self.later(200, place, move |world| {
            let lease = &mut world.hosts[i].fencer.lease;
            let _ = lease.disarm(pause.unwrap_or(lease.status().pause));
            world.fencer_says(i);
        });
    }

    /// What the fencer answers is known to its agent a moment later.
    fn fencer_says(&mut self, i: usize) {
        let status = self.hosts[i].status();
        let Some(life) = self.hosts[i].agent.as_ref().map(|agent| agent.life) else { return };
        self.later(100, Place::Agent(i, life), move |world| world.agent(i).fencer = status);
    }

    /// A later deadline.
    pub fn arm(&mut self, i: usize, arm: &FencerDeadline) {
        let _ = self.hosts[i].fencer.lease.arm(arm);
        self.set_timer(i);
        self.fencer_says(i);
    }

    fn set_timer(&mut self, i: usize) {
        let host = &mut self.hosts[i];
        host.fencer.timer += 1;
        let (timer, now) = (host.fencer.timer, host.machine.read(self.now));
        let Some(left) = host.fencer.lease.remaining_us(now) else { return };
        let wait = host.machine.real_after(self.now, left) - self.now;
        let place = self.fencer_place(i);
        self.later(wait, place, move |world| {
            if world.hosts[i].fencer.timer == timer {
                world.check_deadline(i);
            }
        });
    }

    fn check_deadline(&mut self, i: usize) {
        let host = &mut self.hosts[i];
        let now = host.machine.read(self.now);
        let until = host.fencer.lease.status().until;
        if !host.fencer.lease.is_deadline_reached(now) {
            return self.set_timer(i);
        }
        host.fencer.lease.mark_expired();
        self.check.stats.fired += 1;
        self.say(|| format!("{i}: the fencer fires"));
        // It ends everything within its budget of the deadline; after a sleep, at once.
        let late = until.map_or(0, |until| now.since(until).0);
        let budget = (FENCE_BUDGET_MS * MS * 95 / 100).saturating_sub(late);
        let wait = if self.plan.at_bound { budget } else { self.random.between(0, budget) };
        let place = self.fencer_place(i);
        self.later(wait, place, move |world| world.fenced(i, TerminationReason::Deadline, None));
    }

    /// Everything under the fencer is ended, and a receipt says so.
    pub fn fenced(&mut self, i: usize, reason: TerminationReason, exit: Option<i32>) {
        if !self.hosts[i].runs_fenced() {
            return;
        }
        let weak = self.plan.weak;
        match weak && exit != Some(0) && self.random.chance(400) {
            true => self.outlive(i),
            false => self.end_server(i),
        }
        let host = &mut self.hosts[i];
        let now = host.machine.read(self.now);
        let (view, sequence) = (host.fencer.lease.status(), host.fencer.sequence() + 1);
        host.fencer.receipt = Some(StopRecord {
            sequence,
            boot_id: host.boot.to_string(),
            fencer: Nonce(host.fencer.life),
            epoch: view.epoch,
            number: view.number,
            reason,
            exit: exit.map(ProgramExit::Code),
            protection: match weak {
                true => ProcessContainment::Weak { reason: "there is no namespace".into() },
                false => ProcessContainment::Namespace,
            },
            proof: if weak { TerminationProof::Weak } else { TerminationProof::Namespace },
            started_at: None,
            killed_at: now,
            ended_at: now,
        });
        host.fencer.lease.clear_deadline();
        let in_order = reason == TerminationReason::PostmasterExit && exit == Some(0);
        self.say(|| format!("{i}: nothing runs any more ({reason:?})"));
        self.fencer_says(i);
        let is_killed_at_deadline = reason == TerminationReason::Deadline;
        let end = ServerExitKind {
            is_proven: !weak,
            is_clean_exit: in_order,
            is_killed_at_deadline,
            sequence,
        };
        self.tell(i, move |world| world.drive(i, AgentEvent::ServerEnded(end)));
    }

    /// E1: a fencer without a namespace may miss a process, which goes on for a moment. Without
    /// the first process no session begins, and no new one is answered.
    fn outlive(&mut self, i: usize) {
        let wait = self.random.between(20 * MS, 2 * SECOND);
        let Some(server) = self.hosts[i].server.as_mut() else { return };
        (server.fenced, server.open, server.upstream) = (false, false, None);
        let run = server.run;
        if server.primary {
            self.check.primary_ended.insert(i, self.now);
        }
        self.check.stats.outlived += 1;
        self.say(|| format!("{i}: somebody was not found"));
        self.later(wait, Place::Server(i, run), move |world| world.end_server(i));
    }

    fn tell(&mut self, i: usize, news: impl FnOnce(&mut Self) + 'static) {
        let Some(life) = self.hosts[i].agent.as_ref().map(|agent| agent.life) else { return };
        let wait = self.random.between(100, 3 * MS);
        self.later(wait, Place::Agent(i, life), news);
    }

    /// The fencer starts the server. The number of the last receipt, or why not.
    pub fn fenced_start(
        &mut self,
        i: usize,
        bound: &InitialLeaseDeadline,
    ) -> Result<u64, &'static str> {
        let host = &mut self.hosts[i];
        if !host.fencer.up {
            return Err("there is no fencer");
        }
        let sequence = host.fencer.sequence();
        if host.runs_fenced() {
            return Ok(sequence);
        }
        if self.now < self.routine_maintenance.starts_fail_until {
            return Err("a setting keeps the server from starting");
        }
        let now = host.machine.read(self.now);
        host.fencer.lease =
            host.fencer.lease.after_server_start(bound, now).map_err(|_| "the fencer refused")?;
        if let Some(server) = host.server.as_mut() {
            // A server that this fencer did not start has the directory: the new one ends at once.
            server.fenced = false;
            return Err("another server runs there");
        }
        self.start_server(i, true);
        self.set_timer(i);
        self.fencer_says(i);
        Ok(sequence)
    }

    /// The fencer is asked to stop the server; `callback` hears when nothing runs.
    pub fn fenced_stop(
        &mut self,
        i: usize,
        mode: StopMode,
        callback: impl FnOnce(&mut Self) + 'static,
    ) {
        let place = self.fencer_place(i);
        if !self.hosts[i].runs_fenced() {
            self.later(200, place, callback);
            return;
        }
        if mode == StopMode::Kill {
            let wait = self.random.between(200, 8 * MS);
            self.later(wait, place, move |world| {
                world.fenced(i, TerminationReason::Stop(mode), None);
                callback(world);
            });
            return;
        }
        // A fast shutdown: sessions end, a checkpoint, its record goes to the standbys.
        let Some(server) = self.hosts[i].server.as_mut() else { return };
        (server.stopping, server.open) = (true, false);
        (server.sessions, server.readers) = (Vec::new(), Vec::new());
        let run = server.run;
        self.give_up(i, |_| true);
        let slow = self.random.chance(60) && self.plan.has_hiccups;
        let wait = self.random.between(5 * MS, if slow { 6 * SECOND } else { 60 * MS });
        self.later(wait, Place::Server(i, run), move |world| world.shut_down_record(i));
        self.later(wait + 60 * MS, place, move |world| {
            if world.run_of(i) == Some(run) {
                world.hosts[i].dir.clean = world.shutdown_is_last(i);
                world.fenced(i, TerminationReason::Stop(mode), Some(0));
            }
            callback(world);
        });
    }

    /// The last record of an orderly shutdown; standbys get it before the end.
    pub fn shut_down_record(&mut self, i: usize) {
        let id = self.fresh();
        let host = &mut self.hosts[i];
        let Some(server) = host.server.as_ref() else { return };
        if server.primary {
            host.dir.wal.push(Record { id, kind: Kind::Shutdown });
        }
        host.dir.wal.flushed = host.dir.wal.end();
        let conns: Vec<u64> = server.senders.iter().map(|sender| sender.conn).collect();
        for conn in conns {
            self.pump_now(conn);
        }
    }

    /// Whether the shutdown's record is the end of the WAL.
    pub fn shutdown_is_last(&self, i: usize) -> bool {
        self.hosts[i].dir.wal.ends_with_shutdown()
    }

    /// The postmaster ends by itself; its fencer ends what is left and says so.
    pub fn crash_server(&mut self, i: usize) {
        let place = self.fencer_place(i);
        let wait = self.random.between(100, 20 * MS);
        self.later(wait, place, move |world| {
            world.fenced(i, TerminationReason::PostmasterExit, Some(1))
        });
    }

    /// The fencer dies, and with its namespace all that it started.
    pub fn crash_fencer(&mut self, i: usize) {
        if !self.hosts[i].fencer.up {
            return;
        }
        if self.hosts[i].runs_fenced() {
            match self.plan.weak && self.random.chance(400) {
                true => self.outlive(i),
                false => self.end_server(i),
            }
        }
        self.hosts[i].fencer.up = false;
        self.tell(i, move |world| world.die(i));
    }

    /// Power goes: what was not flushed is lost.
    pub fn power_off(&mut self, i: usize) {
        self.end_server(i);
        let host = &mut self.hosts[i];
        host.up = false;
        host.fencer.up = false;
        host.agent = None;
        let flushed = host.dir.wal.flushed;
        host.dir.wal.truncate(flushed);
        // No connection is closed in order: its other end finds out later.
        for id in self.streams_of(super::net::End::Instance(i)) {
            let wait = self.random.between(300 * MS, 900 * MS);
            self.later(wait, Place::World, move |world| world.end_stream(id));
        }
    }

    /// Power is back: perhaps the distribution's unit starts what lies there, then the agent comes.
    pub fn power_on(&mut self, i: usize, stranger_for: Time) {
        if i >= self.plan.instances && self.now >= self.faults_end {
            return;
        }
        let host = &mut self.hosts[i];
        host.up = true;
        host.boot += 1;
        host.machine.asleep_until = 0;
        if stranger_for > 0 && self.hosts[i].dir.present && !self.hosts[i].dir.broken {
            let run = self.start_server(i, false);
            self.say(|| format!("{i}: started as it lies on disk"));
            self.later(stranger_for, Place::Server(i, run), move |world| {
                if world.hosts[i].server.as_ref().is_some_and(|server| !server.fenced) {
                    world.end_server(i);
                }
            });
        }
        let wait = self.random.between(50 * MS, 3 * SECOND);
        self.later(wait, Place::Host(i), move |world| world.born(i));
    }
}
