//! Serves one agent's stream: proposes its requests to the Raft log one at a time, passes its
//! observations to the relay, and sends its instruction whenever that changes.
//!
//! An instruction is sent only after the Raft log has accepted this start of the agent, and only
//! from rows that include that start. The stream ends once a later start of the same instance is
//! accepted. See the start validation rule (B4) and the agent takeover rule (E2).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt as _, Stream, StreamExt as _};
use parking_lot::RwLock;
use regent_core::authz::Principal;
use regent_core::command::{DataVerificationCommand, IdempotencyKey, RoleCommand, StateCommand};
use regent_core::id::{InstanceName, NodeId, Nonce, Revision, ServiceName, SessionId};
use regent_core::reply::{Rejection, Reply};
use regent_core::role::AgentStartReport;
use regent_core::site::SiteReport;
use regent_core::state::ReplicatedState;
use regent_core::state::cutover::CutoverTransition;
use regent_core::state::pair::PairChange;
use regent_core::state::role::row::InstanceRow;
use regent_core::state::version::{RENEWAL_REPORTS_LEVEL, SERVICE_EXTRAS_LEVEL};
use regent_rpc::clock::Clock;
use regent_rpc::convert::agent::{
    AgentHello, AgentLogRequest, AgentRequestOutcome, AgentRequestRefusal, FromAgent,
    HELLO_REQUEST_NUMBER, Instruction, agent_message_from_proto, agent_response_to_proto,
    instruction_to_proto,
};
use regent_rpc::convert::status::{self, rule};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::agent_message::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Status;

use super::checks::{AgentQuery, AgentQueryRegistry};
use super::instruct::{build_instruction, has_same_content};
use super::pending_queries::PendingQueries;
use super::relay::{AgentReportRelay, RelayHandle};
use super::service_rows::{InstructionSourceRows, ServiceRowSubscriptions};
use crate::raft_log::error_status::RETRY_AFTER;

/// Maximum number of queued requests per agent. An agent has at most one fence acknowledgement, one
/// sync set confirmation and one start pending, and may retry each.
const MAX_QUEUED_REQUESTS: usize = 16;
/// Timeout for committing one request to the Raft log. The agent retries after a timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of outgoing messages that an agent has not yet read.
const MAX_UNREAD_MESSAGES: usize = 32;
/// An agent that reads nothing for this long is disconnected. It receives its full instruction when
/// it reconnects.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Proposes commands to the Raft log on behalf of an agent.
pub trait CommandProposer: Send + Sync + 'static {
    /// Proposes `command` as the principal `by`, and returns the reply once it is applied.
    fn propose(
        &self,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: StateCommand,
        until: Instant,
    ) -> BoxFuture<'static, Result<Reply, Status>>;
}

/// The coordinator components that an agent stream uses.
#[derive(Clone)]
pub struct AgentStreamContext {
    /// This coordinator's id, which is included in outgoing messages.
    pub node: NodeId,
    /// Proposes the agent's requests to the Raft log.
    pub log: Arc<dyn CommandProposer>,
    /// The replicated state.
    pub state: Arc<RwLock<ReplicatedState>>,
    /// Source of the rows from which instructions are derived.
    pub service_rows: Arc<ServiceRowSubscriptions>,
    /// Forwards the agent's observations to the leader.
    pub relay: Arc<AgentReportRelay>,
    /// Registry of the agents that can check settings.
    pub checks: Arc<AgentQueryRegistry>,
    pub clock: Arc<dyn Clock>,
}

/// Identity of a connected agent, taken from its TLS certificate.
#[derive(Clone, Debug)]
pub struct AgentPeer {
    pub principal: Principal,
    pub service: ServiceName,
    pub instance: InstanceName,
}

/// Receiver for the messages that the coordinator sends to an agent.
pub type OutgoingMessages = mpsc::Receiver<Result<v1::CoordinatorMessage, Status>>;

/// Starts serving a stream whose `hello` has been read and validated.
///
/// # Errors
/// Same as [`ServiceRowSubscriptions::subscribe`].
pub fn serve<S>(
    parts: AgentStreamContext,
    agent: AgentPeer,
    hello: AgentHello,
    request: Option<IdempotencyKey>,
    incoming: S,
) -> Result<OutgoingMessages, Status>
where
    S: Stream<Item = Result<v1::AgentMessage, Status>> + Send + Unpin + 'static,
{
    let rows = parts.service_rows.subscribe(&parts.state.read(), &agent.service)?;
    let (out, messages) = mpsc::channel(MAX_UNREAD_MESSAGES);
    let first = (HELLO_REQUEST_NUMBER, AgentLogRequest::Start(Box::new(hello.start)), request);
    let serving = AgentStreamTask {
        parts,
        agent,
        rows,
        out,
        queued_requests: VecDeque::from([first]),
        accepted: None,
        last_instruction: None,
        needs_refresh: false,
        checks_settings: hello.checks_settings,
        supports_sites: hello.knows_sites,
        agent_level: hello.feature_level,
        queries: None,
        pending_queries: PendingQueries::default(),
    };
    regent_tasks::spawn(serving.run(incoming));
    Ok(messages)
}

/// An agent start that the Raft log has accepted.
struct AcceptedStart {
    session: SessionId,
    nonce: Nonce,
    /// Revision at which the start was accepted. Older rows include the start only if an earlier
    /// entry already recorded it.
    since: Revision,
    relay_handle: RelayHandle,
}

struct AgentStreamTask {
    parts: AgentStreamContext,
    agent: AgentPeer,
    rows: watch::Receiver<InstructionSourceRows>,
    out: mpsc::Sender<Result<v1::CoordinatorMessage, Status>>,
    queued_requests: VecDeque<(u64, AgentLogRequest, Option<IdempotencyKey>)>,
    accepted: Option<AcceptedStart>,
    last_instruction: Option<Instruction>,
    /// True if the instruction may have changed since it was last computed.
    needs_refresh: bool,
    /// True if the agent supports settings checks.
    checks_settings: bool,
    /// True if the agent supports instructions for one site of an active-active pair.
    supports_sites: bool,
    /// Feature level that the agent reported, or 0 if it reported none.
    agent_level: u32,
    /// Incoming queries for the agent. `None` until its start is accepted.
    queries: Option<mpsc::Receiver<AgentQuery>>,
    pending_queries: PendingQueries,
}

/// A finished request: its number, the request and its outcome.
type FinishedRequest = (u64, AgentLogRequest, AgentRequestOutcome);

/// The error to send to the agent when its stream ends, or `None` if the agent can no longer
/// receive one.
type StreamEnd = Option<Status>;

impl AgentStreamTask {
    async fn run<S>(mut self, mut incoming: S)
    where
        S: Stream<Item = Result<v1::AgentMessage, Status>> + Unpin,
    {
        let end = self.event_loop(&mut incoming).await;
        // Drop the relay handle first, so that the disconnect is queued for the leader before the
        // agent is notified.
        self.accepted = None;
        if let Some(status) = end {
            let _ = self.out.try_send(Err(status));
        }
    }

    async fn event_loop<S>(&mut self, incoming: &mut S) -> StreamEnd
    where
        S: Stream<Item = Result<v1::AgentMessage, Status>> + Unpin,
    {
        let out = self.out.clone();
        let mut under_way: Option<BoxFuture<'static, FinishedRequest>> = None;
        loop {
            if under_way.is_none() {
                under_way = self.queued_requests.pop_front().map(|ask| self.propose_request(ask));
            }
            let done = async {
                match &mut under_way {
                    Some(work) => work.await,
                    None => std::future::pending().await,
                }
            };
            let questions = &mut self.queries;
            let question = async {
                match questions {
                    Some(questions) => questions.recv().await,
                    None => None,
                }
            };
            let accepted = self.accepted.as_ref();
            let called = OptionFuture::from(accepted.map(|it| it.relay_handle.wait_for_wake_up()));
            let stepped = tokio::select! {
                Some(question) = question => self.send_query(question).await,
                Some(()) = called => {
                    let message = v1::coordinator_message::Message::Call(v1::ReportNow {});
                    self.send(v1::CoordinatorMessage { message: Some(message) }).await
                }
                done = done => {
                    under_way = None;
                    self.finish_request(done).await
                }
                message = incoming.next() => match message {
                    Some(Ok(message)) => self.handle_message(message).await,
                    // The agent closed the stream, or its connection broke.
                    Some(Err(_)) | None => return None,
                },
                changed = self.rows.changed() => match changed {
                    Ok(()) => {
                        self.needs_refresh = true;
                        Ok(())
                    }
                    Err(_) => Err(Some(stopping_status())),
                },
                () = out.closed() => return None,
            };
            let stepped = match stepped {
                Ok(()) => self.send_instruction_if_changed().await,
                Err(end) => Err(end),
            };
            if let Err(end) = stepped {
                return end;
            }
        }
    }

    async fn send_query(&mut self, question: AgentQuery) -> Result<(), StreamEnd> {
        match self.pending_queries.register(question, self.agent_level) {
            Some(message) => self.send(message).await,
            None => Ok(()),
        }
    }

    async fn handle_message(&mut self, message: v1::AgentMessage) -> Result<(), StreamEnd> {
        // Ignore observations until the start is accepted, without parsing them. Otherwise an
        // unreadable one could end the stream before the reply to `hello` is sent.
        if let (None, Some(Message::Observation(_))) = (&self.accepted, &message.message) {
            return Ok(());
        }
        let message = agent_message_from_proto(&self.agent.instance, message);
        match message.map_err(|invalid| Some(invalid.into()))? {
            FromAgent::Hello(..) => Err(Some(Status::invalid_argument(
                "hello must be sent only once, as the first message of the stream",
            ))),
            FromAgent::Observation(seen) => {
                if let Some(accepted) = &self.accepted {
                    accepted.relay_handle.record_observation(*seen);
                }
                Ok(())
            }
            FromAgent::Checked(checked) => {
                self.pending_queries.answer_settings(checked);
                Ok(())
            }
            FromAgent::Keys(id, keys) => {
                self.pending_queries.answer_keys(id, &keys);
                Ok(())
            }
            FromAgent::Backup(reply) => {
                self.pending_queries.answer_backup(*reply);
                Ok(())
            }
            FromAgent::Ask(number, ask, request) => {
                if self.queued_requests.len() < MAX_QUEUED_REQUESTS {
                    self.queued_requests.push_back((number, ask, request));
                    return Ok(());
                }
                let full = status::overloaded(
                    "too many requests from this agent are pending",
                    RETRY_AFTER,
                );
                self.send_outcome(
                    number,
                    &AgentRequestOutcome::Refused(AgentRequestRefusal::from_status(&full)),
                )
                .await
            }
        }
    }

    fn propose_request(
        &self,
        (number, ask, request): (u64, AgentLogRequest, Option<IdempotencyKey>),
    ) -> BoxFuture<'static, FinishedRequest> {
        let service = self.agent.service.clone();
        let command = match &ask {
            AgentLogRequest::Start(start) => {
                let (instance, start) = (self.agent.instance.clone(), start.clone());
                let level = self.agent_level;
                match level.min(self.parts.state.read().cluster_row().feature_level)
                    >= SERVICE_EXTRAS_LEVEL
                {
                    true => StateCommand::Role(
                        service,
                        RoleCommand::AcceptStart { instance, start, level: Some(level) },
                    ),
                    false => StateCommand::Role(
                        service,
                        RoleCommand::AcceptStart { instance, start, level: None },
                    ),
                }
            }
            _ if self.accepted.is_none() => {
                let why = "the agent has not yet registered with the cluster on this connection";
                let refused = status::refused("not_accepted", why, "register it first");
                let outcome =
                    AgentRequestOutcome::Refused(AgentRequestRefusal::from_status(&refused));
                return futures::future::ready((number, ask, outcome)).boxed();
            }
            AgentLogRequest::Receipt(receipt, stopped) => {
                let receipt = receipt.clone();
                let level = self.parts.state.read().cluster_row().feature_level;
                match stopped.filter(|_| level >= RENEWAL_REPORTS_LEVEL) {
                    Some(stopped) => StateCommand::Role(
                        service,
                        RoleCommand::RecordReceipt { receipt, stopped: Some(stopped) },
                    ),
                    None => StateCommand::Role(
                        service,
                        RoleCommand::RecordReceipt { receipt, stopped: None },
                    ),
                }
            }
            AgentLogRequest::Site(report) => {
                let pair = self.rows.borrow().site.as_ref().map(|order| order.pair.clone());
                let change = Box::new(PairChange::Report(SiteReport::clone(report)));
                StateCommand::Pair(pair.unwrap_or(service), change)
            }
            AgentLogRequest::Cutover(report) => {
                let change = Box::new(CutoverTransition::Report(*report.clone()));
                StateCommand::Cutover(service, change)
            }
            AgentLogRequest::Verify(report) => {
                let (id, headway) = (report.id, Box::new(report.progress.clone()));
                StateCommand::Verify(
                    report.subject.clone(),
                    DataVerificationCommand::Report { id, headway },
                )
            }
            &AgentLogRequest::History(epoch, history) => {
                StateCommand::Role(service, RoleCommand::RecordHistory { epoch, history })
            }
            AgentLogRequest::Covered { epoch, set } => StateCommand::Role(
                service,
                RoleCommand::ConfirmCovered { epoch: *epoch, set: *set },
            ),
            AgentLogRequest::Promoted { epoch, timeline, switch } => StateCommand::Role(
                service,
                RoleCommand::RecordPromotion {
                    epoch: *epoch,
                    timeline: *timeline,
                    switch: *switch,
                },
            ),
        };
        let by = self.agent.principal.clone();
        let until = Instant::now() + REQUEST_TIMEOUT;
        let proposed = self.parts.log.propose(by, request, command, until);
        let (state, agent) = (self.parts.state.clone(), self.agent.clone());
        async move {
            let outcome = match proposed.await {
                Ok(Reply::Rejected(why)) => AgentRequestOutcome::Refused(
                    AgentRequestRefusal::from_status(&status::command_rejected(&why)),
                ),
                Ok(reply) => outcome_of(&ask, &reply, &agent, &state.read()),
                Err(status) => {
                    AgentRequestOutcome::Refused(AgentRequestRefusal::from_status(&status))
                }
            };
            (number, ask, outcome)
        }
        .boxed()
    }

    async fn finish_request(
        &mut self,
        (number, ask, outcome): FinishedRequest,
    ) -> Result<(), StreamEnd> {
        if let (AgentLogRequest::Start(start), AgentRequestOutcome::Accepted { at, .. }) =
            (&ask, &outcome)
        {
            self.accept(start, at.1);
        }
        if let AgentRequestOutcome::Refused(refused) = &outcome {
            let AgentPeer { service, instance, .. } = &self.agent;
            let (rule, why) = (&refused.rule, &refused.why);
            tracing::debug!(%service, %instance, rule, why, "refused an agent's connection");
        }
        self.send_outcome(number, &outcome).await
    }

    fn accept(&mut self, start: &AgentStartReport, since: Revision) {
        let AgentPeer { service, instance, .. } = &self.agent;
        let relay_handle = match self.accepted.take() {
            Some(before) => before.relay_handle,
            None => {
                self.parts.relay.register_agent_stream(self.parts.clock.clone(), service, instance)
            }
        };
        if self.checks_settings && self.queries.is_none() {
            self.queries = Some(self.parts.checks.register(service, instance));
        }
        let (session, nonce) = (start.session, start.nonce);
        self.accepted = Some(AcceptedStart { session, nonce, since, relay_handle });
        self.needs_refresh = true;
        tracing::info!(%service, %instance, %session, "an agent has connected");
    }

    /// Sends the agent's instruction if it differs from the last one sent.
    async fn send_instruction_if_changed(&mut self) -> Result<(), StreamEnd> {
        let Some(accepted) = self.accepted.as_ref().filter(|_| self.needs_refresh) else {
            return Ok(());
        };
        self.needs_refresh = false;
        let current = {
            let rows = self.rows.borrow_and_update();
            let role = rows.role.as_ref();
            let row = role.and_then(|role| role.instances.get(&self.agent.instance));
            // A start that is repeated on the same session changes no row, so no row update
            // follows. Rows that already contain this start are therefore usable, even if they are
            // older than the reply.
            let has_it =
                |row: &InstanceRow| (row.session, row.nonce) == (accepted.session, accepted.nonce);
            if rows.read_at.1 < accepted.since && !row.is_some_and(has_it) {
                return Ok(());
            }
            if row.is_some_and(|row| row.nonce != accepted.nonce) {
                let why = "another agent process has registered for this instance";
                return Err(Some(status::refused("nonce_stale", why, "stop this agent")));
            }
            build_instruction(&rows, &self.agent.instance, accepted.session)
        };
        let Some(current) = current else {
            let name = format!("{}/{}", self.agent.service, self.agent.instance);
            return Err(Some(status::not_found("instance", &name)));
        };
        if !self.supports_sites
            && current.site.as_ref().is_some_and(|order| order.is_lost_or_not_loaded())
        {
            let why = "this agent's site was declared lost, and the agent's release is too old \
                 to block writes to the table partitions that the site owned";
            return Err(Some(status::refused("agent_too_old", why, "upgrade this agent")));
        }
        if self.last_instruction.as_ref().is_some_and(|before| has_same_content(before, &current)) {
            return Ok(());
        }
        let message = instruction_to_proto(&current, self.parts.node.0);
        self.last_instruction = Some(current);
        self.send(message).await
    }

    async fn send_outcome(
        &mut self,
        number: u64,
        outcome: &AgentRequestOutcome,
    ) -> Result<(), StreamEnd> {
        self.send(agent_response_to_proto(number, outcome, self.parts.node.0)).await
    }

    async fn send(&mut self, message: v1::CoordinatorMessage) -> Result<(), StreamEnd> {
        match self.out.send_timeout(Ok(message), UNREAD_TIMEOUT).await {
            Ok(()) => Ok(()),
            // The agent has disconnected or is not reading, so no error can be sent to it.
            Err(_) => Err(None),
        }
    }
}

fn stopping_status() -> Status {
    status::unavailable(rule::NOT_READY, "this coordinator is stopping", RETRY_AFTER)
}

/// Converts a state machine reply other than a rejection into the outcome for the agent.
fn outcome_of(
    ask: &AgentLogRequest,
    reply: &Reply,
    agent: &AgentPeer,
    state: &ReplicatedState,
) -> AgentRequestOutcome {
    let start = match ask {
        AgentLogRequest::Start(start) => start,
        AgentLogRequest::Receipt(receipt, _) => {
            return committed_outcome(reply, Some((receipt.fence, receipt.proof)));
        }
        AgentLogRequest::Covered { .. }
        | AgentLogRequest::Promoted { .. }
        | AgentLogRequest::History(..)
        | AgentLogRequest::Site(_)
        | AgentLogRequest::Cutover(_)
        | AgentLogRequest::Verify(_) => {
            return committed_outcome(reply, None);
        }
    };
    let incarnation = state.incarnation();
    if let Reply::StartAccepted { boot, lease_revision, revision } = reply {
        return AgentRequestOutcome::Accepted {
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
        return AgentRequestOutcome::Refused(AgentRequestRefusal {
            rule: refused.violated_rule_name().to_owned(),
            why: refused.to_string(),
            unknown: false,
            transient: false,
        });
    }
    // A repeated start changes nothing, so rebuild the original reply from the instance's row.
    let role = state.roles().get(&agent.service);
    let row = role.and_then(|role| role.instances.get(&agent.instance));
    match (row, reply.revision()) {
        (Some(row), Some(revision)) if row.nonce == start.nonce => {
            let lease = role.and_then(|role| role.lease.as_ref());
            let lease = lease.filter(|lease| lease.session == start.session);
            let mark = lease.map_or(Revision(0), |lease| lease.lease_revision);
            AgentRequestOutcome::Accepted { boot: row.boot, mark, at: (incarnation, revision) }
        }
        _ => AgentRequestOutcome::Refused(AgentRequestRefusal {
            rule: rule::NOT_READY.to_owned(),
            why: "this coordinator has not caught up with the cluster yet, so it does not know \
                 that this agent has registered"
                .to_owned(),
            unknown: false,
            transient: true,
        }),
    }
}

fn committed_outcome(
    reply: &Reply,
    receipt: Option<(Revision, regent_core::role::FenceAckKind)>,
) -> AgentRequestOutcome {
    AgentRequestOutcome::Committed { revision: reply.revision().unwrap_or_default(), receipt }
}
