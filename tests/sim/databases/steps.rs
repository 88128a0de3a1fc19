//! Simulates the agent's steps (`src/agent/postgres/steps`) and the engine operations behind them.
//! Each step takes time, and at any instant it may fail, be aborted or be interrupted by a crash.

use regent_core::agent::machine::{AgentEvent, StepId, StepJob};
use regent_core::agent::{AgentStep, StepResult};
use regent_core::id::Epoch;
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_fencer::FencerDeadline;
use regent_fencer::wire::{InitialLeaseDeadline, StopMode};

use super::background_probes::found;
use super::net::End;
use super::plan::index_of;
use super::postgres::Names;
use super::wal::{Kind, Wal};
use super::world::World;
use crate::agents::machine::{MS, SECOND, Time};

/// Hears whether a commit has returned in time.
pub type OnReturn = Box<dyn FnOnce(&mut World, bool)>;

/// Bound on a small change.
const SOON: Time = 1_500 * MS;
/// Bound on sending readers away before a promotion.
const READERS: Time = 2_000 * MS;
/// Bound on a commit that waits for standbys.
pub(super) const COMMIT: Time = 5 * SECOND;

/// A step that is at work.
#[derive(Clone, Copy)]
pub struct At {
    pub i: usize,
    id: StepId,
}

impl World {
    pub(super) fn is_at(&self, at: At) -> bool {
        let agent = self.hosts[at.i].agent.as_ref();
        agent.and_then(|agent| agent.machine.running_step()).is_some_and(|(id, _)| id == at.id)
    }

    /// After a while, unless the step was aborted.
    pub fn then(&mut self, at: At, wait: Time, act: impl FnOnce(&mut Self) + 'static) {
        let place = self.agent_place(at.i);
        self.later(wait, place, move |world| {
            if world.is_at(at) {
                act(world);
            }
        });
    }

    pub fn ok(&mut self, at: At, change: StepResult) {
        // Word of what was done may be lost: the step failed, and was done all the same.
        if self.random.chance(self.plan.weights.doubt) {
            return self.failed(at, "its answer was lost");
        }
        self.done(at, change);
    }

    pub fn failed(&mut self, at: At, why: &'static str) {
        self.drive(at.i, AgentEvent::StepEnded(at.id, Err(why.to_owned())));
    }

    pub(super) fn done(&mut self, at: At, done: StepResult) {
        self.drive(at.i, AgentEvent::StepEnded(at.id, Ok(done)));
    }

    /// The server of the instance answers its agent: else the step fails in time.
    pub(super) fn asks(&mut self, at: At) -> bool {
        if self.answers(End::Instance(at.i), at.i) {
            return true;
        }
        let there = self.hosts[at.i].server.as_ref().is_some_and(|server| server.up);
        let wait = if there { SOON } else { 2 * MS };
        self.then(at, wait, move |world| world.failed(at, "it does not answer"));
        false
    }

    /// What another directory can be compared with and made from: a primary that answers.
    pub fn is_source(&self, i: usize, up: usize) -> bool {
        let server = self.hosts[up].server.as_ref();
        let (mine, theirs) = (&self.hosts[i].dir, &self.hosts[up].dir);
        let fits = !mine.present || mine.broken || mine.origin.system == theirs.origin.system;
        fits && self.answers(End::Instance(i), up) && server.is_some_and(|server| server.primary)
    }

    pub fn small(&mut self) -> Time {
        match self.random.below(100) {
            0..2 => self.random.between(20 * MS, 900 * MS),
            _ => self.random.between(MS, 6 * MS),
        }
    }

    /// Does a step.
    pub fn deed(&mut self, i: usize, StepJob { id, step, fencer_deadline, input }: StepJob) {
        let at = At { i, id };
        if !self.is_at(at) {
            return;
        }
        self.say(|| format!("{i}: {step:?}"));
        match step {
            AgentStep::Kill | AgentStep::Withdraw | AgentStep::Restart(_) => self.kill(at),
            AgentStep::ShutDown | AgentStep::RestartPrimary => {
                self.shut_down(at, step == AgentStep::ShutDown)
            }
            AgentStep::CloseOnDisk => self.close_on_disk(at),
            AgentStep::FindEnd => self.find_end(at, input.max_wal_epoch),
            AgentStep::Detach => self.detach(at),
            AgentStep::Replay => self.replay(at),
            AgentStep::StartStandby(upstream) => {
                let wait = self.small();
                self.then(at, wait, move |world| {
                    let host = &mut world.hosts[i];
                    if host.dir.broken || !host.dir.present {
                        return world.failed(at, "quarantined");
                    }
                    (host.dir.signal, host.dir.names) = (true, Names::Blocked);
                    host.dir.upstream = upstream.as_ref().map(index_of);
                    host.dir.is_relayed = false;
                    match world.fenced_start(i, &InitialLeaseDeadline::Unbound) {
                        Ok(after) => {
                            world.ok(at, StepResult::StartedStandby { after, upstream });
                        }
                        Err(why) => world.failed(at, why),
                    }
                });
            }
            AgentStep::StartPrimary => self.start_primary(at, fencer_deadline),
            AgentStep::Follow(name) => self.follow(at, name),
            AgentStep::Relay(name) => self.use_relay(at, name),
            AgentStep::AskUpstream(name) => self.ask_upstream(at, index_of(&name)),
            AgentStep::Compare(name) => self.compare(at, index_of(&name)),
            AgentStep::Rewind(name) => self.rebuild(at, index_of(&name), true),
            AgentStep::Clone(name) => self.rebuild(at, index_of(&name), false),
            AgentStep::EnsureSlots => self.ensure_slots(at),
            AgentStep::SetGates(_) => unreachable!("no service of this depth is a site"),
            AgentStep::SetNames(set) => self.set_names(at, &set),
            AgentStep::Block => self.block_commits(at),
            AgentStep::Promote(timeline) => self.promote(at, timeline, fencer_deadline),
            AgentStep::WriteEpoch(epoch) => self.write_epoch(at, epoch),
            AgentStep::Open => self.open(at),
            AgentStep::Greet => self.greet(at),
            AgentStep::Close => self.close(at),
            AgentStep::ShutReaders => self.shut_readers(at),
            AgentStep::ShutOut => {
                self.then(at, MS, move |world| world.ok(at, StepResult::ShutOut(Vec::new())))
            }
            _ => unreachable!("the machine does {step} itself"),
        }
    }

    /// The fencer has stopped the server; its agent hears of it.
    fn ended(&mut self, at: At, change: StepResult) {
        let wait = self.plan.after_stop + self.random.between(100, 2 * MS);
        self.then(at, wait, move |world| world.done(at, change));
    }

    fn kill(&mut self, at: At) {
        self.fenced_stop(at.i, StopMode::Kill, move |world| {
            let proven = !world.plan.weak;
            world.ended(at, StepResult::Ended { is_proven: proven });
        });
    }

    fn ensure_slots(&mut self, at: At) {
        if !self.asks(at) {
            return;
        }
        let wait = self.small();
        self.then(at, wait, move |world| {
            if let Some(server) = world.hosts[at.i].server.as_mut() {
                server.slots = true;
            }
            world.hosts[at.i].dir.slots = true;
            world.ok(at, StepResult::HasSlots);
        });
    }

    fn shut_down(&mut self, at: At, resigns: bool) {
        if !self.asks(at) {
            return;
        }
        let slow = self.random.chance(50) && !self.is_clean(at.i) && self.plan.has_hiccups;
        let wait = self.random.between(MS, if slow { 5 * SECOND } else { 40 * MS });
        self.then(at, wait, move |world| {
            if !world.answers(End::Instance(at.i), at.i) {
                return world.failed(at, "checkpoint");
            }
            world.fenced_stop(at.i, StopMode::Fast, move |world| {
                let dir = &world.hosts[at.i].dir;
                let clean = (dir.clean && resigns).then(|| dir.wal.position(dir.wal.end()));
                let proven = !world.plan.weak;
                world.ended(at, StepResult::Stopped { is_proven: proven, clean, is_closed: false });
            });
        });
    }

    fn close_on_disk(&mut self, at: At) {
        let wait = self.small();
        self.then(at, wait, move |world| {
            let host = &world.hosts[at.i];
            if host.dir.signal && host.server.as_ref().is_some_and(|server| !server.fenced) {
                return world.failed(at, "a server runs that the agent did not start");
            }
            let dir = &mut world.hosts[at.i].dir;
            if dir.broken {
                return world.failed(at, "quarantined");
            }
            if !is_rule_disabled(Mutant::ClosedOnDisk) {
                (dir.signal, dir.upstream, dir.names) = (true, None, Names::Blocked);
            }
            world.ok(at, StepResult::ClosedOnDisk);
        });
    }

    fn find_end(&mut self, at: At, may_carry: Epoch) {
        let wait = self.small();
        self.then(at, wait, move |world| {
            let host = &world.hosts[at.i];
            let end = host.dir.wal.position(host.dir.wal.end());
            world.ok(at, StepResult::FoundEnd(end, may_carry));
        });
    }

    fn detach(&mut self, at: At) {
        let i = at.i;
        if !is_rule_disabled(Mutant::DetachedOnDisk) {
            self.hosts[i].dir.upstream = None;
        }
        if !self.asks(at) {
            return;
        }
        let wait = self.small();
        self.then(at, wait, move |world| {
            if !world.asks(at) {
                return;
            }
            world.reload(i);
            if let Some(server) = world.hosts[i].server.as_mut() {
                server.upstream = None;
            }
            world.end_receiver(i);
            let wait = world.small();
            world.then(at, wait, move |world| {
                let streams = world.hosts[i].server.as_ref().is_none_or(|it| it.receiver.is_some());
                if streams {
                    return world.failed(at, "the receiver does not end");
                }
                world.ok(at, StepResult::Detached(None));
            });
        });
    }

    fn replay(&mut self, at: At) {
        let wait = self.small();
        self.then(at, wait, move |world| {
            if !world.asks(at) {
                return;
            }
            if world.backlog_of(at.i).is_some_and(|bytes| bytes > 0) {
                return world.then(at, 500 * MS, move |world| world.replay(at));
            }
            let host = &world.hosts[at.i];
            let server = host.server.as_ref();
            if server.is_none_or(|server| server.receiver.is_some() || server.primary) {
                return world.failed(at, "it is not detached");
            }
            let end = host.dir.wal.position(host.dir.wal.flushed);
            world.ok(at, StepResult::Replayed(end));
        });
    }

    fn start_primary(&mut self, at: At, arm: Option<FencerDeadline>) {
        let Some(arm) = arm else { return self.failed(at, "there is no deadline") };
        let wait = self.small();
        self.then(at, wait, move |world| {
            let dir = &mut world.hosts[at.i].dir;
            if dir.broken {
                return world.failed(at, "quarantined");
            }
            (dir.signal, dir.upstream, dir.names) = (false, None, Names::Blocked);
            match world.fenced_start(at.i, &InitialLeaseDeadline::Until(arm)) {
                Ok(after) => world.ok(at, StepResult::StartedPrimary { after }),
                Err(why) => world.failed(at, why),
            }
        });
    }

    fn follow(&mut self, at: At, name: regent_core::id::InstanceName) {
        let (i, up) = (at.i, index_of(&name));
        if !self.asks(at) {
            return;
        }
        let wait = self.small();
        self.then(at, wait, move |world| {
            // A stream under a former name acknowledges nothing.
            if world.plan.has_episodes && world.hosts[i].dir.upstream == Some(up) {
                world.end_receiver(i);
            }
            match world.may_follow(i, up) {
                Ok(true) => {
                    (world.hosts[i].dir.upstream, world.hosts[i].dir.is_relayed) = (Some(up), false)
                }
                Ok(false) => return world.ok(at, StepResult::Compared { has_diverged: true }),
                Err(why) => return world.failed(at, why),
            }
            world.reload(i);
            let wait = world.small();
            world.then(at, wait, move |world| {
                if world.hosts[i].server.as_ref().is_none_or(|it| it.upstream != Some(up)) {
                    return world.failed(at, "it does not follow");
                }
                world.ok(at, StepResult::Follows(name));
            });
        });
    }

    fn use_relay(&mut self, at: At, name: regent_core::id::InstanceName) {
        let wait = self.small();
        self.then(at, wait, move |world| {
            let dir = &mut world.hosts[at.i].dir;
            (dir.upstream, dir.is_relayed) = (Some(index_of(&name)), true);
            world.check.stats.relayed += 1;
            world.reload(at.i);
            world.ok(at, StepResult::Relayed(name));
        });
    }

    /// A rewind or a clone; until it is done the directory is unusable.
    fn rebuild(&mut self, at: At, up: usize, rewinds: bool) {
        let i = at.i;
        let begin = self.small();
        self.then(at, begin, move |world| {
            if !world.is_source(i, up) || world.hosts[i].server.is_some() {
                return world.failed(at, "it cannot begin");
            }
            let dir = &world.hosts[i].dir;
            if rewinds && dir.wal.parts_from(&world.hosts[up].dir.wal) == 0 {
                return world.failed(at, "the histories share no timeline");
            }
            world.leave_segment(i, up);
            world.hosts[i].dir.broken = true;
            let wait = world.random.between(40 * MS, if rewinds { 700 * MS } else { 1_800 * MS });
            world.then(at, wait, move |world| world.rebuilt(at, up, rewinds));
        });
    }

    fn rebuilt(&mut self, at: At, up: usize, rewinds: bool) {
        let i = at.i;
        if !self.is_source(i, up) {
            let found = found(&self.hosts[i].dir);
            return self.done(at, StepResult::NotRebuilt { found, needs_clone: false });
        }
        let generation = self.fresh();
        let source = &self.hosts[up].dir;
        let (theirs, timelines, origin) = (source.wal.clone(), source.timelines, source.origin);
        let dir = &mut self.hosts[i].dir;
        let end = theirs.flushed;
        if rewinds {
            let cut = dir.wal.parts_from(&theirs);
            dir.wal.truncate(cut);
        } else {
            dir.wal = Wal::default();
            dir.wal.extend(&theirs, end);
        }
        dir.wal.flushed = dir.wal.end();
        (dir.present, dir.broken, dir.clean) = (true, false, false);
        (dir.signal, dir.upstream, dir.names) = (true, None, Names::Blocked);
        (dir.min_recovery, dir.generation) = (end, generation);
        (dir.timelines, dir.slots, dir.origin, dir.last_write) = (timelines, false, origin, 0);
        let found = found(dir);
        self.check.stats.rebuilt += 1;
        self.ok(at, StepResult::Cloned(found, generation));
    }

    // --- names ---

    // --- the primary ---

    fn promote(&mut self, at: At, timeline: u32, arm: Option<FencerDeadline>) {
        let i = at.i;
        let Some(arm) = arm else { return self.failed(at, "there is no deadline") };
        self.then(at, 300, move |world| {
            if !world.hosts[i].fencer.up {
                return world.failed(at, "there is no fencer");
            }
            world.arm(i, &arm);
            if !world.asks(at) {
                return;
            }
            let is_left_out = is_rule_disabled(Mutant::ReadersShut);
            let host = &world.hosts[i];
            let fits = host.dir.upstream.is_none()
                && host.server.as_ref().is_some_and(|it| !it.primary && (is_left_out || !it.open));
            let Some(run) = world.run_of(i).filter(|_| fits) else {
                return world.failed(at, "it is not a detached standby");
            };
            let set_aside = !is_rule_disabled(Mutant::TimelineSetAside);
            if set_aside && world.hosts[i].dir.timelines >= timeline {
                return world.failed(at, "its timeline was begun here already");
            }
            let least = if set_aside { timeline } else { 0 };
            let wait = world.random.between(3 * MS, 60 * MS);
            // The server does it, whatever becomes of the agent that asked. A second request comes
            // too late.
            world.later(wait, super::world::Place::Server(i, run), move |world| {
                if world.hosts[i].server.as_ref().is_some_and(|it| !it.primary) {
                    world.end_recovery(i, least);
                }
            });
            world.then(at, wait + MS, move |world| {
                let host = &world.hosts[i];
                if host.server.as_ref().is_none_or(|it| it.run != run || !it.primary) {
                    return world.failed(at, "recovery did not end");
                }
                let timeline = host.dir.wal.timeline(host.dir.wal.end());
                world.ok(at, StepResult::Promoted(timeline));
            });
        });
    }

    fn write_epoch(&mut self, at: At, epoch: Epoch) {
        if !self.asks(at) {
            return;
        }
        let callback = move |world: &mut Self, returned: bool| {
            if !world.is_at(at) {
            } else if returned {
                world.ok(at, StepResult::Wrote(epoch));
            } else {
                world.failed(at, "no commit returned");
            }
        };
        let number = self.own_commit(at.i, Kind::Epoch(epoch), COMMIT, Box::new(callback));
        if is_rule_disabled(Mutant::CoveredByNewTransaction) {
            self.then(at, MS, move |world| world.returned(at.i, number));
        }
    }

    fn open(&mut self, at: At) {
        if !self.asks(at) {
            return;
        }
        let wait = self.small();
        self.then(at, wait, move |world| {
            if !world.asks(at) {
                return;
            }
            if let Some(server) = world.hosts[at.i].server.as_mut().filter(|it| !it.stopping) {
                (server.open, server.greets) = (true, false);
                let primary = server.primary;
                world.check.stats.opened += u64::from(primary);
                if !primary {
                    world.judge_let_in(at.i);
                }
            }
            world.ok(at, StepResult::Opened(Vec::new()));
        });
    }

    fn greet(&mut self, at: At) {
        if !self.asks(at) {
            return;
        }
        let wait = self.small();
        self.then(at, wait, move |world| {
            if !world.asks(at) {
                return;
            }
            if let Some(server) = world.hosts[at.i].server.as_mut().filter(|it| !it.stopping) {
                server.greets = true;
            }
            world.ok(at, StepResult::Greeted);
        });
    }

    fn close(&mut self, at: At) {
        if !self.asks(at) {
            return;
        }
        let wait = self.small();
        self.then(at, wait, move |world| {
            if !world.asks(at) {
                return;
            }
            world.send_away(at.i);
            if world.random.chance(150) {
                world.slips_in(at.i);
            }
            world.ok(at, StepResult::Closed);
        });
    }

    fn send_away(&mut self, i: usize) {
        if let Some(server) = self.hosts[i].server.as_mut() {
            (server.open, server.greets) = (false, false);
            (server.sessions, server.readers) = (Vec::new(), Vec::new());
        }
        self.give_up(i, |who| matches!(who, super::postgres::Waiter::Writer(..)));
    }

    /// Before a promotion, clients that are only logging in are looked for and ended too, so that none
    /// slips in. If a client does not go, or the server does not answer, all is ended, and comes up closed.
    fn shut_readers(&mut self, at: At) {
        let is_read = self.hosts[at.i].server.as_ref().is_some_and(|it| !it.readers.is_empty());
        let stays = is_read && self.beside.chance(100);
        let wait = self.small();
        self.then(at, wait, move |world| {
            if stays || !world.answers(End::Instance(at.i), at.i) {
                world.check.stats.stubborn += 1;
                return world.then(at, READERS, move |world| world.kill(at));
            }
            world.send_away(at.i);
            world.ok(at, StepResult::Closed);
        });
    }
}
