//! The Raft leader's reconcile loop for failovers and switchovers: it passes the replicated state
//! and the agents' reports to the decision logic, and proposes the resulting commands.
//!
//! The loop keeps no essential state, because `apply` validates each proposal again and a new
//! leader decides from the same rows. Proposals are sequential within a service and concurrent
//! across services, so that one slow proposal delays no other service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use regent_core::command::{EntryScope, RoleCommand, StateCommand};
use regent_core::decide::RoleDecider;
use regent_core::decide::roles::{ChangedServices, LeaderView};
use regent_core::id::ServiceName;
use regent_core::reply::Reply;
use tokio::time::{Instant, timeout_at};

use crate::context::NodeContext;

/// Interval between reconcile passes unless all services are idle. Passes run on a timer because
/// timeouts and deadlines need no event.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(20);
/// Delay after a service's proposal was rejected or lost. An immediate retry would fail too, and
/// would fill the Raft log.
const PROPOSAL_BACKOFF: Duration = Duration::from_millis(100);
/// With more services than this, the leader pauses after each reconcile pass.
const LARGE_FLEET_SERVICES: usize = 50;
/// Retry interval for a leader that has not yet caught up with the Raft log.
const CATCH_UP_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks the services that have proposals in flight or are backing off after a failed one.
#[derive(Default)]
struct PendingProposals {
    work: FuturesUnordered<BoxFuture<'static, (ServiceName, bool)>>,
    busy: BTreeSet<ServiceName>,
    backoff_until: BTreeMap<ServiceName, Instant>,
}

impl PendingProposals {
    fn is_free(&mut self, service: &ServiceName) -> bool {
        let now = Instant::now();
        self.backoff_until.retain(|_, until| *until > now);
        !self.busy.contains(service) && !self.backoff_until.contains_key(service)
    }

    /// Polls the pending proposals for the given time.
    async fn poll_for(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while let Ok(Some((service, succeeded))) = timeout_at(until, self.work.next()).await {
            self.record_finished(service, succeeded);
        }
        tokio::time::sleep_until(until).await;
    }

    /// Records that a service's proposal has finished. The service backs off unless it took effect.
    fn record_finished(&mut self, service: ServiceName, succeeded: bool) {
        self.busy.remove(&service);
        if !succeeded {
            self.backoff_until.insert(service, Instant::now() + PROPOSAL_BACKOFF);
        }
    }
}

impl NodeContext {
    /// Runs the reconcile loop whenever this coordinator leads, until it stops.
    pub async fn reconcile_roles_forever(self: Arc<Self>) {
        let hooks = &self.config.hooks;
        let mut roles =
            RoleDecider::with_fence_hook((!hooks.fence.is_empty()).then_some(hooks.timeout_ms));
        loop {
            self.observations.clear_and_stop_accepting();
            self.role_reports.clear();
            // A pass without a term tells the decision logic that it does not lead, which clears
            // its memory.
            self.reconcile_roles(&mut roles, None);
            self.leadership.wait_for_term_change(None).await;
            let term = self.leadership.status().term;
            if !self.may_lead_roles(term).await {
                tokio::time::sleep(CATCH_UP_RETRY_INTERVAL).await;
                continue;
            }
            self.observations.start_accepting_reports();
            tokio::select! {
                () = self.clone().lead_roles(term, &mut roles) => {}
                () = self.leadership.wait_for_term_change(Some(term)) => {}
            }
        }
    }

    async fn may_lead_roles(&self, term: u64) -> bool {
        self.catch_up(term).await && self.state.read().cluster_row().is_bootstrapped()
    }

    async fn lead_roles(self: Arc<Self>, term: u64, roles: &mut RoleDecider) {
        let (mut pending, mut was_idle) = (PendingProposals::default(), false);
        loop {
            // If no agent of any service has ever started, there is nothing to decide.
            let count = self.state.read().roles().len();
            let idle = count == 0 && pending.busy.is_empty();
            // Run one more pass on becoming idle, because the last service may just have been
            // removed.
            if !std::mem::replace(&mut was_idle, idle) || !idle {
                let began = Instant::now();
                let commands = self.reconcile_roles(roles, Some(term));
                self.start_proposals(&mut pending, commands);
                // When hundreds of services change, pause so that each pass handles many events.
                if count > LARGE_FLEET_SERVICES {
                    pending.poll_for(RECONCILE_INTERVAL.min(4 * began.elapsed())).await;
                }
            }
            let rest = Duration::from_micros(roles.time_to_next_pass(self.clock.now()).0);
            tokio::select! {
                () = self.service_rows.wait_for_row_change() => {}
                () = self.observations.wait_for_significant_change(), if !idle => {}
                Some((service, succeeded)) = pending.work.next() => {
                    pending.record_finished(service, succeeded);
                }
                () = tokio::time::sleep(rest.max(RECONCILE_INTERVAL)), if !idle => {}
            }
        }
    }

    /// Runs one reconcile pass and returns the commands to propose. Each explanation is logged once
    /// and kept for `regent explain`.
    fn reconcile_roles(&self, roles: &mut RoleDecider, term: Option<u64>) -> Vec<StateCommand> {
        let wall = self.clock.wall();
        let decision = {
            // Lock order, as everywhere: first the state, then the observations.
            let state = self.state.read();
            let facts = self.observations.lock_observations();
            let (skew, now) = (self.comparison.clock_skew_verdict(), self.clock.now());
            let (touched, exists) = (self.service_rows.take_changed_services(), state.services());
            let is_gone = |name| !exists.contains_key::<ServiceName>(name);
            if !matches!(&touched, ChangedServices::Only(names) if !names.iter().any(is_gone)) {
                self.role_reports.retain_services(|service| exists.contains_key(service));
            }
            roles.decide_incrementally(
                &LeaderView { state: &state, facts: &facts, term, skew, now, wall },
                touched,
            )
        };
        if !decision.services_to_wake.is_empty() {
            self.wake_agents(&decision.services_to_wake);
        }
        self.role_reports.set_health_verdict_counts(roles.primary_verdict_counts().collect());
        for line in self.role_reports.record_explanations(decision.report, wall) {
            tracing::info!(acted = line.acted, "{line}");
        }
        decision.commands
    }

    fn start_proposals(
        self: &Arc<Self>,
        pending: &mut PendingProposals,
        commands: Vec<StateCommand>,
    ) {
        // Keep the order of the commands, because it puts the most important services first.
        for command in commands {
            let EntryScope::Service(service) = command.scope() else {
                tracing::error!(
                    "internal error: a step of a failover or switchover specifies no service, and \
                     was skipped; report this as a bug"
                );
                continue;
            };
            // Skipped commands are decided again once this service is free.
            if !pending.is_free(&service) {
                continue;
            }
            pending.busy.insert(service.clone());
            let context = self.clone();
            pending.work.push(Box::pin(async move {
                let succeeded = context.propose_role(&service, command).await;
                (service, succeeded)
            }));
        }
    }

    /// Proposes a service's command, and returns true if it took effect.
    async fn propose_role(self: &Arc<Self>, service: &ServiceName, command: StateCommand) -> bool {
        regent_faults::suspend_point("before", &command);
        let reply = self.propose_as_cluster(&command).await;
        regent_faults::suspend_point("after", &command);
        match reply {
            Some(Reply::Rejected(why)) => {
                if self.role_reports.set_proposal_rejection(service, Some(why.to_string())) {
                    tracing::info!(
                        %service,
                        %why,
                        "the cluster rejected a change that the leading coordinator proposed for \
                         this service"
                    );
                }
                self.summaries.lock().record_refused_proposal(
                    service,
                    why.to_string().into(),
                    self.clock.now(),
                );
                return false;
            }
            Some(Reply::Done { revision })
                if matches!(command, StateCommand::Role(_, RoleCommand::BeginHook { .. })) =>
            {
                regent_tasks::spawn(self.clone().run_fence_hook(service.clone(), revision));
            }
            Some(_) => {}
            None => return false,
        }
        self.role_reports.set_proposal_rejection(service, None);
        true
    }
}
