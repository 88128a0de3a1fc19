//! `regent.raft.v1.PeerService`: the calls between coordinators other than Raft's own, such as
//! forwarded proposals, lease renewals and agent reports.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_core::command::{IndexedRenewalReports, Renewal, RenewalWithReport};
use regent_core::id::{NodeId, Nonce, Revision};
use regent_core::limits::MAX_RENEWALS_PER_ENTRY;
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::time::Micros;
use regent_raft::durable_position::DurablePosition;
use regent_rpc::convert::InvalidField;
use regent_rpc::convert::common::{parse_instance_name, parse_service_name};
use regent_rpc::convert::maintenance::settings_from_proto;
use regent_rpc::convert::observe::observation_from_proto;
use regent_rpc::convert::status::{self, rule};
use regent_rpc::convert::verify::differing_keys_to_proto;
use regent_rpc::pb::raft::peer_service_server::PeerService;
use regent_rpc::pb::raft::{
    AgentFact, AuditRecordsRequest, AuditRecordsResponse, CheckFailoverRequest,
    CheckFailoverResponse, CheckSettingsRequest, CheckSettingsResponse, CompareRequest,
    CompareResponse, FitnessRequest, FitnessResponse, HelloRequest, HelloResponse, KeysRequest,
    ObserveFactsRequest, ObserveFactsResponse, QueryBackupRequest, ReadIndexRequest,
    ReadIndexResponse, RenewRequest, RenewResponse, RoutersRequest, RoutersResponse, WakeRequest,
    WakeResponse,
};
use regent_rpc::pb::v1::BackupReply;
use regent_rpc::pb::v1::{AnswerBatch, CallBatch, VerifyKeys};
use tonic::{Request, Response, Status, Streaming};

use super::forwarded;
use super::guard::deadline;
use super::peer_exit::PeerStreamGuard;
use crate::agents::checks;
use crate::agents::observations::RelayedReport;
use crate::agents::relay::MAX_BATCH_REPORTS;
use crate::cluster::admission::IncarnationMismatch;
use crate::cluster::announced;
use crate::cluster::start::{CoordinatorStart, disk_state_from_metadata};
use crate::context::NodeContext;
use crate::raft_log::error_status;
use crate::routes::{fitness_stream, holds};
use crate::sessions::RenewError;

/// Serves calls from other coordinators.
pub struct PeerHandler(pub Arc<NodeContext>);

/// Parses an agent report that another coordinator has relayed.
fn report_from_proto(fact: AgentFact) -> Result<RelayedReport, InvalidField> {
    Ok(RelayedReport {
        service: parse_service_name("service", &fact.service)?,
        instance: parse_instance_name("instance", &fact.instance)?,
        stream: fact.stream,
        age: Micros(fact.age_us),
        observation: fact.observation.map(observation_from_proto).transpose()?,
        lost: fact.lost,
    })
}

#[regent_boxed::boxed]
impl PeerService for PeerHandler {
    async fn hello(
        &self,
        request: Request<HelloRequest>,
    ) -> Result<Response<HelloResponse>, Status> {
        // Do not use `authorize_coordinator` here, because a refusal belongs in the response
        // instead of in an error.
        let principal =
            self.0.authorize(&request, regent_core::authz::Permission::Internal, "hello")?;
        let from = NodeId(request.get_ref().node);
        let other_life = self.0.admission.validate_incarnation(from, request.metadata());
        let held = disk_state_from_metadata(request.metadata());
        let hello = request.into_inner();
        let (mut not_yet, mut disk_went_back) = (String::new(), false);
        let refused = if principal.name != hello.node.to_string() {
            format!("the certificate belongs to {principal}, not to coordinator {}", hello.node)
        } else if hello.cluster != self.0.config.cluster {
            format!("this is cluster {:?}, not {:?}", self.0.config.cluster, hello.cluster)
        } else if let Err(other) = other_life {
            match other {
                IncarnationMismatch::Other { .. } => other.to_string(),
                IncarnationMismatch::Unknown { .. } => {
                    not_yet = other.to_string();
                    String::new()
                }
            }
        } else {
            let start =
                CoordinatorStart { disk: hello.disk, boot: hello.boot, nonce: Nonce(hello.nonce) };
            let objection = self.0.admission.validate_start(NodeId(hello.node), start, held).err();
            disk_went_back = objection.is_some();
            objection.unwrap_or_default()
        };
        if !refused.is_empty() {
            tracing::warn!(
                node = hello.node,
                refused,
                "refused to accept another coordinator that is starting; the field `refused` \
                 gives the reason"
            );
        }
        let recorded = self.0.admission.newest_recorded_start(NodeId(hello.node));
        let life = self.0.admission.incarnation();
        Ok(Response::new(HelloResponse {
            node: self.0.node.0,
            refused,
            feature_level: FEATURE_LEVEL,
            boot_recorded: recorded.map_or(0, |start| start.boot),
            not_yet,
            life_counter: life.counter,
            life_id: life.id,
            announced: Some(announced::member_to_proto(&announced::member_from_config(
                &self.0.config,
            ))),
            disk_went_back,
        }))
    }

    type ForwardStream = BoxStream<'static, Result<AnswerBatch, Status>>;

    async fn forward(
        &self,
        request: Request<Streaming<CallBatch>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let from = self.0.authorize_coordinator(&request)?;
        Ok(Response::new(forwarded::serve(&self.0, from, request.into_inner())))
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        self.0.authorize_coordinator(&request)?;
        let left = deadline(request.metadata());
        let index =
            self.0.consensus.read_index(left).await.map_err(error_status::from_consensus_error)?;
        let NodeContext { consensus, observations, clock, .. } = &*self.0;
        let confirmed = match request.get_ref().wants_holds {
            true => {
                holds::confirm_failsafe_primaries(consensus, observations, clock.as_ref(), index)
                    .await
            }
            false => Vec::new(),
        };
        let holds = confirmed.into_iter().map(holds::confirmation_to_proto).collect();
        Ok(Response::new(ReadIndexResponse { index: index.0, holds }))
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        self.0.authorize_coordinator(&request)?;
        if !self.0.leadership.is_leader() {
            return Err(status::not_leader(
                self.0.leadership.current_leader(),
                error_status::RETRY_AFTER,
            ));
        }
        let left = deadline(request.metadata());
        let unreadable = |_| Status::invalid_argument("the lease renewals cannot be decoded");
        let sent = request.get_ref();
        let renewals: Vec<Renewal> = postcard::from_bytes(&sent.renewals).map_err(unreadable)?;
        let reports: IndexedRenewalReports = match sent.reports.is_empty() {
            true => IndexedRenewalReports::new(),
            false => postcard::from_bytes(&sent.reports).map_err(unreadable)?,
        };
        if renewals.len() > MAX_RENEWALS_PER_ENTRY {
            return Err(Status::invalid_argument("too many lease renewals in one call"));
        }
        let mut batch = RenewalWithReport::join_batch(renewals, reports);
        if !sent.promises.is_empty() {
            let promises = postcard::from_bytes(&sent.promises).map_err(unreadable)?;
            RenewalWithReport::add_promises(&mut batch, promises);
        }
        match self.0.renewal_merger.submit(batch, left).await {
            Ok(outcomes) => {
                let outcomes = postcard::to_vec(&outcomes).expect("outcomes are plain numbers");
                let revision = self.0.state.read().revision().0;
                Ok(Response::new(RenewResponse { outcomes: outcomes.into(), revision }))
            }
            Err(RenewError::NotProposed(why)) => {
                Err(status::unavailable(rule::NOT_LEADER, why, error_status::RETRY_AFTER))
            }
            Err(RenewError::Unknown(why)) => Err(status::outcome_unknown(why)),
        }
    }

    async fn wake(&self, request: Request<WakeRequest>) -> Result<Response<WakeResponse>, Status> {
        self.0.authorize_coordinator(&request)?;
        self.0.observation_relay.wake_idle_agents(&request.into_inner().services);
        Ok(Response::new(WakeResponse {}))
    }

    async fn observe(
        &self,
        request: Request<ObserveFactsRequest>,
    ) -> Result<Response<ObserveFactsResponse>, Status> {
        let from = self.0.authorize_coordinator(&request)?.node();
        let facts = request.into_inner().facts;
        if facts.len() > MAX_BATCH_REPORTS {
            return Err(Status::invalid_argument("too many agent reports in one call"));
        }
        let relayed = facts.into_iter().filter_map(|fact| match report_from_proto(fact) {
            Ok(relayed) => Some(relayed),
            // The report may come from a newer agent. Skip it, and still accept the others.
            Err(invalid) => {
                tracing::debug!(
                    %from,
                    %invalid,
                    "cannot decode a relayed agent report; skipping the report"
                );
                None
            }
        });
        if self.0.accept_agent_reports(from, relayed.collect()) {
            Ok(Response::new(ObserveFactsResponse {}))
        } else {
            Err(status::not_leader(self.0.leadership.current_leader(), error_status::RETRY_AFTER))
        }
    }

    type FitnessStream = BoxStream<'static, Result<FitnessResponse, Status>>;

    async fn fitness(
        &self,
        request: Request<FitnessRequest>,
    ) -> Result<Response<Self::FitnessStream>, Status> {
        let sender = self.0.authorize_coordinator(&request)?;
        let (rows, stream) =
            (fitness_stream::serve(&self.0)?, PeerStreamGuard::new(&self.0, sender.node()));
        Ok(Response::new(Box::pin(rows.inspect(move |_| _ = &stream))))
    }

    async fn routers(
        &self,
        request: Request<RoutersRequest>,
    ) -> Result<Response<RoutersResponse>, Status> {
        self.0.authorize_coordinator(&request)?;
        let service = parse_service_name("service", &request.get_ref().service)?;
        let routers = self.0.routers.list_for_service(&service, self.0.node.0);
        Ok(Response::new(RoutersResponse { routers }))
    }

    async fn check_failover(
        &self,
        request: Request<CheckFailoverRequest>,
    ) -> Result<Response<CheckFailoverResponse>, Status> {
        self.0.authorize_coordinator(&request)?;
        let CheckFailoverRequest { service, to } = request.get_ref();
        let service = parse_service_name("service", service)?;
        let to = (!to.is_empty()).then(|| parse_instance_name("to", to)).transpose()?;
        let refusal = self.0.pointless_failover_reason(&service, to.as_ref()).unwrap_or_default();
        Ok(Response::new(CheckFailoverResponse { refusal }))
    }

    async fn check_settings(
        &self,
        request: Request<CheckSettingsRequest>,
    ) -> Result<Response<CheckSettingsResponse>, Status> {
        self.0.authorize_coordinator(&request)?;
        let request = request.into_inner();
        let service = parse_service_name("service", &request.service)?;
        let settings = settings_from_proto(request.settings.unwrap_or_default())?;
        let checked =
            self.0.settings_checks.check_settings_on_local_agents(&service, &settings).await;
        Ok(Response::new(checks::results_to_proto(checked)))
    }

    async fn keys(&self, request: Request<KeysRequest>) -> Result<Response<VerifyKeys>, Status> {
        self.0.authorize_coordinator(&request)?;
        let KeysRequest { service, instance, id } = request.into_inner();
        let agent =
            (parse_service_name("service", &service)?, parse_instance_name("instance", &instance)?);
        let keys = self.0.settings_checks.fetch_verification_keys(&agent, Revision(id)).await;
        Ok(Response::new(differing_keys_to_proto(Revision(id), &keys.unwrap_or_default())))
    }

    async fn query_backup(
        &self,
        request: Request<QueryBackupRequest>,
    ) -> Result<Response<BackupReply>, Status> {
        self.0.authorize_coordinator(&request)?;
        let QueryBackupRequest { service, instance, query } = request.into_inner();
        let agent =
            (parse_service_name("service", &service)?, parse_instance_name("instance", &instance)?);
        let job = self.0.settings_checks.query_backup_job(&agent, query.unwrap_or_default()).await;
        Ok(Response::new(BackupReply { number: 0, job }))
    }

    async fn audit_records(
        &self,
        request: Request<AuditRecordsRequest>,
    ) -> Result<Response<AuditRecordsResponse>, Status> {
        self.0.authorize_coordinator(&request)?;
        self.0.serve_peer_audit_records(request.into_inner()).await.map(Response::new)
    }

    async fn compare(
        &self,
        request: Request<CompareRequest>,
    ) -> Result<Response<CompareResponse>, Status> {
        let from = self.0.authorize_coordinator(&request)?;
        let ask = request.get_ref();
        let leader = NodeId(ask.held_leader);
        let held = DurablePosition { term: ask.held_term, leader, last: Revision(ask.held_last) };
        self.0.admission.record_acknowledged(from.node(), held);
        self.0.build_comparison_response(request.get_ref()).map(Response::new)
    }
}
