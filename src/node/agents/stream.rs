//! One agent's stream: its asks go into the log one after the other, its observations to the relay,
//! and it is told its instruction whenever that changes.
//!
//! An instruction is told only to a start that the log has accepted (B, E2), from rows that know of
//! that; and only for as long as no later start of the same instance is in the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt as _, Stream, StreamExt as _};
use parking_lot::RwLock;
use regent_core::authz::Principal;
use regent_core::command::{Command, Request, RoleCommand, VerifyCommand};
use regent_core::id::{InstanceName, NodeId, Nonce, Revision, ServiceName, SessionId};
use regent_core::reply::{Rejection, Reply};
use regent_core::role::AgentStart;
use regent_core::site::SiteReport;
use regent_core::state::State;
use regent_core::state::cutover::CutoverChange;
use regent_core::state::pair::PairChange;
use regent_core::state::role::row::InstanceRow;
use regent_core::state::version::{ANNEX_LEVEL, REPORTS_LEVEL};
use regent_rpc::clock::Clock;
use regent_rpc::convert::agent::{
    Ask, FromAgent, HELLO, Hello, Instruction, Outcome, RefusedAsk, agent_in, answer_out,
    instruction_out,
};
use regent_rpc::convert::status::{self, rule};
use regent_rpc::convert::upkeep::{SettingsCheck, SettingsChecked, question_out};
use regent_rpc::convert::verify::{Keys, keys_out};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::agent_message::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::Status;

use super::checks::{Question, SettingsChecks};
use super::instruct::{instruction, same};
use super::relay::{Attached, Relay};
use super::service_rows::{Rows, ServiceRows};
use crate::error_status::RETRY_AFTER;

/// Asks of one agent that wait for their turn: it has one receipt, one cover and one start to ask
/// for at a time, and may ask each again.
const MAX_ASKS: usize = 16;
/// How long the log may take for one ask; the agent asks again.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages that an agent has not read yet.
const UNREAD: usize = 32;
/// An agent that reads nothing for this long is cut off; it comes back and is told everything.
const UNREAD_PATIENCE: Duration = Duration::from_secs(5);

/// How entries get into the log.
pub trait Log: Send + Sync + 'static {
    /// Proposes in the name of `by`; answers when it was applied.
    fn propose(
        &self,
        by: Principal,
        request: Option<Request>,
        command: Command,
        until: Instant,
    ) -> BoxFuture<'static, Result<Reply, Status>>;
}

/// What a stream works with.
#[derive(Clone)]
pub struct Parts {
    /// This node, for stamps.
    pub node: NodeId,
    /// Where asks go.
    pub log: Arc<dyn Log>,
    /// The replicated state.
    pub state: Arc<RwLock<State>>,
    /// Where rows come from.
    pub service_rows: Arc<ServiceRows>,
    /// Where observations go.
    pub relay: Arc<Relay>,
    /// The agents that check settings.
    pub checks: Arc<SettingsChecks>,
    /// The only source of time.
    pub clock: Arc<dyn Clock>,
}

/// The agent at the other end.
#[derive(Clone, Debug)]
pub struct Agent {
    /// As its certificate says.
    pub principal: Principal,
    /// Of the certificate.
    pub service: ServiceName,
    /// Of the certificate.
    pub instance: InstanceName,
}

/// What the node says.
pub type Messages = mpsc::Receiver<Result<v1::CoordinatorMessage, Status>>;

/// Serves a stream whose `hello` was read and checked.
///
/// # Errors
/// As [`ServiceRows::follow`].
pub fn serve<S>(
    parts: Parts,
    agent: Agent,
    hello: Hello,
    request: Option<Request>,
    incoming: S,
) -> Result<Messages, Status>
where
    S: Stream<Item = Result<v1::AgentMessage, Status>> + Send + Unpin + 'static,
{
    let rows = parts.service_rows.follow(&parts.state.read(), &agent.service)?;
    let (out, messages) = mpsc::channel(UNREAD);
    let first = (HELLO, Ask::Start(Box::new(hello.start)), request);
    let serving = Serving {
        parts,
        agent,
        rows,
        out,
        asks: VecDeque::from([first]),
        accepted: None,
        told: None,
        news: false,
        checks_settings: hello.checks_settings,
        knows_sites: hello.knows_sites,
        agent_level: hello.feature_level,
        questions: None,
        asked: BTreeMap::new(),
        questions_asked: 0,
        asked_keys: Vec::new(),
    };
    regent_tasks::spawn(serving.run(incoming));
    Ok(messages)
}

/// A start that is in the log.
struct Accepted {
    session: SessionId,
    nonce: Nonce,
    /// Rows from before this entry know nothing of it, unless they have it from an earlier one.
    since: Revision,
    attached: Attached,
}

struct Serving {
    parts: Parts,
    agent: Agent,
    rows: watch::Receiver<Rows>,
    out: mpsc::Sender<Result<v1::CoordinatorMessage, Status>>,
    asks: VecDeque<(u64, Ask, Option<Request>)>,
    accepted: Option<Accepted>,
    told: Option<Instruction>,
    /// Something happened since the instruction was looked at.
    news: bool,
    /// The agent answers questions about settings.
    checks_settings: bool,
    /// The agent obeys the order for a site.
    knows_sites: bool,
    /// The feature level that the agent has stated; 0: none.
    agent_level: u32,
    /// Questions that come, once its start is accepted.
    questions: Option<mpsc::Receiver<Question>>,
    /// Questions that it has not answered yet, by their numbers.
    asked: BTreeMap<u64, oneshot::Sender<SettingsChecked>>,
    questions_asked: u64,
    /// The callers that wait for the keys of a verification.
    asked_keys: Vec<(Revision, oneshot::Sender<Keys>)>,
}

/// An ask that is done: its number, what it was, what became of it.
type Done = (u64, Ask, Outcome);

/// Why a stream ends: what the agent is told, if it can be told anything.
type End = Option<Status>;

impl Serving {
    async fn run<S>(mut self, mut incoming: S)
    where
        S: Stream<Item = Result<v1::AgentMessage, Status>> + Unpin,
    {
        let end = self.work(&mut incoming).await;
        // First the leader is told, then the agent.
        self.accepted = None;
        if let Some(status) = end {
            let _ = self.out.try_send(Err(status));
        }
    }

    async fn work<S>(&mut self, incoming: &mut S) -> End
    where
        S: Stream<Item = Result<v1::AgentMessage, Status>> + Unpin,
    {
        let out = self.out.clone();
        let mut under_way: Option<BoxFuture<'static, Done>> = None;
        loop {
            if under_way.is_none() {
                under_way = self.asks.pop_front().map(|ask| self.begin(ask));
            }
            let done = async {
                match &mut under_way {
                    Some(work) => work.await,
                    None => std::future::pending().await,
                }
            };
            let questions = &mut self.questions;
            let question = async {
                match questions {
                    Some(questions) => questions.recv().await,
                    None => None,
                }
            };
            let accepted = self.accepted.as_ref();
            let called = OptionFuture::from(accepted.map(|it| it.attached.called()));
            let stepped = tokio::select! {
                Some(question) = question => self.question(question).await,
                Some(()) = called => {
                    let message = v1::coordinator_message::Message::Call(v1::ReportNow {});
                    self.send(v1::CoordinatorMessage { message: Some(message) }).await
                }
                done = done => {
                    under_way = None;
                    self.answer(done).await
                }
                message = incoming.next() => match message {
                    Some(Ok(message)) => self.hear(message).await,
                    // It went away, or its connection did.
                    Some(Err(_)) | None => return None,
                },
                changed = self.rows.changed() => match changed {
                    Ok(()) => {
                        self.news = true;
                        Ok(())
                    }
                    Err(_) => Err(Some(stopping())),
                },
                () = out.closed() => return None,
            };
            let stepped = match stepped {
                Ok(()) => self.instruct().await,
                Err(end) => Err(end),
            };
            if let Err(end) = stepped {
                return end;
            }
        }
    }

    async fn question(&mut self, question: Question) -> Result<(), End> {
        let (check, answer) = match question {
            Question::Settings(check, answer) => (check, answer),
            Question::Keys(id, answer) => {
                self.asked_keys.retain(|(_, asker)| !asker.is_closed());
                self.asked_keys.push((id, answer));
                let message = v1::coordinator_message::Message::Keys(keys_out(id, &Keys::new()));
                return self.send(v1::CoordinatorMessage { message: Some(message) }).await;
            }
        };
        self.questions_asked += 1;
        let number = self.questions_asked;
        self.asked.retain(|_, asker| !asker.is_closed());
        self.asked.insert(number, answer);
        self.send(question_out(&SettingsCheck { number, ..check })).await
    }

    async fn hear(&mut self, message: v1::AgentMessage) -> Result<(), End> {
        // Of a start that is not accepted nothing is believed, so nothing in it can be wrong: what is
        // unreadable must not end the stream before the answer to its hello has left.
        if let (None, Some(Message::Observation(_))) = (&self.accepted, &message.message) {
            return Ok(());
        }
        let message = agent_in(&self.agent.instance, message);
        match message.map_err(|invalid| Some(invalid.into()))? {
            FromAgent::Hello(..) => Err(Some(Status::invalid_argument(
                "hello must be sent only once, as the first message of the stream",
            ))),
            FromAgent::Observation(seen) => {
                if let Some(accepted) = &self.accepted {
                    accepted.attached.observed(*seen);
                }
                Ok(())
            }
            FromAgent::Checked(checked) => {
                // The caller may have given up.
                if let Some(asker) = self.asked.remove(&checked.number) {
                    let _ = asker.send(checked);
                }
                Ok(())
            }
            FromAgent::Keys(id, keys) => {
                for (_, asker) in self.asked_keys.extract_if(.., |(asked, _)| *asked == id) {
                    let _ = asker.send(keys.clone());
                }
                Ok(())
            }
            FromAgent::Ask(number, ask, request) => {
                if self.asks.len() < MAX_ASKS {
                    self.asks.push_back((number, ask, request));
                    return Ok(());
                }
                let full = status::overloaded(
                    "too many requests from this agent are pending",
                    RETRY_AFTER,
                );
                self.send_outcome(number, &Outcome::Refused(RefusedAsk::of(&full))).await
            }
        }
    }

    fn begin(
        &self,
        (number, ask, request): (u64, Ask, Option<Request>),
    ) -> BoxFuture<'static, Done> {
        let service = self.agent.service.clone();
        let command = match &ask {
            Ask::Start(start) => {
                let (instance, start) = (self.agent.instance.clone(), start.clone());
                let level = self.agent_level;
                match level.min(self.parts.state.read().cluster().feature_level) >= ANNEX_LEVEL {
                    true => Command::Role(
                        service,
                        RoleCommand::AcceptStart { instance, start, level: Some(level) },
                    ),
                    false => Command::Role(
                        service,
                        RoleCommand::AcceptStart { instance, start, level: None },
                    ),
                }
            }
            _ if self.accepted.is_none() => {
                let why = "the agent has not yet registered with the cluster on this connection";
                let refused = status::refused("not_accepted", why, "register it first");
                let outcome = Outcome::Refused(RefusedAsk::of(&refused));
                return futures::future::ready((number, ask, outcome)).boxed();
            }
            Ask::Receipt(receipt, stopped) => {
                let receipt = receipt.clone();
                let level = self.parts.state.read().cluster().feature_level;
                match stopped.filter(|_| level >= REPORTS_LEVEL) {
                    Some(stopped) => Command::Role(
                        service,
                        RoleCommand::RecordReceipt { receipt, stopped: Some(stopped) },
                    ),
                    None => Command::Role(
                        service,
                        RoleCommand::RecordReceipt { receipt, stopped: None },
                    ),
                }
            }
            Ask::Site(report) => {
                let pair = self.rows.borrow().site.as_ref().map(|order| order.pair.clone());
                let change = Box::new(PairChange::Report(SiteReport::clone(report)));
                Command::Pair(pair.unwrap_or(service), change)
            }
            Ask::Cutover(report) => {
                let change = Box::new(CutoverChange::Report(*report.clone()));
                Command::Cutover(service, change)
            }
            Ask::Verify(report) => {
                let (id, headway) = (report.id, Box::new(report.headway.clone()));
                Command::Verify(report.subject.clone(), VerifyCommand::Report { id, headway })
            }
            &Ask::History(epoch, history) => {
                Command::Role(service, RoleCommand::RecordHistory { epoch, history })
            }
            Ask::Covered { epoch, set } => {
                Command::Role(service, RoleCommand::ConfirmCovered { epoch: *epoch, set: *set })
            }
            Ask::Promoted { epoch, timeline, switch } => Command::Role(
                service,
                RoleCommand::RecordPromotion {
                    epoch: *epoch,
                    timeline: *timeline,
                    switch: *switch,
                },
            ),
        };
        let by = self.agent.principal.clone();
        let until = Instant::now() + ASK_TIMEOUT;
        let proposed = self.parts.log.propose(by, request, command, until);
        let (state, agent) = (self.parts.state.clone(), self.agent.clone());
        async move {
            let outcome = match proposed.await {
                Ok(Reply::Rejected(why)) => {
                    Outcome::Refused(RefusedAsk::of(&status::rejected(&why)))
                }
                Ok(reply) => outcome_of(&ask, &reply, &agent, &state.read()),
                Err(status) => Outcome::Refused(RefusedAsk::of(&status)),
            };
            (number, ask, outcome)
        }
        .boxed()
    }

    async fn answer(&mut self, (number, ask, outcome): Done) -> Result<(), End> {
        if let (Ask::Start(start), Outcome::Accepted { at, .. }) = (&ask, &outcome) {
            self.accept(start, at.1);
        }
        if let Outcome::Refused(refused) = &outcome {
            let Agent { service, instance, .. } = &self.agent;
            let (rule, why) = (&refused.rule, &refused.why);
            tracing::debug!(%service, %instance, rule, why, "refused an agent's connection");
        }
        self.send_outcome(number, &outcome).await
    }

    fn accept(&mut self, start: &AgentStart, since: Revision) {
        let Agent { service, instance, .. } = &self.agent;
        let attached = match self.accepted.take() {
            Some(before) => before.attached,
            None => self.parts.relay.attach(self.parts.clock.clone(), service, instance),
        };
        if self.checks_settings && self.questions.is_none() {
            self.questions = Some(self.parts.checks.register(service, instance));
        }
        let (session, nonce) = (start.session, start.nonce);
        self.accepted = Some(Accepted { session, nonce, since, attached });
        self.news = true;
        tracing::info!(%service, %instance, %session, "an agent has connected");
    }

    /// Tells the instruction if it is another one than was told last.
    async fn instruct(&mut self) -> Result<(), End> {
        let Some(accepted) = self.accepted.as_ref().filter(|_| self.news) else { return Ok(()) };
        self.news = false;
        let told = {
            let rows = self.rows.borrow_and_update();
            let role = rows.role.as_ref();
            let row = role.and_then(|role| role.instances.get(&self.agent.instance));
            // A start that is said again on its session changes no row, and none comes after it: rows
            // that have this very start know of it, however much older they are than its answer.
            let has_it =
                |row: &InstanceRow| (row.session, row.nonce) == (accepted.session, accepted.nonce);
            if rows.at.1 < accepted.since && !row.is_some_and(has_it) {
                return Ok(());
            }
            if row.is_some_and(|row| row.nonce != accepted.nonce) {
                let why = "another agent process has registered for this instance";
                return Err(Some(status::refused("nonce_stale", why, "stop this agent")));
            }
            instruction(&rows, &self.agent.instance, accepted.session)
        };
        let Some(told) = told else {
            let name = format!("{}/{}", self.agent.service, self.agent.instance);
            return Err(Some(status::not_found("instance", &name)));
        };
        if !self.knows_sites && told.site.as_ref().is_some_and(|order| order.has_no_copy()) {
            let why = "this agent's site was declared lost, and the agent's release is too old \
                 to block writes to the table partitions that the site owned";
            return Err(Some(status::refused("agent_too_old", why, "upgrade this agent")));
        }
        if self.told.as_ref().is_some_and(|before| same(before, &told)) {
            return Ok(());
        }
        let message = instruction_out(&told, self.parts.node.0);
        self.told = Some(told);
        self.send(message).await
    }

    async fn send_outcome(&mut self, number: u64, outcome: &Outcome) -> Result<(), End> {
        self.send(answer_out(number, outcome, self.parts.node.0)).await
    }

    async fn send(&mut self, message: v1::CoordinatorMessage) -> Result<(), End> {
        match self.out.send_timeout(Ok(message), UNREAD_PATIENCE).await {
            Ok(()) => Ok(()),
            // The agent is gone, or it reads nothing. Either way it cannot be told why.
            Err(_) => Err(None),
        }
    }
}

fn stopping() -> Status {
    status::unavailable(rule::NOT_READY, "this coordinator is stopping", RETRY_AFTER)
}

/// What a reply that is no rejection means for the agent that asked.
fn outcome_of(ask: &Ask, reply: &Reply, agent: &Agent, state: &State) -> Outcome {
    let start = match ask {
        Ask::Start(start) => start,
        Ask::Receipt(receipt, _) => return committed(reply, Some((receipt.fence, receipt.proof))),
        Ask::Covered { .. }
        | Ask::Promoted { .. }
        | Ask::History(..)
        | Ask::Site(_)
        | Ask::Cutover(_)
        | Ask::Verify(_) => {
            return committed(reply, None);
        }
    };
    let incarnation = state.incarnation();
    if let Reply::StartAccepted { boot, lease_revision, revision } = reply {
        return Outcome::Accepted {
            boot: *boot,
            mark: *lease_revision,
            at: (incarnation, *revision),
        };
    }
    if let Reply::StartQuarantined { why, .. } = reply {
        let refused = Rejection::InstanceQuarantined {
            instance: agent.instance.to_string(),
            why: why.clone(),
        };
        return Outcome::Refused(RefusedAsk {
            rule: refused.rule().to_owned(),
            why: refused.to_string(),
            unknown: false,
            transient: false,
        });
    }
    // The same start said again changes nothing; what it was answered with is in its row.
    let role = state.roles().get(&agent.service);
    let row = role.and_then(|role| role.instances.get(&agent.instance));
    match (row, reply.revision()) {
        (Some(row), Some(revision)) if row.nonce == start.nonce => {
            let lease = role.and_then(|role| role.lease.as_ref());
            let lease = lease.filter(|lease| lease.session == start.session);
            let mark = lease.map_or(Revision(0), |lease| lease.lease_revision);
            Outcome::Accepted { boot: row.boot, mark, at: (incarnation, revision) }
        }
        _ => Outcome::Refused(RefusedAsk {
            rule: rule::NOT_READY.to_owned(),
            why: "this coordinator has not caught up with the cluster yet, so it does not know \
                 that this agent has registered"
                .to_owned(),
            unknown: false,
            transient: true,
        }),
    }
}

fn committed(reply: &Reply, receipt: Option<(Revision, regent_core::role::Proof)>) -> Outcome {
    Outcome::Committed { revision: reply.revision().unwrap_or_default(), receipt }
}
