//! Models the database of one site of an active-active pair, mirroring
//! `engine/postgres/site/schema.sql`. The [`Disk`] is the result of replaying the WAL, so a
//! promoted standby is the replay of a prefix of that WAL. A record's position is its number,
//! starting at 1.

use std::collections::{BTreeMap, BTreeSet};

use regent_core::id::Epoch;
use regent_core::role::Lsn;
use regent_core::site::{AppliedPosition, RecordedPartitionAssignment, SiteHeartbeat};

use super::log::PARTITIONS;

/// Writes are numbered in the order of their commits, over both sites.
pub type WriteId = usize;
/// The epochs of the receiving primary and of the sending one.
pub type SlotName = (Epoch, Epoch);
/// One for each partition.
pub type Flags = [bool; PARTITIONS.len()];

/// One partition. Each write inserts a row of its own, and updates one row that all writes share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    pub inserted: BTreeSet<WriteId>,
    pub updated: Option<WriteId>,
}

/// A transaction on replicated tables.
#[derive(Clone, Debug)]
pub enum Change {
    Write { part: usize, id: WriteId },
    Heartbeat { site_heartbeat: SiteHeartbeat, echo: Option<SiteHeartbeat> },
    Barrier(Epoch),
    Load(Vec<(usize, Rows)>),
}

#[derive(Clone, Debug)]
pub enum Record {
    /// Only these are published.
    Own(Change),
    /// A change of the other site, with its position there.
    Applied(Change, u64),
    Obeyed {
        epoch: Epoch,
        grants: Vec<RecordedPartitionAssignment>,
        open: Flags,
        lacking: Flags,
    },
    Listens {
        slot: SlotName,
        timeline: u32,
    },
    Forgot,
    Refilled {
        rows: Vec<(usize, Rows)>,
        point: u64,
        is_all: bool,
    },
    Pledged,
    GivenUp,
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub rows: [Rows; PARTITIONS.len()],
    pub open: Flags,
    /// It owns them, and has lost the rows that the former owner handed over.
    pub lacking: Flags,
    /// The epoch of the newest order.
    pub epoch: Epoch,
    pub grants: BTreeMap<u32, RecordedPartitionAssignment>,
    pub is_whole: bool,
    pub is_pledged: bool,
    /// The slot that the subscription names; `None`: there is no subscription.
    pub slot: Option<SlotName>,
    /// The end of the last applied transaction, and the timeline of the server that was heard last.
    pub position: u64,
    pub timeline: u32,
    /// The other site's row of `regent.beat`.
    pub site_heartbeat: Option<SiteHeartbeat>,
    pub echo: Option<SiteHeartbeat>,
    pub barrier: Epoch,
}

impl Disk {
    pub fn heard(&self) -> AppliedPosition {
        AppliedPosition { position: Lsn(self.position), timeline: self.timeline }
    }

    /// As installed. The site with the data writes all partitions until its first order with owners.
    fn installed(has_data: bool) -> Self {
        Self { is_whole: has_data, open: [has_data; PARTITIONS.len()], ..Self::default() }
    }

    fn redo(&mut self, record: &Record) {
        match record {
            Record::Own(change) => self.change_rows(change),
            Record::Applied(change, position) => {
                self.position = *position;
                match change {
                    Change::Heartbeat { site_heartbeat, echo } => {
                        (self.site_heartbeat, self.echo) = (Some(*site_heartbeat), *echo)
                    }
                    Change::Barrier(epoch) => self.barrier = *epoch,
                    _ => self.change_rows(change),
                }
            }
            Record::Obeyed { epoch, grants, open, lacking } => {
                (self.epoch, self.open) = (*epoch, *open);
                for it in grants {
                    self.grants.insert(it.value, *it);
                    self.lacking[it.value as usize] = lacking[it.value as usize];
                }
            }
            Record::Listens { slot, timeline } => {
                (self.slot, self.timeline) = (Some(*slot), *timeline)
            }
            Record::Forgot => self.slot = None,
            Record::Refilled { rows, point, is_all } => {
                self.load(rows);
                (self.position, self.is_pledged) = (*point, false);
                self.is_whole |= is_all;
                if !is_all {
                    rows.iter().for_each(|(part, _)| self.lacking[*part] = false);
                }
            }
            Record::Pledged => self.is_pledged = true,
            Record::GivenUp => self.is_whole = false,
        }
    }

    fn change_rows(&mut self, change: &Change) {
        match change {
            Change::Write { part, id } => {
                self.rows[*part].inserted.insert(*id);
                self.rows[*part].updated = Some(*id);
            }
            Change::Load(rows) => self.load(rows),
            Change::Heartbeat { .. } | Change::Barrier(_) => {}
        }
    }

    fn load(&mut self, loaded: &[(usize, Rows)]) {
        for (part, rows) in loaded {
            self.rows[*part] = rows.clone();
        }
    }
}

/// A transaction of a client that has passed the gate. It holds the shared lock until it is acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Writer {
    pub part: usize,
    pub began_at: u64,
    pub commits_at: u64,
    /// Its write with the position of its commit, once it waits for the sync set.
    pub committed: Option<(WriteId, u64)>,
}

/// The primary of a site, with what its standbys have of it.
#[derive(Debug)]
pub struct Database {
    pub disk: Disk,
    pub wal: Vec<Record>,
    /// The sync set has the WAL up to here, and failover slots send no more than that.
    pub synced: u64,
    /// The ends of the earlier timelines, which are numbered from 1.
    ends: Vec<u64>,
    /// What the other site has confirmed.
    pub slots: BTreeMap<SlotName, u64>,
    pub trailing: Option<u64>,
    pub writers: Vec<Writer>,
    has_data: bool,
}

impl Database {
    pub fn new(has_data: bool) -> Self {
        Self {
            disk: Disk::installed(has_data),
            wal: Vec::new(),
            synced: 0,
            ends: Vec::new(),
            slots: BTreeMap::new(),
            trailing: None,
            writers: Vec::new(),
            has_data,
        }
    }

    pub fn end(&self) -> u64 {
        self.wal.len() as u64
    }

    pub fn timeline(&self) -> u32 {
        self.ends.len() as u32 + 1
    }

    pub fn history(&self) -> Vec<(u32, Lsn)> {
        (1..).zip(self.ends.iter().copied().chain([self.end()]).map(Lsn)).collect()
    }

    /// A commit that has not waited for the sync set.
    pub fn append(&mut self, record: Record) {
        self.disk.redo(&record);
        self.wal.push(record);
    }

    /// A commit that has returned under the sync set.
    pub fn commit(&mut self, record: Record) {
        self.append(record);
        self.sync();
    }

    pub fn sync(&mut self) {
        self.synced = self.end();
    }

    /// The published changes after `from` that the sync set has, with their positions.
    pub fn published(&self, from: u64) -> impl Iterator<Item = (u64, &Change)> {
        (from..self.synced).filter_map(|at| match &self.wal[at as usize] {
            Record::Own(change) => Some((at + 1, change)),
            _ => None,
        })
    }

    /// The end of the last refill that loaded everything, with its subscription. No loss reaches before it: a
    /// takeover by a site without a copy waits for people for good (docs/limits.md).
    pub fn filled_at(&self) -> u64 {
        let is_full = |it: &Record| matches!(it, Record::Refilled { is_all: true, .. });
        self.wal.iter().rposition(is_full).map_or(0, |at| at as u64 + 2)
    }

    /// A standby that has the WAL up to `switch` becomes the primary.
    pub fn promote(&mut self, switch: u64) {
        self.wal.truncate(switch as usize);
        self.ends.push(switch);
        self.disk = Disk::installed(self.has_data);
        self.wal.iter().for_each(|record| self.disk.redo(record));
        // The copy of a slot is never ahead of the standby's WAL.
        let slots = self.slots.values_mut().chain(&mut self.trailing);
        slots.chain(&mut self.ends).for_each(|at| *at = switch.min(*at));
        self.writers.clear();
        self.sync();
    }

    pub fn lose_slots(&mut self) {
        (self.slots, self.trailing) = Default::default();
    }

    /// Drops the slots of the other site's primaries up to `role`.
    pub fn drop_slots(&mut self, role: Epoch) {
        self.slots.retain(|(receiver, _), _| *receiver > role);
    }

    /// Whether these partitions have no writer. Once `is_late`, their writers are ended.
    pub fn drain(&mut self, parts: std::ops::Range<usize>, is_late: bool) -> bool {
        self.writers.retain(|it| !(is_late && parts.contains(&it.part)));
        !self.writers.iter().any(|it| parts.contains(&it.part))
    }
}
