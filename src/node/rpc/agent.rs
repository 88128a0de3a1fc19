//! `regent.v1.AgentService`: authorizes a connecting agent, and then passes its stream to
//! [`crate::agents`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use regent_core::authz::{Permission, Principal};
use regent_core::command::{IdempotencyKey as RequestId, StateCommand};
use regent_core::reply::Reply;
use regent_core::state::ReplicatedState;
use regent_rpc::convert::agent::{AgentHello, FromAgent, agent_message_from_proto};
use regent_rpc::convert::status;
use regent_rpc::pb::v1::agent_service_server::AgentService;
use regent_rpc::pb::v1::{AgentMessage, CoordinatorMessage};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::agents::arrivals::AdmissionRank;
use crate::agents::stream::{AgentPeer, AgentStreamContext, CommandProposer, serve};
use crate::context::NodeContext;
use crate::raft_log::error_status::RETRY_AFTER;

/// Time that a new stream may occupy a request slot before it sends its hello message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

pub struct AgentHandler(pub Arc<NodeContext>);

struct AgentProposer(Arc<NodeContext>);

impl CommandProposer for AgentProposer {
    fn propose(
        &self,
        by: Principal,
        request: Option<RequestId>,
        command: StateCommand,
        until: Instant,
    ) -> BoxFuture<'static, Result<Reply, Status>> {
        let context = self.0.clone();
        async move { context.propose(by, request, &command, until).await }.boxed()
    }
}

fn is_declared(state: &ReplicatedState, agent: &AgentPeer) -> bool {
    let row = state.services().get(&agent.service);
    row.is_some_and(|row| row.spec.instances.iter().any(|one| one.name == agent.instance))
}

impl AgentHandler {
    /// Reads the stream's hello message, and checks that it matches the agent's certificate.
    async fn read_hello(
        &self,
        agent: &AgentPeer,
        incoming: &mut Streaming<AgentMessage>,
    ) -> Result<(AgentHello, Option<RequestId>), Status> {
        let first = tokio::time::timeout(HELLO_TIMEOUT, incoming.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded("timed out waiting for the agent's hello message")
        })??;
        let first = first.ok_or_else(|| {
            Status::invalid_argument("the first message of the stream must be hello")
        })?;
        let FromAgent::Hello(hello, request) = agent_message_from_proto(&agent.instance, first)?
        else {
            return Err(Status::invalid_argument("the first message of the stream must be hello"));
        };
        if hello.service != agent.service || hello.instance != agent.instance {
            let resource = format!("instance {}/{}", hello.service, hello.instance);
            let by = agent.principal.to_string();
            self.0.refusals.record_refusal(
                &by,
                Permission::InstanceSpeak,
                &resource,
                "another instance's",
            );
            return Err(status::permission_denied(format!(
                "{by} may not speak for {resource}: an agent's certificate is valid only for its \
                 own instance"
            )));
        }
        Ok((*hello, request))
    }
}

#[regent_boxed::boxed]
impl AgentService for AgentHandler {
    type AttachStream = BoxStream<'static, Result<CoordinatorMessage, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let caller = self.0.admit_request(&request, Permission::InstanceSpeak, "instance")?;
        let principal = caller.principal.clone();
        let Some((service, instance)) = principal.service_and_instance() else {
            let why = format!(
                "{principal} is not an agent identity of the form agent/<service>/<instance>"
            );
            return Err(status::permission_denied(why));
        };
        let agent = AgentPeer { principal, service, instance };
        let mut incoming = request.into_inner();
        let (hello, id) = self.read_hello(&agent, &mut incoming).await?;
        if !is_declared(&self.0.state.read(), &agent) {
            // This coordinator may be lagging, so catch up before refusing the agent.
            self.0.reads.wait_linearizable(caller.until).await?;
            if !is_declared(&self.0.state.read(), &agent) {
                let name = format!("{}/{}", agent.service, agent.instance);
                return Err(status::not_found("instance", &name));
            }
        }
        let context = &self.0;
        let rank = AdmissionRank::of(&context.state.read(), &agent.service, &agent.instance);
        if !context.arrivals.admit(rank).await {
            let why = "too many agents are connecting to this coordinator at once, and others \
                have priority; try again shortly";
            return Err(status::overloaded(why, RETRY_AFTER));
        }
        let parts = AgentStreamContext {
            node: context.node,
            log: Arc::new(AgentProposer(context.clone())),
            state: context.state.clone(),
            service_rows: context.service_rows.clone(),
            relay: context.observation_relay.clone(),
            checks: context.settings_checks.clone(),
            clock: context.clock.clone(),
        };
        let messages = serve(parts, agent, hello, id, incoming)?;
        Ok(Response::new(ReceiverStream::new(messages).boxed()))
    }
}
