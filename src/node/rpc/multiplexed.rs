//! `regent.v1.CallService`: multiplexes many client calls over one stream.
//!
//! Each call uses the same handler as a standalone call, with the identity of the stream's
//! connection. It also gets a request id, and is counted and logged in the same way.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::BoxStream;
use prost::Message;
use regent_rpc::calls::method;
use regent_rpc::pb::v1::answer::Outcome;
use regent_rpc::pb::v1::call_service_server::CallService;
use regent_rpc::pb::v1::election_service_server::ElectionService as _;
use regent_rpc::pb::v1::{Answer, AnswerBatch, Call, CallBatch};
use regent_rpc::tls::PeerIdentity;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status, Streaming};
use tracing::Instrument as _;

use super::calls::{CallOutcomeRecorder, log_failure};
use super::election::ElectionHandler;
use super::guard::{CallDeadline, MAX_DEADLINE};
use super::mux;
use crate::context::NodeContext;
use crate::telemetry::request::{CallFrequency, RequestId, call_span, with_request_id};

/// Serves streams of multiplexed calls.
pub struct MultiplexedCallHandler(pub Arc<NodeContext>);

#[regent_boxed::boxed]
impl CallService for MultiplexedCallHandler {
    type CallsStream = BoxStream<'static, Result<AnswerBatch, Status>>;

    async fn calls(
        &self,
        request: Request<Streaming<CallBatch>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        let handler = Arc::new(ElectionHandler(self.0.clone()));
        // Without an identity, each call is refused just as a standalone call would be.
        let peer = request.extensions().get::<PeerIdentity>().cloned();
        let most = self.0.config.limits.max_streams_per_connection as usize;
        let act = move |call| serve_call(handler.clone(), peer.clone(), call).boxed();
        Ok(Response::new(mux::serve(request.into_inner(), most, || Ok(()), act)))
    }
}

async fn serve_call(
    handler: Arc<ElectionHandler>,
    peer: Option<PeerIdentity>,
    call: Call,
) -> Answer {
    let request_id = RequestId::from_message_field(&call.request_id);
    let span = call_span(CallFrequency::Frequent, &request_id, &call.method, peer.as_ref());
    let mut counted = CallOutcomeRecorder::begin(&handler.0.metrics);
    let work = dispatch(&handler, peer, &call).instrument(span.clone());
    let outcome = with_request_id(request_id.clone(), work).await;
    counted.record_response(outcome.as_ref().map_or_else(Status::code, |_| Code::Ok));
    let outcome = match outcome {
        Ok(response) => Outcome::Response(response),
        Err(status) => {
            span.in_scope(|| log_failure(&request_id, &call.method, &status));
            mux::failure_outcome(&status, request_id.to_string())
        }
    };
    Answer { id: call.id, outcome: Some(outcome) }
}

async fn dispatch(
    handler: &ElectionHandler,
    peer: Option<PeerIdentity>,
    call: &Call,
) -> Result<Bytes, Status> {
    match call.method.as_str() {
        method::PROCLAIM => invoke_handler(call, peer, |r| handler.proclaim(r)).await,
        method::LEADER => invoke_handler(call, peer, |r| handler.leader(r)).await,
        method::CAMPAIGN => invoke_handler(call, peer, |r| handler.campaign(r)).await,
        method::RESIGN => invoke_handler(call, peer, |r| handler.resign(r)).await,
        method::OPEN_SESSION => invoke_handler(call, peer, |r| handler.open_session(r)).await,
        method::CLOSE_SESSION => invoke_handler(call, peer, |r| handler.close_session(r)).await,
        other => Err(Status::unimplemented(format!(
            "{other:?} cannot be sent over a shared stream; send it as a separate call"
        ))),
    }
}

async fn invoke_handler<Q, A, F>(
    call: &Call,
    peer: Option<PeerIdentity>,
    handle: impl FnOnce(Request<Q>) -> F,
) -> Result<Bytes, Status>
where
    Q: Message + Default,
    A: Message,
    F: Future<Output = Result<Response<A>, Status>>,
{
    let message = Q::decode(call.request.clone())
        .map_err(|e| Status::invalid_argument(format!("the request cannot be read: {e}")))?;
    let mut request = Request::new(message);
    let extensions = request.extensions_mut();
    if let Some(peer) = peer {
        extensions.insert(peer);
    }
    let ttl = Duration::from_millis(call.ttl_ms.into()).min(MAX_DEADLINE);
    extensions.insert(CallDeadline(Instant::now() + ttl));
    let response = handle(request).await?;
    Ok(response.get_ref().encode_to_vec().into())
}
