//! The cluster client. It can use any coordinator, and its retries never apply a change twice.
//!
//! - A call tries coordinators until its deadline ([`ClientOptions::timeout`]), with jittered
//!   exponential backoff or the delay that the coordinator suggests. A leader hint is followed
//!   immediately.
//! - A read may be repeated on any coordinator.
//! - A write has the same request id in every attempt, so that the cluster answers a retry with the
//!   original outcome.
//! - A call without a request id, such as a membership change, is retried only if it certainly had
//!   no effect.
//!
//! The CLI uses the same retry loop with different timing (see [`Client::in_turn`]). Sessions and
//! leases are in [`lease`], and watches in [`watch`]. Agents use [`AgentStream`] and
//! [`SessionLease`].

mod agent;
mod audit;
mod call;
mod candidacy;
mod clocks;
mod cluster;
mod coordinator_choice;
mod coordinators;
mod election;
mod idempotency;
pub mod lease;
mod operations;
mod renewer;
mod resign;
mod session_lease;
mod session_state;
#[cfg(test)]
mod tests;
mod topology;
pub mod watch;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::channel::{BadAddress, ChannelOptions};
use crate::clock::{Clock, SystemClock};
use crate::convert::status::{Refused, rule};
use crate::tls::{Tls, Watching};

use call::RetryMode;
use coordinators::CoordinatorList;
use idempotency::IdempotencyPool;
use renewer::SessionRenewer;

#[doc(hidden)]
pub use agent::{AgentReceiver, AgentSender, AgentStream, StreamBroken};
pub use call::{Pending, Safety};
#[doc(hidden)]
pub use cluster::AddedMember;
pub use lease::{CampaignOptions, Lease, LeaseError, Session, SessionOptions};
pub use operations::RoleChangeRequest;
#[expect(deprecated, reason = "the alias keeps its path")]
pub use operations::Wanted;
#[doc(hidden)]
pub use session_lease::{Deadline, SessionLease};
pub use watch::{Seen, Watch};

/// Timeouts and connection settings of a client.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    /// Time limit of one call, including all its attempts.
    pub timeout: Duration,
    /// Time limit of the first attempt of a read or write. It doubles after each unanswered
    /// attempt, so that a hung coordinator is abandoned quickly but a slow network still gets
    /// enough time.
    pub attempt: Duration,
    /// Number of additional coordinators to which the keep-alive task stays connected, so that
    /// switching needs no new connection or handshake.
    pub spares: usize,
    /// Settings of each connection to a coordinator.
    pub channel: ChannelOptions,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            attempt: Duration::from_millis(250),
            spares: 2,
            channel: ChannelOptions::default(),
        }
    }
}

/// A client for a Regent cluster. Clones share connections, idempotency slots and the keep-alive
/// stream.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    options: ClientOptions,
    retry_mode: RetryMode,
}

struct ClientInner {
    nodes: Arc<CoordinatorList>,
    idempotency_slots: IdempotencyPool,
    clock: Arc<dyn Clock>,
    renewer: OnceLock<SessionRenewer>,
    agent_request_ids: agent::AgentRequestIds,
    /// Keeps reloading replaced TLS certificates and CAs. A client with outdated certificates could
    /// not reconnect, and would lose its leases.
    _certificate_reloader: Arc<Watching>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints()).finish_non_exhaustive()
    }
}

/// The list of coordinator endpoints is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The list is empty.
    #[error("no endpoint was given; specify at least one coordinator as <host>:<port>")]
    NoEndpoint,
    /// An endpoint is not a valid address.
    #[error(transparent)]
    Address(#[from] BadAddress),
}

impl Client {
    /// Creates a client for the coordinators at `endpoints` (`host:port`), without connecting yet.
    /// Changed certificate files are reloaded within seconds. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`OpenError`] if the list is empty or contains an invalid address.
    pub fn new(
        endpoints: &[String],
        tls: Arc<Tls>,
        options: ClientOptions,
    ) -> Result<Self, OpenError> {
        Self::with_clock(endpoints, tls, options, Arc::new(SystemClock))
    }

    /// Creates a client that times its leases with `clock`, for tests and simulators.
    ///
    /// # Errors
    /// [`OpenError`] if the list is empty or contains an invalid address.
    #[doc(hidden)]
    pub fn with_clock(
        endpoints: &[String],
        tls: Arc<Tls>,
        options: ClientOptions,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, OpenError> {
        Self::open(endpoints, tls, options, clock, None)
    }

    /// Creates the client for an instance's agent, which abandons a coordinator within a second if
    /// packets to it are lost. The kernel detects the loss at no cost to the coordinator, whereas
    /// pings at that rate would double the agent's traffic.
    ///
    /// # Errors
    /// [`OpenError`] if the list is empty or contains an invalid address.
    #[doc(hidden)]
    pub fn of_agent(endpoints: &[String], tls: Arc<Tls>) -> Result<Self, OpenError> {
        let clock = Arc::new(SystemClock);
        let mut options = ClientOptions::default();
        options.channel.keepalive_interval = crate::limits::AGENT_KEEPALIVE_INTERVAL;
        Self::open(endpoints, tls, options, clock, Some(coordinator_choice::SILENT_AFTER))
    }

    fn open(
        endpoints: &[String],
        tls: Arc<Tls>,
        options: ClientOptions,
        clock: Arc<dyn Clock>,
        ack_timeout: Option<Duration>,
    ) -> Result<Self, OpenError> {
        let fresh = tls.keep_fresh();
        let nodes = Arc::new(CoordinatorList::new(endpoints, tls, options.channel, ack_timeout)?);
        let renewer = OnceLock::new();
        let (idempotency_slots, agent_request_ids) =
            (IdempotencyPool::default(), agent::AgentRequestIds::default());
        let inner = ClientInner {
            nodes,
            idempotency_slots,
            clock,
            renewer,
            agent_request_ids,
            _certificate_reloader: fresh,
        };
        Ok(Self { inner: Arc::new(inner), options, retry_mode: RetryMode::Brisk })
    }

    /// Returns a clone of this client with a different time limit per call.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let options = ClientOptions { timeout, ..self.options };
        Self { options, ..self.clone() }
    }

    /// Configures the client for CLI commands: it tries the endpoints in order, and backs off only
    /// after a full round. Each attempt gets all the remaining time, so that a slow RPC is not
    /// aborted and repeated. RPCs are not multiplexed, and use the coordinator's default deadline.
    #[must_use]
    #[doc(hidden)]
    pub fn in_turn(self) -> Self {
        self.prefer(&self.endpoints()[0]);
        Self { retry_mode: RetryMode::InTurn, ..self }
    }

    /// Makes the next call start at `endpoint`, if that is a known endpoint.
    pub fn prefer(&self, endpoint: &str) {
        if self.endpoints().iter().any(|known| known == endpoint) {
            self.inner.nodes.switch_to(endpoint);
        }
    }

    /// Makes the next call start at a different coordinator than the last one.
    pub fn prefer_next(&self) {
        self.inner.nodes.advance_past(self.inner.nodes.current().0);
    }

    /// Returns the addresses of all known coordinators: the configured ones, and those learned from
    /// leader hints.
    pub fn endpoints(&self) -> Vec<String> {
        self.inner.nodes.addresses()
    }

    /// Returns the address and channel of each known coordinator, for requests to a specific one.
    pub fn channels(&self) -> Vec<(String, Channel)> {
        self.inner.nodes.channels()
    }

    fn renewer(&self) -> &SessionRenewer {
        self.inner.renewer.get_or_init(|| {
            let nodes = Arc::clone(&self.inner.nodes);
            SessionRenewer::start(nodes, Arc::clone(&self.inner.clock), self.options.spares)
        })
    }
}

/// The error of a call that failed after all its attempts.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", self.text())]
pub struct CallError {
    /// The gRPC status of the failed attempt.
    pub status: Status,
    /// The structured details of the error, if a coordinator sent any.
    pub refused: Option<Refused>,
    /// The address of the coordinator that the failed attempt went to.
    pub endpoint: String,
    /// Number of attempts that were made.
    pub attempts: u32,
}

/// The category of a failed call, which tells the caller how to react.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallErrorKind {
    /// A precondition is not met, so the same request would be refused again.
    Refused,
    /// The caller is not authenticated, or lacks the permission.
    NotAllowed,
    /// A compare-and-set failed. Read the current value before retrying.
    Conflict,
    /// The requested object does not exist.
    NotFound,
    /// The request is malformed.
    Invalid,
    /// A quota has been reached.
    Quota,
    /// The watch cannot resume, and must start again with a snapshot.
    Compacted,
    /// The call had no effect, because no coordinator was reachable or there is no leader.
    Unreachable,
    /// The call may have taken effect, or may still do so.
    OutcomeUnknown,
    /// An unexpected error, which indicates a bug.
    Internal,
}

impl CallError {
    /// Returns the category of this error.
    pub fn kind(&self) -> CallErrorKind {
        let rule = self.refused.as_ref().map(|refused| refused.rule.as_str());
        match self.status.code() {
            Code::FailedPrecondition => CallErrorKind::Refused,
            Code::PermissionDenied | Code::Unauthenticated => CallErrorKind::NotAllowed,
            Code::Aborted | Code::AlreadyExists => CallErrorKind::Conflict,
            Code::NotFound => CallErrorKind::NotFound,
            Code::InvalidArgument => CallErrorKind::Invalid,
            Code::ResourceExhausted if rule == Some(rule::OVERLOADED) => CallErrorKind::Unreachable,
            Code::ResourceExhausted => CallErrorKind::Quota,
            Code::OutOfRange => CallErrorKind::Compacted,
            Code::Unavailable if rule.is_some() || call::never_connected(&self.status) => {
                CallErrorKind::Unreachable
            }
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => {
                CallErrorKind::OutcomeUnknown
            }
            _ => CallErrorKind::Internal,
        }
    }

    /// True if the same call may succeed later, because it was not refused.
    pub fn is_transient(&self) -> bool {
        matches!(self.kind(), CallErrorKind::Unreachable | CallErrorKind::OutcomeUnknown)
    }

    fn text(&self) -> String {
        let mut text = self.status.message().to_owned();
        if text.is_empty() {
            text = self.status.code().to_string();
        }
        // The transport's own message says only "transport error"; the cause is in the source.
        let mut source = std::error::Error::source(&self.status);
        while let Some(cause) = source {
            let cause_text = cause.to_string();
            if !text.ends_with(&cause_text) {
                text.push_str(": ");
                text.push_str(&cause_text);
            }
            source = cause.source();
        }
        format!("{}: {text}", self.endpoint)
    }
}
