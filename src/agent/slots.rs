//! Looks after what a change of roles will need of this server, all the time that it runs: sessions that are
//! open, and replication slots as the declaration has them.
//!
//! Standbys come and go while a server runs, so neither is a matter of its start. Nothing here is a step:
//! no order waits for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_engine::{DatabaseCapabilities, SourceServer};
use regent_rpc::backoff::Backoff;
use tokio::sync::{mpsc, watch};

use crate::report::TaskReport;
use crate::ticker::Ticker;

/// Between two looks; one is a small question in a session that is open.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Between two looks at the slots while the agent rests and the last look found nothing wrong.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// After the upstream could not do what was asked of it; twice as long each time. At first soon, for what a
/// slot needs there may go with the next checkpoint.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// A new upstream is being promoted, and clients wait for that. A login would take processor from it.
const NEW_UPSTREAM_DELAY: Duration = Duration::from_millis(500);
/// Between two looks at the logical slots of the primary.
const SLOT_SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Bound on a copy: the primary writes what a new one needs at least every 15 s.
const SLOT_SYNC_TIMEOUT: Duration = Duration::from_secs(40);
/// Bound on one look.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// What is to be looked after.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotTopology {
    /// This instance.
    pub me: InstanceName,
    /// The other instances; `None`: no node has named them yet.
    pub others: Option<Vec<String>>,
    /// Standby: its upstream.
    pub upstream: Option<SourceServer>,
    /// Standby: it streams.
    pub is_streaming: bool,
    /// Primary of a service with relays: the standbys behind them.
    pub cascaded_standbys: Option<Vec<(InstanceName, SourceServer)>>,
}

/// Looks after it until the agent ends.
pub async fn maintain_slots(
    engine: Arc<dyn DatabaseCapabilities>,
    ticker: Ticker,
    mut slot_input: watch::Receiver<Option<SlotTopology>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (mut logged_problem, mut defect) = (String::new(), None);
    let mut asks = UpstreamSlotCheck::default();
    loop {
        let now = slot_input.borrow_and_update().clone();
        let mut problems = Vec::new();
        let found = match &now {
            Some(now) => {
                maintain_local_server(engine.as_ref(), now, &mut problems).await;
                asks.check_upstream(engine.as_ref(), now, &mut problems).await
            }
            None => None,
        };
        if found != defect {
            defect.clone_from(&found);
            if reports.send(TaskReport::Condition(ConditionKind::SlotLost, found)).is_err() {
                return;
            }
        }
        let problem = problems.join("; ");
        if problem != logged_problem && !problem.is_empty() {
            tracing::warn!(
                problem,
                "cannot prepare the sessions or replication slots that a failover needs"
            );
        }
        logged_problem = problem;
        let is_well = logged_problem.is_empty() && defect.is_none() && asks.not_before.is_none();
        let next = ticker.last_tick_within(CHECK_INTERVAL);
        let next = asks.not_before.map_or(next, |at| next.min(at.into()));
        let pause = async {
            tokio::time::sleep_until(next).await;
            if is_well && now.is_some() {
                wait_while_idle(engine.as_ref(), &ticker).await;
            }
        };
        tokio::select! {
            () = pause => {}
            changed = slot_input.changed() => {
                if changed.is_err() {
                    return;
                }
                let has_upstream = slot_input.borrow().as_ref().is_some_and(|it| it.upstream.is_some());
                let not_before = has_upstream.then(|| Instant::now() + NEW_UPSTREAM_DELAY);
                asks = UpstreamSlotCheck { not_before, ..UpstreamSlotCheck::default() };
            }
        }
    }
}

/// Only keeps the sessions open while the agent rests. That asks the server nothing as long as they are.
async fn wait_while_idle(engine: &dyn DatabaseCapabilities, ticker: &Ticker) {
    let until = Instant::now() + (IDLE_CHECK_INTERVAL - 2 * CHECK_INTERVAL);
    while ticker.idle_report_interval().is_some()
        && Instant::now() < until
        && engine.ensure_sessions(QUERY_TIMEOUT).await.is_ok()
    {
        ticker.pause(CHECK_INTERVAL).await;
    }
}

/// Copies the logical slots of the primary to a standby until the agent ends, where PostgreSQL does not.
pub async fn sync_logical_slots(
    engine: Arc<dyn DatabaseCapabilities>,
    ticker: Ticker,
    mut slot_input: watch::Receiver<Option<SlotTopology>>,
) {
    let mut logged_problem = String::new();
    loop {
        let now = slot_input.borrow_and_update().clone();
        let upstream = now.filter(|now| now.is_streaming).and_then(|now| now.upstream);
        let step = async {
            let Some(upstream) = upstream else { return String::new() };
            match engine.copy_logical_slots(&upstream, SLOT_SYNC_TIMEOUT).await {
                Ok(_) => String::new(),
                Err(error) => format_error_chain("synchronizing logical slots", &error),
            }
        };
        // What is under way for an upstream of before is given up.
        let problem = tokio::select! {
            problem = step => problem,
            changed = slot_input.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        if problem != logged_problem && !problem.is_empty() {
            tracing::warn!(
                problem,
                "cannot synchronize logical slots to this standby; subscribers may be unable to \
                 resume here after a failover"
            );
        }
        logged_problem = problem;
        if let Ok(Err(_)) = tokio::time::timeout_at(
            ticker.last_tick_within(SLOT_SYNC_INTERVAL),
            slot_input.changed(),
        )
        .await
        {
            return;
        }
    }
}

/// What this server needs by itself.
async fn maintain_local_server(
    engine: &dyn DatabaseCapabilities,
    now: &SlotTopology,
    problems: &mut Vec<String>,
) {
    if let Err(error) = engine.ensure_sessions(QUERY_TIMEOUT).await {
        problems.push(format_error_chain("opening the agent's persistent session", &error));
    }
    let Some(others) = &now.others else { return };
    if let Err(error) = engine.ensure_slots(others, QUERY_TIMEOUT).await {
        problems.push(format_error_chain("maintaining replication slots", &error));
    }
}

/// What a standby asks of its upstream.
#[derive(Default)]
struct UpstreamSlotCheck {
    failures: u32,
    not_before: Option<Instant>,
    /// What was found last.
    problem: Option<String>,
    defect: Option<String>,
}

impl UpstreamSlotCheck {
    /// Hands slots over, and says why the upstream's slot for this standby is of no use, if it is not.
    async fn check_upstream(
        &mut self,
        engine: &dyn DatabaseCapabilities,
        now: &SlotTopology,
        problems: &mut Vec<String>,
    ) -> Option<String> {
        let upstream = now.upstream.as_ref()?;
        if self.not_before.is_none_or(|at| at <= Instant::now()) {
            self.problem = match engine.hand_over_slots(upstream, QUERY_TIMEOUT).await {
                Ok(left) if left.is_empty() => None,
                Ok(left) => Some(format!(
                    "the replication slots {} retain WAL on this standby, and the primary does \
                     not have them at the same LSN: drop the ones that are no longer needed",
                    left.join(", ")
                )),
                Err(error) => {
                    Some(format_error_chain("moving replication slots to the primary", &error))
                }
            };
            self.defect = match now.is_streaming {
                true => None,
                false => engine
                    .slot_defect(upstream, now.me.as_str(), QUERY_TIMEOUT)
                    .await
                    .unwrap_or_else(|_| self.defect.take()),
            };
            let fails = self.problem.is_some() || self.defect.is_some();
            self.failures = if fails { self.failures.saturating_add(1) } else { 0 };
            let pause = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY).delay_after(self.failures);
            self.not_before = fails.then(|| Instant::now() + pause);
        }
        problems.extend(self.problem.clone());
        self.defect.clone()
    }
}

pub(crate) fn format_error_chain(what: &str, error: &dyn std::error::Error) -> String {
    let mut text = format!("{what}: {error}");
    let mut source = error.source();
    while let Some(cause) = source {
        text += &format!(": {cause}");
        source = cause.source();
    }
    text
}
