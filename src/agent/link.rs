//! The agent's connection with the nodes: a session that it renews, and a stream to one node at a
//! time. The link comes back by itself after a break. It hands everything that arrives to the
//! agent's loop.

use std::time::Duration;

use regent_core::id::{InstanceName, Revision, ServiceName};
use regent_core::lease::holder::Standing;
use regent_core::role::AgentStart;
use regent_core::spec::{Engine, Policy};
use regent_rpc::backoff::Backoff;
use regent_rpc::client::{
    AgentSender, AgentStream, CallError, CallErrorKind, Client, Session, SessionLease,
    SessionOptions,
};
use regent_rpc::convert::agent::{Ask, FromCoordinator, HELLO, Hello, Instruction, Outcome};
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::topology::service_in;
use regent_rpc::convert::upkeep::SettingsCheck;
use tokio::sync::{mpsc, oneshot, watch};

/// One attempt to reach a node.
const CONNECT_WITHIN: Duration = Duration::from_millis(700);
/// A policy that is older is read again.
const POLICY_AGE_MS: u64 = 5_000;
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// Between two attempts of a start that is refused again and again: what is wrong waits for people,
/// or for the session of another agent to end.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Number of the ask with which a new session of the same start is announced.
const RESTART: u64 = u64::MAX;

/// What the link tells the loop.
pub enum Heard {
    /// A session is open. The agent answers with its start.
    Session(SessionLease, oneshot::Sender<AgentStart>),
    /// A stream is open, and this is how to speak on it.
    Attached(AgentSender),
    /// An answer to an ask, or to the hello.
    Answer(u64, Outcome),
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
pub struct Speaker {
    /// The service.
    pub service: ServiceName,
    /// The instance.
    pub instance: InstanceName,
    /// The engine that the configuration names.
    pub engine: Engine,
    /// C6.
    pub fence_budget: Duration,
    /// Which renewals it asks for.
    pub label: String,
}

/// Keeps a session and a stream until the agent stops listening to `heard`. `cuts` says until when a drill
/// keeps the stream down. `least_ttl_ms` is the ttl below which a new session would lose the primary's lease.
pub async fn run(
    client: Client,
    speaker: Speaker,
    heard: mpsc::Sender<Heard>,
    mut cuts: watch::Receiver<tokio::time::Instant>,
    least_ttl_ms: watch::Receiver<u64>,
) {
    let mut session: Option<(Session, u64)> = None;
    let mut refusals = Backoff::new(PAUSE, LONGEST_PAUSE);
    client.go_near(&speaker.service).await;
    while !heard.is_closed() {
        let cut_until = *cuts.borrow_and_update();
        tokio::time::sleep_until(cut_until).await;
        let wanted = match policy(&client, &speaker).await {
            Ok(policy) => policy.ttl_ms.max(*least_ttl_ms.borrow()),
            Err(why) => match &session {
                Some((_, ttl)) => *ttl,
                None => {
                    let _ = heard.send(Heard::Detached(why)).await;
                    tokio::time::sleep(PAUSE * 4).await;
                    continue;
                }
            },
        };
        drop(session.take_if(|(open, ttl)| open.over().is_some() || is_other(open, *ttl, wanted)));
        if session.is_none() {
            match open(&client, &speaker, wanted).await {
                Ok(opened) => session = Some((opened, wanted)),
                Err(why) => {
                    let _ = heard.send(Heard::Detached(why)).await;
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            }
        }
        let Some((open, ttl)) = &mut session else { continue };
        let (mut refused, began) = (false, tokio::time::Instant::now());
        let ended = tokio::select! {
            ended = attach(&client, &speaker, open, *ttl, &heard) => ended,
            Ok(()) = cuts.changed() => Err("a drill has disconnected the agent".to_owned().into()),
        };
        if let Err(broke) = ended {
            refused = broke.refused;
            let _ = heard.send(Heard::Detached(broke.why)).await;
        }
        let pause = pause_after(refused, &mut refusals);
        // A failover may wait for this agent. The pause only keeps failed attempts from spinning.
        tokio::time::sleep_until(if refused { tokio::time::Instant::now() } else { began } + pause)
            .await;
    }
}

/// The pause doubles after each refusal in a row, and is short after anything else. A node that is
/// gone is no reason to keep the other nodes waiting.
fn pause_after(refused: bool, refusals: &mut Backoff) -> Duration {
    if !refused {
        refusals.reset();
        return PAUSE;
    }
    // Agents that were refused together do not come back together.
    refusals.pause().mul_f64(rand::random_range(1.0..1.25))
}

/// Why a stream ended.
struct Broke {
    why: String,
    /// A node said no, and would again.
    refused: bool,
}

impl From<String> for Broke {
    fn from(why: String) -> Self {
        Self { why, refused: false }
    }
}

impl From<CallError> for Broke {
    fn from(error: CallError) -> Self {
        use CallErrorKind::{Invalid, NotAllowed, NotFound, Refused};
        let refused = matches!(error.kind(), Refused | NotAllowed | NotFound | Invalid);
        Self { why: error.to_string(), refused }
    }
}

async fn policy(client: &Client, speaker: &Speaker) -> Result<Policy, String> {
    let read = Freshness::MaxAgeMs(POLICY_AGE_MS);
    let found = client.get_service(&speaker.service, read).await;
    let found = found.map_err(|error| error.to_string())?;
    let service = found.service.ok_or(format!("service {} is not declared", speaker.service))?;
    let spec = service_in(service).map_err(|error| error.to_string())?.spec;
    let (declared, own) = (spec.engine, speaker.engine);
    // Earlier releases let PostgreSQL run under "exec".
    if declared != own && (declared, own) != (Engine::Exec, Engine::Postgres) {
        return Err(format!(
            "the service is declared with engine = \"{declared}\", but agent.toml is written for \
             \"{own}\"; change one of them so that they match"
        ));
    }
    Ok(spec.policy)
}

async fn open(client: &Client, speaker: &Speaker, ttl_ms: u64) -> Result<Session, String> {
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
fn is_other(session: &Session, ttl: u64, wanted: u64) -> bool {
    let holds = session.hold().grant() > Revision(0);
    if holds { wanted > ttl } else { wanted != ttl }
}

/// Whether this session holds nothing any more. Either it ended, or its right ran out while no node
/// could be reached. No renewal brings such a right back (C1). A new session is bound to the same
/// epoch.
fn is_over(session: &Session) -> bool {
    let hold = session.hold();
    let mark = hold.grant();
    hold.over().is_some() || mark.0 > 0 && hold.standing(mark) == Standing::Over
}

/// One stream, from its hello to its end; `Ok` when the agent stops listening to `heard`.
async fn attach(
    client: &Client,
    speaker: &Speaker,
    session: &mut Session,
    ttl_ms: u64,
    heard: &mpsc::Sender<Heard>,
) -> Result<(), Broke> {
    let (tx, rx) = oneshot::channel();
    if heard.send(Heard::Session(session.hold(), tx)).await.is_err() {
        return Ok(());
    }
    let Ok(start) = rx.await else { return Ok(()) };
    let hello = Hello {
        service: speaker.service.clone(),
        instance: speaker.instance.clone(),
        start,
        checks_settings: true,
        knows_sites: true,
        feature_level: regent_core::state::version::FEATURE_LEVEL,
    };
    let stream = AgentStream::connect(client, hello, CONNECT_WITHIN).await;
    let mut stream = stream?;
    if heard.send(Heard::Attached(stream.sender.clone())).await.is_err() {
        return Ok(());
    }
    let mut changes = session.hold().subscribe();
    loop {
        tokio::select! {
            message = stream.receiver.next() => {
                let told = match message {
                    Ok(Some(FromCoordinator::Answer(number, outcome))) => {
                        let refused = match &outcome {
                            Outcome::Refused(refused) if number == HELLO => Some(refused.transient),
                            _ => None,
                        };
                        let told = heard.send(Heard::Answer(number, outcome)).await;
                        if let Some(transient) = refused {
                            let why = "the coordinator refused to register this agent".to_owned();
                            return Err(Broke { why, refused: !transient });
                        }
                        told
                    }
                    Ok(Some(FromCoordinator::Instruction(told))) => {
                        heard.send(Heard::Instruction(told)).await
                    }
                    Ok(Some(FromCoordinator::Check(check))) => heard.send(Heard::Check(check)).await,
                    Ok(Some(FromCoordinator::Keys(id))) => heard.send(Heard::Keys(id)).await,
                    Ok(Some(FromCoordinator::Call)) => heard.send(Heard::Call).await,
                    Ok(None) => return Err("the coordinator ended the stream".to_owned().into()),
                    Err(error) => return Err(error.into()),
                };
                if told.is_err() {
                    return Ok(());
                }
            }
            _ = changes.changed() => {
                if !is_over(session) {
                    if heard.send(Heard::Renewed).await.is_err() {
                        return Ok(());
                    }
                    continue;
                }
                // The stream stays. Only the session is replaced (a fence ends the session of the
                // holder).
                let next = open(client, speaker, ttl_ms).await?;
                // The old session is abandoned and not closed. The word that it is closed could
                // come before the new one is bound, and would end the lease.
                session.abandon();
                *session = next;
                changes = session.hold().subscribe();
                let (tx, rx) = oneshot::channel();
                if heard.send(Heard::Session(session.hold(), tx)).await.is_err() {
                    return Ok(());
                }
                let Ok(start) = rx.await else { return Ok(()) };
                let asked = stream.sender.ask(RESTART, Ask::Start(Box::new(start)));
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
        let mut refusals = Backoff::new(PAUSE, LONGEST_PAUSE);
        let pauses = [(); 11].map(|()| pause_after(true, &mut refusals));
        assert!(pauses[..7].is_sorted() && pauses[10] >= LONGEST_PAUSE, "{pauses:?}");
        assert_eq!(pause_after(false, &mut refusals), PAUSE);
        assert!(pause_after(true, &mut refusals) < 2 * PAUSE, "the backoff begins again");
    }
}
