//! The cluster row and its command handlers. The row holds the cluster's name, incarnation, timing
//! profile, feature level and membership, and the most recent start of each coordinator.
//!
//! The feature level and the incarnation only increase. Under the unique coordinator id rule (I9),
//! an id is never assigned twice, not even after its coordinator was removed.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::describe::{check_reason_length, check_text_length};
use super::election::{self, Election};
use super::journal::Transaction;
use super::partition::Partition;
use super::role;
use super::service::{self, DeclaredService, ServiceLifecycle};
use super::tables::Tables;
use crate::effect::LeaseClockEvent;
use crate::id::{Incarnation, NodeId, Nonce, Revision};
use crate::limits::{
    MAX_NAME_BYTES, MAX_RECORDED_COORDINATORS, MAX_TEXT_BYTES, MAX_TTL_MS, MIN_INCARNATION_WAIT_MS,
};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::timing::{RaftTimingProfile, TimingError};

/// The replicated settings and membership of the coordinator cluster itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ClusterRow {
    /// The cluster's display name. Empty until `Bootstrap` is applied.
    #[n(0)]
    pub name: String,
    /// The current incarnation, which changes with each restore or recovery of the coordinators.
    /// Its counter is 0 until `Bootstrap` is applied.
    #[n(1)]
    pub incarnation: Incarnation,
    /// The Raft and network timing against which the lease timing budget rule (C6) validates TTLs.
    #[n(2)]
    pub timing: RaftTimingProfile,
    /// The highest feature level whose log entries every coordinator can read (see
    /// [`super::version`]).
    #[n(3)]
    pub feature_level: u32,
    /// The most recent process start that each coordinator has reported.
    #[n(4)]
    pub boots: BTreeMap<NodeId, CoordinatorProcessStart>,
    /// The highest coordinator id that was ever allocated, reported a start, or became a member.
    #[n(5)]
    pub highest_node: NodeId,
    /// The voting coordinators, according to the newest Raft membership entry.
    #[n(6)]
    pub voters: Vec<NodeId>,
    /// The non-voting coordinators, according to the newest Raft membership entry.
    #[n(7)]
    pub learners: Vec<NodeId>,
    /// Revision of the `Bootstrap` entry, or 0 before the cluster is bootstrapped.
    #[n(8)]
    pub created: Revision,
    /// Revision of the last change of this row.
    #[n(9)]
    pub changed: Revision,
    /// While this is not 0, nothing is granted until the Raft leader has waited for leases with
    /// this TTL (in milliseconds) to expire. It is set when a new incarnation begins. Otherwise a
    /// holder from the previous incarnation could still rely on its lease, which would violate the
    /// lease exclusivity rule (S5).
    #[n(10)]
    pub grants_held_ms: u64,
}

/// The most recent process start of one coordinator. It is used to detect a replaced or rolled-back
/// disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CoordinatorProcessStart {
    /// Random id of the coordinator's data directory.
    #[n(0)]
    pub disk: u64,
    /// Boot counter, which the coordinator increments and fsyncs at each start.
    #[n(1)]
    pub boot: u64,
    /// Random value that identifies this run of the coordinator process.
    #[n(2)]
    pub nonce: Nonce,
    /// Revision of the log entry that recorded this start.
    #[n(3)]
    pub recorded: Revision,
}

impl Default for ClusterRow {
    fn default() -> Self {
        Self {
            name: String::new(),
            incarnation: Incarnation::default(),
            timing: RaftTimingProfile::LAN,
            feature_level: super::version::FIRST_FEATURE_LEVEL,
            boots: BTreeMap::new(),
            highest_node: NodeId(0),
            voters: Vec::new(),
            learners: Vec::new(),
            created: Revision(0),
            changed: Revision(0),
            grants_held_ms: 0,
        }
    }
}

impl ClusterRow {
    /// Returns true once the `Bootstrap` command has been applied.
    pub fn is_bootstrapped(&self) -> bool {
        self.created != Revision(0)
    }
}

pub(super) fn bootstrap(
    tx: &mut Transaction<'_>,
    incarnation: Incarnation,
    name: String,
    timing: RaftTimingProfile,
) -> Result<Reply, Rejection> {
    check_text_length("cluster", &name, MAX_NAME_BYTES)?;
    check_timing(&timing)?;
    let row = tx.tables().cluster_row().clone();
    if row.is_bootstrapped() {
        // Accept a repeat, because the first Raft leader may have crashed before it learned that
        // its bootstrap succeeded.
        if row.incarnation == incarnation && row.name == name {
            return Ok(Reply::Done { revision: row.created });
        }
        let what = "cluster".to_owned();
        return Err(Rejection::AlreadyExists { what, name: row.name, revision: row.created });
    }
    if incarnation.counter == 0 {
        return Err(Rejection::IncarnationStale { have: row.incarnation, got: incarnation });
    }
    let outcome = reason!(bootstrapped, incarnation);
    let (created, changed) = (tx.revision, tx.revision);
    tx.set_cluster(ClusterRow { name: name.clone(), incarnation, timing, created, changed, ..row });
    tx.audit("cluster.bootstrap", &name, "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Begins a new cluster incarnation after a restore or recovery of the coordinators. This voids all
/// sessions, leases, election queues and partition ownerships, and marks every service as not yet
/// adopted. Epochs are kept, because they must never decrease.
///
/// The recorded coordinator starts are cleared too. They describe the disks of the cluster that was
/// backed up, and would permanently prevent a new coordinator with an old id from voting.
///
/// A single audit record summarizes all election leaderships that end. A hundred thousand separate
/// records would add no information, and would push everything else out of the retained audit
/// window.
pub(super) fn begin_incarnation(
    tx: &mut Transaction<'_>,
    incarnation: Incarnation,
    reason: &Reason,
    grant_delay_ms: Option<u64>,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    if let Some(grant_delay_ms) = grant_delay_ms.filter(|ms| *ms > MAX_TTL_MS) {
        let problem = reason!(hold_too_long, hold_ms = grant_delay_ms);
        let (field, fix) = ("hold_ms".to_owned(), reason!(fix_at_most, most = MAX_TTL_MS));
        return Err(Rejection::Invalid { field, problem, fix });
    }
    let row = tx.tables().cluster_row().clone();
    if row.incarnation == incarnation {
        return Ok(Reply::Done { revision: row.changed });
    }
    // Reject an equal counter too: with a different id, it belongs to another cluster's restore of
    // the same backup.
    if incarnation.counter <= row.incarnation.counter {
        return Err(Rejection::IncarnationStale { have: row.incarnation, got: incarnation });
    }
    let (leaderships, owners) = (void_elections(tx), void_partitions(tx));
    let sessions = tx.tables().sessions().len();
    let grants_held_ms = grant_delay_ms.unwrap_or_else(|| restore_grant_delay_ms(tx.tables()));
    super::extras::pin_stream_names(tx);
    role::lifecycle::reset_for_new_incarnation(tx, grants_held_ms);
    tx.end_all_sessions();
    mark_services_unadopted(tx);
    let was = row.incarnation;
    let (boots, changed) = (BTreeMap::new(), tx.revision);
    let name = row.name.clone();
    tx.set_cluster(ClusterRow { incarnation, boots, changed, grants_held_ms, ..row });
    super::pair::reset_after_restore(tx);
    tx.push_clock_effect(LeaseClockEvent::Reset);
    let outcome =
        reason!(incarnation_begun, was, incarnation, sessions, leaderships, owners, grants_held_ms);
    tx.audit("cluster.incarnation", &name, reason, &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Returns the TTL in milliseconds that a new incarnation, starting from this state, must wait out
/// before it grants anything.
pub(super) fn restore_grant_delay_ms(tables: &Tables) -> u64 {
    let ttls = tables.sessions().values().map(|session| session.ttl_ms);
    // If the previous incarnation is itself still waiting for old leases, the new one inherits that
    // wait.
    ttls.max().unwrap_or(0).max(tables.cluster_row().grants_held_ms).max(MIN_INCARNATION_WAIT_MS)
}

/// Ends the grant delay of a new incarnation, once all leases of the previous incarnation must have
/// expired. Each election without a leader is granted to its next candidate.
pub(super) fn resume_grants(
    tx: &mut Transaction<'_>,
    incarnation: Incarnation,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    let row = tx.tables().cluster_row().clone();
    if incarnation != row.incarnation {
        return Err(Rejection::IncarnationStale { have: row.incarnation, got: incarnation });
    }
    if row.grants_held_ms == 0 {
        return Ok(Reply::Unchanged { revision: row.changed });
    }
    if !election::grant_vacant_elections(tx) {
        // More elections remain than fit in one entry. The Raft leader repeats this command while
        // the grant delay is still set.
        return Ok(Reply::Done { revision: tx.revision });
    }
    let (name, changed) = (row.name.clone(), tx.revision);
    let outcome = reason!(grants_opened, ttl_ms = row.grants_held_ms);
    tx.set_cluster(ClusterRow { grants_held_ms: 0, changed, ..row });
    tx.audit("cluster.grants", &name, reason!(old_leases_over), &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

fn void_elections(tx: &mut Transaction<'_>) -> usize {
    let placed: Vec<_> = tx
        .tables()
        .elections()
        .iter()
        .filter(|(_, row)| row.holder.is_some() || !row.queue.is_empty())
        .map(|(name, row)| (name.clone(), row.clone()))
        .collect();
    let mut held = 0;
    for (name, row) in placed {
        held += usize::from(row.holder.is_some());
        let Election { epoch, preferred, created, .. } = Election::clone(&row);
        let changed = tx.revision;
        let row = Election { epoch, holder: None, queue: Vec::new(), preferred, created, changed };
        tx.set_election(&name, Some(row));
    }
    held
}

fn void_partitions(tx: &mut Transaction<'_>) -> usize {
    let owned: Vec<_> = tx
        .tables()
        .partitions()
        .iter()
        .filter(|(_, row)| row.owner.is_some())
        .map(|(key, row)| (key.clone(), row.epoch))
        .collect();
    for (key, epoch) in &owned {
        let row = Partition { epoch: *epoch, owner: None, changed: tx.revision };
        tx.set_partition(key, Some(row));
    }
    owned.len()
}

fn mark_services_unadopted(tx: &mut Transaction<'_>) {
    let rows: Vec<_> = tx
        .tables()
        .services()
        .iter()
        .filter(|(_, row)| row.life != ServiceLifecycle::Unadopted)
        .map(|(name, row)| (name.clone(), row.clone()))
        .collect();
    for (name, row) in rows {
        let changed = tx.revision;
        let row = DeclaredService {
            life: ServiceLifecycle::Unadopted,
            changed,
            ..DeclaredService::clone(&row)
        };
        tx.set_service(&name, Some(row));
    }
}

/// Changes the cluster's timing profile. The change is rejected if an open session or a declared
/// service would then violate the lease timing budget rule (C6).
pub(super) fn set_timing(
    tx: &mut Transaction<'_>,
    timing: RaftTimingProfile,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    check_timing(&timing)?;
    let row = tx.tables().cluster_row().clone();
    if row.timing == timing {
        return Ok(Reply::Done { revision: row.changed });
    }
    for (id, session) in tx.tables().sessions() {
        let ask = session.lease_timings();
        if !timing.allows_ttl(&ask) {
            return Err(Rejection::TtlTooShort {
                ttl_ms: ask.ttl_ms,
                least_ms: timing.min_ttl_for_request(&ask),
                terms: reason!(
                    terms_of_session,
                    session = id,
                    owner = session.owner,
                    terms = timing.explain_lease_budget(&ask)
                ),
            });
        }
    }
    for (name, service) in tx.tables().services() {
        let problems = service.spec.validate(&timing);
        service::reject_first_problem(problems, &format!("services.{name}."))?;
    }
    let outcome = reason!(
        timing_set,
        heartbeat_ms = timing.heartbeat_ms,
        election_min_ms = timing.election_min_ms,
        election_max_ms = timing.election_max_ms,
        commit_tick_ms = timing.commit_tick_ms,
        round_ms = timing.round_ms,
        dial_ms = timing.dial_ms
    );
    let name = row.name.clone();
    tx.set_cluster(ClusterRow { timing, changed: tx.revision, ..row });
    tx.audit("cluster.timing", &name, "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Raises the cluster's feature level. This deliberately does not check whether the running binary
/// supports the new level, because every binary must apply the entry identically (see
/// [`super::version`]).
pub(super) fn raise_feature_level(tx: &mut Transaction<'_>, to: u32) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    let row = tx.tables().cluster_row().clone();
    let have = row.feature_level;
    if to < have {
        return Err(Rejection::Invalid {
            field: "to".to_owned(),
            problem: reason!(level_below_present, to, have),
            fix: reason!(fix_keep_level),
        });
    }
    if to == have {
        return Ok(Reply::Done { revision: row.changed });
    }
    let name = row.name.clone();
    tx.set_cluster(ClusterRow { feature_level: to, changed: tx.revision, ..row });
    tx.audit("cluster.feature_level", &name, "", reason!(advanced, from = have, to));
    Ok(Reply::Done { revision: tx.revision })
}

/// Records a coordinator's process start. The start is rejected if the disk id has changed or the
/// boot counter has not increased. Such a disk may have lost a Raft vote or an acknowledged entry,
/// so its coordinator must not vote.
pub(super) fn record_boot(
    tx: &mut Transaction<'_>,
    node: NodeId,
    start: CoordinatorProcessStart,
) -> Result<Reply, Rejection> {
    let mut row = tx.tables().cluster_row().clone();
    if let Some(was) = row.boots.get(&node) {
        let same = (was.disk, was.boot, was.nonce) == (start.disk, start.boot, start.nonce);
        if same {
            return Ok(Reply::Done { revision: was.recorded });
        }
        if was.disk != start.disk || start.boot <= was.boot {
            let (recorded, reported) = (was.boot, start.boot);
            return Err(Rejection::DiskWentBack { node, recorded, reported });
        }
    } else if row.boots.len() >= MAX_RECORDED_COORDINATORS {
        let what = reason!(limit_nodes);
        return Err(Rejection::Quota { what, limit: MAX_RECORDED_COORDINATORS as u64 });
    }
    let outcome = reason!(node_booted, boot = start.boot, disk = format!("{:016x}", start.disk));
    row.boots.insert(node, CoordinatorProcessStart { recorded: tx.revision, ..start });
    row.highest_node = row.highest_node.max(node);
    row.changed = tx.revision;
    tx.set_cluster(row);
    tx.audit("node.boot", &format!("node {node}"), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Allocates a coordinator id. The id is the entry's revision, or the highest id so far plus one if
/// that is larger, as can happen in a new cluster with a short log.
pub(super) fn allocate_node_id(tx: &mut Transaction<'_>, label: &str) -> Result<Reply, Rejection> {
    check_text_length("label", label, MAX_TEXT_BYTES)?;
    let mut row = tx.tables().cluster_row().clone();
    let node = NodeId(tx.revision.0.max(row.highest_node.0.saturating_add(1)));
    row.highest_node = node;
    row.changed = tx.revision;
    tx.set_cluster(row);
    tx.audit("node.allocated", &format!("node {node}"), "", label);
    Ok(Reply::NodeAllocated { node, revision: tx.revision })
}

/// Stores the voters and learners of a membership change that Raft has committed.
pub(super) fn set_members(tx: &mut Transaction<'_>, voters: Vec<NodeId>, learners: Vec<NodeId>) {
    let mut row = tx.tables().cluster_row().clone();
    if row.voters == voters && row.learners == learners {
        return;
    }
    let list = |nodes: &[NodeId]| {
        let texts: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
        if texts.is_empty() { "none".to_owned() } else { texts.join(",") }
    };
    let was = reason!(members_before, voters = list(&row.voters), learners = list(&row.learners));
    let outcome = reason!(members, voters = list(&voters), learners = list(&learners));
    let highest = voters.iter().chain(&learners).copied().max().unwrap_or_default();
    row.highest_node = row.highest_node.max(highest);
    row.voters = voters;
    row.learners = learners;
    row.changed = tx.revision;
    tx.set_cluster(row);
    tx.audit("members.changed", "cluster", &was, &outcome);
}

fn check_timing(timing: &RaftTimingProfile) -> Result<(), Rejection> {
    timing.check().map_err(|TimingError { field, problem, fix }| Rejection::Invalid {
        field: format!("timing.{field}"),
        problem,
        fix: fix.to_owned(),
    })
}
