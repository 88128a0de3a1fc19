//! The agent's connection to the coordinators: a session that it renews, and a stream to one
//! coordinator at a time. It reconnects automatically, and forwards everything that it receives to
//! the agent's main loop.

use std::time::Duration;

use regent_core::id::{InstanceName, Revision, ServiceName};
use regent_core::role::AgentStartReport;
use regent_core::spec::{EngineKind, Policy};
use regent_rpc::backoff::Backoff;
use regent_rpc::client::{
    AgentSender, AgentStream, CallError, CallErrorKind, Client, Session, SessionLease,
    SessionOptions,
};
use regent_rpc::convert::agent::{
    AgentHello, AgentLogRequest, AgentRequestOutcome, FromCoordinator, HELLO_REQUEST_NUMBER,
    Instruction,
};
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::maintenance::SettingsCheck;
use regent_rpc::convert::topology::service_from_proto;
use tokio::sync::{mpsc, oneshot, watch};

/// The timeout of one attempt to connect to a coordinator.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);
/// The maximum staleness allowed when reading the service's policy.
const MAX_POLICY_AGE_MS: u64 = 5_000;
/// The delay between connection attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The longest delay between attempts when the agent's registration keeps being refused. Such a
/// refusal lasts until an operator acts or another agent's session ends.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The request number with which a running agent announces a new session.
const NEW_SESSION_REQUEST: u64 = u64::MAX;

/// A message from the coordinator connection to the agent's main loop.
pub enum CoordinatorLinkMessage {
    /// A session is open. The main loop replies with the description of this agent start.
    Session(SessionLease, oneshot::Sender<AgentStartReport>),
    /// A stream to a coordinator is open. Carries the handle for sending on it.
    Attached(AgentSender),
    /// The reply to a numbered request, or to the initial hello.
    Answer(u64, AgentRequestOutcome),
    /// The instance's desired role and configuration.
    Instruction(Box<Instruction>),
    /// A request to validate settings.
    Check(SettingsCheck),
    /// A request for the keys of the rows in which this verification found differences.
    Keys(Revision),
    /// A request to start or show a backup job.
    Backup(regent_rpc::pb::v1::BackupQuery),
    /// The Raft leader requests an immediate report.
    Call,
    /// A renewal was acknowledged, or the session's state changed in another way.
    Renewed,
    /// The stream broke.
    Detached(String),
}

/// Identifies the agent and its instance to the coordinators.
#[derive(Clone, Debug)]
pub struct AgentLinkIdentity {
    pub service: ServiceName,
    pub instance: InstanceName,
    /// The engine configured in `agent.toml`.
    pub engine: EngineKind,
    /// The time reserved for killing the server, which is part of the lease timing budget (C6).
    pub fence_budget: Duration,
    /// The label of the agent's session.
    pub label: String,
}

/// Maintains a session and a stream until the receiver of `heard` is dropped. `cuts` gives the time
/// until which a drill keeps the stream disconnected. `least_ttl_ms` is the TTL below which a new
/// session would lose the primary's lease.
pub async fn run(
    client: Client,
    speaker: AgentLinkIdentity,
    heard: mpsc::Sender<CoordinatorLinkMessage>,
    mut cuts: watch::Receiver<tokio::time::Instant>,
    least_ttl_ms: watch::Receiver<u64>,
) {
    let mut session: Option<(Session, u64)> = None;
    let mut refusals = Backoff::new(RETRY_DELAY, MAX_RETRY_DELAY);
    client.choose_nearby_coordinator(&speaker.service).await;
    while !heard.is_closed() {
        let cut_until = *cuts.borrow_and_update();
        tokio::time::sleep_until(cut_until).await;
        let desired_ttl_ms = match fetch_policy(&client, &speaker).await {
            Ok(policy) => policy.ttl_ms.max(*least_ttl_ms.borrow()),
            Err(why) => match &session {
                Some((_, ttl)) => *ttl,
                None => {
                    let _ = heard.send(CoordinatorLinkMessage::Detached(why)).await;
                    tokio::time::sleep(RETRY_DELAY * 4).await;
                    continue;
                }
            },
        };
        drop(session.take_if(|(open, ttl)| {
            open.over().is_some() || needs_new_ttl(open, *ttl, desired_ttl_ms)
        }));
        if session.is_none() {
            match open_session(&client, &speaker, desired_ttl_ms).await {
                Ok(opened) => session = Some((opened, desired_ttl_ms)),
                Err(why) => {
                    let _ = heard.send(CoordinatorLinkMessage::Detached(why)).await;
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            }
        }
        let Some((open, ttl)) = &mut session else { continue };
        let (mut refused, began) = (false, tokio::time::Instant::now());
        let ended = tokio::select! {
            ended = run_stream(&client, &speaker, open, *ttl, &heard) => ended,
            Ok(()) = cuts.changed() => Err("a drill has disconnected the agent".to_owned().into()),
        };
        if let Err(broke) = ended {
            refused = broke.refused;
            let _ = heard.send(CoordinatorLinkMessage::Detached(broke.why)).await;
        }
        let pause = retry_delay(refused, &mut refusals);
        // Reconnect quickly, because a failover may be waiting for this agent. The delay only
        // prevents a busy loop.
        tokio::time::sleep_until(if refused { tokio::time::Instant::now() } else { began } + pause)
            .await;
    }
}

/// Returns the delay before the next attempt. It doubles with each consecutive refusal, and is
/// short after any other failure, because another coordinator may be reachable.
fn retry_delay(refused: bool, refusals: &mut Backoff) -> Duration {
    if !refused {
        refusals.reset();
        return RETRY_DELAY;
    }
    // Add jitter, so that agents that were refused together do not retry together.
    refusals.next_delay().mul_f64(rand::random_range(1.0..1.25))
}

/// Why the stream to a coordinator ended.
struct StreamFailure {
    why: String,
    /// True if a coordinator refused the agent and would do so again.
    refused: bool,
}

impl From<String> for StreamFailure {
    fn from(why: String) -> Self {
        Self { why, refused: false }
    }
}

impl From<CallError> for StreamFailure {
    fn from(error: CallError) -> Self {
        use CallErrorKind::{Invalid, NotAllowed, NotFound, Refused};
        let refused = matches!(error.kind(), Refused | NotAllowed | NotFound | Invalid);
        Self { why: error.to_string(), refused }
    }
}

async fn fetch_policy(client: &Client, speaker: &AgentLinkIdentity) -> Result<Policy, String> {
    let read = Freshness::MaxAgeMs(MAX_POLICY_AGE_MS);
    let found = client.get_service(&speaker.service, read).await;
    let found = found.map_err(|error| error.to_string())?;
    let service = found.service.ok_or(format!("service {} is not declared", speaker.service))?;
    let spec = service_from_proto(service).map_err(|error| error.to_string())?.spec;
    let (declared, own) = (spec.engine, speaker.engine);
    // Earlier releases let PostgreSQL run under "exec".
    if declared != own && (declared, own) != (EngineKind::Exec, EngineKind::Postgres) {
        return Err(format!(
            "the service is declared with engine = \"{declared}\", but agent.toml is written for \
             \"{own}\"; change one of them so that they match"
        ));
    }
    Ok(spec.policy)
}

async fn open_session(
    client: &Client,
    speaker: &AgentLinkIdentity,
    ttl_ms: u64,
) -> Result<Session, String> {
    let options = SessionOptions {
        ttl: Duration::from_millis(ttl_ms),
        renew_interval: None,
        fence_budget: speaker.fence_budget,
        label: speaker.label.clone(),
    };
    Session::open(client, options).await.map_err(|error| error.to_string())
}

/// True if the session must be replaced because the policy requires a different TTL. While the
/// session holds a primary's lease, only a longer TTL counts: the fencer's deadline never moves
/// earlier, so the lease must not expire earlier either (docs/adr/0010, 3). A shorter TTL takes
/// effect with the next grant.
fn needs_new_ttl(session: &Session, ttl: u64, desired_ttl_ms: u64) -> bool {
    let holds = session.hold().grant() > Revision(0);
    if holds { desired_ttl_ms > ttl } else { desired_ttl_ms != ttl }
}

/// Runs one stream to a coordinator, from its hello until it ends. Returns `Ok` when the receiver
/// of `heard` is dropped.
async fn run_stream(
    client: &Client,
    speaker: &AgentLinkIdentity,
    session: &mut Session,
    ttl_ms: u64,
    heard: &mpsc::Sender<CoordinatorLinkMessage>,
) -> Result<(), StreamFailure> {
    let (tx, rx) = oneshot::channel();
    if heard.send(CoordinatorLinkMessage::Session(session.hold(), tx)).await.is_err() {
        return Ok(());
    }
    let Ok(start) = rx.await else { return Ok(()) };
    let hello = AgentHello {
        service: speaker.service.clone(),
        instance: speaker.instance.clone(),
        start,
        checks_settings: true,
        knows_sites: true,
        feature_level: regent_core::state::version::FEATURE_LEVEL,
    };
    let stream = AgentStream::connect(client, hello, CONNECT_TIMEOUT).await;
    let mut stream = stream?;
    if heard.send(CoordinatorLinkMessage::Attached(stream.sender.clone())).await.is_err() {
        return Ok(());
    }
    let mut changes = session.hold().subscribe();
    loop {
        tokio::select! {
            message = stream.receiver.next() => {
                let forwarded = match message {
                    Ok(Some(FromCoordinator::Answer(number, outcome))) => {
                        let refused = match &outcome {
                            AgentRequestOutcome::Refused(refused) if number == HELLO_REQUEST_NUMBER => {
                                Some(refused.transient)
                            }
                            _ => None,
                        };
                        let forwarded = heard.send(CoordinatorLinkMessage::Answer(number, outcome)).await;
                        if let Some(transient) = refused {
                            let why = "the coordinator refused to register this agent".to_owned();
                            return Err(StreamFailure { why, refused: !transient });
                        }
                        forwarded
                    }
                    Ok(Some(FromCoordinator::Instruction(forwarded))) => {
                        heard.send(CoordinatorLinkMessage::Instruction(forwarded)).await
                    }
                    Ok(Some(FromCoordinator::Check(check))) => {
                        heard.send(CoordinatorLinkMessage::Check(check)).await
                    }
                    Ok(Some(FromCoordinator::Keys(id))) => heard.send(CoordinatorLinkMessage::Keys(id)).await,
                    Ok(Some(FromCoordinator::Backup(query))) => {
                        heard.send(CoordinatorLinkMessage::Backup(query)).await
                    }
                    Ok(Some(FromCoordinator::Call)) => heard.send(CoordinatorLinkMessage::Call).await,
                    Ok(None) => return Err("the coordinator ended the stream".to_owned().into()),
                    Err(error) => return Err(error.into()),
                };
                if forwarded.is_err() {
                    return Ok(());
                }
            }
            _ = changes.changed() => {
                if !session.hold().needs_new_session() {
                    if heard.send(CoordinatorLinkMessage::Renewed).await.is_err() {
                        return Ok(());
                    }
                    continue;
                }
                // Keep the stream and replace only the session. This happens, for example, when
                // fencing ends the primary's session.
                let next = open_session(client, speaker, ttl_ms).await?;
                // Abandon the old session instead of closing it. A close request could be applied
                // before the new session is bound, and would end the lease.
                session.abandon();
                *session = next;
                changes = session.hold().subscribe();
                let (tx, rx) = oneshot::channel();
                if heard.send(CoordinatorLinkMessage::Session(session.hold(), tx)).await.is_err() {
                    return Ok(());
                }
                let Ok(start) = rx.await else { return Ok(()) };
                let asked = stream.sender.ask(NEW_SESSION_REQUEST, AgentLogRequest::Start(Box::new(start)));
                asked.map_err(|error| error.to_string())?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_that_is_refused_again_and_again_asks_less_often() {
        let mut refusals = Backoff::new(RETRY_DELAY, MAX_RETRY_DELAY);
        let pauses = [(); 11].map(|()| retry_delay(true, &mut refusals));
        assert!(pauses[..7].is_sorted() && pauses[10] >= MAX_RETRY_DELAY, "{pauses:?}");
        assert_eq!(retry_delay(false, &mut refusals), RETRY_DELAY);
        assert!(retry_delay(true, &mut refusals) < 2 * RETRY_DELAY, "the backoff begins again");
    }
}
