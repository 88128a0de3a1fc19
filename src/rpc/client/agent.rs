//! The stream of an instance's agent: to one node at a time, until it breaks.
//!
//! It must never decide what an agent does: it carries the core's types both ways. Coming back
//! after a break is the caller's business, because only the caller knows what to say first.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use regent_core::command::Request;
use regent_core::role::observe::Observation;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::lane::Lane;
use super::{CallError, Client, home};
use crate::convert::agent::{
    Ask, FromAgent, FromCoordinator, HELLO, Hello, agent_out, coordinator_in,
};
use crate::convert::status::Refused;
use crate::convert::upkeep::SettingsChecked;
use crate::limits::{MAX_AGENT_MESSAGE_BYTES, MAX_REQUEST_BYTES};
use crate::pb::v1;
use crate::pb::v1::agent_service_client::AgentServiceClient;

/// Messages waiting for the connection: an agent has a few asks under way and five observations a
/// second. A full queue is a dead stream.
const QUEUE: usize = 64;

/// The lane of an agent's asks: one stream after the other uses it, and a stream does its asks one
/// after the other.
#[derive(Debug, Default)]
pub(super) struct AgentLane(Mutex<Option<Lane>>);

impl AgentLane {
    fn next(&self) -> Request {
        let mut lane = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lane.get_or_insert_with(Lane::fresh).next()
    }
}

impl Client {
    fn next_ask(&self) -> Request {
        self.inner.nodes.own(self.inner.agent.next())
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
    at: usize,
    endpoint: String,
    answers: Streaming<v1::CoordinatorMessage>,
    /// Ends with the reason for leaving the node.
    leaves: JoinHandle<&'static str>,
}

impl AgentSender {
    /// Answers a question about settings.
    ///
    /// # Errors
    /// [`StreamBroken`].
    pub fn checked(&self, checked: SettingsChecked) -> Result<(), StreamBroken> {
        self.send(FromAgent::Checked(checked))
    }

    /// Answers the question for the keys of a verification.
    ///
    /// # Errors
    /// [`StreamBroken`].
    pub fn keys(
        &self,
        id: regent_core::id::Revision,
        keys: crate::convert::verify::Keys,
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
        hello: Hello,
        within: Duration,
    ) -> Result<Self, CallError> {
        let (at, node) = client.inner.nodes.current();
        let (tx, rx) = mpsc::channel(QUEUE);
        let sender = AgentSender { client: client.clone(), tx };
        let service = hello.service.clone();
        // The queue is empty: it has room.
        let _ = sender.send(FromAgent::Hello(Box::new(hello), Some(client.next_ask())));
        let mut api = api(node.calls.channel());
        let attached = tokio::time::timeout(within, api.attach(ReceiverStream::new(rx))).await;
        let status = match attached {
            Ok(Ok(answers)) => {
                let (endpoint, answers) = (node.address.clone(), answers.into_inner());
                client.inner.nodes.attached(at);
                let leaves = tokio::spawn(home::watch(client.clone(), at, service));
                let client = client.clone();
                let receiver = AgentReceiver { client, at, endpoint, answers, leaves };
                return Ok(Self { sender, receiver });
            }
            Ok(Err(status)) => status,
            Err(_) => {
                Status::deadline_exceeded(format!("no answer within {} ms", within.as_millis()))
            }
        };
        client.inner.nodes.leave(at);
        Err(failed(status, &node.address))
    }
}

fn api(channel: Channel) -> AgentServiceClient<Channel> {
    AgentServiceClient::new(channel)
        .max_decoding_message_size(MAX_REQUEST_BYTES)
        .max_encoding_message_size(MAX_AGENT_MESSAGE_BYTES)
}

fn failed(status: Status, endpoint: &str) -> CallError {
    let refused = Refused::from_status(&status);
    CallError { status, refused, endpoint: endpoint.to_owned(), attempts: 1 }
}

impl Drop for AgentReceiver {
    fn drop(&mut self) {
        self.leaves.abort();
    }
}

impl AgentSender {
    /// Asks under `number` (above 0, the caller's choice; the answer names it).
    ///
    /// # Errors
    /// [`StreamBroken`].
    pub fn ask(&self, number: u64, ask: Ask) -> Result<(), StreamBroken> {
        debug_assert!(number != HELLO, "that request number is reserved for the hello message");
        self.send(FromAgent::Ask(number, ask, Some(self.client.next_ask())))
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
        self.client.keeper().say(place, agent_out(&message));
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
            why = &mut self.leaves => {
                let why = why.unwrap_or("the client is shutting down");
                return Err(failed(Status::unavailable(why), &self.endpoint));
            }
        };
        let status = match message {
            Ok(Some(message)) => match coordinator_in(message) {
                Ok(message) => return Ok(Some(message)),
                Err(invalid) => invalid.into(),
            },
            Ok(None) => {
                self.client.inner.nodes.leave(self.at);
                return Ok(None);
            }
            Err(status) => status,
        };
        self.client.inner.nodes.leave(self.at);
        Err(failed(status, &self.endpoint))
    }
}
