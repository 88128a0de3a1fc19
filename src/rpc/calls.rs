//! Asking one node: small calls share one stream, large ones go by themselves.
//!
//! A node that does not carry a method over a stream, or knows no such stream, is asked with a call
//! by itself, so that clients and nodes of different versions get along.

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

/// Metadata of a call and of its answer: what the node's log calls it.
pub const REQUEST_ID: &str = "x-request-id";

/// The methods that nodes carry over a stream.
pub mod method {
    /// Opens a session.
    pub const OPEN_SESSION: &str = crate::method::OPEN_SESSION.path;
    /// Ends one.
    pub const CLOSE_SESSION: &str = crate::method::CLOSE_SESSION.path;
    /// Asks for the lead.
    pub const CAMPAIGN: &str = crate::method::CAMPAIGN.path;
    /// Gives it up.
    pub const RESIGN: &str = crate::method::RESIGN.path;
    /// Publishes a value.
    pub const PROCLAIM: &str = crate::method::PROCLAIM.path;
    /// Reads one election.
    pub const LEADER: &str = crate::method::LEADER.path;
    /// All of them.
    pub const ALL: [&str; 6] = [OPEN_SESSION, CLOSE_SESSION, CAMPAIGN, RESIGN, PROCLAIM, LEADER];
}

/// Requests in one message of the stream: far below the largest message a node takes there. Calls
/// under way: below what a node has of one stream by default.
const MUX_LIMITS: MuxLimits =
    MuxLimits { batch_bytes: MAX_CALL_BATCH_BYTES / 4, max_in_flight: 768 };
/// A request above this goes by itself, so that others do not wait behind it.
const MAX_MULTIPLEXED_BYTES: usize = MAX_CALL_BATCH_BYTES / 8;

/// Calls to one node; clones share its stream.
#[derive(Clone)]
pub struct CoordinatorCalls {
    inner: Arc<CallsInner>,
}

struct CallsInner {
    channel: Channel,
    stream: Mutex<Option<Mux>>,
    /// The node knows no such stream.
    mux_unsupported: AtomicBool,
}

impl std::fmt::Debug for CoordinatorCalls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").finish_non_exhaustive()
    }
}

impl CoordinatorCalls {
    /// Over `channel`. Nothing is sent yet.
    pub fn new(channel: Channel) -> Self {
        let (stream, mux_unsupported) = (Mutex::default(), AtomicBool::new(false));
        Self { inner: Arc::new(CallsInner { channel, stream, mux_unsupported }) }
    }

    /// The channel, for what is not a small call.
    pub fn channel(&self) -> Channel {
        self.inner.channel.clone()
    }

    /// Calls `method` (one of [`method`], whose types `Q` and `A` must be); the node answers within
    /// `left`. The caller bounds its own wait.
    ///
    /// # Errors
    /// The node's status; one without details when the connection broke.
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

    /// [`Calls::unary`] over bytes.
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
            // The stream ended with its connection before this call left: a new one may fare better.
            MuxOutcome::NotSent(_) if !is_new && Instant::now() < until => {
                self.get_or_open_stream().0.call(MuxRequest::new(method, body, until)).await
            }
            asked => asked,
        }
    }

    /// The stream, and whether it was made just now.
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
