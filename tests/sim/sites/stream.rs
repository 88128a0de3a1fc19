//! Models the logical replication apply worker, and the agent loop that maintains replication
//! between the sites and reloads data. It mirrors `agent/postgres/site/stream.rs` and
//! `engine/postgres/site/{stream,refill}.rs`.

use regent_core::id::Epoch;
use regent_core::role::Lsn;
use regent_core::site::checks::{PublisherState, check_replication_can_resume};
use regent_core::site::{PairSide, SiteReportItem, SubscriptionState};

use super::Mutant;
use super::database::{Change, Record, Rows};
use super::log::{PARTITIONS, site};
use super::world::World;

/// Without a beat for so long, the slot at the other site is looked at again.
const DOUBT_AFTER_MS: u64 = 2_000;

/// A refill that has its snapshot, and has not committed.
#[derive(Debug)]
pub struct Load {
    rows: Vec<(usize, Rows)>,
    point: u64,
    timeline: u32,
}

impl World {
    /// Whether `side` reaches the other site's primary of this epoch.
    fn reaches(&self, side: PairSide, source: Epoch) -> bool {
        let there = &self.sites[side.other()];
        self.log.now >= self.line_cut_until && there.is_open && there.role == source
    }

    /// The worker confirms what its own disk has, before the sync set has it.
    pub fn apply_changes(&mut self, side: PairSide) {
        let me = &self.sites[side];
        let Some(slot) = me.db.disk.slot.filter(|_| me.listens) else { return };
        // The subscription names a server, and that server outlasts an epoch when it is adopted.
        let there = &self.sites[side.other()];
        if !self.reaches(side, there.role) || there.db.timeline() != me.db.disk.timeline {
            return;
        }
        let Some(confirmed) = there.db.slots.get(&slot) else { return };
        let changes = there.db.published(me.db.disk.position.max(*confirmed));
        let changes = changes.take(self.random.index(8)).map(|(at, it)| (at, it.clone()));
        for (at, change) in changes.collect::<Vec<_>>() {
            self.sites[side].db.append(Record::Applied(change, at));
            self.sites[side.other()].db.slots.insert(slot, at);
        }
    }

    /// The worker of an old primary that runs on confirms changes that its site will never have.
    pub fn apply_at_old_primary(&mut self, side: PairSide) {
        let Some((slot, _)) = self.sites[side].old_primary.filter(|it| self.log.now < it.1) else {
            return;
        };
        let there = &mut self.sites[side.other()].db;
        if let Some(confirmed) = there.slots.get_mut(&slot) {
            *confirmed = there.synced;
        }
    }

    /// One turn of the loop for the stream.
    pub fn hear(&mut self, side: PairSide) {
        let agent = &self.sites[side].agent;
        let fact = match agent.subscription_state.clone().filter(|_| agent.heard.is_none()) {
            None | Some(SubscriptionState::Nothing) => None,
            Some(SubscriptionState::From(source)) => self.listen(side, source.epoch),
            Some(SubscriptionState::Refill { id, source, values }) => self
                .refill(side, source.epoch, values.as_deref())
                .map(|row_count| SiteReportItem::Refilled { id, row_count }),
        };
        if let Some(fact) = fact {
            self.log.say(format_args!("{} ends its hearing: {fact:?}", site(side)));
            let agent = &mut self.sites[side].agent;
            (agent.attached, agent.heard) = (None, Some(fact));
        }
    }

    fn listen(&mut self, side: PairSide, source: Epoch) -> Option<SiteReportItem> {
        let me = &self.sites[side];
        let is_silent = self.log.now - me.agent.beaten_at >= DOUBT_AFTER_MS;
        if me.agent.attached.is_none() || is_silent || !me.listens {
            return self.attach(side, source).err();
        }
        if self.random.chance(50) && self.reaches(side, source) {
            let (safe, slot) = (me.db.disk.position, (me.role, source));
            self.sites[side].db.sync();
            let there = &mut self.sites[side.other()].db;
            let from = there.trailing.or(there.slots.get(&slot).copied());
            there.trailing = from.map(|from| from.max(safe));
        }
        None
    }

    fn attach(&mut self, side: PairSide, source: Epoch) -> Result<(), SiteReportItem> {
        let (reaches, mutant) = (self.reaches(side, source), self.options.mutant);
        let (me, there) = self.both(side);
        let slot = (me.role, source);
        let Some(had) = me.db.disk.slot else {
            return Err(SiteReportItem::Broken {
                why: "it has no subscription".into(),
                both: false,
            });
        };
        if me.db.disk.lacking.contains(&true) {
            return Err(SiteReportItem::Broken {
                why: "it has lost a barrier".into(),
                both: false,
            });
        }
        me.listens &= had == slot;
        me.agent.attached = None;
        if !reaches {
            return Ok(());
        }
        if had != slot || !there.db.slots.contains_key(&slot) {
            me.listens = false;
            let old =
                there.db.slots.get(&had).copied().filter(|_| mutant == Some(Mutant::TrailingSlot));
            there.db.drop_slots(me.role);
            let heard = me.db.disk.heard();
            let mut offered = PublisherState {
                history: there.db.history(),
                keeps_from: there.db.trailing.map(Lsn),
            };
            if mutant == Some(Mutant::History) {
                offered.history.push((heard.timeline, heard.position));
            }
            check_replication_can_resume(heard, &offered)?;
            there.db.slots.extend(old.or(there.db.trailing).map(|from| (slot, from)));
        }
        if !me.listens {
            me.db.append(Record::Listens { slot, timeline: there.db.timeline() });
        }
        (me.listens, me.agent.attached) = (true, Some(source));
        Ok(())
    }

    /// Drops the subscription.
    pub fn forget(&mut self, side: PairSide) {
        let me = &mut self.sites[side];
        me.listens = false;
        if me.db.disk.slot.is_some() {
            me.db.commit(Record::Forgot);
        }
    }

    /// Returns the number of rows when the refill has committed.
    fn refill(&mut self, side: PairSide, source: Epoch, values: Option<&[u32]>) -> Option<u64> {
        self.forget(side);
        if !self.reaches(side, source) {
            self.sites[side].agent.load = None;
            return None;
        }
        if !self.random.chance(300) {
            return None;
        }
        let Some(Load { rows, point, timeline }) = self.sites[side].agent.load.take() else {
            self.sites[side].agent.load = self.take_snapshot(side, source, values);
            return None;
        };
        let (now, is_published) = (self.log.now, self.leaves_out(Mutant::RefillOrigin));
        let me = &mut self.sites[side];
        let is_own =
            |part: usize| me.db.disk.grants.get(&(part as u32)).is_some_and(|it| it.is_own);
        if rows.iter().any(|(part, _)| is_own(*part) && !me.db.disk.lacking[*part]) {
            return None;
        }
        let row_count = rows.iter().map(|(_, rows)| rows.inserted.len() as u64).sum();
        if is_published {
            me.db.append(Record::Own(Change::Load(rows.clone())));
        }
        me.db.append(Record::Refilled { rows, point, is_all: values.is_none() });
        me.db.commit(Record::Listens { slot: (me.role, source), timeline });
        (me.listens, me.agent.beaten_at, me.agent.stream) = (true, now, None);
        Some(row_count)
    }

    /// A new slot waits for the transactions that are open, so its snapshot has only synced commits.
    fn take_snapshot(
        &mut self,
        side: PairSide,
        source: Epoch,
        values: Option<&[u32]>,
    ) -> Option<Load> {
        let now = self.log.now;
        let (me, there) = self.both(side);
        let is_named = |part: usize| values.is_none_or(|all| all.contains(&(part as u32)));
        let parts: Vec<_> =
            (0..PARTITIONS.len()).filter(|it| is_named(*it) || me.db.disk.lacking[*it]).collect();
        let is_whole = there.db.disk.is_whole && !there.db.disk.lacking.contains(&true);
        if now < there.stalls_until || !is_whole && !parts.is_empty() {
            return None;
        }
        there.db.sync();
        there.db.drop_slots(me.role);
        let point = there.db.end();
        there.db.slots.insert((me.role, source), point);
        there.db.trailing = Some(point);
        let rows = parts.into_iter().map(|part| (part, there.db.disk.rows[part].clone())).collect();
        Some(Load { rows, point, timeline: there.db.timeline() })
    }
}
