//! The cluster row: the cluster's name and incarnation, the timing that it promises, and the nodes
//! that it has seen start.
//!
//! The feature level and the incarnation only rise. Node ids are never given twice (I9), not even
//! to a node whose row was removed.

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
use crate::effect::ClockEffect;
use crate::id::{Incarnation, NodeId, Nonce, Revision};
use crate::limits::{
    MAX_NAME_BYTES, MAX_NODES, MAX_TEXT_BYTES, MAX_TTL_MS, MIN_INCARNATION_WAIT_MS,
};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::timing::{Timing, TimingError};

/// Everything replicated about the cluster itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ClusterRow {
    /// What people call it; empty until `Bootstrap`.
    #[n(0)]
    pub name: String,
    /// Which life it is in; the counter is 0 until `Bootstrap`.
    #[n(1)]
    pub incarnation: Incarnation,
    /// What C6 judges ttls by.
    #[n(2)]
    pub timing: Timing,
    /// Level whose entries every member can read (see [`super::version`]).
    #[n(3)]
    pub feature_level: u32,
    /// The newest start each node reported.
    #[n(4)]
    pub boots: BTreeMap<NodeId, NodeBoot>,
    /// Highest node id ever allocated, recorded or made a member.
    #[n(5)]
    pub highest_node: NodeId,
    /// Voters of the newest membership entry.
    #[n(6)]
    pub voters: Vec<NodeId>,
    /// Learners of the newest membership entry.
    #[n(7)]
    pub learners: Vec<NodeId>,
    /// Revision of `Bootstrap`; 0 until then.
    #[n(8)]
    pub created: Revision,
    /// Revision of the last change of this row.
    #[n(9)]
    pub changed: Revision,
    /// In a new life: nothing is granted until the leader has waited for leases with a ttl of so many
    /// milliseconds, which holders of the life before may still believe in (S5). 0: nothing is held
    /// back.
    #[n(10)]
    pub grants_held_ms: u64,
}

/// One node's newest start (protocol.md B).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct NodeBoot {
    /// Random id of its data directory.
    #[n(0)]
    pub disk: u64,
    /// Boot counter, fsynced, one more at each start.
    #[n(1)]
    pub boot: u64,
    /// Which process.
    #[n(2)]
    pub nonce: Nonce,
    /// When it was recorded.
    #[n(3)]
    pub recorded: Revision,
}

impl Default for ClusterRow {
    fn default() -> Self {
        Self {
            name: String::new(),
            incarnation: Incarnation::default(),
            timing: Timing::LAN,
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
    /// Whether `Bootstrap` was applied.
    pub fn is_bootstrapped(&self) -> bool {
        self.created != Revision(0)
    }
}

pub(super) fn bootstrap(
    tx: &mut Transaction<'_>,
    incarnation: Incarnation,
    name: String,
    timing: Timing,
) -> Result<Reply, Rejection> {
    check_text_length("cluster", &name, MAX_NAME_BYTES)?;
    check_timing(&timing)?;
    let row = tx.tables().cluster().clone();
    if row.is_bootstrapped() {
        // The first leader may have died before it heard that it had succeeded.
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

/// A new life (protocol.md B, G). What was promised in the old one is void: sessions, leases, queue
/// places, partition owners; services are unadopted. Epochs stay: they may never go back.
///
/// Boots are forgotten too: node ids and disks of the cluster that was backed up say nothing about
/// the nodes that now begin, and would bar a new node with an old id from voting for ever.
///
/// One audit record tells of all leaderships that end: a hundred thousand would push everything
/// else out of the window, and say no more.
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
    let row = tx.tables().cluster().clone();
    if row.incarnation == incarnation {
        return Ok(Reply::Done { revision: row.changed });
    }
    // An equal counter with another id is another cluster's restore of the same backup.
    if incarnation.counter <= row.incarnation.counter {
        return Err(Rejection::IncarnationStale { have: row.incarnation, got: incarnation });
    }
    let (leaderships, owners) = (void_elections(tx), void_partitions(tx));
    let sessions = tx.tables().sessions().len();
    let grants_held_ms = grant_delay_ms.unwrap_or_else(|| restore_grant_delay_ms(tx.tables()));
    super::extras::pin_stream_names(tx);
    role::lifecycle::reset_for_new_incarnation(tx, grants_held_ms);
    tx.void_sessions();
    mark_services_unadopted(tx);
    let was = row.incarnation;
    let (boots, changed) = (BTreeMap::new(), tx.revision);
    let name = row.name.clone();
    tx.set_cluster(ClusterRow { incarnation, boots, changed, grants_held_ms, ..row });
    super::pair::reset_after_restore(tx);
    tx.push_clock_effect(ClockEffect::Reset);
    let outcome =
        reason!(incarnation_begun, was, incarnation, sessions, leaderships, owners, grants_held_ms);
    tx.audit("cluster.incarnation", &name, reason, &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// For how long a ttl a new life that follows this state waits before it grants anything.
pub(super) fn restore_grant_delay_ms(tables: &Tables) -> u64 {
    let ttls = tables.sessions().values().map(|session| session.ttl_ms);
    // A life that begins while the one before it waits owes that wait as well.
    ttls.max().unwrap_or(0).max(tables.cluster().grants_held_ms).max(MIN_INCARNATION_WAIT_MS)
}

/// No holder of the incarnation before can still believe in a lease: free elections are granted to
/// the next in their queues.
pub(super) fn resume_grants(
    tx: &mut Transaction<'_>,
    incarnation: Incarnation,
) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    let row = tx.tables().cluster().clone();
    if incarnation != row.incarnation {
        return Err(Rejection::IncarnationStale { have: row.incarnation, got: incarnation });
    }
    if row.grants_held_ms == 0 {
        return Ok(Reply::Unchanged { revision: row.changed });
    }
    if !election::grant_vacant_elections(tx) {
        // The leader proposes the rest as long as the row says that grants are held back.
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

/// Changes the profile; what is leased or declared already must still satisfy C6.
pub(super) fn set_timing(tx: &mut Transaction<'_>, timing: Timing) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    check_timing(&timing)?;
    let row = tx.tables().cluster().clone();
    if row.timing == timing {
        return Ok(Reply::Done { revision: row.changed });
    }
    for (id, session) in tx.tables().sessions() {
        let ask = session.lease_timings();
        if !timing.allows(&ask) {
            return Err(Rejection::TtlTooShort {
                ttl_ms: ask.ttl_ms,
                least_ms: timing.min_ttl_for_request(&ask),
                terms: reason!(
                    terms_of_session,
                    session = id,
                    owner = session.owner,
                    terms = timing.explain_budget(&ask)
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

/// Raises the level. Whether this binary can read it is not asked here (see [`super::version`]).
pub(super) fn raise_feature_level(tx: &mut Transaction<'_>, to: u32) -> Result<Reply, Rejection> {
    tx.require_bootstrapped()?;
    let row = tx.tables().cluster().clone();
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

/// Records a node's start. A disk that is not the recorded one, or is older than recorded, may have
/// forgotten a vote or an acknowledged entry: its node may not vote (protocol.md B).
pub(super) fn record_boot(
    tx: &mut Transaction<'_>,
    node: NodeId,
    start: NodeBoot,
) -> Result<Reply, Rejection> {
    let mut row = tx.tables().cluster().clone();
    if let Some(was) = row.boots.get(&node) {
        let same = (was.disk, was.boot, was.nonce) == (start.disk, start.boot, start.nonce);
        if same {
            return Ok(Reply::Done { revision: was.recorded });
        }
        if was.disk != start.disk || start.boot <= was.boot {
            let (recorded, reported) = (was.boot, start.boot);
            return Err(Rejection::DiskWentBack { node, recorded, reported });
        }
    } else if row.boots.len() >= MAX_NODES {
        let what = reason!(limit_nodes);
        return Err(Rejection::Quota { what, limit: MAX_NODES as u64 });
    }
    let outcome = reason!(node_booted, boot = start.boot, disk = format!("{:016x}", start.disk));
    row.boots.insert(node, NodeBoot { recorded: tx.revision, ..start });
    row.highest_node = row.highest_node.max(node);
    row.changed = tx.revision;
    tx.set_cluster(row);
    tx.audit("node.boot", &format!("node {node}"), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Allocates a node id: the revision, unless a node of the first hours has a higher one already.
pub(super) fn allocate_node_id(tx: &mut Transaction<'_>, label: &str) -> Result<Reply, Rejection> {
    check_text_length("label", label, MAX_TEXT_BYTES)?;
    let mut row = tx.tables().cluster().clone();
    let node = NodeId(tx.revision.0.max(row.highest_node.0.saturating_add(1)));
    row.highest_node = node;
    row.changed = tx.revision;
    tx.set_cluster(row);
    tx.audit("node.allocated", &format!("node {node}"), "", label);
    Ok(Reply::NodeAllocated { node, revision: tx.revision })
}

/// Takes over a membership that consensus has committed.
pub(super) fn set_members(tx: &mut Transaction<'_>, voters: Vec<NodeId>, learners: Vec<NodeId>) {
    let mut row = tx.tables().cluster().clone();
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

fn check_timing(timing: &Timing) -> Result<(), Rejection> {
    timing.check().map_err(|TimingError { field, problem, fix }| Rejection::Invalid {
        field: format!("timing.{field}"),
        problem,
        fix: fix.to_owned(),
    })
}
