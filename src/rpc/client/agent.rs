//! The bidirectional stream between an instance's agent and one coordinator.
//!
//! This module only transports messages, and makes no decisions for the agent. The caller
//! reconnects after a failure, because only the caller can build the hello message.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use regent_core::command::IdempotencyKey;
use regent_core::role::observe::InstanceStatusReport;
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

/// Capacity of the send queue. An agent has a few requests outstanding and sends five observations
/// per second, so a full queue means that the stream is dead.
const SEND_QUEUE_CAPACITY: usize = 64;

/// The idempotency slot that generates an agent's request ids. One slot is enough, because the
/// agent uses one stream at a time and a stream handles its requests in order.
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

/// A message could not be sent, because the stream broke or the coordinator is not reading. The
/// caller must reconnect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream to the coordinator is closed, or its send queue is full")]
pub struct StreamBroken;

/// The agent's end of its stream to a coordinator.
#[derive(Debug)]
pub struct AgentStream {
    pub sender: AgentSender,
    pub receiver: AgentReceiver,
}

/// Sends messages to the coordinator. Clones share the stream, which ends when all of them are
/// dropped.
#[derive(Clone, Debug)]
pub struct AgentSender {
    client: Client,
    tx: mpsc::Sender<v1::AgentMessage>,
}

/// Receives messages from the coordinator.
#[derive(Debug)]
pub struct AgentReceiver {
    client: Client,
    /// The coordinator's index in the list of known coordinators, used to switch away from it when
    /// the stream breaks.
    endpoint_index: usize,
    endpoint: String,
    answers: Streaming<v1::CoordinatorMessage>,
    /// A task that finishes, with the reason, when the agent should switch to another coordinator.
    switch_monitor: JoinHandle<&'static str>,
}

impl AgentSender {
    /// Sends the result of validating PostgreSQL settings.
    ///
    /// # Errors
    /// [`StreamBroken`] if the caller must reconnect.
    pub fn send_settings_check(&self, checked: SettingsCheckResult) -> Result<(), StreamBroken> {
        self.send(FromAgent::Checked(checked))
    }

    /// Sends the keys that the coordinator requested for the verification `id`.
    ///
    /// # Errors
    /// [`StreamBroken`] if the caller must reconnect.
    pub fn send_verification_keys(
        &self,
        id: regent_core::id::Revision,
        keys: crate::convert::verify::DifferingRowKeys,
    ) -> Result<(), StreamBroken> {
        self.send(FromAgent::Keys(id, keys))
    }

    /// Answers the query about a backup job that has this number.
    ///
    /// # Errors
    /// [`StreamBroken`] if the caller must reconnect.
    pub fn send_backup_job(
        &self,
        number: u64,
        job: Option<v1::BackupJob>,
    ) -> Result<(), StreamBroken> {
        self.send(FromAgent::Backup(Box::new(v1::BackupReply { number, job })))
    }
}

impl AgentStream {
    /// Opens a stream to the current coordinator and sends `hello`, whose reply has the request
    /// number [`HELLO_REQUEST_NUMBER`](crate::convert::agent::HELLO_REQUEST_NUMBER). Makes one
    /// attempt; after a failure, the next call uses another coordinator.
    ///
    /// # Errors
    /// [`CallError`] if the coordinator did not respond before `within` elapsed, or rejected the
    /// TLS certificate.
    pub async fn connect(
        client: &Client,
        hello: AgentHello,
        within: Duration,
    ) -> Result<Self, CallError> {
        let (endpoint_index, node) = client.inner.nodes.current();
        let (tx, rx) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let sender = AgentSender { client: client.clone(), tx };
        let service = hello.service.clone();
        // This cannot fail, because the queue is still empty.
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
    /// Sends a request. The caller chooses `number`, which must be above 0 and is repeated in the
    /// reply.
    ///
    /// # Errors
    /// [`StreamBroken`] if the caller must reconnect.
    pub fn ask(&self, number: u64, ask: AgentLogRequest) -> Result<(), StreamBroken> {
        debug_assert!(
            number != HELLO_REQUEST_NUMBER,
            "that request number is reserved for the hello message"
        );
        self.send(FromAgent::Ask(number, ask, Some(self.client.next_agent_request_id())))
    }

    /// Sends the agent's observation of its instance, which is always complete and never a delta.
    ///
    /// # Errors
    /// [`StreamBroken`] if the caller must reconnect.
    pub fn observe(&self, seen: InstanceStatusReport) -> Result<(), StreamBroken> {
        self.send(FromAgent::Observation(Box::new(seen)))
    }

    fn send(&self, message: FromAgent) -> Result<(), StreamBroken> {
        let place = self.tx.clone().try_reserve_owned().map_err(|_| StreamBroken)?;
        // All messages go through the renewer task, so that they stay in order.
        self.client.renewer().send_agent_message(place, agent_message_to_proto(&message));
        Ok(())
    }

    /// True if the stream has closed.
    pub fn is_broken(&self) -> bool {
        self.tx.is_closed()
    }
}

impl AgentReceiver {
    /// Returns the address of the connected coordinator.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Receives the next message, or `None` if the coordinator ended the stream. After `None` or an
    /// error, the caller must reconnect, which selects another coordinator. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// [`CallError`] if the stream broke, or this release does not understand the message.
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
