//! The state of the active-active model: the Raft log and the two sites. Site 0 is the home of
//! partition 0, and site 1 is the home of partition 1.

use super::Bounds;

/// The incarnation of the log, and a revision.
pub type Epoch = (u8, u8);

/// What the log says of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Grant {
    /// Rises with each assignment and each hand-over that opens, so it names the hand-over too.
    pub epoch: Epoch,
    pub owner: u8,
    pub hands_over: bool,
    /// The barrier that the owner must have.
    pub barrier: Option<Epoch>,
}

/// What the log tells agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Log {
    pub grants: [Grant; 2],
    pub lost: Option<u8>,
    /// The log was restored, and waits for the reports of the sites.
    pub is_restored: bool,
}

/// A commit on its way to the other site, with its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Record {
    Row(u8, u8),
    Barrier(u8, Epoch),
}

/// What replication changes in a site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Data {
    /// One bit for each write.
    pub rows: [u8; 2],
    pub barriers: [Option<Epoch>; 2],
    /// How many records of the other site are applied.
    pub applied: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Site {
    /// It has a primary that lets clients in.
    pub serves: bool,
    pub known_log: Log,
    /// The grant with the highest epoch that its database has recorded.
    pub seen: [Grant; 2],
    pub is_open: [bool; 2],
    /// A transaction has passed the gate, and has not committed.
    pub has_writer: [bool; 2],
    /// What its primary has.
    pub data: Data,
    /// What its sync set has.
    pub safe: Data,
    pub sent: [Option<Record>; 6],
    /// It applies nothing of the other site.
    pub is_pledged: bool,
}

/// One state of the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) log: Log,
    pub(super) newest: Epoch,
    /// The receipts of the open hand-over.
    pub(super) shut: bool,
    pub(super) holds: bool,
    pub(super) reported: [bool; 2],
    pub(super) sites: [Site; 2],
    pub(super) acked: [u8; 2],
    pub(super) left: Bounds,
}

impl Log {
    pub fn first() -> Self {
        Self { grants: [0, 1].map(|owner| Grant { owner, ..Grant::default() }), ..Self::default() }
    }

    /// The partition that is being handed over.
    pub fn moving(&self) -> Option<usize> {
        self.grants.iter().position(|grant| grant.hands_over)
    }
}

impl Site {
    pub fn can_write(&self, part: usize) -> bool {
        self.serves && (self.is_open[part] || self.has_writer[part])
    }

    /// Commits under the sync set, which then has all earlier commits too.
    pub fn commit(&mut self, record: Record) {
        *self.sent.iter_mut().find(|slot| slot.is_none()).expect("the bounds fit") = Some(record);
        self.safe = self.data;
    }

    /// Sets the gates of site `me` as its agent was told.
    pub fn obey(&mut self, me: u8) {
        let Log { grants, lost, is_restored } = self.known_log;
        self.is_open =
            grants.map(|it| it.owner == me && !it.hands_over && !is_restored && lost != Some(me));
        for (part, grant) in grants.iter().enumerate() {
            self.is_open[part] &=
                grant.barrier.is_none_or(|it| self.data.barriers[part] == Some(it));
        }
        self.seen = [0, 1].map(|part| self.seen[part].max(grants[part]));
    }
}

impl State {
    pub(super) fn new(left: Bounds) -> Self {
        let log = Log::first();
        let sites = [0, 1].map(|me| {
            let mut site = Site { serves: true, known_log: log, ..Site::default() };
            site.obey(me);
            site
        });
        Self { log, sites, left, ..Self::default() }
    }

    pub(super) fn writers(&self, part: usize) -> impl Iterator<Item = &Site> {
        self.sites.iter().filter(move |site| site.can_write(part))
    }

    /// Gives a partition a new epoch, which voids the receipts.
    pub(super) fn grant(&mut self, part: usize, owner: u8, hands_over: bool) {
        self.newest.1 += 1;
        let old = self.log.grants[part];
        let barrier = old.barrier.filter(|_| old.owner == owner);
        self.log.grants[part] = Grant { epoch: self.newest, owner, hands_over, barrier };
        (self.shut, self.holds) = (false, false);
    }
}
