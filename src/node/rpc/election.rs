//! `regent.v1.ElectionService`: sessions and leader elections for client applications, and the
//! values that their leaders publish.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_core::authz::Permission;
use regent_core::command::{SessionCommand, StateCommand};
use regent_core::limits::MAX_CLOCK_DRIFT_PPM;
use regent_core::reply::Reply;
use regent_core::state::bindings::AccessTarget;
use regent_core::state::election::Election;
use regent_rpc::convert::common::{epoch_to_proto, freshness_from_proto, parse_election_name};
use regent_rpc::convert::{election as convert, status};
use regent_rpc::pb::v1::election_service_server::ElectionService;
use regent_rpc::pb::v1::{
    CampaignRequest, CampaignResponse, CloseSessionRequest, CloseSessionResponse,
    DeleteElectionRequest, DeleteElectionResponse, KeepAliveRequest, KeepAliveResponse,
    LeaderRequest, LeaderResponse, ListElectionsRequest, ListElectionsResponse, ObserveRequest,
    ObserveResponse, OpenSessionRequest, OpenSessionResponse, ProclaimRequest, ProclaimResponse,
    PutElectionRequest, PutElectionResponse, ResignRequest, ResignResponse,
};
use tonic::{Request, Response, Status, Streaming};

use super::page::first_page;
use super::watches::ObserveCall;
use crate::context::NodeContext;
use crate::watch::election_view;
use crate::watch::serve::WatchCall as _;

pub struct ElectionHandler(pub Arc<NodeContext>);

#[regent_boxed::boxed]
impl ElectionService for ElectionHandler {
    type KeepAliveStream = BoxStream<'static, Result<KeepAliveResponse, Status>>;
    type ObserveStream = BoxStream<'static, Result<ObserveResponse, Status>>;

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        let caller = self.0.admit_request(&request, Permission::Sessions, "session")?;
        let request = request.into_inner();
        let command = convert::parse_open_session(&request)?;
        let StateCommand::Session(SessionCommand::Open {
            ttl_ms,
            renew_interval_ms,
            fence_budget_ms,
            ..
        }) = command
        else {
            return Err(Status::internal(
                "internal error: open_session produced an unexpected command; report this as a \
                 bug",
            ));
        };
        let until = caller.until;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let Reply::SessionOpened { session, revision } = reply else {
            return Err(unexpected_reply(&reply));
        };
        Ok(Response::new(OpenSessionResponse {
            stamp: Some(self.0.stamp_once_applied(revision, until).await?),
            session: session.0,
            ttl_ms,
            renew_interval_ms,
            fence_budget_ms,
            rho_ppm: MAX_CLOCK_DRIFT_PPM,
        }))
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        let caller = self.0.admit_request(&request, Permission::Sessions, "session")?;
        let request = request.into_inner();
        let command = convert::parse_close_session(&request)?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(CloseSessionResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }

    async fn keep_alive(
        &self,
        request: Request<Streaming<KeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let caller = self.0.authorize(&request, Permission::Sessions, "session")?;
        let stream = self.0.renewer.handle_stream(caller, request.into_inner());
        Ok(Response::new(stream.boxed()))
    }

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let resource = &request.get_ref().election;
        let caller = self.0.admit_request(&request, Permission::ElectionsLead, resource)?;
        let request = request.into_inner();
        let command = convert::parse_campaign(&request)?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let (epoch, ahead) = match reply {
            Reply::Granted { epoch, .. } => (Some(epoch_to_proto(epoch)), 0),
            Reply::Queued { ahead, .. } => (None, ahead),
            _ => return Err(unexpected_reply(&reply)),
        };
        let stamp = Some(self.0.stamp_at_revision(reply.revision()));
        Ok(Response::new(CampaignResponse { stamp, epoch, ahead }))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let resource = &request.get_ref().election;
        let caller = self.0.admit_request(&request, Permission::ElectionsLead, resource)?;
        let request = request.into_inner();
        let command = convert::parse_resign(&request)?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(ResignResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let resource = &request.get_ref().election;
        let caller = self.0.admit_request(&request, Permission::ElectionsLead, resource)?;
        let request = request.into_inner();
        let command = convert::parse_proclaim(&request)?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(ProclaimResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let resource = &request.get_ref().election;
        let caller = self.0.admit_request(&request, Permission::ElectionsRead, resource)?;
        let request = request.into_inner();
        let name = parse_election_name("election", &request.election)?;
        let age_ms =
            self.0.reads.wait_fresh(freshness_from_proto(request.read), caller.until).await?;
        let state = self.0.state.read();
        let Some(row) = state.elections().get(&name) else {
            return Err(status::not_found("election", name.as_str()));
        };
        let live = row.holder.as_ref().is_some_and(|h| self.0.clocks.believed_live(h.session));
        let election = Some(election_view(&state, &name, row, live));
        Ok(Response::new(LeaderResponse {
            stamp: Some(self.0.response_stamp(&state, age_ms)),
            election,
        }))
    }

    async fn list_elections(
        &self,
        request: Request<ListElectionsRequest>,
    ) -> Result<Response<ListElectionsResponse>, Status> {
        let resource = &request.get_ref().prefix;
        let caller = self.0.admit_request_by_role(&request, Permission::ElectionsRead, resource)?;
        let ListElectionsRequest { prefix, read, after } = request.into_inner();
        let age_ms = self.0.reads.wait_fresh(freshness_from_proto(read), caller.until).await?;
        let state = self.0.state.read();
        let view = |(name, row): (_, &Election)| {
            let live = row.holder.as_ref().is_some_and(|h| self.0.clocks.believed_live(h.session));
            election_view(&state, name, row, live)
        };
        let (reach, named) =
            (state.access_scope(&caller.principal), state.elections_with_prefix(&prefix, &after));
        let own = named.filter(|(name, _)| reach.covers(AccessTarget::Election(name.as_str())));
        let (elections, more) = first_page(own.map(view));
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        Ok(Response::new(ListElectionsResponse { stamp, elections, more }))
    }

    /// Fallback for calls that bypass [`super::watches`], which normally serves this method
    /// pre-encoded. It returns the same messages, decoded.
    async fn observe(
        &self,
        request: Request<ObserveRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let watch = ObserveCall(self.0.clone()).watch(request).await?;
        Ok(Response::new(watch.decoded().boxed()))
    }

    async fn put_election(
        &self,
        request: Request<PutElectionRequest>,
    ) -> Result<Response<PutElectionResponse>, Status> {
        let resource = &request.get_ref().election;
        let caller = self.0.admit_request(&request, Permission::ElectionsWrite, resource)?;
        let request = request.into_inner();
        let command = convert::parse_put_election(&request)?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(PutElectionResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }

    async fn delete_election(
        &self,
        request: Request<DeleteElectionRequest>,
    ) -> Result<Response<DeleteElectionResponse>, Status> {
        let resource = &request.get_ref().election;
        let caller = self.0.admit_request(&request, Permission::ElectionsWrite, resource)?;
        let request = request.into_inner();
        let command = convert::parse_delete_election(&request)?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(DeleteElectionResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }
}

/// Logs a reply that does not match its command, which is always a bug in Regent, and returns an
/// INTERNAL status.
pub fn unexpected_reply(reply: &Reply) -> Status {
    let whole = format!("{reply:?}");
    let kind = whole.split([' ', '(']).next().unwrap_or_default();
    tracing::error!(
        reply = kind,
        revision = reply.revision().map(|it| it.0),
        "internal error: a request got a reply of the wrong kind, so the client receives an \
         error; report this as a bug"
    );
    Status::internal(
        "internal error: the cluster returned an unexpected reply; the request may have taken \
         effect. Report this as a bug",
    )
}
