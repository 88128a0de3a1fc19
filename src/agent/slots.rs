//! Looks after what a change of roles will need of this server, all the time that it runs: sessions that are
//! open, and replication slots as the declaration has them.
//!
//! Standbys come and go while a server runs, so neither is a matter of its start. Nothing here is a step:
//! no order waits for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_engine::{Database, Source};
use regent_rpc::backoff::Backoff;
use tokio::sync::{mpsc, watch};

use crate::beat::Beat;
use crate::report::Report;

/// Between two looks; one is a small question in a session that is open.
const EVERY: Duration = Duration::from_secs(1);
/// Between two looks at the slots while the agent rests and the last look found nothing wrong.
const AT_REST: Duration = Duration::from_secs(10);
/// After the upstream could not do what was asked of it; twice as long each time. At first soon, for what a
/// slot needs there may go with the next checkpoint.
const HURRY: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(60);
/// A new upstream is being promoted, and clients wait for that. A login would take processor from it.
const PROMOTES: Duration = Duration::from_millis(500);
/// Between two looks at the logical slots of the primary.
const COPY_EVERY: Duration = Duration::from_secs(5);
/// Bound on a copy: the primary writes what a new one needs at least every 15 s.
const COPY: Duration = Duration::from_secs(40);
/// Bound on one look.
const WITHIN: Duration = Duration::from_millis(1_500);

/// What is to be looked after.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// This instance.
    pub me: InstanceName,
    /// The other instances; `None`: no node has named them yet.
    pub others: Option<Vec<String>>,
    /// Standby: its upstream.
    pub upstream: Option<Source>,
    /// Standby: it streams.
    pub streams: bool,
    /// Primary of a service with relays: the standbys behind them.
    pub relayed: Option<Vec<(InstanceName, Source)>>,
}

/// Looks after it until the agent ends.
pub async fn keep(
    engine: Arc<dyn Database>,
    beat: Beat,
    mut wanted: watch::Receiver<Option<Wanted>>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let (mut said, mut defect) = (String::new(), None);
    let mut asks = Asks::default();
    loop {
        let now = wanted.borrow_and_update().clone();
        let mut problems = Vec::new();
        let found = match &now {
            Some(now) => {
                own(engine.as_ref(), now, &mut problems).await;
                asks.upstream(engine.as_ref(), now, &mut problems).await
            }
            None => None,
        };
        if found != defect {
            defect.clone_from(&found);
            if reports.send(Report::Condition(ConditionKind::SlotLost, found)).is_err() {
                return;
            }
        }
        let problem = problems.join("; ");
        if problem != said && !problem.is_empty() {
            tracing::warn!(
                problem,
                "cannot prepare the sessions or replication slots that a failover needs"
            );
        }
        said = problem;
        let is_well = said.is_empty() && defect.is_none() && asks.not_before.is_none();
        let next = beat.within(EVERY);
        let next = asks.not_before.map_or(next, |at| next.min(at.into()));
        let pause = async {
            tokio::time::sleep_until(next).await;
            if is_well && now.is_some() {
                rest(engine.as_ref(), &beat).await;
            }
        };
        tokio::select! {
            () = pause => {}
            changed = wanted.changed() => {
                if changed.is_err() {
                    return;
                }
                let has_upstream = wanted.borrow().as_ref().is_some_and(|it| it.upstream.is_some());
                let not_before = has_upstream.then(|| Instant::now() + PROMOTES);
                asks = Asks { not_before, ..Asks::default() };
            }
        }
    }
}

/// Only keeps the sessions open while the agent rests. That asks the server nothing as long as they are.
async fn rest(engine: &dyn Database, beat: &Beat) {
    let until = Instant::now() + (AT_REST - 2 * EVERY);
    while beat.rest().is_some()
        && Instant::now() < until
        && engine.stay_connected(WITHIN).await.is_ok()
    {
        beat.pause(EVERY).await;
    }
}

/// Copies the logical slots of the primary to a standby until the agent ends, where PostgreSQL does not.
pub async fn copy(
    engine: Arc<dyn Database>,
    beat: Beat,
    mut wanted: watch::Receiver<Option<Wanted>>,
) {
    let mut said = String::new();
    loop {
        let now = wanted.borrow_and_update().clone();
        let upstream = now.filter(|now| now.streams).and_then(|now| now.upstream);
        let step = async {
            let Some(upstream) = upstream else { return String::new() };
            match engine.copy_logical_slots(&upstream, COPY).await {
                Ok(_) => String::new(),
                Err(error) => chain("synchronizing logical slots", &error),
            }
        };
        // What is under way for an upstream of before is given up.
        let problem = tokio::select! {
            problem = step => problem,
            changed = wanted.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        if problem != said && !problem.is_empty() {
            tracing::warn!(
                problem,
                "cannot synchronize logical slots to this standby; subscribers may be unable to \
                 resume here after a failover"
            );
        }
        said = problem;
        if let Ok(Err(_)) = tokio::time::timeout_at(beat.within(COPY_EVERY), wanted.changed()).await
        {
            return;
        }
    }
}

/// What this server needs by itself.
async fn own(engine: &dyn Database, now: &Wanted, problems: &mut Vec<String>) {
    if let Err(error) = engine.stay_connected(WITHIN).await {
        problems.push(chain("opening the agent's persistent session", &error));
    }
    let Some(others) = &now.others else { return };
    if let Err(error) = engine.ensure_slots(others, WITHIN).await {
        problems.push(chain("maintaining replication slots", &error));
    }
}

/// What a standby asks of its upstream.
#[derive(Default)]
struct Asks {
    failures: u32,
    not_before: Option<Instant>,
    /// What was found last.
    problem: Option<String>,
    defect: Option<String>,
}

impl Asks {
    /// Hands slots over, and says why the upstream's slot for this standby is of no use, if it is not.
    async fn upstream(
        &mut self,
        engine: &dyn Database,
        now: &Wanted,
        problems: &mut Vec<String>,
    ) -> Option<String> {
        let upstream = now.upstream.as_ref()?;
        if self.not_before.is_none_or(|at| at <= Instant::now()) {
            self.problem = match engine.hand_over_slots(upstream, WITHIN).await {
                Ok(left) if left.is_empty() => None,
                Ok(left) => Some(format!(
                    "the replication slots {} retain WAL on this standby, and the primary does \
                     not have them at the same LSN: drop the ones that are no longer needed",
                    left.join(", ")
                )),
                Err(error) => Some(chain("moving replication slots to the primary", &error)),
            };
            self.defect = match now.streams {
                true => None,
                false => engine
                    .slot_defect(upstream, now.me.as_str(), WITHIN)
                    .await
                    .unwrap_or_else(|_| self.defect.take()),
            };
            let fails = self.problem.is_some() || self.defect.is_some();
            self.failures = if fails { self.failures.saturating_add(1) } else { 0 };
            let pause = Backoff::new(HURRY, PATIENCE).after(self.failures);
            self.not_before = fails.then(|| Instant::now() + pause);
        }
        problems.extend(self.problem.clone());
        self.defect.clone()
    }
}

pub(crate) fn chain(what: &str, error: &dyn std::error::Error) -> String {
    let mut text = format!("{what}: {error}");
    let mut source = error.source();
    while let Some(cause) = source {
        text += &format!(": {cause}");
        source = cause.source();
    }
    text
}
