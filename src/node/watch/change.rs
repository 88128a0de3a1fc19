//! One changed row, ready to be sent to any number of watchers: converted and encoded once.
//!
//! A row is encoded in up to four ways: with its holder or (C3) without, and with the revision of
//! its entry or the one before. A watch may go on after the revision of any change that it got. If
//! it went on after an entry of which it saw only some rows, it would miss the rest. So a watcher
//! gets the revision before while more rows of the same entry are yet to come.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message;
use regent_core::authz::{AccessRole, Principal};
use regent_core::id::{ElectionName, PartitionName, Revision, ServiceName, SessionId};
use regent_core::state::ReplicatedState;
use regent_core::state::election::Election;
use regent_core::state::partition::Partition;
use regent_core::state::service::DeclaredService;
use regent_rpc::convert::election::{ElectionSessionDetails, election_to_proto};
use regent_rpc::convert::maintenance::{settings_to_proto, work_to_proto};
use regent_rpc::convert::topology::service_to_proto;
use regent_rpc::pb::v1;

use super::WatchTopic;

/// An election's row and what the state said of its sessions at that revision.
#[derive(Clone, Debug)]
pub(super) struct ElectionRow {
    name: ElectionName,
    row: Arc<Election>,
    session_details: Vec<(SessionId, ElectionSessionDetails)>,
}

/// A service's row and its partitions at that revision.
#[derive(Clone, Debug)]
pub(super) struct ServiceRow {
    row: Arc<DeclaredService>,
    partitions: Vec<(PartitionName, Arc<Partition>)>,
}

/// What became of a row.
#[derive(Clone, Debug)]
pub(super) enum ChangedRow {
    Election(Option<ElectionRow>),
    Service(Option<ServiceRow>),
}

/// How a row is shown to one watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EncodingVariant {
    /// Whether the holder is left out (C3).
    pub masked: bool,
    /// Whether more rows of the same entry follow for this watcher.
    pub more_follow: bool,
}

/// A change, shared by all watchers that see it.
#[derive(Debug)]
pub(super) struct WatchEvent {
    pub name: Arc<str>,
    pub revision: Revision,
    row: ChangedRow,
    encoded: [OnceLock<Bytes>; 4],
}

fn session_details(state: &ReplicatedState, session: SessionId) -> ElectionSessionDetails {
    state.sessions().get(&session).map_or_else(ElectionSessionDetails::default, |row| {
        ElectionSessionDetails {
            owner: row.owner.to_string(),
            label: row.label.clone(),
            ttl_ms: row.ttl_ms,
            known_grant: row.known_grant,
        }
    })
}

/// One election of `state` for the wire; `name_holder` as C3 says. For reads and lists.
pub fn election_view(
    state: &ReplicatedState,
    name: &ElectionName,
    row: &Election,
    name_holder: bool,
) -> v1::Election {
    election_to_proto(name, row, name_holder, |session| session_details(state, session))
}

/// One service of `state` for the wire, with its partitions and without secrets. For reads and lists.
pub fn service_view(
    state: &ReplicatedState,
    name: &ServiceName,
    row: &DeclaredService,
) -> v1::Service {
    build_service_view(state, name, row, true)
}

/// The same as `by` may read it: routers and the agents of other services get no text of a command.
pub fn service_view_for(
    state: &ReplicatedState,
    by: &Principal,
    name: &ServiceName,
    row: &DeclaredService,
) -> v1::Service {
    let is_own_agent = by.instance().is_some_and(|(service, _)| service == *name);
    build_service_view(
        state,
        name,
        row,
        is_own_agent || !matches!(by.role, AccessRole::Router | AccessRole::Agent),
    )
}

fn build_service_view(
    state: &ReplicatedState,
    name: &ServiceName,
    row: &DeclaredService,
    shows_commands: bool,
) -> v1::Service {
    let partitions = partitions_of(state, name);
    let partitions = partitions.iter().map(|(name, row)| (name.as_str(), row.as_ref()));
    let maintenance = state.maintenance().get(name);
    let settings = maintenance.map(|row| &row.settings).filter(|settings| !settings.is_empty());
    v1::Service {
        settings: settings.map(|it| settings_to_proto(&it.with_secrets_hidden(shows_commands))),
        work: maintenance.and_then(|row| row.work.as_ref()).map(work_to_proto),
        ..service_to_proto(row, partitions)
    }
}

fn partitions_of(
    state: &ReplicatedState,
    service: &ServiceName,
) -> Vec<(PartitionName, Arc<Partition>)> {
    state.partitions_of(service).map(|(name, row)| (name.clone(), row.clone())).collect()
}

impl ChangedRow {
    /// An election as it is in `state`.
    pub(super) fn election(
        state: &ReplicatedState,
        name: &ElectionName,
        row: Arc<Election>,
    ) -> Self {
        let sessions = row.holder.iter().map(|h| h.session);
        let sessions = sessions.chain(row.queue.iter().map(|c| c.session));
        let facts = sessions.map(|session| (session, session_details(state, session))).collect();
        Self::Election(Some(ElectionRow { name: name.clone(), row, session_details: facts }))
    }

    /// A service as it is in `state`.
    pub(super) fn service(
        state: &ReplicatedState,
        name: &ServiceName,
        row: Arc<DeclaredService>,
    ) -> Self {
        Self::Service(Some(ServiceRow { row, partitions: partitions_of(state, name) }))
    }
}

impl WatchEvent {
    pub(super) fn new(name: Arc<str>, revision: Revision, row: ChangedRow) -> Self {
        Self { name, revision, row, encoded: Default::default() }
    }

    pub(super) fn topic(&self) -> WatchTopic {
        match self.row {
            ChangedRow::Election(_) => WatchTopic::Elections,
            ChangedRow::Service(_) => WatchTopic::Services,
        }
    }

    /// The session that holds the election, if one does.
    pub(super) fn holder(&self) -> Option<SessionId> {
        match &self.row {
            ChangedRow::Election(Some(row)) => row.row.holder.as_ref().map(|holder| holder.session),
            _ => None,
        }
    }

    /// Rough size in memory, for the bounds of ring and mailboxes.
    pub(super) fn estimated_bytes(&self) -> usize {
        let row = match &self.row {
            ChangedRow::Election(Some(ElectionRow { row, session_details, .. })) => {
                let values = row.queue.iter().map(|c| c.value.len());
                let held = row.holder.as_ref().map_or(0, |holder| holder.value.len());
                values.sum::<usize>() + held + 256 * session_details.len()
            }
            ChangedRow::Service(Some(ServiceRow { row, partitions })) => {
                256 * row.spec.instances.len() + row.spec.description.len() + 64 * partitions.len()
            }
            ChangedRow::Election(None) | ChangedRow::Service(None) => 0,
        };
        256 + self.name.len() + row
    }

    /// The encoded response; made at the first call for each way of showing.
    pub(super) fn encoded(&self, shown: EncodingVariant) -> Bytes {
        let at = usize::from(shown.masked) + 2 * usize::from(shown.more_follow);
        let make = || {
            let revision = self.revision.0.saturating_sub(u64::from(shown.more_follow));
            self.encode(Revision(revision), shown.masked)
        };
        self.encoded[at].get_or_init(make).clone()
    }

    /// Encodes under another revision: in a snapshot, or as a change of belief.
    pub(super) fn encode(&self, revision: Revision, masked: bool) -> Bytes {
        let (revision, name) = (revision.0, self.name.to_string());
        match &self.row {
            ChangedRow::Election(row) => {
                let election = row.as_ref().map(|row| row.to_proto(!masked));
                let change = v1::ElectionChange { revision, name, election };
                let event = Some(v1::observe_response::Event::Change(change));
                v1::ObserveResponse { event }.encode_to_vec().into()
            }
            ChangedRow::Service(row) => {
                let service = row.as_ref().map(ServiceRow::to_proto);
                let change = v1::ServiceChange { revision, name, service };
                let event = Some(v1::watch_services_response::Event::Change(change));
                v1::WatchServicesResponse { event }.encode_to_vec().into()
            }
        }
    }
}

impl ElectionRow {
    fn to_proto(&self, name_holder: bool) -> v1::Election {
        election_to_proto(&self.name, &self.row, name_holder, |session| {
            let found = self.session_details.iter().find(|(id, _)| *id == session);
            found.map(|(_, facts)| facts.clone()).unwrap_or_default()
        })
    }
}

impl ServiceRow {
    fn to_proto(&self) -> v1::Service {
        let partitions = self.partitions.iter();
        service_to_proto(&self.row, partitions.map(|(name, row)| (name.as_str(), row.as_ref())))
    }
}

/// A stamp that ends a snapshot, or says "nothing changed up to here".
pub(super) fn encode_marker(topic: WatchTopic, stamp: v1::Stamp, ends_snapshot: bool) -> Bytes {
    match topic {
        WatchTopic::Elections => {
            use v1::observe_response::Event;
            let event = if ends_snapshot { Event::SnapshotEnd } else { Event::Bookmark };
            v1::ObserveResponse { event: Some(event(stamp)) }.encode_to_vec().into()
        }
        WatchTopic::Services => {
            use v1::watch_services_response::Event;
            let event = if ends_snapshot { Event::SnapshotEnd } else { Event::Bookmark };
            v1::WatchServicesResponse { event: Some(event(stamp)) }.encode_to_vec().into()
        }
    }
}
