//! What the leader does about the roles of services: first grants, failovers, switchovers, sync
//! sets. `decide(view) -> Decision`, by state and hot facts.
//!
//! Every command it proposes is judged again by `apply` from the log alone: what is decided here by
//! facts is only *when* to try (S6 and S7 do not rest on it). What it keeps between looks is manners:
//! not to propose the same thing at each tick, and how long something has lasted. The one exception is the
//! time of a hold (K6, K8), which `apply` cannot judge: see `out.rs`, `witnesses.rs` and `former.rs`.
//!
//! ```text
//! no holder ── all reported ──> GrantFirst
//!           └─ the former primary is not among them ──> FenceFormer ──> OutwaitFormer ──> as under any fence
//!           └─ it follows an outside primary ── a takeover has begun ──> TakeOver
//! holder, no fence ── verdict, candidates, policy ──> OpenFence(failover)
//!                  └─ the same during a freeze, or if the policy asks ──> HoldBack, AskFirst
//!                  └─ the same if the primary still runs, and the loss is above the bound ──> AskFirst
//!                  └─ streams ───────> ChangeSet
//!                  └─ commits skip the sync set, or no longer do ──> RecordProtection
//!                  └─ only another region is left ──> PlanFailover ──> AskPeople
//! announced ── the primary has checkpointed ──> OpenFence(switchover); or CloseFence
//!           └─ the policy awaits routers ──> CloseRoutes ── they have left, or time is up ──> the same
//! fence open ── receipts ──> Cut, Fetch, AskPeople, LapseHold, BeginHook, GrantRole; or CloseFence, TakeOver
//! granted ── promoted, standbys back ──> AdvanceOperation
//! the archive has a timeline that a grant could use ──> SkipTimeline
//! a cutover is open ── an agent is lost ──> GiveUp, or Grant after the swap
//! work is open, or a stream has a former name ── the stop check ──> Permit ── done ──> Advance
//! the primary's host shuts down ──> PlanSwitchover
//! ```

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

pub use candidates::{choose_in_region, predicted_primary};
pub(super) use candidates::{is_in_scope, preferred_successor};
pub(super) use dry_run::{SimulatedLeader, flap_control_reason};
pub use queue::ChangedServices;

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::Decision;
pub use super::view::LeaderView;
use crate::command::StateCommand;
use crate::id::{Revision, ServiceName};
use crate::lease::skew::SkewVerdict;
use crate::role::observe::{PeerReachability, ServerRunState};
use crate::spec::{EngineKind, ServiceSpec, TopologyKind};
use crate::state::role::row::ServiceRole;
use crate::time::{ClockReading, Micros};

/// Stands between a verdict and its obstacle in a line of the report. `doctor` shows only the obstacle.
pub(super) const NO_FAILOVER: &str = "no failover: ";

/// A command that was proposed and has not changed the row is proposed again after this long.
const PROPOSAL_RETRY_INTERVAL: Micros = Micros::from_ms(500);
/// A leader looks at facts only after it has collected them for this long: relays repeat theirs at
/// once, an agent reports when it attaches, and one whose node went with the old leader has had the whole
/// election to come back. Silence means something by then; and it is never enough by itself, another
/// instance has to miss the primary as well.
pub const REPORT_COLLECTION_TIME: Micros = Micros::from_ms(300);

/// The leader's memory between looks. A new leader begins without it, and only waits longer.
#[derive(Clone, Debug, Default)]
pub struct RoleDecider {
    term: Option<u64>,
    leader_since: ClockReading,
    services: BTreeMap<ServiceName, Box<ServiceMemory>>,
    queue: queue::ReconcileQueue,
    /// The timeout of this node's fence hook in milliseconds; `None`: it has none.
    fence_hook_timeout_ms: Option<u64>,
}

/// What is remembered of one service.
#[derive(Clone, Debug, Default)]
struct ServiceMemory {
    /// The service needs no look until this is over.
    idle_period: Option<idle::IdlePeriod>,
    /// Its place in the queue of looks.
    due_us: u64,
    /// It does not rest, and nothing suggests that it needs a role change.
    is_only_waiting: bool,
    /// When its agents were last called.
    last_wake_up: Option<ClockReading>,
    /// The row's revision and instant of the last proposal.
    last_proposal: Option<(Revision, ClockReading)>,
    /// The same for upkeep, whose pace must not delay a fence.
    last_maintenance_proposal: Option<(Revision, ClockReading)>,
    /// Since when the row has been as it is.
    role_unchanged_since: Option<(Revision, ClockReading)>,
    /// The shape of the last thing said, so that it is said once.
    last_line_pattern: String,
    /// Members that do not stream, and since when.
    absent_sync_standbys: BTreeMap<crate::id::InstanceName, ClockReading>,
    /// When this leader first saw the fence that is open.
    fence_since: Option<(Revision, ClockReading)>,
    /// When this leader first saw its standbys told to detach: at once, or after a resignation.
    detach_since: Option<(Revision, ClockReading)>,
    /// The fetch of that fence.
    wal_fetch: Option<fetch::WalFetchProgress>,
    /// The newest grant, until its promotion is recorded.
    promotion_attempt: Option<promotion::PromotionAttempt>,
    /// Since when the primary is said to be stopped in order.
    stopped_since: Option<ClockReading>,
    /// Since when the primary is on its way up or down, and serves no client.
    in_transition_since: Option<ClockReading>,
    /// What the last look found of the primary.
    last_verdict: Option<verdict::PrimaryVerdict>,
    /// The last line named an alarm or a wait. `explain` shows that line until another one replaces it.
    is_waiting: bool,
    /// The last line said that no action is pending, and named these standbys as missing.
    idle_line_standbys: Option<Vec<String>>,
    /// Since when no standby reaches it.
    isolated_since: Option<ClockReading>,
    /// Whether another primary would have the standbys that this one lacks.
    failover_outlook: futile_failover::FailoverOutlook,
    /// Standbys that run and do not stream, and since when.
    not_streaming_since: BTreeMap<crate::id::InstanceName, ClockReading>,
    /// Where the primary's WAL ended, for the ages of other regions.
    primary_wal_history: rpo::WalEndSamples,
    /// Since when a failover is called for, and none could be begun.
    failover_blocked_since: Option<ClockReading>,
    /// When this leader first saw the promotion whose repair goes on.
    repair_since: Option<(Revision, ClockReading)>,
    /// When this leader first saw the switchover that is announced.
    switchover_since: Option<(Revision, ClockReading)>,
    /// Where the primary's WAL ended in the last second of that switchover.
    catch_up_targets: catch_up::RecentPrimaryLsns,
    /// Since when one of them is not heard.
    standby_missing_since: Option<ClockReading>,
    /// When this leader first saw its routes closed.
    drain_since: Option<(Revision, ClockReading)>,
    /// When this leader first saw the takeover from an outside primary.
    takeover_since: Option<(Revision, ClockReading)>,
    /// The receipts of a fence without a holder.
    detached: Option<former_primary::DetachTimer>,
    /// The incarnation in which an instance accepted writes before the first grant, and that instance.
    observed_writer: Option<(u64, crate::id::InstanceName)>,
    maintenance: maintenance::MaintenanceTracker,
    /// The faults of relays.
    relays: relays::RelayHistory,
    /// When this leader first saw the last renewal of the primary.
    last_renewal_seen: Option<(crate::command::ExpiredSession, ClockReading)>,
    /// Where the WAL of each witness of a hold ends, and since when this leader knows that.
    witness_positions: witnesses::WitnessFlushTimes,
    /// When it first saw the newest call of the fence hook running, or ended.
    fence_hook_call: Option<((Revision, bool), ClockReading)>,
    /// Since when the candidate of the open approval request is unavailable.
    candidate_unavailable_since: Option<ClockReading>,
    /// Since when the primary is well again, after a failover was denied during a freeze.
    healthy_since: Option<ClockReading>,
    /// When this leader first saw the present stage of the open cutover.
    cutover_phase_since: Option<((Revision, crate::cutover::CutoverPhase), ClockReading)>,
}

/// One service at one look.
struct ReconcilePass<'a> {
    view: &'a LeaderView<'a>,
    name: &'a ServiceName,
    spec: &'a ServiceSpec,
    role: &'a ServiceRole,
    /// Whether this leader has collected facts for long enough to read silence.
    has_collected_reports: bool,
    /// What is silent anywhere, counted when it is asked for.
    unreachable_zones: &'a OnceCell<zone_outage::ZoneReachability>,
    memory: &'a mut ServiceMemory,
    fence_hook_timeout_ms: Option<u64>,
}

/// What a look comes to.
enum ReconcileAction {
    /// Propose this.
    Do(StateCommand, String),
    /// Nothing, and why.
    Wait(String),
    /// Nothing, as it should be.
    Fine,
}

impl RoleDecider {
    /// The decider of a node whose fence hook has this timeout; `None`: it has no such hook.
    pub fn with_fence_hook(timeout_ms: Option<u64>) -> Self {
        Self { fence_hook_timeout_ms: timeout_ms, ..Self::default() }
    }

    /// What to propose now, at most one command per service. It reads the rows of each service.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> Decision {
        self.decide_incrementally(view, ChangedServices::All)
    }

    /// The same, for a caller that knows which rows have changed since its last call. It reads only those
    /// services, and those with news or at the end of their rest.
    pub fn decide_incrementally(
        &mut self,
        view: &LeaderView<'_>,
        touched: ChangedServices,
    ) -> Decision {
        let mut decision = Decision::default();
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
                let (name, unreachable_zones, fence_hook_timeout_ms) =
                    (&name, &unreachable_zones, self.fence_hook_timeout_ms);
                let memory = &mut *memory;
                ReconcilePass {
                    view,
                    name,
                    spec,
                    role,
                    has_collected_reports,
                    unreachable_zones,
                    memory,
                    fence_hook_timeout_ms,
                }
                .reconcile(seen, self.queue.is_overloaded(), &mut decision);
            }
            self.requeue(name, memory, is_led.then_some(view.now));
        }
        decision
    }

    /// Whether this leader may read silence. It need not wait [`FACTS_AFTER`] for the agent of a primary that
    /// each standby has given up: only for the time that any agent gets to reconnect.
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
        // A restart in place looks the same to the standbys.
        let is_meant =
            || view.state.maintenance().get(&spec.name).is_some_and(|it| it.permit.is_some());
        let led = view.now.since(self.leader_since);
        !matches!(view.skew, SkewVerdict::Differs { .. })
            && (led >= REPORT_COLLECTION_TIME
                || led >= verdict::CONNECTION_LOST_AFTER
                    && role.holder.as_ref().is_some_and(is_missed)
                    && !is_meant())
    }
}

impl ReconcilePass<'_> {
    fn reconcile(
        mut self,
        seen: idle::ReconcileInputVersions,
        is_crowded: bool,
        decision: &mut Decision,
    ) {
        let now = self.view.now;
        if self
            .memory
            .role_unchanged_since
            .is_none_or(|(revision, _)| revision != self.role.changed)
        {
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
            *last = Some((self.role.changed, now));
            (self.memory.is_waiting, self.memory.idle_line_standbys) = (false, None);
            decision.explain(true, format!("{}: {text}", self.name));
            decision.commands.push(command);
            self.memory.last_line_pattern = mask_numbers(&text);
        } else if !text.is_empty() && mask_numbers(&text) != self.memory.last_line_pattern {
            decision.explain(false, format!("{}: {text}", self.name));
            self.memory.last_line_pattern = mask_numbers(&text);
        }
    }

    /// The line that ends a wait; empty: the last one still holds. It must not read as "all is well"
    /// beside a dead standby.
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

    /// Notes since when things are as they are.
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
        let fresh = fact.filter(|fact| verdict::is_fresh(fact, now));
        match fresh.map(|fact| fact.observation.run_state) {
            Some(ServerRunState::Primary | ServerRunState::Down) => {
                self.memory.in_transition_since = None
            }
            Some(_) => {
                self.memory.in_transition_since.get_or_insert(now);
            }
            // A silent instance says nothing about that.
            None => {}
        }
        match (&self.role.promoted, self.memory.repair_since) {
            (Some(promoted), Some((of, _))) if promoted.revision == of => {}
            (promoted, _) => {
                self.memory.repair_since = promoted.map(|promoted| (promoted.revision, now));
            }
        }
    }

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

    /// After a restore or a recovery the epoch is of a life that is over (G).
    fn has_pre_restore_epoch(&self) -> bool {
        self.role.epoch.incarnation != self.view.state.incarnation().counter
    }

    fn engine(&self) -> EngineKind {
        self.role.engine(self.spec, self.view.state.feature_level())
    }

    /// How long the row has been as it is, for this leader.
    fn role_unchanged_for(&self) -> Micros {
        self.memory.role_unchanged_since.map_or(Micros(0), |(_, at)| self.view.now.since(at))
    }
}

/// A text without its numbers: two lines of one shape say the same thing, a little later. Digits in
/// a name stay, so that `db1` and `db2` are two.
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
