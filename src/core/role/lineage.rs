//! The histories of a database behind a driver, whose data carries no epoch (protocol.md N).
//!
//! ```text
//!  history x, epoch 5   0 ─────────── 900 ─── 950      a standby at (x, 950) has diverged
//!  history y, epoch 8                  └───────────── 2000
//!                                     base             (y, 700) is (x, 700): the name comes before the data
//! ```

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Lsn, Position};
use crate::id::Epoch;
use crate::mutant::{Mutant, leaves_out};

/// A standby that has missed more promotions needs a full copy anyway.
const MAX_HISTORIES: usize = 16;

/// The hash of the name that a driver gives a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[cbor(transparent)]
pub struct HistoryName(#[n(0)] pub u64);

impl HistoryName {
    /// The name as the log keeps it.
    pub fn from_text(text: &str) -> Self {
        Self(xxh3_64(text.as_bytes()))
    }
}

/// The history of one grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct HistoryBranch {
    /// The grant.
    #[n(0)]
    pub epoch: Epoch,
    /// The position for which the candidate got the grant.
    #[n(1)]
    pub base: Position,
    /// `None`: the promotion is not recorded.
    #[n(2)]
    pub name: Option<HistoryName>,
}

/// The data of a server, as its driver reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverDataState {
    /// None.
    Empty,
    /// Data without a position.
    Unplaced,
    /// This history, up to there.
    At(HistoryName, Lsn),
}

/// What a [`Position`] from [`Lineage::position`] says about the data of a server.
///
/// Agents and the log encode unknown data as a position without an epoch. Its end is not comparable with that
/// of another server, so code that compares servers must go through this type (N15).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataExtent {
    /// The server has no data.
    Empty,
    /// The server has data of an unknown age: from an append-only file, or of a history that the log lacks.
    Unknown,
    /// The data reaches this position.
    Known(Position),
}

impl DataExtent {
    /// Decodes the position of a server behind a driver.
    pub fn from_position(position: Position) -> Self {
        match position {
            _ if position.epoch != Epoch::NONE => Self::Known(position),
            _ if position == Position::default() => Self::Empty,
            _ => Self::Unknown,
        }
    }
}

/// The newest histories of a service, by rising epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[cbor(transparent)]
pub struct Lineage(#[n(0)] pub Vec<HistoryBranch>);

impl Lineage {
    /// Whether it has no history.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The history of a grant.
    pub fn find_by_epoch(&self, epoch: Epoch) -> Option<&HistoryBranch> {
        self.0.iter().find(|it| it.epoch == epoch)
    }

    /// The history with this name.
    pub fn find_by_name(&self, name: HistoryName) -> Option<&HistoryBranch> {
        self.0.iter().find(|it| it.name == Some(name))
    }

    /// Adds a grant, or the name of its history. A name never changes.
    pub fn record_branch(&mut self, branch: HistoryBranch) {
        match self.0.binary_search_by_key(&branch.epoch, |it| it.epoch) {
            Ok(at) => self.0[at].name = self.0[at].name.or(branch.name),
            Err(at) => self.0.insert(at, branch),
        }
        let newest = self.0.last().map(|it| it.epoch);
        self.0.retain(|it| it.name.is_some() || Some(it.epoch) == newest);
        self.0.drain(..self.0.len().saturating_sub(MAX_HISTORIES));
    }

    /// The position of a server, as agents send it and the log stores it; [`Extent::of`] decodes it. Unknown
    /// data covers no watermark, so its loss has no bound. It differs from no data, so N3 notices a wipe.
    pub fn position(&self, data: DriverDataState) -> Position {
        let at = |epoch, end| Position { epoch, end, timeline: 0 };
        let (name, end) = match data {
            DriverDataState::Empty => return Position::default(),
            DriverDataState::Unplaced => return at(Epoch::NONE, Lsn(1)),
            DriverDataState::At(name, end) => (name, end),
        };
        let Some(own) = self.find_by_name(name) else { return at(Epoch::NONE, end.max(Lsn(1))) };
        let before =
            self.ancestry(own).take_while(|it| end < it.base.end && !leaves_out(Mutant::BelowFork));
        let epochs = before.map(|it| it.base.epoch).filter(|epoch| *epoch != Epoch::NONE);
        at(epochs.last().unwrap_or(own.epoch), end)
    }

    /// D16: whether a server at `own` may have data that the history of `epoch` lacks.
    pub fn may_have_diverged(&self, own: Position, epoch: Epoch) -> bool {
        let own = match DataExtent::from_position(own) {
            DataExtent::Empty => return false,
            DataExtent::Unknown => return true,
            DataExtent::Known(own) => own,
        };
        let mut forks = self.find_by_epoch(epoch).into_iter().flat_map(|it| self.ancestry(it));
        own.epoch != epoch && !forks.any(|it| it.base.epoch == own.epoch && own.end <= it.base.end)
    }

    fn ancestry<'a>(&'a self, of: &'a HistoryBranch) -> impl Iterator<Item = &'a HistoryBranch> {
        std::iter::successors(Some(of), |it| {
            self.find_by_epoch(it.base.epoch).filter(|up| up.epoch < it.epoch)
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
        HistoryBranch { epoch: at(of, 0).epoch, base, name: Some(HistoryName(of)) }
    }

    /// History 9 was abandoned, and 12 goes on from 8.
    fn lineage() -> Lineage {
        let forks = [(5, at(0, 0)), (8, at(5, 900)), (9, at(8, 1_500)), (12, at(8, 1_200))];
        Lineage(forks.map(|(of, base)| branch(of, base)).to_vec())
    }

    #[test]
    pub fn an_end_below_a_fork_belongs_to_the_history_before() {
        let position =
            |name, end| lineage().position(DriverDataState::At(HistoryName(name), Lsn(end)));
        assert_eq!(position(12, 1_200), at(12, 1_200));
        assert_eq!(position(12, 1_199), at(8, 1_199));
        assert_eq!(position(12, 700), at(5, 700));
        assert!(position(77, 9_000) < position(5, 0));
        assert!(lineage().position(DriverDataState::Empty) < position(77, 0));
    }

    #[test]
    fn data_without_a_recorded_history_is_unknown_whatever_its_end() {
        let extent = |data| DataExtent::from_position(lineage().position(data));
        let foreign = |end| DriverDataState::At(HistoryName(77), Lsn(end));
        assert_eq!(
            [DriverDataState::Unplaced, foreign(0), foreign(900)].map(extent),
            [DataExtent::Unknown; 3]
        );
        assert_eq!(extent(DriverDataState::Empty), DataExtent::Empty);
        assert_eq!(
            extent(DriverDataState::At(HistoryName(5), Lsn(1))),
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
            (MAX_HISTORIES, Some(HistoryName(199)))
        );
    }
}
