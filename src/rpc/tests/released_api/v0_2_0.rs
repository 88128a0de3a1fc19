//! A client program for release 0.2.0 (commit 8f5f3581).
//!
//! This file is frozen. If it stops compiling, fix the library instead.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prost::bytes::Bytes;
use regent_core::command::Expect;
use regent_core::id::{
    ElectionName, Epoch, Incarnation, InstanceName, Locality, NameError, NodeId, PartitionName,
    Revision, ServiceName, SessionId,
};
use regent_core::lease::EpochGuard;
use regent_core::lease::guard::EpochOver;
use regent_core::lease::holder::VoidReason;
use regent_core::reason::{Reason, Value};
use regent_rpc::channel::{BadAddress, ChannelOptions};
use regent_rpc::client::watch::{ElectionEvents, Events, ServiceEvents, WatchMessage};
use regent_rpc::client::{
    CallError, CallErrorKind, CampaignOptions, Client, ClientOptions, Lease, LeaseError, OpenError,
    Seen, Session, SessionOptions, Wanted, Watch,
};
use regent_rpc::convert::common::{self, Freshness};
use regent_rpc::convert::election::ObserveScope;
use regent_rpc::convert::status::{Leader, Refused, rule};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::routing_service_client::RoutingServiceClient;
use regent_rpc::tls::{Expiry, Tls, TlsError, TlsFiles};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The example in this release's documentation of `client::lease`.
async fn documented_example(client: Client) -> Outcome<()> {
    let session = Session::open(&client, SessionOptions::default()).await?;
    let lease =
        session.campaign(&"orders".parse()?, b"10.0.0.7:5432", CampaignOptions::default()).await?;
    while lease.is_held() {
        // The application does one small piece of work here, and sends `lease.epoch()` with it.
    }
    Ok(())
}

fn connect_with_all_options(endpoints: &[String], files: TlsFiles) -> Outcome<Client> {
    let tls: Arc<Tls> = Tls::load(files)?;
    let _: (bool, Option<String>, String) = (tls.reload()?, tls.problem(), tls.trust());
    let Expiry { leaf, ca } = tls.expires_in();
    let _: [Duration; 2] = [leaf, ca];

    let second = Duration::from_secs(1);
    let channel = ChannelOptions {
        connect_timeout: second,
        keepalive_interval: second,
        keepalive_timeout: second,
        window: Some(65_536_u32),
    };
    let options = ClientOptions { timeout: second, attempt: second, spares: 1_usize, channel };
    let client = match Client::new(endpoints, tls, options) {
        Ok(client) => client,
        Err(OpenError::NoEndpoint) => return Err("no endpoint".into()),
        Err(OpenError::Address(BadAddress { address })) => return Err(address.into()),
    };
    let _: Vec<String> = client.endpoints();
    Ok(client.clone().with_timeout(options.timeout))
}

async fn hold_a_lease(client: &Client, election: ElectionName, locality: Locality) -> Outcome<()> {
    let options = SessionOptions {
        ttl: Duration::from_secs(10),
        renew_interval: Some(Duration::from_millis(500)),
        fence_budget: Duration::from_millis(250),
        label: "worker".to_owned(),
    };
    let session: regent_rpc::client::lease::Session = Session::open(client, options).await?;
    let _: (SessionId, bool, Option<VoidReason>) =
        (session.id(), session.is_live(), session.over());

    let options = CampaignOptions { priority: 1_i32, locality, wait: Some(Duration::from_secs(5)) };
    let candidate = session.clone();
    // Applications run these calls in tasks, so their futures must remain `Send`.
    let task = tokio::spawn(async move {
        let lease: Lease = candidate.campaign(&election, b"worker", options).await?;
        let _: (&ElectionName, Epoch) = (lease.election(), lease.epoch());
        let _: (bool, Duration) = (lease.is_held(), lease.held_for());
        lease.proclaim(b"ready").await?;
        lease.lost().await;
        lease.resign().await.map_err(LeaseError::Call)
    });
    task.await??;
    session.abandon();
    let closed: Result<(), CallError> = session.close().await;
    Ok(closed?)
}

async fn manage_elections(client: &Client, name: &ElectionName, at: &Locality) -> Outcome<()> {
    let read = Freshness::MaxAgeMs(500);
    let _: v1::LeaderResponse = client.leader(name, Freshness::Linearizable).await?;
    let _: v1::ListElectionsResponse = client.list_elections("jobs/", read).await?;
    let _: v1::ListElectionsResponse = client.list_elections_after("jobs/", "jobs/a", read).await?;
    let _: v1::PutElectionResponse = client.put_election(name, at, Expect::Absent).await?;
    let _: v1::DeleteElectionResponse = client.delete_election(name, Expect::Any).await?;
    Ok(())
}

async fn watch_changes(
    client: &Client,
    election: ElectionName,
    service: ServiceName,
) -> Outcome<()> {
    let elections: Watch<ElectionEvents> =
        client.observe(ObserveScope::One(election), common::From::Snapshot);
    let _: (v1::ElectionChange, common::From) = next_change(elections).await?;
    let from = common::From::After(Incarnation { counter: 1, id: 2 }, Revision(3));
    let services: Watch<ServiceEvents> = client.watch_services(Some(service), from);
    let _: (v1::ServiceChange, common::From) = next_change(services).await?;
    Ok(())
}

async fn next_change<E: Events>(
    mut watch: Watch<E>,
) -> Result<(E::Change, common::From), CallError> {
    loop {
        match watch.next().await? {
            Seen::Change(change) => {
                let _: &str = E::name(&change);
                return Ok((change, watch.resume_from()));
            }
            Seen::Restart | Seen::SnapshotEnd(Revision(_)) | Seen::Bookmark(Revision(_)) => {}
        }
    }
}

fn revision_of(message: v1::ObserveResponse) -> Option<u64> {
    match ElectionEvents::read(message)? {
        WatchMessage::Change(Revision(revision), _) => Some(revision),
        WatchMessage::SnapshotEnd(stamp) | WatchMessage::Bookmark(stamp) => Some(stamp.revision),
    }
}

async fn route_with_the_generated_client(client: &Client) -> Outcome<()> {
    let (_, channel): (String, Channel) = client.channels().remove(0);
    let mut routing = RoutingServiceClient::new(channel);
    let request = v1::ResolveRequest { service: "orders".to_owned(), client: None };
    let _: v1::ResolveResponse = routing.resolve(request).await?.into_inner();
    let mut stream = routing.watch(v1::WatchRoutesRequest::default()).await?.into_inner();
    let _: Option<v1::WatchRoutesResponse> = stream.message().await?;
    let _: v1::AckRoutesResponse = routing.ack(v1::AckRoutesRequest::default()).await?.into_inner();
    let routers = routing.list_routers(v1::ListRoutersRequest::default()).await?;
    let _: v1::ListRoutersResponse = routers.into_inner();
    Ok(())
}

fn is_nearby(tier: &v1::RouteTier) -> bool {
    use v1::route_tier::Distance;
    match tier.distance() {
        Distance::Zone | Distance::Region => true,
        Distance::Unspecified | Distance::Remote | Distance::Primary => false,
    }
}

async fn operate_a_service(client: &Client, name: &ServiceName, to: &InstanceName) -> Outcome<()> {
    let (read, id, why) = (Freshness::default(), Revision(1), "maintenance");
    let _: v1::GetServiceResponse = client.get_service(name, read).await?;
    let _: v1::ListServicesResponse = client.list_services(read).await?;
    let _: v1::ListServicesResponse = client.list_services_after("orders", read).await?;
    let _: v1::ListRolesResponse = client.list_roles(Some(name), read).await?;
    let _: v1::ExplainResponse = client.explain(name).await?;

    let wanted = Wanted {
        service: name.clone(),
        to: Some(to.clone()),
        reason: why.to_owned(),
        seen: Some(Epoch::NONE),
    };
    let _: v1::SwitchoverResponse = client.switchover(&wanted).await?;
    let _: v1::SwitchoverResponse = client.switchover_to_region(&wanted, "west").await?;
    let _: v1::FailoverResponse = client.failover(&wanted).await?;
    let _: v1::ListOperationsResponse = client.list_operations(Some(name), read).await?;
    let _: v1::ShowOperationResponse = client.show_operation(name, Some(id), read).await?;
    let _: Streaming<v1::WatchOperationsResponse> = client.watch_operations(name).await?;
    let _: v1::AbortOperationResponse = client.abort_operation(name, Some(id), why).await?;
    let _: v1::ListApprovalsResponse = client.list_approvals(Some(name), true, read).await?;
    let _: v1::AnswerApprovalResponse = client.answer_approval(name, id, true, why).await?;
    let _: v1::PauseResponse = client.pause(name, why).await?;
    let _: v1::ResumeResponse = client.resume(name, why).await?;
    let _: v1::ReleaseQuarantineResponse = client.release_quarantine(name, why).await?;
    let _: v1::ReplaceInstanceResponse = client.replace_instance(name, to, why).await?;

    let partition = PartitionName::parse("europe")?;
    let _: v1::AssignPartitionResponse =
        client.assign_partition(name, &partition, Some(to), Epoch::NONE).await?;
    let _: v1::DeleteServiceResponse = client.delete_service(name, Expect::Revision(id)).await?;
    Ok(())
}

async fn operate_the_coordinators(client: &Client, id: NodeId) -> Outcome<()> {
    let _: v1::StatusResponse = client.status().await?;
    let _: v1::ListMembersResponse = client.list_members().await?;
    let () = client.promote_member(id).await?;
    let _: NodeId = client.transfer_leader(Some(id)).await?;
    let () = client.remove_member(id).await?;
    let _: Streaming<v1::BackupChunk> = client.backup().await?;
    let _: v1::AuditHeadResponse = client.audit_head().await?;
    let _: Streaming<v1::AuditRecord> = client.list_audit(v1::ListAuditRequest::default()).await?;
    Ok(())
}

/// None of these matches has a wildcard, so a new variant or field would break them.
fn match_errors(lease: LeaseError, kind: CallErrorKind, tls: TlsError, name: NameError) {
    use CallErrorKind as Kind;
    use VoidReason::{
        ClockChanged, ClockDiffers, Closed, IncarnationChanged, NonceStale, SessionGone,
    };
    match lease {
        LeaseError::Call(CallError { status, refused, endpoint, attempts }) => {
            let _: (Status, Option<Refused>, String, u32) = (status, refused, endpoint, attempts);
        }
        LeaseError::SessionOver(SessionGone | NonceStale | Closed | IncarnationChanged) => {}
        LeaseError::SessionOver(ClockChanged | ClockDiffers) => {}
        LeaseError::Over { election, epoch } => {
            let _: (ElectionName, Epoch) = (election, epoch);
        }
        LeaseError::SeatTaken(election) => {
            let _: ElectionName = election;
        }
        LeaseError::NotWon { election, waited } => {
            let _: (ElectionName, Duration) = (election, waited);
        }
    }
    match kind {
        Kind::Refused | Kind::NotAllowed | Kind::Conflict | Kind::NotFound | Kind::Invalid => {}
        Kind::Quota | Kind::Compacted | Kind::Unreachable | Kind::OutcomeUnknown => {}
        Kind::Internal => {}
    }
    let _: (PathBuf, String) = match tls {
        TlsError::Read { path, source } => (path, source.kind().to_string()),
        TlsError::Content { path, problem } => (path, problem),
        TlsError::Unusable { cert, key, source } => (cert, format!("{}: {source}", key.display())),
    };
    let _: usize = match name {
        NameError::Empty => 0,
        NameError::TooLong(length) => length,
        NameError::BadCharacter(character) => character.len_utf8(),
    };
}

fn match_arguments(read: Freshness, from: common::From, scope: ObserveScope, expect: Expect) {
    let (Freshness::Linearizable | Freshness::MaxAgeMs(_)) = read;
    let (common::From::Snapshot | common::From::After(_, _)) = from;
    let (ObserveScope::One(_) | ObserveScope::Prefix(_) | ObserveScope::All) = scope;
    let (Expect::Any | Expect::Absent | Expect::Revision(_)) = expect;
}

fn number_in(reason: &Reason, name: &str) -> Option<u64> {
    let _: (Option<&str>, String) = (reason.code(), reason.to_string());
    let _: Vec<(&str, &Value)> = reason.fields().collect();
    match reason.field(name)? {
        Value::Number(number) => Some(*number),
        Value::Reason(inner) => number_in(inner, name),
        Value::List(values) => Some(values.len() as u64),
    }
}

const RULES: [&str; 9] = [
    rule::NOT_LEADER,
    rule::OVERLOADED,
    rule::STORAGE,
    rule::OUTCOME_UNKNOWN,
    rule::NOT_ALLOWED,
    rule::NO_IDENTITY,
    rule::COMPACTED,
    rule::SLOW_WATCHER,
    rule::NOT_READY,
];

complete_literals! {
    Epoch { incarnation: u64, revision: u64 }
    Locality { region: String, zone: String, host: String }
    RequestId { client: u64, serial: u64 }
    Read { max_age_ms: u64 }
    WatchFrom { revision: u64, incarnation: u64, incarnation_id: u64 }
    OpenSessionRequest {
        request: Option<v1::RequestId>, ttl_ms: u64, renew_interval_ms: u64, fence_budget_ms: u64,
        nonce: u64, label: String,
    }
    CloseSessionRequest { request: Option<v1::RequestId>, session: u64, nonce: u64 }
    CampaignRequest {
        request: Option<v1::RequestId>, election: String, session: u64, nonce: u64, priority: i32,
        locality: Option<v1::Locality>, value: Bytes,
    }
    ResignRequest {
        request: Option<v1::RequestId>, election: String, session: u64, nonce: u64,
        epoch: Option<v1::Epoch>,
    }
    ProclaimRequest {
        request: Option<v1::RequestId>, election: String, session: u64, epoch: Option<v1::Epoch>,
        value: Bytes,
    }
    LeaderRequest { election: String, read: Option<v1::Read> }
    ListElectionsRequest { prefix: String, read: Option<v1::Read>, after: String }
    ObserveRequest { election: String, prefix: String, all: bool, from: Option<v1::WatchFrom> }
    PutElectionRequest {
        request: Option<v1::RequestId>, election: String, preferred: Option<v1::Locality>,
        expect: Option<v1::Expect>,
    }
    DeleteElectionRequest {
        request: Option<v1::RequestId>, election: String, expect: Option<v1::Expect>,
    }
    ResolveRequest { service: String, client: Option<v1::Locality> }
    WatchRoutesRequest { service: String, client: Option<v1::Locality>, router: String }
    AckRoutesRequest { service: String, router: String, epoch: Option<v1::Epoch>, revision: u64 }
    ListRoutersRequest { service: String }
}

readable_fields! {
    Stamp { incarnation: u64, incarnation_id: u64, revision: u64, node: u64, age_ms: u64 }
    LeaderResponse { stamp: Option<v1::Stamp>, election: Option<v1::Election> }
    ListElectionsResponse { stamp: Option<v1::Stamp>, elections: Vec<v1::Election>, more: bool }
    ElectionChange { revision: u64, name: String, election: Option<v1::Election> }
    Election {
        name: String, epoch: Option<v1::Epoch>, holder: Option<v1::Holder>,
        queue: Vec<v1::Candidate>, preferred: Option<v1::Locality>, changed: u64,
    }
    Holder {
        session: u64, owner: String, label: String, epoch: Option<v1::Epoch>, value: Bytes,
        locality: Option<v1::Locality>, priority: i32, confirmed: bool, ttl_ms: u64,
    }
    Candidate {
        session: u64, owner: String, priority: i32, locality: Option<v1::Locality>, since: u64,
    }
    ResolveResponse { stamp: Option<v1::Stamp>, routes: Option<v1::Routes> }
    WatchRoutesResponse { stamp: Option<v1::Stamp>, routes: Option<v1::Routes> }
    Routes {
        service: String, epoch: Option<v1::Epoch>, revision: u64, write: Option<v1::RouteEndpoint>,
        closed: String, holds: bool, reads: Vec<v1::RouteTier>, instances: Vec<v1::RouteEndpoint>,
        drains: bool, unproven: bool, reads_unknown: bool, partition: String,
    }
    RouteTier { distance: i32, endpoints: Vec<v1::RouteEndpoint> }
    RouteEndpoint {
        instance: String, address: String, check: String, locality: Option<v1::Locality>,
        lag_bytes: u64, weight: u32,
    }
    ListRoutersResponse {
        stamp: Option<v1::Stamp>, epoch: Option<v1::Epoch>, routers: Vec<v1::Router>,
        silent_nodes: Vec<u64>,
    }
    Router {
        principal: String, name: String, node: u64, protocol: String, epoch: Option<v1::Epoch>,
        revision: u64, applied_ms: u64, refused: String,
    }
    GetServiceResponse { stamp: Option<v1::Stamp>, service: Option<v1::Service> }
    ListServicesResponse { stamp: Option<v1::Stamp>, services: Vec<v1::Service>, more: bool }
    ServiceChange { revision: u64, name: String, service: Option<v1::Service> }
}

/// Literals that listed every field in this release, of messages that have grown since.
fn messages_that_gained_fields() {
    let _ = v1::GetServiceResponse {
        stamp: None,
        service: None,
        // Upgrade step: 0.3.0 added `node_locality`.
        ..Default::default()
    };
    let _ = v1::ShowDrillRequest {
        id: 0,
        // Upgrade step: 0.4.0 added `explains`.
        ..Default::default()
    };
}

#[test]
fn the_guard_rejects_an_older_epoch() {
    let old = Epoch { incarnation: 1, revision: Revision(9) };
    let new = Epoch { incarnation: 2, revision: Revision(3) };
    let mut guard = EpochGuard::new();
    assert_eq!((guard, guard.highest()), (EpochGuard::default(), Epoch::NONE));
    assert_eq!([guard.admit(old), guard.admit(new), guard.admit(new)], [Ok(()); 3]);
    let mut restarted = EpochGuard::since(guard.highest());
    assert_eq!(restarted.admit(old), Err(EpochOver { given: old, highest: new }));
    assert_eq!(new.to_string(), "2.3");
}

#[test]
fn the_default_options_are_unchanged() {
    let client = ClientOptions::default();
    assert_eq!(client.timeout, Duration::from_secs(5));
    assert_eq!((client.attempt, client.spares), (Duration::from_millis(250), 2));
    assert_eq!(client.channel.connect_timeout, ChannelOptions::default().connect_timeout);
    let session = SessionOptions::default();
    assert_eq!((session.ttl, session.renew_interval), (Duration::from_secs(10), None));
    assert_eq!(session.fence_budget, Duration::from_millis(250));
    let campaign = CampaignOptions::default();
    assert_eq!((campaign.priority, campaign.wait), (0, None));
    assert_eq!(Freshness::default(), Freshness::Linearizable);
    assert_eq!(common::From::default(), common::From::Snapshot);
    assert_eq!(Expect::default(), Expect::Any);
}

#[test]
fn names_and_localities_follow_the_same_rules() {
    let name: ElectionName = "jobs/nightly".parse().expect("a valid name");
    assert_eq!(name.as_str(), "jobs/nightly");
    assert_eq!(ServiceName::parse(""), Err(NameError::Empty));
    assert_eq!(InstanceName::try_from("pg 1".to_owned()), Err(NameError::BadCharacter(' ')));
    assert_eq!(Revision(1).next(), Revision(2));
    let here = Locality { region: "west".into(), zone: "a".into(), host: "db1".into() };
    assert!(here.within(&Locality { region: "west".into(), ..Locality::default() }));
}

#[test]
fn a_missing_certificate_is_reported_with_its_path() {
    let missing = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("missing.pem");
    let (cert, key, ca) = (missing.clone(), missing.clone(), missing.clone());
    let loaded = Tls::load(TlsFiles { cert, key, ca, revoked: None, trust: None });
    assert!(matches!(loaded, Err(TlsError::Read { path, .. }) if path == missing));
}

#[test]
fn a_call_that_found_no_leader_can_be_retried() {
    let refused = Refused {
        rule: "not_leader".to_owned(),
        leader: Some(Leader { node: NodeId(2), address: "coordinator2:7400".to_owned() }),
        retry_after: Some(Duration::from_millis(10)),
        field: String::new(),
        hint: String::new(),
        reason: None,
    };
    assert_eq!(refused.rule, Refused::of(rule::NOT_LEADER).rule);
    let status = Status::unavailable("no leader");
    assert_eq!(Refused::from_status(&status), None);
    let error = CallError { status, refused: Some(refused), endpoint: String::new(), attempts: 1 };
    assert_eq!((error.kind(), error.is_transient()), (CallErrorKind::Unreachable, true));
}
