//! The operator's in-memory state for each service: timers and the results of recent requests.
//! Losing this state in a restart only delays or repeats a step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_rpc::pb::v1::service_health::Problem;

use super::declaration::Declaration;
use super::facts::{ObservedInstance, ReportedServiceState};
use super::plan::{PlanItem, PlanStep};
use super::record::StoppedPrimary;
use super::service_check::CachedServiceCheck;

/// Time to wait after a change before trusting the agents' reports. An agent reports new settings
/// within about two seconds, and its parent process notices a new binary just as fast.
const SETTLE_TIME: Duration = Duration::from_secs(4);
/// During a drain, the switchover waits until no coordinator or router pod has started or stopped
/// for this long. Evicting those pods, possibly including the Raft leader, would slow the
/// switchover. The wait also lets kube-proxy catch up.
const EVICTION_QUIET_PERIOD: Duration = Duration::from_secs(2);
/// Longest time that a switchover waits for other evictions. A drain may precede the machine's
/// termination, which a cloud provider announces only 30 s ahead.
const MAX_EVICTION_WAIT: Duration = Duration::from_secs(10);
/// A health problem that recurs within this time does not cause another Kubernetes event.
const EVENT_DEDUP_WINDOW: Duration = Duration::from_secs(60);
/// Delay before a request that was refused or had no effect is sent to the coordinators again.
pub const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The in-memory state of all services, keyed by the UID of the `Postgres` resource.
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
    /// When the drain of the primary's Kubernetes node was first seen, and when a coordinator or
    /// router pod was last seen starting or stopping.
    drain: Option<(Instant, Instant)>,
    pub changed_at: Option<Instant>,
    pub last_declaration: Option<DeclarationAttempt>,
    pub last_request: Option<OperationRequest>,
    pub last_check: Option<CachedServiceCheck>,
    /// During the deletion of the resource: whether the primary has archived its last WAL.
    pub final_archive: Option<StoppedPrimary>,
    /// Problems for which a Kubernetes event was emitted, keyed by problem code and instance, with
    /// the time when each was last seen.
    reported_problems: BTreeMap<(String, String), Instant>,
}

/// The last attempt to send the service's declaration to the coordinators. The operator must
/// remember it, because the coordinators redact secrets, so their copy cannot be compared with the
/// desired declaration.
#[derive(Clone)]
pub struct DeclarationAttempt {
    pub candidates: Vec<(Declaration, bool)>,
    /// The revision of the service's declaration and the revision of its role state.
    pub revisions: (u64, u64),
    pub at: Instant,
    /// True if the coordinators accepted the first (preferred) declaration in `candidates`.
    pub is_complete: bool,
    pub refusal: Option<PlanItem>,
    /// True if the accepted declaration is the one that the `Postgres` resource specifies, rather
    /// than a fallback.
    pub matches_resource: bool,
}

/// The last operation requested from the coordinators, such as a switchover or a restart, with its
/// retry schedule.
pub struct OperationRequest {
    pub step: PlanStep,
    pub retry_at: Instant,
    pub retry_delay: Duration,
    pub refusal: Option<String>,
}

impl ReconcileState {
    /// Updates the timers from the latest observations, and sets `state_age_s` of each instance.
    pub fn update_timers(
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

    /// True if the switchover off a drained Kubernetes node should wait for other evictions.
    /// `pods_move` is true while a coordinator or router pod is starting or stopping.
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

    /// Returns the health problems whose code passes `is_news` and that have had no Kubernetes event
    /// yet, and marks them as reported.
    pub fn take_unreported_problems<'a>(
        &mut self,
        nodes: &'a ReportedServiceState,
        is_news: impl Fn(&str) -> bool,
        now: Instant,
    ) -> Vec<&'a Problem> {
        self.reported_problems.retain(|_, at| now < *at + EVENT_DEDUP_WINDOW);
        let all = nodes.health.problems.iter().filter(|it| it.severity != "ok");
        all.filter(|it| nodes.is_established && is_news(&it.code))
            .filter(|it| {
                self.reported_problems.insert((it.code.clone(), it.instance.clone()), now).is_none()
            })
            .collect()
    }

    pub fn is_settling(&self) -> bool {
        self.changed_at.is_some_and(|at| at.elapsed() < SETTLE_TIME)
    }
}
