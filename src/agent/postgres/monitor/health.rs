//! Checks whether the application can use this instance. The checks run rarely, whenever something
//! relevant has changed, and more often while they fail. The last result is kept while the server
//! is unreachable, so that a failover can still use it.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_core::spec::HealthCheckQuery;
use regent_engine::{CopySourceServer, DatabaseHealth, HealthProbes};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::report::TaskReport;
use crate::ticker::Ticker;

/// The interval for checking whether a database, a role's setting or a file has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checks of all databases: first while healthy, then while unhealthy.
const DATABASE_CHECK_INTERVALS: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(30)];
/// The interval of the service's custom check: first while it passes, then while it fails (at every
/// poll).
const CUSTOM_CHECK_INTERVALS: [Duration; 2] = [Duration::from_secs(60), Duration::ZERO];
/// The delay before the first check, so that a new primary first serves the reconnecting clients. A
/// failed check is also retried after this delay.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

/// The state of a running server, which the main loop passes to the health checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HealthCheckTarget {
    pub is_primary: bool,
    /// The service's custom health check, if it declares one.
    pub check: Option<Box<HealthCheckQuery>>,
    /// The address for clients, or `None` while the instance rejects client connections.
    pub client_address: Option<CopySourceServer>,
}

struct HealthChecker {
    engine: Arc<dyn HealthProbes>,
    ticker: Ticker,
    reports: mpsc::UnboundedSender<TaskReport>,
    health: DatabaseHealth,
    /// The inputs of the last check of all databases, and when it finished.
    last_run: Option<(String, Instant)>,
    /// Why the service's check fails.
    failure: Option<String>,
    /// True if the databases could not be checked and a warning has already been logged.
    is_unchecked: bool,
}

impl HealthChecker {
    async fn check_databases(&mut self) {
        let Ok(inputs) = self.engine.health_inputs().await else { return };
        let every = DATABASE_CHECK_INTERVALS[usize::from(self.health != DatabaseHealth::default())];
        if self.last_run.as_ref().is_some_and(|(was, at)| *was == inputs && at.elapsed() < every) {
            return;
        }
        match self.engine.health().await {
            Ok(health) => {
                (self.health, self.last_run) = (health, Some((inputs, Instant::now())));
                self.is_unchecked = false;
            }
            Err(error) => {
                if !std::mem::replace(&mut self.is_unchecked, true) {
                    tracing::warn!(
                        %error,
                        "cannot run the periodic health check of the databases; the agent keeps \
                         reporting the previous result"
                    );
                }
            }
        }
    }

    /// Runs the service's custom check. A first failure is retried, because it may be only a
    /// recovery conflict or the beginning of a role change.
    async fn run_custom_check(&mut self, check: &HealthCheckQuery, at: &CopySourceServer) {
        if self.failure.is_none() {
            if self.engine.fails(check, at).await.is_none() {
                return;
            }
            sleep(SETTLE_DELAY).await;
        }
        let why = self.engine.fails(check, at).await;
        self.failure = why.map(|why| format!("policy.check fails: {why}"));
    }

    fn report(&self, is_primary: bool) {
        let tell = |kind, all: &[String]| {
            let detail = (!all.is_empty()).then(|| all.join("; "));
            let _ = self.reports.send(TaskReport::Condition(kind, detail));
        };
        let refuses = [self.health.login_failures.as_slice(), self.failure.as_slice()].concat();
        tell(ConditionKind::ApplicationRefused, &refuses);
        tell(ConditionKind::HostDiffers, &self.health.mismatches);
        tell(ConditionKind::WraparoundNear, if is_primary { &self.health.wraparound } else { &[] });
        tell(
            ConditionKind::DatabaseReadOnly,
            if is_primary { &self.health.read_only } else { &[] },
        );
    }

    async fn run(&mut self, target: Option<HealthCheckTarget>) {
        let Some(HealthCheckTarget { is_primary, check, client_address }) = target else {
            return std::future::pending().await;
        };
        self.failure.take_if(|_| check.is_none());
        let mut checked: Option<Instant> = None;
        sleep(SETTLE_DELAY).await;
        loop {
            self.check_databases().await;
            let every = CUSTOM_CHECK_INTERVALS[usize::from(self.failure.is_some())];
            if let (Some(check), Some(at)) = (&check, &client_address)
                && checked.is_none_or(|at| at.elapsed() >= every)
            {
                self.run_custom_check(check, at).await;
                checked = Some(Instant::now());
            }
            self.report(is_primary);
            self.ticker.sleep_aligned(POLL_INTERVAL).await;
        }
    }
}

/// Runs the health checks until the agent exits. A running check is cancelled when the instance's
/// state changes.
pub(crate) async fn watch(
    engine: Arc<dyn HealthProbes>,
    ticker: Ticker,
    mut target: watch::Receiver<Option<HealthCheckTarget>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let mut checker = HealthChecker {
        engine,
        ticker,
        reports,
        health: DatabaseHealth::default(),
        last_run: None,
        failure: None,
        is_unchecked: false,
    };
    loop {
        let now = target.borrow_and_update().clone();
        tokio::select! {
            () = checker.run(now) => {}
            changed = target.changed() => if changed.is_err() { return },
        }
    }
}
