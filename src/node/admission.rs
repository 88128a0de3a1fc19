//! Whether a node may vote. A node whose disk went back in time may not (protocol.md B).
//!
//! Both sides of every call between nodes show which start of which disk they are. A node compares
//! this with the newest start that it knows of the other node: from the replicated state, and from
//! what it heard since. A node that starts asks the other voters first. It neither votes nor
//! campaigns until a majority of the voters (itself included) has not objected. One objection is
//! enough for quarantine, and nothing in this process ends a quarantine. The reason: the disk has
//! forgotten votes or entries that the node acknowledged. The way back is a new node id on an empty
//! disk.
//!
//! The boot counter does not reveal an image of the disk that was taken during the newest boot. So
//! every node remembers what each other node has promised (votes, acknowledged entries), and every
//! process says what its disk held when it started.
//!
//! These checks miss two cases. The first is a promise that was heard only by nodes which have been
//! restarted since, or one of the last second that the leader did not hear. The second is a
//! majority that has itself lost the record of a start. A majority has a start in its log soon
//! after it happened, and any two majorities share a node. But a node that lags behind that record
//! does not object. Asking all nodes would reveal this case too, but then no node could restart
//! while another one is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use regent_core::id::{Incarnation, NodeId};
use regent_core::state::ReplicatedState;
use regent_raft::durable_position::DurablePosition;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

use crate::start::{CoordinatorStart, disk_state_from_metadata, incarnation_from_metadata};

/// Nodes whose starts are remembered; far above any real cluster, so that it bounds only nonsense.
const MAX_TRACKED_PEERS: usize = 1024;

/// Whether this node may vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmissionState {
    /// Too few others have answered yet.
    Asking,
    /// A majority did not object.
    Admitted,
    /// A node, the log or a mark on the disk objected. The reason is for people.
    Quarantined {
        /// The objection.
        why: String,
        /// The objection is about this disk. So it holds for ever, and is noted on the disk. Any
        /// other objection may be gone after the next start with another setting (the cluster's
        /// name, a certificate).
        is_about_disk: bool,
    },
}

/// What the replicated state says of the nodes, as far as it was applied here.
#[derive(Default)]
struct AppliedMembership {
    boots: BTreeMap<NodeId, CoordinatorStart>,
    members: BTreeSet<NodeId>,
    incarnation: Incarnation,
}

/// What is known of all nodes' starts, this one's standing among them.
pub struct Admission {
    node: NodeId,
    start: CoordinatorStart,
    accepted_starts: Mutex<BTreeMap<NodeId, CoordinatorStart>>,
    applied: RwLock<AppliedMembership>,
    /// The most that each node is known to have promised.
    acknowledged: Mutex<BTreeMap<NodeId, DurablePosition>>,
    /// Rises whenever a new start of any node becomes known: then every stream is judged again.
    starts_version: AtomicU64,
    state: watch::Sender<AdmissionState>,
    peer_incarnation: Mutex<Option<(NodeId, Incarnation)>>,
}

/// A node does not belong to this node's incarnation of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncarnationMismatch {
    /// It belongs to another incarnation.
    #[error(
        "coordinator {node} belongs to generation {theirs} of the cluster, but this coordinator \
         belongs to generation {ours} (a restore or recovery starts a new generation)"
    )]
    Other {
        /// Which node.
        node: NodeId,
        /// Its life.
        theirs: Incarnation,
        /// This node's.
        ours: Incarnation,
    },
    /// It has no state and is no member; the entry that makes it one may be on its way.
    #[error(
        "coordinator {node} has no data and is not a member of this cluster (generation {ours}); \
         if it has not been added yet, run `regent members add`"
    )]
    Unknown {
        /// Which node.
        node: NodeId,
        /// This node's life.
        ours: Incarnation,
    },
}

impl Admission {
    /// Nothing is known yet; this node is `node` with `start`.
    pub fn new(node: NodeId, start: CoordinatorStart) -> Self {
        Self {
            node,
            start,
            accepted_starts: Mutex::default(),
            applied: RwLock::default(),
            acknowledged: Mutex::default(),
            starts_version: AtomicU64::new(0),
            state: watch::Sender::new(AdmissionState::Asking),
            peer_incarnation: Mutex::default(),
        }
    }

    /// The cluster's row was applied, or the whole state was replaced. The caller has locked the
    /// state. So the needed parts are copied: a judgement of a call must not wait for `apply`.
    ///
    /// The log may know a later start of this very node than the one that runs. Then this disk is
    /// an old copy and the log was fetched from the other nodes since, or a copy of this disk runs
    /// elsewhere.
    pub fn update_from_state(&self, state: &ReplicatedState) {
        let cluster = state.cluster();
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
        if let Some(recorded) = self.recorded_start(self.node)
            && let Some(why) = self.start.rejection_reason(&recorded)
        {
            self.quarantine_self(format!("according to the Raft log, {why}"));
        }
    }

    /// This node's standing, kept current.
    pub fn watch_state(&self) -> watch::Receiver<AdmissionState> {
        self.state.subscribe()
    }

    /// Why this node may not vote; `None` when it may, or may soon.
    pub fn quarantine_reason(&self) -> Option<String> {
        match &*self.state.borrow() {
            AdmissionState::Quarantined { why, .. } => Some(why.clone()),
            AdmissionState::Asking | AdmissionState::Admitted => None,
        }
    }

    /// A majority did not object. Does nothing after a quarantine.
    pub fn admit(&self) -> bool {
        self.state.send_if_modified(|standing| {
            let admitted = *standing == AdmissionState::Asking;
            if admitted {
                *standing = AdmissionState::Admitted;
            }
            admitted
        });
        *self.state.borrow() == AdmissionState::Admitted
    }

    /// There is an objection to this disk: the node must not vote any more. The first reason that
    /// is about the disk stays.
    pub fn quarantine_self(&self, why: String) {
        self.state.send_if_modified(|standing| {
            let first =
                !matches!(standing, AdmissionState::Quarantined { is_about_disk: true, .. });
            if first {
                tracing::error!(
                    node = %self.node, why,
                    "QUARANTINED: this coordinator will not vote, because its data directory \
                     cannot be trusted; add it again under a new coordinator id, with an empty \
                     data directory"
                );
                *standing = AdmissionState::Quarantined { why, is_about_disk: true };
            }
            first
        });
    }

    /// There is an objection to this process, but not to its disk: the process does not vote. The
    /// first reason stays.
    pub fn quarantine_process(&self, why: String) {
        self.state.send_if_modified(|standing| {
            let first = !matches!(standing, AdmissionState::Quarantined { .. });
            if first {
                tracing::error!(
                    node = %self.node,
                    why,
                    "QUARANTINED: this coordinator will not vote, because another coordinator has \
                     rejected it; fix the cause (see the field `why`), then restart this \
                     coordinator"
                );
                *standing = AdmissionState::Quarantined { why, is_about_disk: false };
            }
            first
        });
    }

    /// The newest start known of `node`: what the log says, or what was heard since.
    fn newest_start(&self, node: NodeId) -> Option<CoordinatorStart> {
        let recorded = self.recorded_start(node);
        let heard = self.accepted_starts.lock().get(&node).copied();
        match (recorded, heard) {
            // The log wins unless the process we heard is a later boot of the very same disk.
            (Some(log), Some(ear)) if ear.disk == log.disk && ear.boot >= log.boot => Some(ear),
            (Some(log), _) => Some(log),
            (None, heard) => heard,
        }
    }

    /// The newest start of `node` in the log.
    pub fn recorded_start(&self, node: NodeId) -> Option<CoordinatorStart> {
        self.applied.read().boots.get(&node).copied()
    }

    /// A process that may speak for `node` has promised this, and the promise is on its disk.
    pub fn record_acknowledged(&self, node: NodeId, held: DurablePosition) {
        let mut promised = self.acknowledged.lock();
        let has_capacity = promised.len() < MAX_TRACKED_PEERS;
        match promised.get_mut(&node) {
            Some(known) => *known = held.max(*known),
            None if has_capacity => drop(promised.insert(node, held)),
            None => {}
        }
    }

    /// The most that `node` is known to have promised.
    pub fn highest_acknowledged(&self, node: NodeId) -> Option<DurablePosition> {
        self.acknowledged.lock().get(&node).copied()
    }

    /// Why a disk that held this when its process started is not the one that `node` promised with.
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

    /// Whether a process may speak for `node`. The process says that it is `start`, and what its
    /// disk held when it started. An accepted start is remembered. The boot counter alone does not
    /// reveal an image that was taken during the newest boot: the next start from that image counts
    /// one more, as an honest start does.
    ///
    /// # Errors
    /// Says what speaks against it, for people.
    pub fn validate_start(
        &self,
        node: NodeId,
        start: CoordinatorStart,
        held: Option<DurablePosition>,
    ) -> Result<(), String> {
        let judged = self.accepted_starts.lock().get(&node) == Some(&start);
        if let Some(newest) = self.newest_start(node) {
            // This node has judged this very start before. The process may have promised more
            // since, so its promises are no longer compared with what its disk held at the start. A
            // start that only the log has is judged here: the nodes that recorded it may have heard
            // of fewer promises.
            if newest == start && judged {
                return Ok(());
            }
            if let Some(why) = start.rejection_reason(&newest) {
                return Err(why);
            }
        }
        // A process that does not say what its disk held is judged as if the disk had held nothing.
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

    /// As [`Self::judge`], for the metadata of a request or an answer. It judges the incarnation as
    /// well.
    ///
    /// # Errors
    /// Says what speaks against it, or that the metadata is missing.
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

    /// Whether `node` belongs to this node's incarnation. After a recovery the old majority may
    /// come back. It belongs to another incarnation, and its entries and votes must not mix with
    /// those of this one.
    ///
    /// A node without a state has no incarnation yet. If this node has one, the other node counts
    /// only as a committed member. Otherwise an old node that was installed anew could win this
    /// node over for a cluster of the old members.
    ///
    /// # Errors
    /// Says which life each belongs to, or that the node is not known yet.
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

    /// Whether the committed membership, as far as it was applied here, has `node` in it.
    fn is_member(&self, node: NodeId) -> bool {
        self.applied.read().members.contains(&node)
    }

    /// Another node said which life of the cluster it belongs to; counter 0 is none.
    pub fn record_peer_incarnation(&self, node: NodeId, life: Incarnation) {
        if life.counter > 0 {
            *self.peer_incarnation.lock() = Some((node, life));
        }
    }

    /// A node that said that it belongs to a life of the cluster.
    pub fn peer_incarnation(&self) -> Option<(NodeId, Incarnation)> {
        *self.peer_incarnation.lock()
    }

    /// The incarnation of this node's state; counter 0 while there is none.
    pub fn incarnation(&self) -> Incarnation {
        self.applied.read().incarnation
    }

    /// Judges the node that opens a stream, and keeps what is needed to judge it again.
    ///
    /// # Errors
    /// As [`Self::judge_metadata`].
    pub fn admit_stream(
        self: &Arc<Self>,
        node: NodeId,
        metadata: &MetadataMap,
    ) -> Result<PeerStreamPermit, String> {
        // Read before the judgement: a start that becomes known meanwhile makes the next judgement
        // due.
        let validated_version = self.starts_version.load(Ordering::Acquire);
        self.validate_metadata(node, metadata)?;
        let start = CoordinatorStart::from_metadata(metadata)
            .ok_or("it did not send its disk id and boot counter")?;
        let held = disk_state_from_metadata(metadata);
        Ok(PeerStreamPermit { admission: self.clone(), node, start, held, validated_version })
    }
}

/// The right of one start of a node to go on speaking on a stream. The stream may outlive the
/// right: the node may be started from another copy of its disk meanwhile.
///
/// The node's incarnation is judged only once. A new member's state goes through the earlier
/// incarnations on its way to the present one. This must not end the stream that brings the state.
pub struct PeerStreamPermit {
    admission: Arc<Admission>,
    node: NodeId,
    start: CoordinatorStart,
    held: Option<DurablePosition>,
    validated_version: u64,
}

impl PeerStreamPermit {
    /// The node that this right belongs to.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Judges again if a new start of any node became known since. Otherwise this costs one load.
    ///
    /// # Errors
    /// Says what speaks against it now.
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
        let it = Admission::new(NodeId(1), start(1, 1, 1));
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
        let it = Admission::new(NodeId(1), start(1, 1, 1));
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
        metadata.insert(crate::start::START_HEADER, start.header());
        metadata
    }

    #[test]
    fn a_stream_loses_its_right_when_a_later_start_of_its_node_is_heard() {
        let it = Arc::new(Admission::new(NodeId(1), start(1, 1, 1)));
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
        let it = Admission::new(NodeId(1), start(1, 1, 1));
        it.quarantine_process("another cluster".into());
        it.quarantine_process("once more".into());
        assert_eq!(it.quarantine_reason().as_deref(), Some("another cluster"));
        // What is about the disk outlives the process, so it may not be hidden by what does not.
        it.quarantine_self("first".into());
        it.quarantine_self("second".into());
        it.quarantine_process("third".into());
        assert!(!it.admit());
        assert_eq!(it.quarantine_reason().as_deref(), Some("first"));
    }
}
