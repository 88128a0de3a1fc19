//! Tracks the replication histories of a driver-managed database (one other than PostgreSQL), whose
//! data does not record Regent's epoch.
//!
//! Each promotion begins a new history, much like a PostgreSQL timeline. The Raft log records the
//! history's name, its epoch, and the position at which it forked from its parent. This lets Regent
//! turn a history name and an offset into a position that can be compared across servers, under the
//! data lineage rule (N7).
//!
//! ```text
//!  history x, epoch 5   0 ─────────── 900 ─── 950    a standby at (x, 950) has diverged
//!  history y, epoch 8                  └───────────── 2000
//!                                     base
//! ```
//!
//! A server can adopt a new history's name before it has that history's data. An offset before the
//! fork therefore belongs to the parent: (y, 700) is the same position as (x, 700).

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Lsn, Position};
use crate::id::Epoch;
use crate::mutant::{Mutant, is_rule_disabled};

/// Number of histories kept per service. A standby that has missed more promotions than this needs
/// a full copy anyway.
const MAX_HISTORIES: usize = 16;

/// Hash of the name that a database driver reports for a replication history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[cbor(transparent)]
pub struct ReplicationHistoryHash(#[n(0)] pub u64);

impl ReplicationHistoryHash {
    /// Hashes a history's name into the form that the Raft log stores.
    pub fn from_text(text: &str) -> Self {
        Self(xxh3_64(text.as_bytes()))
    }
}

/// The replication history that began with one promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct HistoryBranch {
    /// The epoch of the primary that began this history.
    #[n(0)]
    pub epoch: Epoch,
    /// The fork point: the candidate's position on which its promotion was decided.
    #[n(1)]
    pub base: Position,
    /// The history's name. `None` until the promotion has been recorded.
    #[n(2)]
    pub name: Option<ReplicationHistoryHash>,
}

/// The data that a server has, as its database driver reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverDataState {
    /// The server has no data.
    Empty,
    /// The server has data, but no replication position.
    Unplaced,
    /// The server has the data of this history, up to this offset.
    At(ReplicationHistoryHash, Lsn),
}

/// The decoded form of a [`Position`] from [`Lineage::position`]: no data, data at an unknown
/// position, or data at a known position.
///
/// Agents and the Raft log encode an unknown position as a position without an epoch, whose offset
/// cannot be compared with another server's. Code that compares servers must therefore use this
/// type. See the unknown replication position rule (N15).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataExtent {
    /// The server has no data.
    Empty,
    /// The server has data of unknown age, loaded from an append-only file or belonging to a
    /// history that the Raft log does not know.
    Unknown,
    /// The server's data extends to this position.
    Known(Position),
}

impl DataExtent {
    /// Decodes the position of a driver-managed server.
    pub fn from_position(position: Position) -> Self {
        match position {
            _ if position.epoch != Epoch::NONE => Self::Known(position),
            _ if position == Position::default() => Self::Empty,
            _ => Self::Unknown,
        }
    }
}

/// The most recent replication histories of a driver-managed service, in ascending order of epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[cbor(transparent)]
pub struct Lineage(#[n(0)] pub Vec<HistoryBranch>);

impl Lineage {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the history that the primary of `epoch` began.
    pub fn find_by_epoch(&self, epoch: Epoch) -> Option<&HistoryBranch> {
        self.0.iter().find(|branch| branch.epoch == epoch)
    }

    pub fn find_by_name(&self, name: ReplicationHistoryHash) -> Option<&HistoryBranch> {
        self.0.iter().find(|branch| branch.name == Some(name))
    }

    /// Adds the history of a new epoch, or fills in the name of a known one. A name never changes
    /// once it is set. Histories without a name are dropped, except for the newest.
    pub fn record_branch(&mut self, branch: HistoryBranch) {
        match self.0.binary_search_by_key(&branch.epoch, |known| known.epoch) {
            Ok(at) => self.0[at].name = self.0[at].name.or(branch.name),
            Err(at) => self.0.insert(at, branch),
        }
        let newest = self.0.last().map(|branch| branch.epoch);
        self.0.retain(|known| known.name.is_some() || Some(known.epoch) == newest);
        self.0.drain(..self.0.len().saturating_sub(MAX_HISTORIES));
    }

    /// Converts a driver's report into the position that agents send and the Raft log stores.
    /// [`DataExtent::from_position`] decodes it.
    ///
    /// Data of an unknown history gets no epoch. It then counts as containing none of the old
    /// primary's writes, so promoting it has an unbounded loss. It still differs from having no
    /// data, so that the promotion position check (N3) notices a wiped server.
    pub fn position(&self, data: DriverDataState) -> Position {
        let at = |epoch, end| Position { epoch, end, timeline: 0 };
        let (name, end) = match data {
            DriverDataState::Empty => return Position::default(),
            DriverDataState::Unplaced => return at(Epoch::NONE, Lsn(1)),
            DriverDataState::At(name, end) => (name, end),
        };
        let Some(own) = self.find_by_name(name) else { return at(Epoch::NONE, end.max(Lsn(1))) };
        let before = self
            .ancestry(own)
            .take_while(|branch| end < branch.base.end && !is_rule_disabled(Mutant::BelowFork));
        let epochs = before.map(|branch| branch.base.epoch).filter(|epoch| *epoch != Epoch::NONE);
        at(epochs.last().unwrap_or(own.epoch), end)
    }

    /// Returns true if a server at position `own` may have data that the history of `epoch` lacks.
    /// Under the timeline divergence rule (D16), such a server must not stream from that history as
    /// it is.
    pub fn may_have_diverged(&self, own: Position, epoch: Epoch) -> bool {
        let own = match DataExtent::from_position(own) {
            DataExtent::Empty => return false,
            DataExtent::Unknown => return true,
            DataExtent::Known(own) => own,
        };
        let mut forks =
            self.find_by_epoch(epoch).into_iter().flat_map(|branch| self.ancestry(branch));
        own.epoch != epoch
            && !forks.any(|fork| fork.base.epoch == own.epoch && own.end <= fork.base.end)
    }

    fn ancestry<'a>(&'a self, of: &'a HistoryBranch) -> impl Iterator<Item = &'a HistoryBranch> {
        std::iter::successors(Some(of), |branch| {
            self.find_by_epoch(branch.base.epoch).filter(|up| up.epoch < branch.epoch)
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::id::Revision;

    fn at(revision: u64, end: u64) -> Position {
        let epoch = Epoch { incarnation: revision.min(1), revision: Revision(revision) };
        Position { epoch, end: Lsn(end), timeline: 0 }
    }

    fn branch(of: u64, base: Position) -> HistoryBranch {
        HistoryBranch { epoch: at(of, 0).epoch, base, name: Some(ReplicationHistoryHash(of)) }
    }

    /// History 9 was abandoned, and 12 goes on from 8.
    fn lineage() -> Lineage {
        let forks = [(5, at(0, 0)), (8, at(5, 900)), (9, at(8, 1_500)), (12, at(8, 1_200))];
        Lineage(forks.map(|(of, base)| branch(of, base)).to_vec())
    }

    #[test]
    pub fn an_end_below_a_fork_belongs_to_the_history_before() {
        let position = |name, end| {
            lineage().position(DriverDataState::At(ReplicationHistoryHash(name), Lsn(end)))
        };
        assert_eq!(position(12, 1_200), at(12, 1_200));
        assert_eq!(position(12, 1_199), at(8, 1_199));
        assert_eq!(position(12, 700), at(5, 700));
        assert!(position(77, 9_000) < position(5, 0));
        assert!(lineage().position(DriverDataState::Empty) < position(77, 0));
    }

    #[test]
    fn data_without_a_recorded_history_is_unknown_whatever_its_end() {
        let extent = |data| DataExtent::from_position(lineage().position(data));
        let foreign = |end| DriverDataState::At(ReplicationHistoryHash(77), Lsn(end));
        assert_eq!(
            [DriverDataState::Unplaced, foreign(0), foreign(900)].map(extent),
            [DataExtent::Unknown; 3]
        );
        assert_eq!(extent(DriverDataState::Empty), DataExtent::Empty);
        assert_eq!(
            extent(DriverDataState::At(ReplicationHistoryHash(5), Lsn(1))),
            DataExtent::Known(at(5, 1))
        );
    }

    #[test]
    fn data_beyond_a_fork_or_of_another_history_has_diverged() {
        let diverges = |own| lineage().may_have_diverged(own, at(12, 0).epoch);
        assert!(![at(12, 5_000), at(8, 1_200), at(5, 900), at(0, 0)].into_iter().any(diverges));
        assert!([at(8, 1_201), at(5, 901), at(9, 1_500), at(0, 1)].into_iter().all(diverges));
    }

    #[test]
    fn grants_without_a_promotion_push_out_no_history() {
        let mut known = lineage();
        (12..99).for_each(|of| {
            known.record_branch(HistoryBranch { name: None, ..branch(of, at(12, 1)) })
        });
        assert_eq!(known.0[..known.0.len() - 1], lineage().0);
        (99..200).for_each(|of| known.record_branch(branch(of, at(of - 1, of))));
        assert_eq!(
            (known.0.len(), known.0[MAX_HISTORIES - 1].name),
            (MAX_HISTORIES, Some(ReplicationHistoryHash(199)))
        );
    }
}
