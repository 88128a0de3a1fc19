//! The state of the volatile data model: the servers, the Raft log, and the ground truth that only
//! the invariants may read.

/// A set of writes, one bit for each, in the order of their acknowledgement.
pub(super) type Writes = u8;
/// The data that the service has at the beginning.
pub(super) const INITIAL: Writes = 1;

/// The content of a server's memory, or of a snapshot. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Data {
    /// An opaque name. No promotion has the name 0.
    pub history: u8,
    pub writes: Writes,
}

impl Data {
    pub fn end(self) -> u8 {
        self.writes.count_ones() as u8
    }
}

/// A position as the log compares it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Position {
    pub epoch: u8,
    pub end: u8,
}

impl Position {
    pub const EMPTY: Self = Self { epoch: 0, end: 0 };
    /// Data of an unknown history. It ranks above no data, so that N3 notices its loss.
    pub const UNKNOWN: Self = Self { epoch: 0, end: 1 };
}

/// The data that a server finds at its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Image {
    /// No data.
    Empty,
    /// The last snapshot, with its position.
    Snapshot,
    /// The same data without its history, as from an append-only file.
    Unnamed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Run {
    #[default]
    Down,
    Standby,
    /// A primary that refuses clients and new streams.
    Closed,
    Open,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub run: Run,
    pub data: Data,
    pub snapshot: Data,
    /// The source of its stream. A standby with a source and no history is loading.
    pub source: Option<u8>,
    /// For mutants only: the position before a wipe, and the epoch in the agent's notebook.
    pub stale: Option<Position>,
    pub noted: Option<u8>,
    /// For mutants only: a call of `promote` has outlived its fence.
    pub has_late_call: bool,
}

/// The record of a promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct History {
    pub name: u8,
    /// The end at the promotion, with the epoch of the parent history.
    pub fork: Position,
    /// For the invariants only.
    pub began_with: Writes,
}

/// How far the holder's agent has come before the promotion takes effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    #[default]
    Granted,
    /// The grant is in the notebook.
    Noted,
    /// The deadline is armed, and the call of `promote` is on its way.
    Called,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Grant {
    pub stage: Stage,
    pub at_least: Position,
    /// The most writes that may be lost. `None` is an unknown loss.
    pub shown: Option<u8>,
    pub is_planned: bool,
    /// The promotion has taken effect.
    pub is_spent: bool,
    /// The report of the promotion is on its way. It outlives the server.
    pub report: Option<History>,
}

/// The progress of the old primary in a switchover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Resignation {
    pub is_closed: bool,
    pub end: Option<Position>,
    pub is_synced: bool,
    /// For the invariants only: a server has crashed since the sync.
    pub is_overtaken: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Fence {
    pub is_planned: bool,
    pub is_out: bool,
    /// The holder's receipt is a resignation.
    pub is_resigned: bool,
    pub receipts: [Option<Position>; 3],
}

/// The harm that the last step has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    BoundExceeded,
    SwitchoverLost,
    Wiped,
    LastCopyKilled,
}

/// Everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) servers: [Server; 3],
    pub(super) resignation: Resignation,
    pub(super) holder: usize,
    pub(super) epoch: u8,
    pub(super) grant: Grant,
    pub(super) fence: Option<Fence>,
    /// The recorded promotions, by epoch.
    pub(super) histories: [Option<History>; 5],
    /// A watermark of the last recorded primary, and its instant. Any one may be the last, so one is enough.
    pub(super) mark: (Position, u8),
    /// The count of acknowledged writes, and its value at the last write of a recorded primary.
    pub(super) clock: u8,
    pub(super) out_by: u8,
    /// For the invariants only: the acknowledged writes that no recorded promotion has discarded.
    pub(super) kept: Writes,
    pub(super) is_empty_approved: bool,
    pub(super) event: Option<Event>,
    pub(super) crashes: u8,
    pub(super) snapshots: u8,
}

impl State {
    /// Instance 0 is the primary of epoch 1, and the others stream from it.
    pub(super) fn new(instances: usize) -> Self {
        let data = Data { history: 1, writes: INITIAL };
        let at = Position { epoch: 1, end: 1 };
        let mut state = Self { epoch: 1, kept: INITIAL, mark: (at, 0), ..Self::default() };
        let primary = Server { run: Run::Open, data, snapshot: data, ..Server::default() };
        state.servers[0] = primary;
        state.servers[1..instances].fill(Server { run: Run::Standby, source: Some(0), ..primary });
        state.histories[1] =
            Some(History { name: 1, fork: Position::UNKNOWN, began_with: INITIAL });
        state.grant = Grant { at_least: at, shown: Some(0), is_spent: true, ..Grant::default() };
        state
    }

    /// Whether the holder is promoted, and its record is still to come.
    pub(super) fn is_promoted(&self) -> bool {
        self.grant.report.is_some()
    }

    pub(super) fn is_recorded(&self) -> bool {
        self.histories[usize::from(self.epoch)].is_some()
    }

    /// Ends a server's process, and with it its memory and its streams.
    pub(super) fn end(&mut self, at: usize) {
        let Server { snapshot, noted, .. } = self.servers[at];
        self.servers[at] = Server { snapshot, noted, ..Server::default() };
        for server in &mut self.servers {
            server.source.take_if(|source| usize::from(*source) == at);
        }
    }

    /// Whether the end of a server would destroy the last copy of a write.
    pub(super) fn has_last_copy(&self, at: usize) -> bool {
        let mut after = *self;
        after.end(at);
        let left =
            after.servers.iter().fold(0, |all, it| all | it.data.writes | it.snapshot.writes);
        self.servers[at].data.writes & self.kept & !left != 0
    }

    /// Ends a server by Regent's own choice.
    pub(super) fn kill(&mut self, at: usize) {
        if self.has_last_copy(at) {
            self.event = Some(Event::LastCopyKilled);
        }
        self.end(at);
    }
}
