//! Timers and recent answers of one service. Losing them only delays or repeats a step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_rpc::pb::v1::service_health::Problem;

use super::declaration::Declaration;
use super::facts::{ObservedInstance, ReportedServiceState};
use super::plan::{PlanItem, PlanStep};
use super::service_check::CachedCheck;

/// Agents report new settings within a second or two, and their parent finds a new program as fast.
const SETTLE_TIME: Duration = Duration::from_secs(4);
/// A drain also evicts a node, maybe the leader, and a router. That would slow a switchover.
/// So the switchover begins when no such pod has moved for this long, which also frees kube-proxy.
const EVICTION_QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The drain may precede the end of the machine, and a cloud announces that only 30 s ahead.
const MAX_EVICTION_WAIT: Duration = Duration::from_secs(10);
/// A problem that returns within this time gets no further event.
const EVENT_DEDUP_WINDOW: Duration = Duration::from_secs(60);
/// The pause before a refused or fruitless request goes to the nodes again.
pub const RETRY_DELAY: Duration = Duration::from_secs(15);

/// By the UID of the resource.
#[derive(Default)]
pub struct ReconcileStates(
    parking_lot::Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<ReconcileState>>>>,
);

impl ReconcileStates {
    pub(super) fn get_or_create(&self, uid: &str) -> Arc<tokio::sync::Mutex<ReconcileState>> {
        self.0.lock().entry(uid.to_owned()).or_default().clone()
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

#[derive(Default)]
pub struct ReconcileState {
    instance_states: BTreeMap<String, (String, Instant)>,
    /// When the drain of the primary's worker was first seen, and when a pod last moved.
    drain: Option<(Instant, Instant)>,
    pub changed_at: Option<Instant>,
    pub last_declaration: Option<DeclarationAttempt>,
    pub last_request: Option<OperationRequest>,
    pub last_check: Option<CachedCheck>,
    /// The code and the instance of each problem that has had its event, and when it was last open.
    reported_problems: BTreeMap<(String, String), Instant>,
}

/// The last attempt to declare the service. Answers hide secrets, so a comparison cannot replace it.
#[derive(Clone)]
pub struct DeclarationAttempt {
    pub candidates: Vec<(Declaration, bool)>,
    /// Of the declaration and of the role.
    pub revisions: (u64, u64),
    pub at: Instant,
    /// The nodes have accepted the first candidate.
    pub is_complete: bool,
    pub refusal: Option<PlanItem>,
    pub matches_resource: bool,
}

/// The last request for a switchover or a restart.
pub struct OperationRequest {
    pub step: PlanStep,
    pub retry_at: Instant,
    pub retry_delay: Duration,
    pub refusal: Option<String>,
}

impl ReconcileState {
    /// Fills in the ages of the states.
    pub fn observe(
        &mut self,
        instances: &mut [ObservedInstance],
        nodes: &ReportedServiceState,
        now: Instant,
    ) {
        let mut before = std::mem::take(&mut self.instance_states);
        for one in instances.iter_mut() {
            let same = before.remove(&one.name).filter(|it| it.0 == one.state);
            let since = same.map_or(now, |it| it.1);
            one.state_age_s = now.duration_since(since).as_secs();
            self.instance_states.insert(one.name.clone(), (one.state.clone(), since));
        }
        let upgrades = |it: &ObservedInstance| {
            it.is_serving() && it.pod.as_ref().is_some_and(|pod| pod.is_installing)
        };
        if instances.iter().any(upgrades) || nodes.work.as_ref().is_some_and(|it| it.end.is_empty())
        {
            self.changed_at = Some(now);
        }
        let leads = |to: &str| to == nodes.role.holder && nodes.role.routes_open;
        self.last_request
            .take_if(|it| matches!(&it.step, PlanStep::Switchover { to, .. } if leads(to)));
    }

    /// Whether the switchover of a drain should wait. `pods_move`: a pod of the Coordinator stops or starts.
    pub fn awaits_evictions(
        &mut self,
        all: &[ObservedInstance],
        pods_move: bool,
        now: Instant,
    ) -> bool {
        let is_drained = all.iter().any(|it| it.is_primary && it.is_drained);
        let (began, moved) = self.drain.unwrap_or((now, now));
        let moved = if pods_move { now } else { moved };
        self.drain = is_drained.then_some((began, moved));
        is_drained && now < (began + MAX_EVICTION_WAIT).min(moved + EVICTION_QUIET_PERIOD)
    }

    /// The problems of the leader's list that have had no event.
    pub fn new_problems<'a>(
        &mut self,
        nodes: &'a ReportedServiceState,
        now: Instant,
    ) -> Vec<&'a Problem> {
        self.reported_problems.retain(|_, at| now < *at + EVENT_DEDUP_WINDOW);
        let all =
            nodes.health.problems.iter().filter(|it| it.severity != "ok" && nodes.is_established);
        all.filter(|it| {
            self.reported_problems.insert((it.code.clone(), it.instance.clone()), now).is_none()
        })
        .collect()
    }

    pub fn is_settling(&self) -> bool {
        self.changed_at.is_some_and(|at| at.elapsed() < SETTLE_TIME)
    }
}
