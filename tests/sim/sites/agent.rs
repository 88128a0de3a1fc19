//! Models the command loop and the heartbeat loop of a primary's agent in an active-active pair,
//! mirroring `src/agent/site`. A step that commits runs only while the synchronous standbys
//! respond, and is then atomic.

use regent_core::id::Epoch;
use regent_core::role::{LeaseHolderInstant, Lsn};
use regent_core::site::checks::{
    HEARTBEAT_INTERVAL_MS, HandoverReadiness, check_handover_ready, first_unreplicated_lsn,
    is_replication_stalled,
};
use regent_core::site::{
    AppliedPosition, LostTransactionExport, PairSide, RecordedPartitionAssignment, SiteDirective,
    SiteHeartbeat, SiteRecordedState, SiteReplicationState, SiteReportItem, SiteTask,
    SubscriptionState,
};

use super::Mutant;
use super::database::{Change, Flags, Record};
use super::log::{PARTITIONS, site};
use super::stream::Load;
use super::world::World;

const CHECK_FOR_MS: u64 = 1_500;
const CLOSE_MS: u64 = 100;

/// What `regent.obey` answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gates {
    Set,
    /// A partition of this site stays shut until a refill.
    Lacking,
    /// The site has no whole copy, so all stay shut.
    Unfit,
}

/// What the loops have found under the present role.
#[derive(Debug, Default)]
pub struct Agent {
    /// The order that arrived last. It may be an old one.
    pub order: Option<SiteDirective>,
    /// The order whose gates are set, and since when.
    obeyed: (Epoch, u64),
    done: Option<(Epoch, SiteTask, SiteReportItem)>,
    /// The hearing of the last order whose gates were set.
    pub subscription_state: Option<SubscriptionState>,
    /// The fact that this hearing has ended with.
    pub heard: Option<SiteReportItem>,
    pub attached: Option<Epoch>,
    pub load: Option<Load>,
    /// The newest beat of the other site, and its echo.
    pulse: (Option<SiteHeartbeat>, Option<SiteHeartbeat>),
    pub beaten_at: u64,
    pub stream: Option<SiteReplicationState>,
    /// The export has failed for want of a slot, so people have to decide.
    pub lacks_slot: bool,
}

impl Agent {
    pub fn new(now: u64) -> Self {
        Self { beaten_at: now, ..Self::default() }
    }

    /// What the log does not have yet.
    pub fn news(&self) -> Vec<SiteReportItem> {
        let Some(order) = &self.order else { return Vec::new() };
        let done = self.done.as_ref().filter(|it| (it.0, &it.1) == (order.epoch, &order.task));
        let heard = self
            .heard
            .as_ref()
            .filter(|_| self.subscription_state.as_ref() == Some(&order.subscription));
        let stream = self.stream.as_ref().filter(|it| Some(*it) != order.stream.as_ref());
        let all = [
            done.map(|it| it.2.clone()),
            heard.cloned(),
            stream.cloned().map(SiteReportItem::Stream),
        ];
        all.into_iter().flatten().collect()
    }
}

impl World {
    /// `regent.obey`. `None`: the order is older than the recorded one.
    pub fn set_gates(&mut self, side: PairSide, order: &SiteDirective) -> Option<Gates> {
        let (mutant, db) = (self.options.mutant, &mut self.sites[side].db);
        if order.epoch < db.disk.epoch && mutant != Some(Mutant::OrderEpoch) {
            return None;
        }
        if db.disk.epoch == Epoch::NONE && order.gates[0].owner.is_none() && !order.is_closed {
            return Some(Gates::Set);
        }
        let (me, is_whole) = (site(side), db.disk.is_whole);
        let grants = order.gates.iter().filter_map(|gate| {
            let (owner, epoch) = gate.owner.as_ref()?;
            Some(RecordedPartitionAssignment {
                value: gate.value,
                epoch: *epoch,
                is_own: *owner == me,
            })
        });
        let lacking: Flags = std::array::from_fn(|part| {
            let gate = &order.gates[part];
            let is_own = gate.owner.as_ref().is_some_and(|(owner, _)| *owner == me);
            let lacks = match db.disk.grants.get(&gate.value) {
                Some(was) if was.is_own && was.epoch > gate.barrier => db.disk.lacking[part],
                _ => db.disk.barrier < gate.barrier,
            };
            is_own && gate.barrier > Epoch::NONE && lacks && mutant != Some(Mutant::LostBarrier)
        });
        let open =
            std::array::from_fn(|part| is_whole && order.gates[part].is_open && !lacking[part]);
        db.commit(Record::Obeyed { epoch: order.epoch, grants: grants.collect(), open, lacking });
        self.log
            .say(format_args!("{me} obeys {}: open {open:?}, lacking {lacking:?}", order.epoch));
        Some(if !is_whole && order.gates.iter().any(|gate| gate.is_open) {
            Gates::Unfit
        } else if lacking.contains(&true) {
            Gates::Lacking
        } else {
            Gates::Set
        })
    }

    /// One turn of the loop for orders.
    pub fn obey(&mut self, side: PairSide, order: &SiteDirective) {
        if self.sites[side].agent.obeyed.0 != order.epoch {
            let gates = self.set_gates(side, order);

            let epoch = if gates == Some(Gates::Set) { order.epoch } else { Epoch::NONE };
            self.sites[side].agent.obeyed = (epoch, self.log.now);
            if matches!(gates, None | Some(Gates::Unfit)) {
                return;
            }
        }
        let is_deaf = order.subscription == SubscriptionState::Nothing
            && !self.leaves_out(Mutant::StopApplying);
        let me = &mut self.sites[side];
        if me.agent.subscription_state.as_ref() != Some(&order.subscription) {
            me.agent.subscription_state = Some(order.subscription.clone());
            (me.agent.attached, me.agent.heard, me.agent.load) = (None, None, None);
        }
        me.listens &= !is_deaf;
        if me.agent.obeyed.0 != order.epoch {
            return;
        }
        if me.agent.done.as_ref().is_none_or(|it| (it.0, &it.1) != (order.epoch, &order.task)) {
            let fact = self.task(side, order);
            if let Some(fact) = &fact {
                self.log.say(format_args!("{} has done {:?}: {fact:?}", site(side), order.task));
            }
            self.sites[side].agent.done = fact.map(|fact| (order.epoch, order.task.clone(), fact));
        }
    }

    /// `None`: the task is not done yet, or there is none.
    fn task(&mut self, side: PairSide, order: &SiteDirective) -> Option<SiteReportItem> {
        let mutant = self.options.mutant;
        let waited_ms = self.log.now - self.sites[side].agent.obeyed.1;
        let db = &mut self.sites[side].db;
        let fact = match order.task {
            SiteTask::Rest => return None,
            SiteTask::Confirm => SiteReportItem::Confirmed,
            SiteTask::Inventory => SiteReportItem::Inventoried(SiteRecordedState {
                grants: db.disk.grants.values().copied().collect(),
                is_whole: db.disk.is_whole,
                detached_at: db.disk.is_pledged.then_some(db.disk.heard()),
            }),
            SiteTask::Check { value, drain_ms } => {
                match check_handover_ready(&self.before_shut(side, value), drain_ms) {
                    Ok(()) => SiteReportItem::Ready,
                    Err(why) => {
                        (waited_ms >= CHECK_FOR_MS).then_some(SiteReportItem::Refused(why))?
                    }
                }
            }
            SiteTask::Shut { value, drain_ms, .. } => {
                let part = value as usize;
                if mutant != Some(Mutant::Drain) && !db.drain(part..part + 1, waited_ms >= drain_ms)
                {
                    return None;
                }
                db.commit(Record::Own(Change::Barrier(order.epoch)));
                SiteReportItem::Shut
            }
            SiteTask::Hold if db.disk.barrier != order.epoch && mutant != Some(Mutant::Barrier) => {
                return None;
            }
            SiteTask::Hold if db.disk.slot.is_none() => {
                SiteReportItem::Refused("it has no subscription".into())
            }
            SiteTask::Hold => SiteReportItem::Holds,
            SiteTask::Close | SiteTask::Export { .. }
                if !db.drain(0..PARTITIONS.len(), waited_ms >= CLOSE_MS) =>
            {
                return None;
            }
            SiteTask::Close => SiteReportItem::Closed,
            SiteTask::PromiseDetach if !db.disk.is_whole => return None,
            SiteTask::PromiseDetach => self.promise_detach(side, order),
            SiteTask::Export { after } => self.export(side, after)?,
        };
        self.sites[side].db.sync();
        Some(fact)
    }

    fn before_shut(&self, side: PairSide, value: u32) -> HandoverReadiness {
        let (me, now) = (&self.sites[side], self.log.now);
        let writers = me.db.writers.iter().filter(|it| it.part == value as usize);
        let echo = me.agent.pulse.1.filter(|it| it.boot == me.boot);
        HandoverReadiness {
            oldest_writer_ms: writers.map(|it| now - it.began_at).max().unwrap_or(0),
            echo_ms: echo.map(|it| LeaseHolderInstant(now * 1_000).since(it.at).as_ms()),
            ..HandoverReadiness::default()
        }
    }

    fn promise_detach(&mut self, side: PairSide, order: &SiteDirective) -> SiteReportItem {
        if !self.leaves_out(Mutant::StopApplying) {
            self.forget(side);
        }
        let db = &mut self.sites[side].db;
        db.lose_slots();
        db.commit(Record::Pledged);
        let fact = SiteReportItem::DetachPromised {
            heard: db.disk.heard(),
            heartbeat: db.disk.site_heartbeat,
        };
        self.check_detach_promise(side, order);
        fact
    }

    fn export(&mut self, side: PairSide, heard: AppliedPosition) -> Option<SiteReportItem> {
        let Lsn(after) = first_unreplicated_lsn(heard, &self.sites[side].db.history());
        let skipped = usize::from(self.leaves_out(Mutant::ExportPosition));
        self.forget(side);
        let me = &mut self.sites[side];
        if me.db.disk.is_whole {
            me.db.commit(Record::GivenUp);
        }
        me.agent.lacks_slot = me.db.trailing.is_none_or(|from| from > after);
        if me.agent.lacks_slot {
            return None;
        }
        let writes = me.db.published(after).filter_map(|(_, change)| match change {
            Change::Write { id, .. } => Some(*id),
            _ => None,
        });
        let writes: Vec<_> = writes.skip(skipped).collect();
        self.check_export(side, &writes);
        let count = writes.len() as u64;
        Some(SiteReportItem::Exported(LostTransactionExport {
            transaction_count: count,
            row_count: count,
            file: "lost".into(),
        }))
    }

    /// One turn of the loop for beats.
    pub fn site_heartbeat(&mut self, side: PairSide, order: &SiteDirective) {
        let now = self.log.now;
        if !now.is_multiple_of(HEARTBEAT_INTERVAL_MS) {
            return;
        }
        let early_ms = if self.leaves_out(Mutant::HeartbeatTime) { 1_000 } else { 0 };
        let me = &mut self.sites[side];
        let site_heartbeat =
            SiteHeartbeat { boot: me.boot, at: LeaseHolderInstant((now + early_ms) * 1_000) };
        me.db.commit(Record::Own(Change::Heartbeat {
            site_heartbeat,
            echo: me.db.disk.site_heartbeat,
        }));
        let (agent, pulse) = (&mut me.agent, (me.db.disk.site_heartbeat, me.db.disk.echo));
        let hears = order.subscription != SubscriptionState::Nothing;
        let is_new = std::mem::replace(&mut agent.pulse, pulse).0 != pulse.0;
        if is_new || !hears {
            agent.beaten_at = now;
        }
        agent.stream = match agent.attached {
            _ if !hears => None,
            Some(source) if is_new => Some(SiteReplicationState::Flows { source }),
            _ if is_replication_stalled(now - agent.beaten_at, order.is_alone) => {
                Some(SiteReplicationState::Stalled {
                    heartbeat: pulse.0,
                    why: "no beat arrives".into(),
                })
            }
            _ => return,
        };
    }
}
