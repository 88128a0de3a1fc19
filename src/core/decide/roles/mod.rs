//! The Raft leader's reconciliation loop for service roles. From the replicated state and the
//! agents' latest reports, it decides when to propose a first primary, a failover, a switchover or
//! a new set of synchronous standbys.
//!
//! This module decides only *when* to try. The state machine validates every proposed command again
//! from the Raft log alone, so the proven promotion (S6) and bounded data loss (S7) invariants do
//! not depend on this code. Between passes, the leader remembers only how long conditions have
//! lasted and what it has already proposed. The one exception is the wait for the end of a
//! primary's failsafe mode, which the state machine cannot time. See the failsafe expiry (K6) and
//! witness fencing (K8) rules, `obtain_fencing_proof` and `await_former_primary`.
//!
//! The leader proposes these commands in each situation:
//!
//! - No primary, and all instances have reported: `GrantFirst`.
//! - No primary, and the former primary does not report: `FenceFormer`, `OutwaitFormer`, then as
//!   for any fence.
//! - A takeover from an external primary has begun: `TakeOver`.
//! - The primary has failed, a candidate exists, and the policy allows a failover: `OpenFence`.
//! - The same, but during a freeze window or if the policy requires approval: `HoldBack`,
//!   `AskFirst`.
//! - The same, but the primary still runs and the loss would exceed the bound: `AskFirst`.
//! - Candidates remain only in another region: `PlanFailover`, then `RequestApproval`.
//! - Standbys start or stop streaming: `ChangeSet`.
//! - Commits start or stop skipping the synchronous standbys: `RecordProtection`.
//! - A switchover is announced: `OpenFence` after the primary's checkpoint, or `CloseFence`.
//! - The same, and the policy waits for routers: first `CloseRoutes`, until the routers have left
//!   or time is up.
//! - A fence is open, and acknowledgements arrive: `Cut`, `Fetch`, `RequestApproval`, `LapseHold`,
//!   `BeginHook`, `GrantRole`; or `CloseFence`, `TakeOver`.
//! - The new primary is promoted, or its standbys are back: `AdvanceOperation`.
//! - The archive has a timeline that a promotion could reuse: `SkipTimeline`.
//! - An agent is lost during a cutover: `GiveUp`, or `Grant` after the data swap.
//! - Maintenance is pending, or a replication stream has an outdated name: `Permit` if the instance
//!   can be stopped safely, then `Advance`.
//! - The primary's host is shutting down: `PlanSwitchover`.

mod approval_candidate;
mod approval_requests;
mod candidates;
mod catch_up;
mod cross_region;
mod cutover;
mod drill_switchover;
mod dry_run;
mod external_primary;
mod fence;
mod fencing_proof;
mod fetch;
mod first_primary;
mod flapping;
mod former_primary;
mod futile_failover;
mod held_failover;
mod host_shutdown;
mod idle;
mod impaired;
mod last_copy;
mod maintenance;
mod mass_failover;
mod primary_monitor;
mod promotion;
mod queue;
mod relays;
mod routers;
mod rpo;
mod stalled_primary;
mod standbys;
mod switchover_plan;
mod sync_set;
#[cfg(test)]
mod tests;
mod timelines;
pub mod verdict;
mod wake_up;
mod witnesses;
mod zone_outage;

pub use candidates::{choose_candidate_in_region, predicted_primary};
pub(super) use candidates::{is_in_scope, preferred_successor};
pub(super) use dry_run::{SimulatedLeader, flap_control_reason};
pub use queue::ChangedServices;

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::LeaderDecision;
pub use super::view::LeaderView;
use crate::command::StateCommand;
use crate::id::{Revision, ServiceName};
use crate::lease::skew::SkewVerdict;
use crate::role::observe::{PeerReachability, ServerRunState};
use crate::spec::{EngineKind, ServiceSpec, TopologyKind};
use crate::state::role::row::ServiceRole;
use crate::time::{ClockReading, Micros};

/// Separator in a status line between the primary's diagnosis and the reason why no failover
/// starts. `regent doctor` shows only the part after it.
pub(super) const NO_FAILOVER: &str = "no failover: ";

/// Time after which the leader repeats a proposal that has not changed the service's role record.
const PROPOSAL_RETRY_INTERVAL: Micros = Micros::from_ms(500);
/// How long a new Raft leader collects agent reports before it treats a missing report as a sign of
/// failure.
///
/// This is enough, because other coordinators resend their reports at once, and an agent reports as
/// soon as it connects. An agent that was connected to the failed leader has also had the whole
/// election to reconnect. Even then, silence alone never causes a failover: another instance must
/// also fail to reach the primary.
pub const REPORT_COLLECTION_TIME: Micros = Micros::from_ms(300);

/// Decides which role commands the Raft leader proposes, and keeps the leader's timers between
/// passes. This state is not replicated. A new leader starts without it, which only makes it wait
/// longer.
#[derive(Clone, Debug, Default)]
pub struct RoleDecider {
    term: Option<u64>,
    leader_since: ClockReading,
    services: BTreeMap<ServiceName, Box<ServiceMemory>>,
    queue: queue::ReconcileQueue,
    /// Timeout of this coordinator's fence hook in milliseconds, or `None` if it has no fence hook.
    fence_hook_timeout_ms: Option<u64>,
}

/// The timers and observations that the Raft leader keeps in memory for one service between
/// reconcile passes.
#[derive(Clone, Debug, Default)]
struct ServiceMemory {
    /// Set while the service is idle and its reconcile passes can be skipped.
    idle_period: Option<idle::IdlePeriod>,
    /// When the next reconcile pass is due, in microseconds of the boot clock. This is the
    /// service's key in the queue.
    due_us: u64,
    /// True if the service is not idle, but has nothing to propose and shows no sign of needing a
    /// role change.
    is_only_waiting: bool,
    /// The service's tier, if its last pass found a failover that is making progress.
    active_failover_tier: Option<u32>,
    /// When this leader last saw the role record change, or first proposed a command for its
    /// current revision. Repeated proposals do not count.
    last_step_at: Option<ClockReading>,
    /// When the leader last sent a wake-up call to the service's idle agents.
    last_wake_up: Option<ClockReading>,
    /// The revision of the role record when the leader last proposed a command, and the time of
    /// that proposal.
    last_proposal: Option<(Revision, ClockReading)>,
    /// The revision of the role record at the last maintenance proposal, and the time of that
    /// proposal. It is tracked separately so that the retry interval for maintenance cannot delay a
    /// failover.
    last_maintenance_proposal: Option<(Revision, ClockReading)>,
    /// The current revision of the role record, and when this leader first saw it.
    role_unchanged_since: Option<(Revision, ClockReading)>,
    /// The last status line with its numbers masked, used to avoid logging the same message
    /// repeatedly.
    last_line_pattern: String,
    /// The synchronous standbys that are not streaming, and since when.
    absent_sync_standbys: BTreeMap<crate::id::InstanceName, ClockReading>,
    /// The open fence, and when this leader first saw it.
    fence_since: Option<(Revision, ClockReading)>,
    /// The open fence, and when this leader first saw that the standbys were told to detach. That
    /// happens at once in a failover, and after the primary's clean shutdown in a switchover.
    detach_since: Option<(Revision, ClockReading)>,
    /// Progress of the candidate in fetching missing WAL from another instance during the open
    /// fence.
    wal_fetch: Option<fetch::WalFetchProgress>,
    /// The promotion in progress, from the choice of the new primary until the promotion is
    /// recorded.
    promotion_attempt: Option<promotion::PromotionAttempt>,
    /// Since when the primary's agent has reported a clean shutdown.
    stopped_since: Option<ClockReading>,
    /// Since when the primary has been starting up or shutting down, and therefore serving no
    /// clients.
    in_transition_since: Option<ClockReading>,
    /// The diagnosis of the primary in the last reconcile pass.
    last_verdict: Option<verdict::PrimaryHealthVerdict>,
    /// True if the last status line reported an alarm or a wait. `regent explain` shows that line
    /// until another one replaces it.
    is_waiting: bool,
    /// Set if the last status line said that no action is pending. It holds the standbys which that
    /// line listed as missing.
    idle_line_standbys: Option<Vec<String>>,
    /// Since when no standby has been able to reach the primary.
    isolated_since: Option<ClockReading>,
    /// Assessment of whether a new primary would have the standbys that the current primary lacks.
    failover_outlook: futile_failover::FailoverOutlook,
    /// The standbys that are running but not streaming, and since when.
    not_streaming_since: BTreeMap<crate::id::InstanceName, ClockReading>,
    /// Recent WAL positions of the primary, used to measure how far other regions lag in time.
    primary_wal_history: rpo::WalEndSamples,
    /// Since when a failover has been needed but could not be started.
    failover_blocked_since: Option<ClockReading>,
    /// When a failover last began to wait for those of more important tiers.
    tier_wait_since: Option<ClockReading>,
    /// The latest promotion, and when this leader first saw it. This times the repair phase, in
    /// which the standbys rejoin.
    repair_since: Option<(Revision, ClockReading)>,
    /// The announced switchover, and when this leader first saw it.
    switchover_since: Option<(Revision, ClockReading)>,
    /// The primary's WAL positions during the last second, used to tell whether the standbys have
    /// caught up for the announced switchover.
    catch_up_targets: catch_up::RecentPrimaryLsns,
    /// Since when a standby that the announced switchover waits for has not been reporting or
    /// streaming.
    standby_missing_since: Option<ClockReading>,
    /// The announced switchover, and when this leader first saw that it had closed the routes.
    drain_since: Option<(Revision, ClockReading)>,
    /// The takeover from an external primary, and when this leader first saw it.
    takeover_since: Option<(Revision, ClockReading)>,
    /// The standbys that have detached from a missing former primary, and since when.
    detached: Option<former_primary::DetachTimer>,
    /// The cluster incarnation and name of an instance that was seen accepting writes before a
    /// primary was chosen in that incarnation.
    observed_writer: Option<(u64, crate::id::InstanceName)>,
    maintenance: maintenance::MaintenanceTracker,
    /// Failures of the standbys that serve as relays for cascading replication.
    relays: relays::RelayHistory,
    /// The primary's last lease renewal, and when this leader first saw it.
    last_renewal_seen: Option<(crate::command::ExpiredSession, ClockReading)>,
    /// The WAL position of each standby that witnesses the primary's failsafe mode, and since when
    /// this leader has known that position.
    witness_positions: witnesses::WitnessFlushTimes,
    /// The newest call of the fence hook, and when this leader first saw it in its current state
    /// (running or finished).
    fence_hook_call: Option<((Revision, bool), ClockReading)>,
    /// Since when the candidate of the open approval request has been unavailable.
    candidate_unavailable_since: Option<ClockReading>,
    /// Since when the primary has been healthy again, after a failover was denied during a freeze
    /// window.
    healthy_since: Option<ClockReading>,
    /// The open cutover with its current phase, and when this leader first saw that phase.
    cutover_phase_since: Option<((Revision, crate::cutover::CutoverPhase), ClockReading)>,
}

/// The context of one reconcile pass over one service, in which the Raft leader decides what to
/// propose next.
struct ReconcilePass<'a> {
    view: &'a LeaderView<'a>,
    name: &'a ServiceName,
    spec: &'a ServiceSpec,
    role: &'a ServiceRole,
    /// True if this leader has collected agent reports for long enough to treat a missing report as
    /// a sign of failure.
    has_collected_reports: bool,
    /// The unreachable zones across all services. They are computed on first use.
    unreachable_zones: &'a OnceCell<zone_outage::ZoneReachability>,
    /// The failovers of other services that are making progress.
    active_failovers: &'a mass_failover::ActiveFailovers,
    memory: &'a mut ServiceMemory,
    fence_hook_timeout_ms: Option<u64>,
}

/// The outcome of a reconcile pass for one service.
enum ReconcileAction {
    /// Propose this command, and log the text as the reason.
    Do(StateCommand, String),
    /// Propose nothing. The text describes the problem or what the leader is waiting for.
    Wait(String),
    /// Nothing needs to be done.
    Fine,
}

impl RoleDecider {
    /// Creates a decider for a coordinator whose fence hook has the given timeout. `None` means
    /// that it has no fence hook.
    pub fn with_fence_hook(timeout_ms: Option<u64>) -> Self {
        Self { fence_hook_timeout_ms: timeout_ms, ..Self::default() }
    }

    /// Returns the commands to propose now, at most one per service. It reads the records of every
    /// service.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> LeaderDecision {
        self.decide_incrementally(view, ChangedServices::All)
    }

    /// Returns the commands to propose now, given which records have changed since the last call.
    /// Unlike `decide`, it reads only the services that changed, have new agent reports, or are due
    /// for another pass.
    pub fn decide_incrementally(
        &mut self,
        view: &LeaderView<'_>,
        touched: ChangedServices,
    ) -> LeaderDecision {
        let mut decision = LeaderDecision::default();
        let is_new = self.term != view.term;
        if is_new {
            *self = Self {
                term: view.term,
                leader_since: view.now,
                ..Self::with_fence_hook(self.fence_hook_timeout_ms)
            };
        }
        if view.term.is_none() {
            return decision;
        }
        let unreachable_zones = OnceCell::new();
        for name in self.due_services(view, if is_new { ChangedServices::All } else { touched }) {
            let mut memory = self.dequeue(&name);
            let rows = view.state.services().get(&name).zip(view.state.roles().get(&name));
            let Some((service, role)) = rows else { continue };
            let (spec, seen) =
                (&service.spec, idle::ReconcileInputVersions::current(view, &name, service, role));
            let is_led =
                service.quarantine.is_none() && spec.topology == TopologyKind::ActivePassive;
            if is_led && !memory.can_skip_pass(seen, view.now) {
                let has_collected_reports = self.has_collected_reports(view, spec, role);
                let mut pass = ReconcilePass {
                    view,
                    name: &name,
                    spec,
                    role,
                    has_collected_reports,
                    unreachable_zones: &unreachable_zones,
                    active_failovers: self.queue.active_failovers(),
                    memory: &mut memory,
                    fence_hook_timeout_ms: self.fence_hook_timeout_ms,
                };
                pass.reconcile(seen, self.queue.is_overloaded(), &mut decision);
                memory.active_failover_tier = pass.tier_if_failover_is_active();
            }
            self.requeue(name, memory, is_led.then_some(view.now));
        }
        decision
    }

    /// Returns true if this leader has been in office long enough to treat a missing report as a
    /// sign of failure.
    ///
    /// The wait is normally `REPORT_COLLECTION_TIME`. If every standby has already given up on
    /// reaching the primary, the leader waits only as long as any agent gets to reconnect. The
    /// result is always false while this coordinator's clock disagrees with the others.
    fn has_collected_reports(
        &self,
        view: &LeaderView<'_>,
        spec: &ServiceSpec,
        role: &ServiceRole,
    ) -> bool {
        let is_given_up = |sight: &PeerReachability| {
            let is_long =
                sight.last_answer_age_ms.is_some_and(|ms| ms >= verdict::PEER_PROBE_SILENT_MS);
            sight.refused || sight.has_failed() && is_long
        };
        let is_missed = |holder| {
            verdict::all_peer_probes_match(
                spec,
                &spec.name,
                holder,
                view.facts,
                view.now,
                is_given_up,
            )
        };
        // To the standbys, a planned restart of the primary looks like a failure, so do not shorten
        // the wait during maintenance.
        let is_meant =
            || view.state.maintenance().get(&spec.name).is_some_and(|row| row.permit.is_some());
        let led = view.now.since(self.leader_since);
        !matches!(view.skew, SkewVerdict::Differs { .. })
            && (led >= REPORT_COLLECTION_TIME
                || led >= verdict::CONNECTION_LOST_AFTER
                    && role.holder.as_ref().is_some_and(is_missed)
                    && !is_meant())
    }
}

impl ReconcilePass<'_> {
    /// Runs the pass, and adds its command, status line and wake-up call to `decision`. Repeated
    /// proposals are rate-limited, and repeated status lines are dropped.
    fn reconcile(
        &mut self,
        seen: idle::ReconcileInputVersions,
        is_crowded: bool,
        decision: &mut LeaderDecision,
    ) {
        let now = self.view.now;
        let last_seen = self.memory.role_unchanged_since;
        if last_seen.is_none_or(|(revision, _)| revision != self.role.changed) {
            self.memory.last_step_at = last_seen.map(|_| now);
            self.memory.role_unchanged_since = Some((self.role.changed, now));
        }
        let verdict = self.next_action();
        let verdict = self.with_last_copy_hint(verdict);
        let has_doubt = self.suspects_role_change(is_crowded);
        self.memory.idle_period = self.next_idle_period(&verdict, seen).filter(|_| !has_doubt);
        self.memory.is_only_waiting = self.memory.idle_period.is_none()
            && !has_doubt
            && !matches!(verdict, ReconcileAction::Do(..));
        if has_doubt && self.take_due_wake_up() {
            decision.services_to_wake.push(self.name.clone());
        }
        if has_doubt && self.awaits_wake_up_response(&verdict) {
            return;
        }
        let was_waiting = self.memory.is_waiting;
        if !matches!(verdict, ReconcileAction::Do(..)) {
            self.memory.is_waiting = matches!(verdict, ReconcileAction::Wait(_));
        }
        if self.memory.is_waiting {
            self.memory.idle_line_standbys = None;
        }
        let (command, text) = match verdict {
            ReconcileAction::Do(command, text) => (Some(command), text),
            ReconcileAction::Wait(text) => (None, text),
            ReconcileAction::Fine if was_waiting || self.memory.idle_line_standbys.is_some() => {
                (None, self.idle_status_line())
            }
            ReconcileAction::Fine => (None, String::new()),
        };
        if let Some(command) = command {
            let last = match command {
                StateCommand::Work(..) => &mut self.memory.last_maintenance_proposal,
                _ => &mut self.memory.last_proposal,
            };
            if last.is_some_and(|(row, at)| {
                row == self.role.changed && now.since(at) < PROPOSAL_RETRY_INTERVAL
            }) {
                return;
            }
            let previous = last.replace((self.role.changed, now));
            if previous.is_none_or(|(row, _)| row != self.role.changed) {
                self.memory.last_step_at = Some(now);
            }
            (self.memory.is_waiting, self.memory.idle_line_standbys) = (false, None);
            decision.explain(true, format!("{}: {text}", self.name));
            decision.commands.push(command);
            self.memory.last_line_pattern = mask_numbers(&text);
        } else if !text.is_empty() && mask_numbers(&text) != self.memory.last_line_pattern {
            decision.explain(false, format!("{}: {text}", self.name));
            self.memory.last_line_pattern = mask_numbers(&text);
        }
    }

    /// Returns the status line that says that no action is pending, or an empty string if the last
    /// such line is still accurate. The line lists missing standbys, so that it does not suggest
    /// that all is well while a standby is down.
    fn idle_status_line(&mut self) -> String {
        const IDLE: &str = "the leader has no action pending";
        let away: Vec<_> = self.missing_standbys().into_iter().map(str::to_owned).collect();
        let line = match &away[..] {
            _ if self.memory.idle_line_standbys.as_ref() == Some(&away) => String::new(),
            [] => IDLE.to_owned(),
            [one] => format!("standby {one} is not reporting or not streaming; {IDLE}"),
            all => {
                format!("standbys {} are not reporting or not streaming; {IDLE}", all.join(", "))
            }
        };
        self.memory.idle_line_standbys = Some(away);
        line
    }

    /// Updates the timers that track how long the primary has been stopped, starting or stopping,
    /// or promoted.
    fn update_primary_timers(&mut self) {
        let now = self.view.now;
        let fact = self
            .role
            .holder
            .as_ref()
            .and_then(|name| self.view.facts.latest_report(self.name, name));
        if fact.is_some_and(|fact| fact.observation.was_stopped_cleanly) {
            self.memory.stopped_since.get_or_insert(now);
        } else {
            self.memory.stopped_since = None;
        }
        let fresh = fact.filter(|fact| verdict::is_report_fresh(fact, now));
        match fresh.map(|fact| fact.observation.run_state) {
            Some(ServerRunState::Primary | ServerRunState::Down) => {
                self.memory.in_transition_since = None
            }
            Some(_) => {
                self.memory.in_transition_since.get_or_insert(now);
            }
            // Without a recent report the primary's state is unknown, so leave the timer unchanged.
            None => {}
        }
        match (&self.role.promoted, self.memory.repair_since) {
            (Some(promoted), Some((of, _))) if promoted.revision == of => {}
            (promoted, _) => {
                self.memory.repair_since = promoted.map(|promoted| (promoted.revision, now));
            }
        }
    }

    /// Chooses the service's next action, trying the most urgent concerns first.
    fn next_action(&mut self) -> ReconcileAction {
        self.update_primary_timers();
        self.memory.last_verdict = None;
        self.track_last_renewal();
        self.track_witness_flushes();
        self.track_promotion_attempt();
        if let Some(action) = self.skip_timeline().or_else(|| self.cutover_action()) {
            return action;
        }
        if let Some(over) = self.fail_overdue_hook() {
            return over;
        }
        if self.role.fence.is_some() {
            self.memory.failover_blocked_since = None;
            self.memory.absent_sync_standbys.clear();
            return self.await_former_primary().unwrap_or_else(|| self.fence_action());
        }
        self.memory.fence_since = None;
        if let Some(over) = self.abort_infeasible_switchover() {
            return over;
        }
        if self.role.holder.is_none() || self.has_pre_restore_epoch() {
            return self.external_primary_action().unwrap_or_else(|| self.choose_first_primary());
        }
        if let Some(action) = self.record_commit_protection() {
            return action;
        }
        let steps: [fn(&mut Self) -> ReconcileAction; 7] = [
            |pass| pass.monitor_primary(),
            |pass| pass.reconcile_sync_set(),
            |pass| pass.switch_over_on_host_shutdown(),
            |pass| pass.report_awaited_recovery(),
            |pass| pass.check_sync_tampering(),
            |pass| pass.report_service_problems(),
            |pass| {
                pass.pending_route_adoption().map_or(ReconcileAction::Fine, ReconcileAction::Wait)
            },
        ];
        let mut actions = steps.into_iter().map(|step| step(self));
        let found = actions
            .find(|action| !matches!(action, ReconcileAction::Fine))
            .unwrap_or(ReconcileAction::Fine);
        if !matches!(found, ReconcileAction::Do(..))
            && let step @ ReconcileAction::Do(..) = self.reconcile_relays()
        {
            return step;
        }
        match found {
            waits @ ReconcileAction::Wait(_) => match self.reconcile_maintenance() {
                step @ ReconcileAction::Do(..) => step,
                _ => waits,
            },
            ReconcileAction::Fine => match self.reconcile_maintenance() {
                ReconcileAction::Fine => self.warn_of_unenforced_limit(),
                action => action,
            },
            action => action,
        }
    }

    /// Returns true if the service's epoch belongs to an earlier cluster incarnation, as it does
    /// after the coordinators were restored or recovered.
    fn has_pre_restore_epoch(&self) -> bool {
        self.role.epoch.incarnation != self.view.state.incarnation().counter
    }

    fn engine(&self) -> EngineKind {
        self.role.engine(self.spec, self.view.state.feature_level())
    }

    /// Returns how long this leader has seen the service's role record unchanged.
    fn role_unchanged_for(&self) -> Micros {
        self.memory.role_unchanged_since.map_or(Micros(0), |(_, at)| self.view.now.since(at))
    }
}

/// Replaces each number in `text` with `#`, so that status lines that differ only in their figures
/// compare equal. Digits inside a name are kept, so `db1` and `db2` remain different.
fn mask_numbers(text: &str) -> String {
    let part_of_word = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let mut shape = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let end = match part_of_word(first) {
            true => rest.find(|c| !part_of_word(c)).unwrap_or(rest.len()),
            false => rest.find(part_of_word).unwrap_or(rest.len()),
        };
        let (word, after) = rest.split_at(end);
        shape.push_str(if first.is_ascii_digit() { "#" } else { word });
        rest = after;
    }
    shape
}
