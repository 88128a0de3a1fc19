//! Metadata that every call between coordinators carries to identify the sender's disk and process
//! incarnation. Peers use it to detect a disk that was replaced, cloned or rolled back.

use std::fmt;

use regent_core::id::{Incarnation, NodeId, Nonce, Revision};
use regent_core::state::cluster::CoordinatorProcessStart;
use regent_raft::durable_position::DurablePosition;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// Metadata key for the sender's disk id, boot counter and nonce, in requests and responses.
pub const START_HEADER: &str = "regent-start";

/// Metadata key for the sender's cluster incarnation.
pub const INCARNATION_HEADER: &str = "regent-life";

/// Metadata key for the Raft vote and last log index that the sender's disk had at process start.
pub const DISK_STATE_HEADER: &str = "regent-held";

/// Encodes the Raft vote and last log index of a disk as a metadata value.
pub fn disk_state_header(held: DurablePosition) -> MetadataValue<Ascii> {
    let text = format!("{}.{}.{}", held.term, held.leader, held.last);
    text.parse().expect("digits and dots are ASCII")
}

/// Parses the Raft vote and last log index from metadata. Returns `None` if the header is missing
/// or malformed.
pub fn disk_state_from_metadata(metadata: &MetadataMap) -> Option<DurablePosition> {
    let mut parts = metadata.get(DISK_STATE_HEADER)?.to_str().ok()?.split('.').map(str::parse);
    let mut next = || parts.next()?.ok();
    let held = DurablePosition { term: next()?, leader: NodeId(next()?), last: Revision(next()?) };
    parts.next().is_none().then_some(held)
}

/// Encodes a cluster incarnation as a metadata value.
pub fn incarnation_header(life: Incarnation) -> MetadataValue<Ascii> {
    format!("{}.{:016x}", life.counter, life.id).parse().expect("digits and dots are ASCII")
}

/// Parses the cluster incarnation from metadata. Returns `None` if the header is missing or
/// malformed.
pub fn incarnation_from_metadata(metadata: &MetadataMap) -> Option<Incarnation> {
    let (counter, id) = metadata.get(INCARNATION_HEADER)?.to_str().ok()?.split_once('.')?;
    Some(Incarnation { counter: counter.parse().ok()?, id: u64::from_str_radix(id, 16).ok()? })
}

/// Identifies one run of a coordinator process by its disk id, boot counter and nonce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoordinatorStart {
    /// Random id of the data directory.
    pub disk: u64,
    /// Number of times that a coordinator has started from this data directory.
    pub boot: u64,
    /// Random id of the process.
    pub nonce: Nonce,
}

impl fmt::Display for CoordinatorStart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}.{:016x}", self.disk, self.boot, self.nonce.0)
    }
}

impl From<&CoordinatorProcessStart> for CoordinatorStart {
    fn from(boot: &CoordinatorProcessStart) -> Self {
        Self { disk: boot.disk, boot: boot.boot, nonce: boot.nonce }
    }
}

impl CoordinatorStart {
    /// Encodes this process incarnation as a metadata value.
    pub fn header(&self) -> MetadataValue<Ascii> {
        self.to_string().parse().expect("hex digits and dots are ASCII")
    }

    /// Parses the process incarnation from metadata. Returns `None` if the header is missing or
    /// malformed.
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        let text = metadata.get(START_HEADER)?.to_str().ok()?;
        let mut parts = text.split('.');
        let start = Self {
            disk: u64::from_str_radix(parts.next()?, 16).ok()?,
            boot: parts.next()?.parse().ok()?,
            nonce: Nonce(u64::from_str_radix(parts.next()?, 16).ok()?),
        };
        parts.next().is_none().then_some(start)
    }

    /// Compares this process with the newest known start of the same coordinator. Returns the
    /// reason to reject the process, or `None` if it is acceptable.
    pub fn rejection_reason(&self, newest: &Self) -> Option<String> {
        if self.disk != newest.disk {
            return Some(format!(
                "its disk id is {:016x}, but this coordinator id is registered with disk {:016x}; \
                 a new disk needs a new coordinator id",
                self.disk, newest.disk
            ));
        }
        if self.boot < newest.boot {
            return Some(format!(
                "its boot counter is {}, but had already reached {}: its disk was restored from \
                 an older copy or has lost writes",
                self.boot, newest.boot
            ));
        }
        if self.boot == newest.boot && self.nonce != newest.nonce {
            return Some(format!(
                "another process has already started with boot counter {}: its disk was cloned, \
                 or restored from an older copy",
                self.boot
            ));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(disk: u64, boot: u64, nonce: u64) -> CoordinatorStart {
        CoordinatorStart { disk, boot, nonce: Nonce(nonce) }
    }

    #[test]
    fn only_the_same_process_or_a_later_boot_of_the_same_disk_is_welcome() {
        let newest = start(7, 5, 1);
        assert_eq!(start(7, 5, 1).rejection_reason(&newest), None);
        assert_eq!(start(7, 6, 2).rejection_reason(&newest), None);
        for bad in [start(7, 5, 2), start(7, 4, 1), start(7, 4, 9), start(8, 9, 9)] {
            assert!(bad.rejection_reason(&newest).is_some(), "{bad}");
        }
    }

    #[test]
    fn what_a_disk_held_survives_a_round_trip_and_nonsense_is_none() {
        let mut metadata = MetadataMap::new();
        let it = DurablePosition { term: 7, leader: NodeId(u64::MAX), last: Revision(3) };
        metadata.insert(DISK_STATE_HEADER, disk_state_header(it));
        assert_eq!(disk_state_from_metadata(&metadata), Some(it));
        for bad in ["", "1.2", "x.1.1", "1.2.3.4", "1.-2.3"] {
            metadata.insert(DISK_STATE_HEADER, bad.parse().expect("ascii"));
            assert_eq!(disk_state_from_metadata(&metadata), None, "{bad}");
        }
    }

    #[test]
    fn the_header_survives_a_round_trip_and_nonsense_is_none() {
        let mut metadata = MetadataMap::new();
        let it = start(u64::MAX, 3, 1);
        metadata.insert(START_HEADER, it.header());
        assert_eq!(CoordinatorStart::from_metadata(&metadata), Some(it));
        for bad in ["", "1.2", "x.1.1", "1.2.3.4", "1.-2.3"] {
            metadata.insert(START_HEADER, bad.parse().expect("ascii"));
            assert_eq!(CoordinatorStart::from_metadata(&metadata), None, "{bad}");
        }
    }
}
