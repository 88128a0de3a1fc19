//! Runs the user-supplied hooks on the Raft leader (docs/hooks.md). The `question` hook announces
//! an approval request, and the `fence` hook powers off a host.
//!
//! Each call runs in its own task, so no decision waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use regent_core::command::{RoleCommand, StateCommand};
use regent_core::id::{Revision, ServiceName};
use regent_core::state::approvals::ApprovalRequest;
use regent_rpc::hook;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use crate::context::NodeContext;

/// Interval between checks for new approval requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Retry delay for a failed announcement, while its approval request is still open.
const ANNOUNCE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of concurrent announcements. A failed region opens an approval request for each
/// of its services.
const MAX_CONCURRENT_ANNOUNCEMENTS: usize = 8;
/// Number of attempts to write a fence hook's result to the Raft log. If all fail, the leader
/// treats the call as failed.
const RECORD_TRIES: u32 = 8;

/// The service and the id of an approval request.
type RequestKey = (ServiceName, Revision);

impl NodeContext {
    /// Announces each open approval request at least once, until the coordinator stops. A new Raft
    /// leader announces it again.
    pub async fn announce_approvals_forever(self: Arc<Self>) {
        if self.config.hooks.question.is_empty() {
            return std::future::pending().await;
        }
        let (mut tasks, places) =
            (JoinSet::new(), Arc::new(Semaphore::new(MAX_CONCURRENT_ANNOUNCEMENTS)));
        let mut known: BTreeMap<RequestKey, AbortHandle> = BTreeMap::new();
        loop {
            self.pause_between_scans(POLL_INTERVAL).await;
            while tasks.try_join_next().is_some() {}
            let mut over = std::mem::take(&mut known);
            for (id, facts) in self.open_approval_requests() {
                let announce = || tasks.spawn(self.clone().announce(facts, places.clone()));
                let task = over.remove(&id).unwrap_or_else(announce);
                known.insert(id, task);
            }
            over.values().for_each(AbortHandle::abort);
        }
    }

    async fn announce(self: Arc<Self>, facts: Value, places: Arc<Semaphore>) {
        let (hooks, service, approval) =
            (&self.config.hooks, &facts["service"], &facts["approval"]);
        loop {
            let place = places.acquire().await;
            match hook::run(&hooks.question, &facts, hooks.timeout()).await {
                Ok(_) => {
                    return tracing::info!(
                        %service,
                        %approval,
                        "announced the approval request through the `question` hook"
                    );
                }
                Err(why) => tracing::error!(
                    %service,
                    %approval,
                    why,
                    "the `question` hook failed to announce the approval request; trying again"
                ),
            }
            drop(place);
            tokio::time::sleep(ANNOUNCE_RETRY_DELAY).await;
        }
    }

    fn open_approval_requests(&self) -> Vec<(RequestKey, Value)> {
        if !self.leadership.is_leader() {
            return Vec::new();
        }
        let state = self.state.read();
        state
            .approval_requests()
            .filter(|it| it.is_open)
            .map(|it| self.announcement_input(&it))
            .collect()
    }

    fn announcement_input(&self, request: &ApprovalRequest<'_>) -> (RequestKey, Value) {
        let ApprovalRequest { service, kind, from, approval: asked, .. } = request;
        let terms = asked.terms.as_deref();
        let facts = json!({
            "cluster": self.config.cluster,
            "service": service.as_str(),
            "approval": asked.id.0,
            "question": asked.question.to_string(),
            "from": from,
            "kind": kind,
            "candidate": request.candidate(),
            "loss_ms": asked.loss.ms,
            "likely_ms": terms.and_then(|terms| terms.likely_ms),
            "needed": terms.map_or(1, |terms| terms.rules.needed),
        });
        (((*service).clone(), asked.id), facts)
    }

    /// Runs the fence hook for a call that this coordinator has written to the Raft log, and
    /// records the result. See the verified fence hook rule (D14).
    pub(crate) async fn run_fence_hook(self: Arc<Self>, service: ServiceName, call: Revision) {
        let Some((facts, verified)) = self.fence_hook_input(&service, call) else { return };
        let hooks = &self.config.hooks;
        let (is_off, detail) = match hook::run(&hooks.fence, &facts, hooks.timeout()).await {
            Ok(line) if line == verified => (true, line),
            Ok(line) => (false, format!("its last line is {line:?}, and not {verified:?}")),
            Err(why) => (false, why),
        };
        tracing::warn!(%service, is_off, detail, "the fence hook has finished");
        let command = StateCommand::Role(service, RoleCommand::EndHook { call, is_off, detail });
        for _ in 0..RECORD_TRIES {
            if self.propose_as_cluster(&command).await.is_some() {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the fence hook's input, and the line that the hook must print to confirm that the
    /// host is off. `None` if the call is no longer open.
    fn fence_hook_input(&self, service: &ServiceName, id: Revision) -> Option<(Value, String)> {
        let state = self.state.read();
        let call = state
            .outs()
            .get(service)?
            .call
            .as_ref()
            .filter(|call| call.id == id && call.end.is_none())?;
        let one = state.services().get(service)?.spec.instance(&call.instance)?;
        let last = state.holders().get(service).and_then(|row| row.renewal.as_ref());
        let facts = json!({
            "cluster": self.config.cluster,
            "service": service.as_str(),
            "call": id.0,
            "instance": one.name.as_str(),
            "address": one.address,
            "region": one.locality.region,
            "zone": one.locality.zone,
            "host": one.locality.host,
            "boot": last.map(|last| format!("{:016x}", last.report.boot.0)),
            "timeout_ms": call.timeout_ms,
        });
        Some((facts, format!("off {}", one.name)))
    }
}
