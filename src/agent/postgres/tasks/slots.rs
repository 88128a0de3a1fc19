//! Keeps the server ready for a role change, by keeping the agent's sessions open and the
//! replication slots in line with the declaration.
//!
//! This runs continuously, because standbys are added and removed while a server runs. It is
//! background work, and no role change waits for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::agent::inherited_slots::left_behind_message;
use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_core::role::logical_slots::LogicalSlotSample;
use regent_engine::{CopySourceServer, DatabaseCapabilities, LeftoverSlotQuery};
use regent_rpc::backoff::Backoff;
use tokio::sync::{mpsc, watch};

use crate::report::TaskReport;
use crate::ticker::Ticker;

/// Interval between checks. Each check is a small query on an open session.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between slot checks during idle polling, if the last check found no problem.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// First retry delay after a request to the upstream failed; it doubles with each failure. It is
/// short because the upstream's next checkpoint may remove WAL that a slot needs.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Delay before the first login to a new upstream. That server is being promoted while clients
/// wait, and a login would compete for its CPU.
const NEW_UPSTREAM_DELAY: Duration = Duration::from_millis(500);
/// Interval between synchronizations of the primary's logical slots.
const SLOT_SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of one logical slot synchronization. The primary writes the WAL record that a new slot
/// needs at least every 15 s.
const SLOT_SYNC_TIMEOUT: Duration = Duration::from_secs(40);
/// How long the slot of a Patroni member must be inactive before the agent drops it. A standby that
/// still uses the slot tries to reconnect every 5 s by default.
const MEMBER_RECONNECTS_WITHIN: Duration = Duration::from_secs(12);
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The replication topology around this instance, which determines the slots to maintain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotTopology {
    /// Name of this instance.
    pub me: InstanceName,
    /// Names of the other instances. `None` until a coordinator has sent them.
    pub others: Option<Vec<String>>,
    /// On a standby, the address of its upstream.
    pub upstream: Option<CopySourceServer>,
    /// True if this instance is a standby that is streaming.
    pub is_streaming: bool,
    /// On the primary of a service with relays, the standbys that stream through a relay.
    pub cascaded_standbys: Option<Vec<(InstanceName, CopySourceServer)>>,
}

/// Maintains the agent's sessions and the replication slots until the agent exits.
pub async fn maintain_slots(
    engine: Arc<dyn DatabaseCapabilities>,
    ticker: Ticker,
    mut slot_input: watch::Receiver<Option<SlotTopology>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (mut logged_problem, mut defect) = (String::new(), None);
    let (mut asks, mut leftovers) = (UpstreamSlotCheck::default(), None);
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
        match find_leftover_slots(engine.as_ref(), now.as_ref(), &asks.stranded).await {
            Ok(found) if found == leftovers => {}
            Ok(found) => {
                leftovers.clone_from(&found);
                let _ = reports.send(TaskReport::Condition(ConditionKind::SlotLeftBehind, found));
            }
            Err(error) => problems.push(format_error_chain("looking for unused slots", &error)),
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
                let stranded = std::mem::take(&mut asks.stranded);
                asks = UpstreamSlotCheck { not_before, stranded, ..UpstreamSlotCheck::default() };
            }
        }
    }
}

/// Returns the message of the `slot_left_behind` condition, if it applies.
async fn find_leftover_slots(
    engine: &dyn DatabaseCapabilities,
    now: Option<&SlotTopology>,
    stranded: &[String],
) -> Result<Option<String>, regent_engine::ServerChangeError> {
    let Some(SlotTopology { others: Some(others), is_streaming, .. }) = now else {
        return Ok(None);
    };
    let query = LeftoverSlotQuery {
        others: others.clone(),
        is_streaming: *is_streaming,
        stranded: stranded.to_vec(),
        reconnects_within: MEMBER_RECONNECTS_WITHIN,
    };
    Ok(left_behind_message(&engine.review_leftover_slots(&query, QUERY_TIMEOUT).await?))
}

/// During idle polling, only keeps the sessions open until the next slot check. This sends no query
/// while they stay open.
async fn wait_while_idle(engine: &dyn DatabaseCapabilities, ticker: &Ticker) {
    let until = Instant::now() + (IDLE_CHECK_INTERVAL - 2 * CHECK_INTERVAL);
    while ticker.idle_report_interval().is_some()
        && Instant::now() < until
        && engine.ensure_sessions(QUERY_TIMEOUT).await.is_ok()
    {
        ticker.sleep_aligned(CHECK_INTERVAL).await;
    }
}

/// Copies the primary's logical slots to this standby until the agent exits, where PostgreSQL does
/// not do so itself.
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
        // Abort the synchronization if the topology changes, because it may be using the previous
        // upstream.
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

/// Reports the state of the server's logical slots until the agent exits. If a query fails, the last
/// sample grows old, and the coordinators then treat the slots as unknown.
pub async fn sample_logical_slots(
    engine: Arc<dyn DatabaseCapabilities>,
    ticker: Ticker,
    mut slot_input: watch::Receiver<Option<SlotTopology>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    while slot_input.wait_for(Option::is_some).await.is_ok() {
        let interval = match report_logical_slots(engine.as_ref(), &reports).await {
            Some(sample) if !sample.may_have_slots() => IDLE_CHECK_INTERVAL,
            _ => CHECK_INTERVAL,
        };
        // A restart can change `wal_level`, so it ends the pause.
        let stopped = slot_input.wait_for(Option::is_none);
        drop(tokio::time::timeout_at(ticker.last_tick_within(interval), stopped).await);
    }
}

/// Reads the server's logical slots, and reports and returns them unless the query fails.
pub(crate) async fn report_logical_slots(
    engine: &dyn DatabaseCapabilities,
    reports: &mpsc::UnboundedSender<TaskReport>,
) -> Option<LogicalSlotSample> {
    let begun = regent_fencer::clock::now();
    let sample = engine.sample_logical_slots(QUERY_TIMEOUT).await;
    let sample = sample
        .inspect_err(|error| tracing::debug!(%error, "cannot read the logical slots"))
        .ok()?;
    let _ = reports.send(TaskReport::LogicalSlots(begun, sample.clone()));
    Some(sample)
}

/// Keeps the agent's sessions to the local server open, and maintains a slot for each other
/// instance.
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

/// Retry state and latest results of a standby's slot requests to its upstream.
#[derive(Default)]
struct UpstreamSlotCheck {
    failures: u32,
    not_before: Option<Instant>,
    /// The problem that the last attempt to move slots to the upstream found.
    problem: Option<String>,
    defect: Option<String>,
    /// The slots that the last successful attempt could not move.
    stranded: Vec<String>,
}

impl UpstreamSlotCheck {
    /// Moves this standby's slots to the upstream. Returns the reason if the upstream's slot for
    /// this standby is unusable.
    async fn check_upstream(
        &mut self,
        engine: &dyn DatabaseCapabilities,
        now: &SlotTopology,
        problems: &mut Vec<String>,
    ) -> Option<String> {
        let upstream = now.upstream.as_ref()?;
        if self.not_before.is_none_or(|at| at <= Instant::now()) {
            let moved = engine.hand_over_slots(upstream, QUERY_TIMEOUT).await;
            if let Ok(left) = &moved {
                self.stranded.clone_from(left);
            }
            self.problem = match moved {
                Ok(left) if left.is_empty() => None,
                Ok(left) => Some(format!(
                    "the replication slots {} retain WAL on this standby, and cannot be moved to \
                     the primary: drop the ones that are no longer needed",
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
