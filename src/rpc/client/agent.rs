//! The stream of an instance's agent: to one node at a time, until it breaks.
//!
//! It must never decide what an agent does: it carries the core's types both ways. Coming back
//! after a break is the caller's business, because only the caller knows what to say first.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use regent_core::command::IdempotencyKey;
use regent_core::role::observe::Observation;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::idempotency::ClientIdempotencySlot;
use super::{CallError, Client, coordinator_choice};
use crate::convert::agent::{
    AgentHello, AgentLogRequest, FromAgent, FromCoordinator, HELLO_REQUEST_NUMBER,
    agent_message_to_proto, coordinator_message_from_proto,
};
use crate::convert::maintenance::SettingsCheckResult;
use crate::convert::status::Refused;
use crate::limits::{MAX_AGENT_MESSAGE_BYTES, MAX_REQUEST_BYTES};
use crate::pb::v1;
use crate::pb::v1::agent_service_client::AgentServiceClient;

/// Messages waiting for the connection: an agent has a few asks under way and five observations a
/// second. A full queue is a dead stream.
const SEND_QUEUE_CAPACITY: usize = 64;

/// The lane of an agent's asks: one stream after the other uses it, and a stream does its asks one
/// after the other.
#[derive(Debug, Default)]
pub(super) struct AgentRequestIds(Mutex<Option<ClientIdempotencySlot>>);

impl AgentRequestIds {
    fn next(&self) -> IdempotencyKey {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slot.get_or_insert_with(ClientIdempotencySlot::fresh).next_request_id()
    }
}

impl Client {
    fn next_agent_request_id(&self) -> IdempotencyKey {
        self.inner.nodes.scope_to_principal(self.inner.agent_request_ids.next())
    }
}

/// The stream cannot be written to: it broke, or the node does not read. Connect again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream to the coordinator is closed, or its send queue is full")]
pub struct StreamBroken;

/// The agent's end of a stream.
#[derive(Debug)]
pub struct AgentStream {
    /// To the node.
    pub sender: AgentSender,
    /// From the node.
    pub receiver: AgentReceiver,
}

/// Speaks to the node. Clones speak on the same stream, which ends when all are gone.
#[derive(Clone, Debug)]
pub struct AgentSender {
    client: Client,
    tx: mpsc::Sender<v1::AgentMessage>,
}

/// Hears the node.
#[derive(Debug)]
pub struct AgentReceiver {
    client: Client,
    /// The place of the node among those known, to leave it when the stream breaks.
    endpoint_index: usize,
    endpoint: String,
    answers: Streaming<v1::CoordinatorMessage>,
    /// Ends with the reason for leaving the node.
    switch_monitor: JoinHandle<&'static str>,
}

impl AgentSender {
    /// Answers a question about settings.
    ///
    /// # Errors
    /// [`StreamBroken`].
    pub fn send_settings_check(&self, checked: SettingsCheckResult) -> Result<(), StreamBroken> {
        self.send(FromAgent::Checked(checked))
    }

    /// Answers the question for the keys of a verification.
    ///
    /// # Errors
    /// [`StreamBroken`].
    pub fn send_verification_keys(
        &self,
        id: regent_core::id::Revision,
        keys: crate::convert::verify::DifferingRowKeys,
    ) -> Result<(), StreamBroken> {
        self.send(FromAgent::Keys(id, keys))
    }
}

impl AgentStream {
    /// Attaches to the node in use and says `hello`, whose answer comes as the answer to
    /// [`HELLO`](crate::convert::agent::HELLO). One attempt; after a failure the next one goes to
    /// another node.
    ///
    /// # Errors
    /// [`CallError`]: the node could not be reached in `within`, or refused the certificate.
    pub async fn connect(
        client: &Client,
        hello: AgentHello,
        within: Duration,
    ) -> Result<Self, CallError> {
        let (endpoint_index, node) = client.inner.nodes.current();
        let (tx, rx) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let sender = AgentSender { client: client.clone(), tx };
        let service = hello.service.clone();
        // The queue is empty: it has room.
        let _ =
            sender.send(FromAgent::Hello(Box::new(hello), Some(client.next_agent_request_id())));
        let mut api = agent_service_client(node.calls.channel());
        let attached = tokio::time::timeout(within, api.attach(ReceiverStream::new(rx))).await;
        let status = match attached {
            Ok(Ok(answers)) => {
                let (endpoint, answers) = (node.address.clone(), answers.into_inner());
                client.inner.nodes.set_stream_coordinator(endpoint_index);
                let switch_monitor = tokio::spawn(coordinator_choice::wait_for_reason_to_leave(
                    client.clone(),
                    endpoint_index,
                    service,
                ));
                let client = client.clone();
                let receiver =
                    AgentReceiver { client, endpoint_index, endpoint, answers, switch_monitor };
                return Ok(Self { sender, receiver });
            }
            Ok(Err(status)) => status,
            Err(_) => {
                Status::deadline_exceeded(format!("no answer within {} ms", within.as_millis()))
            }
        };
        client.inner.nodes.advance_past(endpoint_index);
        Err(call_error(status, &node.address))
    }
}

fn agent_service_client(channel: Channel) -> AgentServiceClient<Channel> {
    AgentServiceClient::new(channel)
        .max_decoding_message_size(MAX_REQUEST_BYTES)
        .max_encoding_message_size(MAX_AGENT_MESSAGE_BYTES)
}

fn call_error(status: Status, endpoint: &str) -> CallError {
    let refused = Refused::from_status(&status);
    CallError { status, refused, endpoint: endpoint.to_owned(), attempts: 1 }
}

impl Drop for AgentReceiver {
    fn drop(&mut self) {
        self.switch_monitor.abort();
    }
}

impl AgentSender {
    /// Asks under `number` (above 0, the caller's choice; the answer names it).
    ///
    /// # Errors
    /// [`StreamBroken`].
    pub fn ask(&self, number: u64, ask: AgentLogRequest) -> Result<(), StreamBroken> {
        debug_assert!(
            number != HELLO_REQUEST_NUMBER,
            "that request number is reserved for the hello message"
        );
        self.send(FromAgent::Ask(number, ask, Some(self.client.next_agent_request_id())))
    }

    /// Says what the agent sees. The whole of it each time.
    ///
    /// # Errors
    /// [`StreamBroken`].
    pub fn observe(&self, seen: Observation) -> Result<(), StreamBroken> {
        self.send(FromAgent::Observation(Box::new(seen)))
    }

    fn send(&self, message: FromAgent) -> Result<(), StreamBroken> {
        let place = self.tx.clone().try_reserve_owned().map_err(|_| StreamBroken)?;
        // All messages take the same way, so that none overtakes another.
        self.client.renewer().send_agent_message(place, agent_message_to_proto(&message));
        Ok(())
    }

    /// Whether the stream is gone.
    pub fn is_broken(&self) -> bool {
        self.tx.is_closed()
    }
}

impl AgentReceiver {
    /// The node it is attached to.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The next message. After an error, or when the node ended the stream (`None`), connect anew:
    /// that goes to another node. May be dropped and called again.
    ///
    /// # Errors
    /// [`CallError`]: the stream broke, or the node said what this version does not understand.
    pub async fn next(&mut self) -> Result<Option<FromCoordinator>, CallError> {
        let message = tokio::select! {
            message = self.answers.message() => message,
            why = &mut self.switch_monitor => {
                let why = why.unwrap_or("the client is shutting down");
                return Err(call_error(Status::unavailable(why), &self.endpoint));
            }
        };
        let status = match message {
            Ok(Some(message)) => match coordinator_message_from_proto(message) {
                Ok(message) => return Ok(Some(message)),
                Err(invalid) => invalid.into(),
            },
            Ok(None) => {
                self.client.inner.nodes.advance_past(self.endpoint_index);
                return Ok(None);
            }
            Err(status) => status,
        };
        self.client.inner.nodes.advance_past(self.endpoint_index);
        Err(call_error(status, &self.endpoint))
    }
}
