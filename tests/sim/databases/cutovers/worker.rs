//! Simulates an instance's work in each cutover phase (`src/agent/postgres/cutover/work.rs`) on a
//! model of the engine's staged copies. A copy is a WAL that contains its source's records, so the
//! checker can tell which writes it has. The worker may read only its own host, the archive, and a
//! reachable instance that builds the copy.

use std::collections::BTreeMap;

use clap::ValueEnum;
use regent_core::agent::HaltLevel;
use regent_core::agent::machine::AgentEvent;
use regent_core::cutover::{
    CutoverGoal, CutoverOrder, CutoverPhase, CutoverPhaseStatus, StagedCopyInfo, UpgradeMethod,
};
use regent_core::id::Revision;
use regent_core::role::Lsn;

use crate::agents::machine::{MS, SECOND, Time};
use crate::databases::net::End;
use crate::databases::plan::index_of;
use crate::databases::postgres::Dir;
use crate::databases::wal::{Kind, Record};
use crate::databases::world::{Place, World};

/// A stage before the swap fails if it waits for longer.
const PATIENCE: Time = 15 * SECOND;
/// Per mille of stages that fail for a reason of their own, such as a full disk.
const FAILS: u64 = 10;

/// Where the data of a directory comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The cutover that has made it; 0: none. Only the judge reads this.
    pub cutover: Revision,
    /// Its database system. An upgrade makes a new one, and a restore keeps it.
    pub system: u64,
}

/// A rule of the agent that a run can leave out, to show that the judge notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Rule {
    /// R1: the copy of an upgrade is completed after the primary has stopped in order.
    CopyAfterStop,
    /// R2: an older order is refused.
    OrdersRise,
    /// R4: an instance reports `Seal` only with a complete copy.
    SealCompletes,
}

/// The worker of one start of an agent. Its state is in memory, and must end with the agent (R3).
#[derive(Debug, Default)]
pub struct Part {
    /// The logical upgrade whose copy needs the primary no more.
    drained: Revision,
    /// Its newest report.
    report: Option<(Revision, CutoverPhase, CutoverPhaseStatus)>,
    /// The order that it has begun on; `None`: no node has spoken.
    task: Option<Option<(Revision, CutoverPhase, bool)>>,
    /// The server of the staged copy runs, so other agents can copy it.
    serves_copy: bool,
}

/// The directories beside the data directory, by the number of their cutover.
#[derive(Debug, Default)]
pub struct Aside {
    staged: BTreeMap<Revision, Dir>,
    kept: BTreeMap<Revision, Dir>,
}

impl Aside {
    /// The directory that takes the place of the data.
    pub(super) fn incoming(&self, order: &CutoverOrder) -> Option<&Dir> {
        match order.kept {
            Some(kept) => self.kept.get(&kept),
            None => self.staged.get(&order.id),
        }
    }

    fn take_incoming(&mut self, order: &CutoverOrder) -> Option<Dir> {
        match order.kept {
            Some(kept) => self.kept.remove(&kept),
            None => self.staged.remove(&order.id),
        }
    }
}

/// Why a stage is not done.
enum Unfinished {
    Waits,
    Fails(&'static str),
}

type Attempt = Result<(), Unfinished>;

fn wait_until(is_ready: bool) -> Attempt {
    is_ready.then_some(()).ok_or(Unfinished::Waits)
}

const GONE: Unfinished = Unfinished::Fails("the staged copy is gone");

fn task(order: &CutoverOrder) -> Option<(Revision, CutoverPhase, bool)> {
    (!order.is_over || order.is_due).then_some((order.id, order.stage, order.is_due))
}

impl World {
    /// The worker drops its work when the order changes, and begins on the new order.
    pub fn direct_worker(&mut self, i: usize) {
        let agent = self.agent(i);
        let Some(order) = agent.machine.cutover_order() else { return };
        let (part, mine) = (&mut agent.cutover, task(order));
        let before = part.task.replace(mine);
        if before == Some(mine) {
            return;
        }
        let order = order.clone();
        let is_new = before.flatten().map(|(id, ..)| id) != Some(order.id);
        // A staged copy that is found during a swap is the service's data.
        if mine.is_none() || is_new && order.stage < CutoverPhase::Swap {
            part.serves_copy = false;
            self.hosts[i].aside.staged.clear();
        }
        if !order.is_due {
            return;
        }
        if order.stage == CutoverPhase::Check {
            let said = CutoverPhaseStatus::Progress("checks".to_owned());
            self.agent(i).cutover.report = Some((order.id, order.stage, said));
            self.wake_loop(i);
        }
        let is_long = matches!(order.stage, CutoverPhase::Build | CutoverPhase::Copy)
            || self.random.chance(100);
        let wait = self.random.between(MS, if is_long { 1_500 * MS } else { 80 * MS });
        self.work_after(i, wait, order, self.now + PATIENCE);
    }

    fn omits(&self, rule: Rule) -> bool {
        self.options.omitted == Some(rule)
    }

    fn wake_loop(&mut self, i: usize) {
        self.later(0, self.agent_place(i), move |world| {
            let part = &world.agent(i).cutover;
            let news =
                AgentEvent::CutoverWorked { drained: part.drained, report: part.report.clone() };
            world.drive(i, news);
        });
    }

    fn work_after(&mut self, i: usize, wait: Time, order: CutoverOrder, until: Time) {
        let place = self.agent_place(i);
        self.later(wait, place, move |world| {
            if world.agent(i).cutover.task == Some(task(&order)) {
                world.work(i, order, until);
            }
        });
    }

    fn work(&mut self, i: usize, order: CutoverOrder, until: Time) {
        let may_fail = order.stage < CutoverPhase::Swap;
        let said = match self.attempt(i, &order) {
            Err(Unfinished::Waits) if !may_fail || self.now < until => {
                let wait = self.random.between(MS, 40 * MS);
                return self.work_after(i, wait, order, until);
            }
            Err(Unfinished::Waits) => {
                CutoverPhaseStatus::Failed(vec!["it took too long".to_owned()])
            }
            Err(Unfinished::Fails(why)) => CutoverPhaseStatus::Failed(vec![why.to_owned()]),
            Ok(()) if may_fail && self.random.chance(FAILS) => {
                CutoverPhaseStatus::Failed(vec!["the disk is full".to_owned()])
            }
            Ok(()) => {
                let staged = self.hosts[i].aside.staged.get(&order.id).map(|copy| StagedCopyInfo {
                    timeline: copy.wal.timeline(copy.wal.end()),
                    end: Lsn(copy.wal.end() as u64),
                    ..StagedCopyInfo::default()
                });
                CutoverPhaseStatus::Done { notes: Vec::new(), staged }
            }
        };
        self.say(|| format!("{i}: cutover {} ({}): {said:?}", order.id, order.stage));
        self.agent(i).cutover.report = Some((order.id, order.stage, said));
        self.wake_loop(i);
    }

    fn attempt(&mut self, i: usize, order: &CutoverOrder) -> Attempt {
        let is_builder = index_of(&order.builder) == i;
        let aside = &mut self.hosts[i].aside;
        match (order.stage, &order.goal) {
            (CutoverPhase::Check, CutoverGoal::Back) if is_builder => {
                let kept = aside.incoming(order).filter(|dir| dir.present);
                kept.map(drop).ok_or(Unfinished::Fails("the kept data has no database"))
            }
            (CutoverPhase::Check | CutoverPhase::Ask | CutoverPhase::Ready, _) => Ok(()),
            (CutoverPhase::Build, CutoverGoal::Discard) => {
                aside.kept.clear();
                Ok(())
            }
            (CutoverPhase::Build, _) => self.build(i, order),
            (CutoverPhase::Copy, _) => self.copy(i, order),
            (CutoverPhase::Stop, CutoverGoal::Upgrade { way, .. }) => self.complete(i, order, *way),
            (CutoverPhase::Stop, _) => self.await_halt(i, HaltLevel::Server),
            (CutoverPhase::Seal, _) => self.seal(i, order),
            (CutoverPhase::Swap, _) => self.swap(i, order),
        }
    }

    fn await_halt(&mut self, i: usize, halt: HaltLevel) -> Attempt {
        wait_until(self.agent(i).machine.completed_halt_level() == halt)
    }

    fn build(&mut self, i: usize, order: &CutoverOrder) -> Attempt {
        let mut copy = match order.goal {
            CutoverGoal::Restore { to, .. } => {
                let mut copy = self.archive().ok_or(Unfinished::Fails("the archive has a gap"))?;
                let first = to.and_then(|to| self.cutovers.moments.get(&to));
                let end = first.map_or(copy.wal.end(), |first| copy.wal.before(*first));
                copy.wal.truncate(end);
                copy.timelines = order.timeline.max(copy.timelines + 1);
                copy.wal.push(Record { id: self.fresh(), kind: Kind::Timeline(copy.timelines) });
                copy
            }
            _ if !self.is_own_primary(i) => return Err(Unfinished::Fails("no primary answers")),
            _ => {
                let mut copy = copy_of(&self.hosts[i].dir);
                copy.origin.system = order.id.0;
                copy
            }
        };
        (copy.origin.cutover, copy.generation) = (order.id, self.fresh());
        copy.wal.flushed = copy.wal.end();
        self.hosts[i].aside.staged.insert(order.id, copy);
        self.agent(i).cutover.serves_copy = true;
        Ok(())
    }

    /// The archive has all that the primary of the present epoch has flushed, whether that runs or not.
    fn archive(&self) -> Option<Dir> {
        let (epoch, dir) = (self.coord.role()?.epoch, &self.hosts[self.holder()?].dir);
        (!dir.broken && dir.wal.epoch(dir.wal.flushed) == epoch).then(|| copy_of(dir))
    }

    fn is_own_primary(&self, i: usize) -> bool {
        self.answers(End::Instance(i), i)
            && self.hosts[i].server.as_ref().is_some_and(|server| server.primary)
    }

    /// A standby of the builder's copy, as that is now.
    fn copy(&mut self, i: usize, order: &CutoverOrder) -> Attempt {
        let from = index_of(&order.builder);
        let builder = &self.hosts[from];
        let serves = builder.agent.as_ref().is_some_and(|agent| agent.cutover.serves_copy);
        let is_reached = self.net.joins(End::Instance(i), End::Instance(from));
        wait_until(serves && is_reached && builder.machine.runs(self.now))?;
        let copy = copy_of(builder.aside.staged.get(&order.id).ok_or(GONE)?);
        let copy = Dir { signal: true, generation: self.fresh(), ..copy };
        self.hosts[i].aside.staged.insert(order.id, copy);
        Ok(())
    }

    /// R1: the copy of an upgrade gets the last commits.
    fn complete(&mut self, i: usize, order: &CutoverOrder, way: UpgradeMethod) -> Attempt {
        if self.omits(Rule::CopyAfterStop) {
            self.agent(i).cutover.drained = order.id;
            self.wake_loop(i);
            return self.await_halt(i, HaltLevel::Server);
        }
        if way == UpgradeMethod::Logical && self.agent(i).cutover.drained != order.id {
            self.await_halt(i, HaltLevel::Clients)?;
            wait_until(self.is_own_primary(i))?;
            self.catch_up(i, order)?;
            self.agent(i).cutover.drained = order.id;
            self.wake_loop(i);
        }
        self.await_halt(i, HaltLevel::Server)?;
        let host = &self.hosts[i];
        if !host.dir.clean || host.dir.signal {
            return Err(Unfinished::Fails("the primary did not stop in order"));
        }
        match way {
            UpgradeMethod::Physical => self.catch_up(i, order),
            UpgradeMethod::Logical
                if host.dir.last_write > host.aside.incoming(order).ok_or(GONE)?.wal.end() =>
            {
                Err(Unfinished::Fails("a table has changed after the last mark"))
            }
            UpgradeMethod::Logical => Ok(()),
        }
    }

    fn catch_up(&mut self, i: usize, order: &CutoverOrder) -> Attempt {
        let host = &mut self.hosts[i];
        let copy = host.aside.staged.get_mut(&order.id).ok_or(GONE)?;
        copy.wal.extend(&host.dir.wal, host.dir.wal.flushed);
        copy.wal.flushed = copy.wal.end();
        Ok(())
    }

    fn seal(&mut self, i: usize, order: &CutoverOrder) -> Attempt {
        let aside = &mut self.hosts[i].aside;
        let end = aside.incoming(order).map(|copy| copy.wal.end() as u64);
        if let Some(kept) = order.kept {
            aside.kept.entry(kept).or_default();
        } else if end < Some(order.staged.end.0) && !self.omits(Rule::SealCompletes) {
            self.copy(i, order)?;
        }
        self.await_halt(i, HaltLevel::Server)
    }

    /// Two renames, one in each attempt. Only the next start of the agent reports the swap as done.
    fn swap(&mut self, i: usize, order: &CutoverOrder) -> Attempt {
        self.await_halt(i, HaltLevel::Server)?;
        let host = &mut self.hosts[i];
        // The model cannot rename a directory under a server that the distribution's unit has started.
        wait_until(host.server.is_none())?;
        let has_kept = host.aside.kept.contains_key(&order.id);
        if host.aside.incoming(order).is_none() {
            return has_kept.then_some(()).ok_or(GONE);
        }
        if has_kept {
            host.dir = host.aside.take_incoming(order).ok_or(GONE)?;
            self.say(|| format!("{i}: has swapped"));
            self.die(i);
            self.later(20 * MS, Place::Host(i), move |world| world.born(i));
        } else {
            let old = std::mem::take(&mut host.dir);
            host.aside.kept.insert(order.id, if old.broken { Dir::default() } else { old });
        }
        Err(Unfinished::Waits)
    }
}

/// A primary's directory with all that `source` has flushed.
fn copy_of(source: &Dir) -> Dir {
    let mut wal = source.wal.clone();
    wal.truncate(wal.flushed);
    Dir { present: true, wal, timelines: source.timelines, origin: source.origin, ..Dir::default() }
}
