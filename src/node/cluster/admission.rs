//! Decides whether a coordinator may vote. One whose disk was rolled back must not, because it has
//! forgotten votes or entries that it acknowledged.
//!
//! In every call between coordinators, both sides send their disk id and boot counter. The receiver
//! compares them with the newest start that it knows of the sender, from the replicated state or
//! from earlier calls. A starting coordinator neither votes nor campaigns until a majority of the
//! voters, itself included, has accepted it. A single objection quarantines it for the rest of the
//! process. After a rollback, it must rejoin with a new id and an empty disk.
//!
//! The boot counter does not reveal a disk image that was taken during the newest boot. So each
//! coordinator also remembers the votes and entries that the others have acknowledged, and each
//! process reports what its disk contained at startup.
//!
//! These checks miss two cases:
//!
//! - An acknowledgement that is known only to coordinators that have since restarted, or one from
//!   the last second that the leader did not receive.
//! - A majority that lacks the record of a start. A start reaches a majority's log soon, and any
//!   two majorities overlap, but a coordinator that lags behind that record does not object. Asking
//!   all coordinators would reveal this, but then none could restart while another is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use regent_core::id::{Incarnation, NodeId};
use regent_core::state::ReplicatedState;
use regent_raft::durable_position::DurablePosition;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

use crate::cluster::start::{
    CoordinatorStart, disk_state_from_metadata, incarnation_from_metadata,
};

/// Maximum number of coordinators whose starts are remembered. It is far above any real cluster
/// size, and only limits memory use on bogus input.
const MAX_TRACKED_PEERS: usize = 1024;

/// Whether this coordinator may vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VotingAdmissionState {
    /// Too few other voters have accepted this coordinator so far.
    Asking,
    /// A majority accepted this coordinator, and nobody objected.
    Admitted,
    /// Another coordinator, the Raft log or a marker on disk objected, so this coordinator must not
    /// vote.
    Quarantined {
        /// The objection, as text for operators.
        why: String,
        /// True if the objection concerns this disk, so that it is permanent and is recorded on the
        /// disk. Other objections may disappear after a restart with a different setting, such as
        /// the cluster name or a certificate.
        is_about_disk: bool,
    },
}

/// A copy of the locally applied state's information about the coordinators.
#[derive(Default)]
struct AppliedMembership {
    boots: BTreeMap<NodeId, CoordinatorStart>,
    members: BTreeSet<NodeId>,
    incarnation: Incarnation,
}

/// Tracks the known process starts of all coordinators, and whether this coordinator may vote.
pub struct VotingAdmission {
    node: NodeId,
    start: CoordinatorStart,
    accepted_starts: Mutex<BTreeMap<NodeId, CoordinatorStart>>,
    applied: RwLock<AppliedMembership>,
    /// The highest vote and log position that each coordinator is known to have acknowledged.
    acknowledged: Mutex<BTreeMap<NodeId, DurablePosition>>,
    /// Incremented whenever a new start of any coordinator may have become known, so that every
    /// open stream is validated again.
    starts_version: AtomicU64,
    state: watch::Sender<VotingAdmissionState>,
    peer_incarnation: Mutex<Option<(NodeId, Incarnation)>>,
}

/// The error for a peer that does not belong to this coordinator's cluster incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncarnationMismatch {
    /// The peer belongs to a different cluster incarnation.
    #[error(
        "coordinator {node} belongs to generation {theirs} of the cluster, but this coordinator \
         belongs to generation {ours} (a restore or recovery starts a new generation)"
    )]
    Other {
        /// The peer's id.
        node: NodeId,
        /// The peer's cluster incarnation.
        theirs: Incarnation,
        /// This coordinator's cluster incarnation.
        ours: Incarnation,
    },
    /// The peer has no state and is not a member. The entry that adds it may not have been applied
    /// here yet.
    #[error(
        "coordinator {node} has no data and is not a member of this cluster (generation {ours}); \
         if it has not been added yet, run `regent members add`"
    )]
    Unknown {
        /// The peer's id.
        node: NodeId,
        /// This coordinator's cluster incarnation.
        ours: Incarnation,
    },
}

impl VotingAdmission {
    /// Creates the admission state for coordinator `node` in its current process `start`, knowing
    /// nothing about its peers.
    pub fn new(node: NodeId, start: CoordinatorStart) -> Self {
        Self {
            node,
            start,
            accepted_starts: Mutex::default(),
            applied: RwLock::default(),
            acknowledged: Mutex::default(),
            starts_version: AtomicU64::new(0),
            state: watch::Sender::new(VotingAdmissionState::Asking),
            peer_incarnation: Mutex::default(),
        }
    }

    /// Updates the membership after the cluster's row was applied or the whole state was replaced.
    /// It copies what it needs, so that validating a call never waits for `apply`.
    ///
    /// Quarantines this coordinator if the Raft log records a later start of it than the running
    /// one. Either this disk is an old copy that has since fetched the log from its peers, or a
    /// copy of this disk is running elsewhere.
    pub fn update_from_state(&self, state: &ReplicatedState) {
        let cluster = state.cluster_row();
        *self.applied.write() = AppliedMembership {
            boots: cluster
                .boots
                .iter()
                .map(|(node, boot)| (*node, CoordinatorStart::from(boot)))
                .collect(),
            members: cluster.voters.iter().chain(&cluster.learners).copied().collect(),
            incarnation: cluster.incarnation,
        };
        self.starts_version.fetch_add(1, Ordering::AcqRel);
        if let Some(recorded) = self.newest_recorded_start(self.node)
            && let Some(why) = self.start.rejection_reason(&recorded)
        {
            self.quarantine_disk(format!("according to the Raft log, {why}"));
        }
    }

    /// Returns a receiver that follows whether this coordinator may vote.
    pub fn watch_state(&self) -> watch::Receiver<VotingAdmissionState> {
        self.state.subscribe()
    }

    /// Returns the reason why this coordinator is quarantined, or `None` if it is not.
    pub fn quarantine_reason(&self) -> Option<String> {
        match &*self.state.borrow() {
            VotingAdmissionState::Quarantined { why, .. } => Some(why.clone()),
            VotingAdmissionState::Asking | VotingAdmissionState::Admitted => None,
        }
    }

    /// Admits this coordinator after a majority has accepted it, unless it is quarantined. Returns
    /// true if it is now admitted.
    pub fn admit(&self) -> bool {
        self.state.send_if_modified(|standing| {
            let admitted = *standing == VotingAdmissionState::Asking;
            if admitted {
                *standing = VotingAdmissionState::Admitted;
            }
            admitted
        });
        *self.state.borrow() == VotingAdmissionState::Admitted
    }

    /// Quarantines this coordinator because its disk cannot be trusted. Only the first reason that
    /// concerns the disk is kept.
    pub fn quarantine_disk(&self, why: String) {
        self.state.send_if_modified(|standing| {
            let first =
                !matches!(standing, VotingAdmissionState::Quarantined { is_about_disk: true, .. });
            if first {
                tracing::error!(
                    node = %self.node, why,
                    "QUARANTINED: this coordinator will not vote, because its data directory \
                     cannot be trusted; add it again under a new coordinator id, with an empty \
                     data directory"
                );
                *standing = VotingAdmissionState::Quarantined { why, is_about_disk: true };
            }
            first
        });
    }

    /// Stops this process from voting, because of an objection that does not concern its disk. Only
    /// the first reason is kept.
    pub fn quarantine_process(&self, why: String) {
        self.state.send_if_modified(|standing| {
            let first = !matches!(standing, VotingAdmissionState::Quarantined { .. });
            if first {
                tracing::error!(
                    node = %self.node,
                    why,
                    "QUARANTINED: this coordinator will not vote, because another coordinator has \
                     rejected it; fix the cause (see the field `why`), then restart this \
                     coordinator"
                );
                *standing = VotingAdmissionState::Quarantined { why, is_about_disk: false };
            }
            first
        });
    }

    /// Returns the newest known start of `node`, from the Raft log or from a later call.
    fn newest_start(&self, node: NodeId) -> Option<CoordinatorStart> {
        let recorded = self.newest_recorded_start(node);
        let heard = self.accepted_starts.lock().get(&node).copied();
        match (recorded, heard) {
            // The Raft log wins, unless the process that called has the same disk and at least the
            // logged boot number.
            (Some(log), Some(ear)) if ear.disk == log.disk && ear.boot >= log.boot => Some(ear),
            (Some(log), _) => Some(log),
            (None, heard) => heard,
        }
    }

    /// Returns the newest start of `node` that the Raft log records.
    pub fn newest_recorded_start(&self, node: NodeId) -> Option<CoordinatorStart> {
        self.applied.read().boots.get(&node).copied()
    }

    /// Records that an accepted process of `node` has durably acknowledged this vote and log
    /// position.
    pub fn record_acknowledged(&self, node: NodeId, held: DurablePosition) {
        let mut promised = self.acknowledged.lock();
        let has_capacity = promised.len() < MAX_TRACKED_PEERS;
        match promised.get_mut(&node) {
            Some(known) => *known = held.max(*known),
            None if has_capacity => drop(promised.insert(node, held)),
            None => {}
        }
    }

    /// Returns the highest vote and log position that `node` is known to have acknowledged.
    pub fn highest_acknowledged(&self, node: NodeId) -> Option<DurablePosition> {
        self.acknowledged.lock().get(&node).copied()
    }

    /// Returns an objection if `held`, the disk's content at process start, is less than what
    /// `node` had already acknowledged.
    fn lost_writes_objection(&self, node: NodeId, held: DurablePosition) -> Option<String> {
        let promised = self.highest_acknowledged(node).filter(|promised| held < *promised)?;
        let show = |it: DurablePosition| {
            format!("term {} of coordinator {}, entry {}", it.term, it.leader, it.last)
        };
        Some(format!(
            "its Raft log ended at {} when it started, but it had already acknowledged {}: its \
             disk has lost writes or was restored from an older copy",
            show(held),
            show(promised)
        ))
    }

    /// Checks whether a process may act as coordinator `node`, and remembers its `start` if so.
    ///
    /// `held` is what its disk contained at startup. The boot counter alone does not reveal an
    /// image that was taken during the newest boot, because a start from that image increments it
    /// like any other start.
    ///
    /// # Errors
    /// The objection, as text for operators.
    pub fn validate_start(
        &self,
        node: NodeId,
        start: CoordinatorStart,
        held: Option<DurablePosition>,
    ) -> Result<(), String> {
        let judged = self.accepted_starts.lock().get(&node) == Some(&start);
        if let Some(newest) = self.newest_start(node) {
            // This start was already validated here. The process may have acknowledged more since,
            // so do not compare with its disk's content at startup again. A start that is known
            // only from the Raft log must still be validated, because the coordinators that
            // recorded it may have known of fewer acknowledgements.
            if newest == start && judged {
                return Ok(());
            }
            if let Some(why) = start.rejection_reason(&newest) {
                return Err(why);
            }
        }
        // A process that does not report its disk's content is treated as if the disk had been
        // empty.
        if let Some(why) = self.lost_writes_objection(node, held.unwrap_or_default()) {
            return Err(why);
        }
        let mut heard = self.accepted_starts.lock();
        if heard.len() < MAX_TRACKED_PEERS || heard.contains_key(&node) {
            heard.insert(node, start);
            drop(heard);
            self.starts_version.fetch_add(1, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Like [`Self::validate_start`], but reads the start from the metadata of a request or
    /// response, and also checks the cluster incarnation.
    ///
    /// # Errors
    /// The objection, or that the metadata is missing.
    pub fn validate_metadata(&self, node: NodeId, metadata: &MetadataMap) -> Result<(), String> {
        let start = CoordinatorStart::from_metadata(metadata).ok_or_else(|| {
            format!(
                "coordinator {node} did not send its disk id and boot counter, which are \
                needed to detect a disk that was restored from an older copy"
            )
        })?;
        self.validate_incarnation(node, metadata).map_err(|other| other.to_string())?;
        self.validate_start(node, start, disk_state_from_metadata(metadata))
    }

    /// Checks that `node` belongs to this coordinator's cluster incarnation. After a recovery the
    /// old majority may return, and its entries and votes must not mix with those of the new
    /// incarnation.
    ///
    /// A coordinator without state has no incarnation yet. If this coordinator has one, it accepts
    /// such a peer only if the peer is a committed member. Otherwise a reinstalled old coordinator
    /// could draw this one into a cluster of the old members.
    ///
    /// # Errors
    /// The incarnations differ, or the peer is not known as a member yet.
    pub fn validate_incarnation(
        &self,
        node: NodeId,
        metadata: &MetadataMap,
    ) -> Result<(), IncarnationMismatch> {
        let theirs = incarnation_from_metadata(metadata).unwrap_or_default();
        let ours = self.incarnation();
        if ours.counter == 0 || theirs == ours {
            return Ok(());
        }
        if theirs.counter > 0 {
            return Err(IncarnationMismatch::Other { node, theirs, ours });
        }
        if self.is_member(node) { Ok(()) } else { Err(IncarnationMismatch::Unknown { node, ours }) }
    }

    /// True if `node` is in the committed membership, as far as it has been applied here.
    fn is_member(&self, node: NodeId) -> bool {
        self.applied.read().members.contains(&node)
    }

    /// Records the cluster incarnation that a peer reported. A counter of 0 means none, and is
    /// ignored.
    pub fn record_peer_incarnation(&self, node: NodeId, life: Incarnation) {
        if life.counter > 0 {
            *self.peer_incarnation.lock() = Some((node, life));
        }
    }

    /// Returns a peer that reported an existing cluster incarnation, if any has.
    pub fn peer_with_incarnation(&self) -> Option<(NodeId, Incarnation)> {
        *self.peer_incarnation.lock()
    }

    /// Returns the cluster incarnation of this coordinator's state. Its counter is 0 while there is
    /// none.
    pub fn incarnation(&self) -> Incarnation {
        self.applied.read().incarnation
    }

    /// Validates the coordinator that opens a stream, and returns a permit with which it can be
    /// validated again later.
    ///
    /// # Errors
    /// As [`Self::validate_metadata`].
    pub fn admit_stream(
        self: &Arc<Self>,
        node: NodeId,
        metadata: &MetadataMap,
    ) -> Result<PeerStreamPermit, String> {
        // Read the version before validating, so that a start that becomes known meanwhile triggers
        // another validation.
        let validated_version = self.starts_version.load(Ordering::Acquire);
        self.validate_metadata(node, metadata)?;
        let start = CoordinatorStart::from_metadata(metadata)
            .ok_or("it did not send its disk id and boot counter")?;
        let held = disk_state_from_metadata(metadata);
        Ok(PeerStreamPermit { admission: self.clone(), node, start, held, validated_version })
    }
}

/// Permission for one process of a peer coordinator to keep using a stream. It can become invalid
/// while the stream is open, if the peer is started from another copy of its disk.
///
/// The cluster incarnation is checked only when the stream opens. A new member's state passes
/// through earlier incarnations while it catches up, which must not end the stream that delivers
/// the state.
pub struct PeerStreamPermit {
    admission: Arc<VotingAdmission>,
    node: NodeId,
    start: CoordinatorStart,
    held: Option<DurablePosition>,
    validated_version: u64,
}

impl PeerStreamPermit {
    /// Returns the coordinator to which this permit belongs.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Validates the peer again if a new start of any coordinator has become known. Otherwise this
    /// costs one atomic load.
    ///
    /// # Errors
    /// The objection to the peer.
    pub fn revalidate(&mut self) -> Result<(), String> {
        let learned = self.admission.starts_version.load(Ordering::Acquire);
        if learned != self.validated_version {
            self.admission.validate_start(self.node, self.start, self.held)?;
            self.validated_version = learned;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use regent_core::id::{Nonce, Revision};

    fn start(disk: u64, boot: u64, nonce: u64) -> CoordinatorStart {
        CoordinatorStart { disk, boot, nonce: Nonce(nonce) }
    }

    #[test]
    fn an_older_process_of_a_node_is_refused_once_a_newer_was_heard() {
        let it = VotingAdmission::new(NodeId(1), start(1, 1, 1));
        assert_eq!(it.validate_start(NodeId(2), start(5, 3, 1), None), Ok(()));
        assert_eq!(it.validate_start(NodeId(2), start(5, 4, 2), None), Ok(()));
        assert!(it.validate_start(NodeId(2), start(5, 3, 1), None).is_err());
        assert!(it.validate_start(NodeId(2), start(5, 4, 3), None).is_err(), "a copied disk");
        assert_eq!(
            it.validate_start(NodeId(2), start(5, 4, 2), None),
            Ok(()),
            "and the true one goes on"
        );
    }

    #[test]
    fn an_image_of_the_newest_boot_is_known_by_what_it_forgot() {
        let held = |term, last| DurablePosition { term, leader: NodeId(1), last: Revision(last) };
        let it = VotingAdmission::new(NodeId(1), start(1, 1, 1));
        let node = NodeId(2);
        assert_eq!(it.validate_start(node, start(5, 5, 1), Some(held(3, 40))), Ok(()));
        it.record_acknowledged(node, held(3, 70));
        it.record_acknowledged(node, held(3, 60));
        for forgot in [held(2, 90), held(3, 69), held(0, 0)] {
            let why = it.validate_start(node, start(5, 6, 2), Some(forgot)).expect_err("it forgot");
            assert!(why.contains("entry 70"), "{why}");
        }
        // The process that promised is not measured by what it held when it started.
        assert_eq!(it.validate_start(node, start(5, 5, 1), Some(held(3, 40))), Ok(()));
        // Nor does a majority that heard less make it right.
        it.applied.write().boots.insert(node, start(5, 6, 2));
        assert!(it.validate_start(node, start(5, 6, 2), Some(held(3, 69))).is_err());
        // A later leader may have cut what was never committed.
        assert_eq!(it.validate_start(node, start(5, 6, 2), Some(held(4, 50))), Ok(()));
    }

    fn metadata(start: CoordinatorStart) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert(crate::cluster::start::START_HEADER, start.header());
        metadata
    }

    #[test]
    fn a_stream_loses_its_right_when_a_later_start_of_its_node_is_heard() {
        let it = Arc::new(VotingAdmission::new(NodeId(1), start(1, 1, 1)));
        let mut old = it.admit_stream(NodeId(2), &metadata(start(5, 3, 1))).expect("the first");
        let mut other =
            it.admit_stream(NodeId(3), &metadata(start(6, 1, 1))).expect("another node");
        assert_eq!(old.revalidate(), Ok(()));
        let mut new = it.admit_stream(NodeId(2), &metadata(start(5, 4, 2))).expect("a later boot");
        assert!(old.revalidate().is_err() && old.revalidate().is_err());
        assert_eq!((new.revalidate(), other.revalidate()), (Ok(()), Ok(())));
    }

    #[test]
    fn nothing_ends_a_quarantine() {
        let it = VotingAdmission::new(NodeId(1), start(1, 1, 1));
        it.quarantine_process("another cluster".into());
        it.quarantine_process("once more".into());
        assert_eq!(it.quarantine_reason().as_deref(), Some("another cluster"));
        // What is about the disk outlives the process, so it may not be hidden by what does not.
        it.quarantine_disk("first".into());
        it.quarantine_disk("second".into());
        it.quarantine_process("third".into());
        assert!(!it.admit());
        assert_eq!(it.quarantine_reason().as_deref(), Some("first"));
    }
}
