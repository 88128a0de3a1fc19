//! Represents one changed row, which is converted and encoded once for any number of watchers.
//!
//! A row has up to four encodings: with its lease holder shown or masked under the bounded
//! staleness rule (C3), and with its own revision or the previous one. The previous revision is
//! sent while more rows of the same log entry will follow. Otherwise a client that resumed after
//! the first row would miss the others.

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

/// An election's row, together with the details of its sessions at the same revision.
#[derive(Clone, Debug)]
pub(super) struct ElectionRow {
    name: ElectionName,
    row: Arc<Election>,
    session_details: Vec<(SessionId, ElectionSessionDetails)>,
}

/// A service's row, together with its partitions at the same revision.
#[derive(Clone, Debug)]
pub(super) struct ServiceRow {
    row: Arc<DeclaredService>,
    partitions: Vec<(PartitionName, Arc<Partition>)>,
}

/// The new value of a changed row. The inner `None` means that the row was deleted.
#[derive(Clone, Debug)]
pub(super) enum ChangedRow {
    Election(Option<ElectionRow>),
    Service(Option<ServiceRow>),
}

/// Selects which encoding of a changed row a watcher receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EncodingVariant {
    /// Whether the lease holder is omitted under the bounded staleness rule (C3).
    pub masked: bool,
    /// Whether more rows of the same Raft log entry follow for this watcher.
    pub more_follow: bool,
}

/// A change to one row, shared by all watchers that receive it.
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

/// Converts an election to protobuf for get and list calls. `name_holder` is whether the bounded
/// staleness rule (C3) allows the lease holder to be shown.
pub fn election_view(
    state: &ReplicatedState,
    name: &ElectionName,
    row: &Election,
    name_holder: bool,
) -> v1::Election {
    election_to_proto(name, row, name_holder, |session| session_details(state, session))
}

/// Converts a service to protobuf for get and list calls, with its partitions and without secrets.
pub fn service_view(
    state: &ReplicatedState,
    name: &ServiceName,
    row: &DeclaredService,
) -> v1::Service {
    build_service_view(state, name, row, true)
}

/// Converts a service to protobuf for the caller `by`. The text of commands is hidden from routers
/// and from the agents of other services.
pub fn service_view_for_caller(
    state: &ReplicatedState,
    by: &Principal,
    name: &ServiceName,
    row: &DeclaredService,
) -> v1::Service {
    let is_own_agent = by.service_and_instance().is_some_and(|(service, _)| service == *name);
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
    /// Captures an election with the details of its sessions from `state`.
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

    /// Captures a service with its partitions from `state`.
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

    /// Returns the session that holds the election's lease, if any.
    pub(super) fn holder(&self) -> Option<SessionId> {
        match &self.row {
            ChangedRow::Election(Some(row)) => row.row.holder.as_ref().map(|holder| holder.session),
            _ => None,
        }
    }

    /// Estimates the event's memory use in bytes, for the limits on buffered changes.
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

    /// Returns the encoded response. Each variant is encoded on first use and then cached.
    pub(super) fn encoded(&self, shown: EncodingVariant) -> Bytes {
        let at = usize::from(shown.masked) + 2 * usize::from(shown.more_follow);
        let make = || {
            let revision = self.revision.0.saturating_sub(u64::from(shown.more_follow));
            self.encode(Revision(revision), shown.masked)
        };
        self.encoded[at].get_or_init(make).clone()
    }

    /// Encodes the row with the given revision, without caching. Snapshots and changes of masking
    /// need a revision other than the event's own.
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

/// Encodes either the end-of-snapshot message, or a bookmark, which means "nothing has changed up
/// to this revision".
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
