//! Sends unary RPCs to one coordinator. Small calls are multiplexed over one shared stream, and
//! large calls are sent as ordinary gRPC calls.
//!
//! If the coordinator does not support the stream, or a method on it, the call falls back to
//! ordinary gRPC, so that different releases can work together.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::limits::{MAX_CALL_BATCH_BYTES, MAX_RESPONSE_BYTES};
use crate::method::{decode, encode, send};
use crate::mux::{Mux, MuxLimits, MuxOutcome, MuxRequest};
use crate::pb::v1::call_service_client::CallServiceClient;

/// The gRPC metadata key for the id under which the coordinator logs a call.
pub const REQUEST_ID_METADATA_KEY: &str = "x-request-id";

/// The paths of the methods that coordinators accept on the shared stream.
pub mod method {
    /// Opens a session.
    pub const OPEN_SESSION: &str = crate::method::OPEN_SESSION.path;
    /// Closes a session.
    pub const CLOSE_SESSION: &str = crate::method::CLOSE_SESSION.path;
    /// Campaigns for leadership of an election.
    pub const CAMPAIGN: &str = crate::method::CAMPAIGN.path;
    /// Gives up leadership of an election.
    pub const RESIGN: &str = crate::method::RESIGN.path;
    /// Publishes the election leader's value.
    pub const PROCLAIM: &str = crate::method::PROCLAIM.path;
    /// Reads the current leader of an election.
    pub const LEADER: &str = crate::method::LEADER.path;
    /// All methods that can use the shared stream.
    pub const MULTIPLEXED_METHODS: [&str; 6] =
        [OPEN_SESSION, CLOSE_SESSION, CAMPAIGN, RESIGN, PROCLAIM, LEADER];
}

/// Limits of the shared stream. The batch size is far below the coordinator's message limit, and
/// the number of concurrent calls is below its default limit per stream.
const MUX_LIMITS: MuxLimits =
    MuxLimits { batch_bytes: MAX_CALL_BATCH_BYTES / 4, max_in_flight: 768 };
/// A request larger than this is sent as an ordinary gRPC call, so that it does not delay others on
/// the shared stream.
const MAX_MULTIPLEXED_BYTES: usize = MAX_CALL_BATCH_BYTES / 8;

/// A connection for RPCs to one coordinator. Clones share its multiplexed stream.
#[derive(Clone)]
pub struct CoordinatorRpcConnection {
    inner: Arc<CallsInner>,
}

struct CallsInner {
    channel: Channel,
    stream: Mutex<Option<Mux>>,
    /// True once the coordinator has reported that it does not support the shared stream.
    mux_unsupported: AtomicBool,
}

impl std::fmt::Debug for CoordinatorRpcConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").finish_non_exhaustive()
    }
}

impl CoordinatorRpcConnection {
    /// Wraps `channel`. The shared stream is opened on first use.
    pub fn new(channel: Channel) -> Self {
        let (stream, mux_unsupported) = (Mutex::default(), AtomicBool::new(false));
        Self { inner: Arc::new(CallsInner { channel, stream, mux_unsupported }) }
    }

    /// Returns the underlying channel, for RPCs that do not use the shared stream.
    pub fn channel(&self) -> Channel {
        self.inner.channel.clone()
    }

    /// Calls `method`, one of the paths in [`method`], whose request and response types must be `Q`
    /// and `A`. `left` is the coordinator's time limit; the caller must apply its own timeout.
    ///
    /// # Errors
    /// The coordinator's status, or a status without details if the connection broke.
    pub async fn unary<Q, A>(
        &self,
        method: &'static str,
        request: Q,
        left: Duration,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let answer = self.send(method, encode(&request), left).await?;
        decode(answer.into_inner()).map(Response::new)
    }

    /// Like [`CoordinatorRpcConnection::unary`], but with an encoded request and response.
    pub(crate) async fn send(
        &self,
        method: &'static str,
        body: Bytes,
        left: Duration,
    ) -> Result<Response<Bytes>, Status> {
        let by_itself = |body| send(self.channel(), method, body, Some(left));
        if self.inner.mux_unsupported.load(Ordering::Relaxed) || body.len() > MAX_MULTIPLEXED_BYTES
        {
            return by_itself(body).await;
        }
        match self.send_multiplexed(method, body.clone(), Instant::now() + left).await {
            MuxOutcome::Answer(Ok(answer)) => Ok(Response::new(answer)),
            MuxOutcome::Lost(status) if status.code() == Code::Unimplemented => {
                self.inner.mux_unsupported.store(true, Ordering::Relaxed);
                by_itself(body).await
            }
            MuxOutcome::Answer(Err(status)) if status.code() == Code::Unimplemented => {
                by_itself(body).await
            }
            MuxOutcome::Answer(Err(status))
            | MuxOutcome::Lost(status)
            | MuxOutcome::NotSent(status) => Err(status),
        }
    }

    async fn send_multiplexed(
        &self,
        method: &'static str,
        body: Bytes,
        until: Instant,
    ) -> MuxOutcome {
        let (stream, is_new) = self.get_or_open_stream();
        let asked = stream.call(MuxRequest::new(method, body.clone(), until)).await;
        match asked {
            // The stream's connection ended before this call was sent, so retry once on a new
            // stream.
            MuxOutcome::NotSent(_) if !is_new && Instant::now() < until => {
                self.get_or_open_stream().0.call(MuxRequest::new(method, body, until)).await
            }
            asked => asked,
        }
    }

    /// Returns the shared stream, opening it if necessary, and whether it was just opened.
    fn get_or_open_stream(&self) -> (Mux, bool) {
        let mut stream = self.inner.stream.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(open) = stream.as_ref().filter(|open| !open.is_closed()) {
            return (open.clone(), false);
        }
        let client = CallServiceClient::new(self.channel());
        let mut client = client.max_decoding_message_size(MAX_RESPONSE_BYTES);
        let open = Mux::start(MUX_LIMITS, |calls| async move {
            client.calls(calls).await.map(Response::into_inner)
        });
        (stream.insert(open).clone(), true)
    }
}

#[cfg(test)]
mod tests;
