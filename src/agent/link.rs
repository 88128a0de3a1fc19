//! The agent's connection with the nodes: a session that it renews, and a stream to one node at a
//! time. The link comes back by itself after a break. It hands everything that arrives to the
//! agent's loop.

use std::time::Duration;

use regent_core::id::{InstanceName, Revision, ServiceName};
use regent_core::lease::holder::EpochStatus;
use regent_core::role::AgentStart;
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

/// One attempt to reach a node.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);
/// A policy that is older is read again.
const MAX_POLICY_AGE_MS: u64 = 5_000;
/// Between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Between two attempts of a start that is refused again and again: what is wrong waits for people,
/// or for the session of another agent to end.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Number of the ask with which a new session of the same start is announced.
const NEW_SESSION_REQUEST: u64 = u64::MAX;

/// What the link tells the loop.
pub enum LinkMessage {
    /// A session is open. The agent answers with its start.
    Session(SessionLease, oneshot::Sender<AgentStart>),
    /// A stream is open, and this is how to speak on it.
    Attached(AgentSender),
    /// An answer to an ask, or to the hello.
    Answer(u64, AgentRequestOutcome),
    /// What to be.
    Instruction(Box<Instruction>),
    /// A question about settings.
    Check(SettingsCheck),
    /// A question for the keys of this verification.
    Keys(Revision),
    /// The leader asks for a report at once.
    Call,
    /// A renewal was acknowledged, or something else became of the session.
    Renewed,
    /// The stream broke.
    Detached(String),
}

/// The instance for which the agent speaks.
#[derive(Clone, Debug)]
pub struct LinkIdentity {
    /// The service.
    pub service: ServiceName,
    /// The instance.
    pub instance: InstanceName,
    /// The engine that the configuration names.
    pub engine: EngineKind,
    /// C6.
    pub fence_budget: Duration,
    /// Which renewals it asks for.
    pub label: String,
}

/// Keeps a session and a stream until the agent stops listening to `heard`. `cuts` says until when a drill
/// keeps the stream down. `least_ttl_ms` is the ttl below which a new session would lose the primary's lease.
pub async fn run(
    client: Client,
    speaker: LinkIdentity,
    heard: mpsc::Sender<LinkMessage>,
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
                    let _ = heard.send(LinkMessage::Detached(why)).await;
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
                    let _ = heard.send(LinkMessage::Detached(why)).await;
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
            let _ = heard.send(LinkMessage::Detached(broke.why)).await;
        }
        let pause = retry_delay(refused, &mut refusals);
        // A failover may wait for this agent. The pause only keeps failed attempts from spinning.
        tokio::time::sleep_until(if refused { tokio::time::Instant::now() } else { began } + pause)
            .await;
    }
}

/// The pause doubles after each refusal in a row, and is short after anything else. A node that is
/// gone is no reason to keep the other nodes waiting.
fn retry_delay(refused: bool, refusals: &mut Backoff) -> Duration {
    if !refused {
        refusals.reset();
        return RETRY_DELAY;
    }
    // Agents that were refused together do not come back together.
    refusals.next_delay().mul_f64(rand::random_range(1.0..1.25))
}

/// Why a stream ended.
struct StreamFailure {
    why: String,
    /// A node said no, and would again.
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

async fn fetch_policy(client: &Client, speaker: &LinkIdentity) -> Result<Policy, String> {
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
    speaker: &LinkIdentity,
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

/// Whether the session must be replaced, because the policy wants another ttl. While a primary
/// holds its lease by the session, only a longer ttl is a reason. The fencer's deadline does not
/// fall, so the lapse must not come earlier either (docs/adr/0010, 3). A shorter ttl is in force
/// from the next grant on.
fn needs_new_ttl(session: &Session, ttl: u64, desired_ttl_ms: u64) -> bool {
    let holds = session.hold().grant() > Revision(0);
    if holds { desired_ttl_ms > ttl } else { desired_ttl_ms != ttl }
}

/// Whether this session holds nothing any more. Either it ended, or its right ran out while no node
/// could be reached. No renewal brings such a right back (C1). A new session is bound to the same
/// epoch.
fn is_session_over(session: &Session) -> bool {
    let hold = session.hold();
    let mark = hold.grant();
    hold.over().is_some() || mark.0 > 0 && hold.standing(mark) == EpochStatus::Over
}

/// One stream, from its hello to its end; `Ok` when the agent stops listening to `heard`.
async fn run_stream(
    client: &Client,
    speaker: &LinkIdentity,
    session: &mut Session,
    ttl_ms: u64,
    heard: &mpsc::Sender<LinkMessage>,
) -> Result<(), StreamFailure> {
    let (tx, rx) = oneshot::channel();
    if heard.send(LinkMessage::Session(session.hold(), tx)).await.is_err() {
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
    if heard.send(LinkMessage::Attached(stream.sender.clone())).await.is_err() {
        return Ok(());
    }
    let mut changes = session.hold().subscribe();
    loop {
        tokio::select! {
            message = stream.receiver.next() => {
                let forwarded = match message {
                    Ok(Some(FromCoordinator::Answer(number, outcome))) => {
                        let refused = match &outcome {
                            AgentRequestOutcome::Refused(refused) if number == HELLO_REQUEST_NUMBER => Some(refused.transient),
                            _ => None,
                        };
                        let forwarded = heard.send(LinkMessage::Answer(number, outcome)).await;
                        if let Some(transient) = refused {
                            let why = "the coordinator refused to register this agent".to_owned();
                            return Err(StreamFailure { why, refused: !transient });
                        }
                        forwarded
                    }
                    Ok(Some(FromCoordinator::Instruction(forwarded))) => {
                        heard.send(LinkMessage::Instruction(forwarded)).await
                    }
                    Ok(Some(FromCoordinator::Check(check))) => heard.send(LinkMessage::Check(check)).await,
                    Ok(Some(FromCoordinator::Keys(id))) => heard.send(LinkMessage::Keys(id)).await,
                    Ok(Some(FromCoordinator::Call)) => heard.send(LinkMessage::Call).await,
                    Ok(None) => return Err("the coordinator ended the stream".to_owned().into()),
                    Err(error) => return Err(error.into()),
                };
                if forwarded.is_err() {
                    return Ok(());
                }
            }
            _ = changes.changed() => {
                if !is_session_over(session) {
                    if heard.send(LinkMessage::Renewed).await.is_err() {
                        return Ok(());
                    }
                    continue;
                }
                // The stream stays. Only the session is replaced (a fence ends the session of the
                // holder).
                let next = open_session(client, speaker, ttl_ms).await?;
                // The old session is abandoned and not closed. The word that it is closed could
                // come before the new one is bound, and would end the lease.
                session.abandon();
                *session = next;
                changes = session.hold().subscribe();
                let (tx, rx) = oneshot::channel();
                if heard.send(LinkMessage::Session(session.hold(), tx)).await.is_err() {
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
