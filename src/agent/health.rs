//! Checks the instance as the application meets it: seldom, when something has changed, and more often
//! while a check fails. A result stays while the server cannot be asked, so that a failover still knows it.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_core::spec::Check;
use regent_engine::{Health, Probes, Source};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::beat::Beat;
use crate::report::Report;

/// Between two looks whether a database, a role's setting or a file has changed.
const LOOK: Duration = Duration::from_secs(5);
/// Between two runs over all databases, while all is well and while it is not.
const DATABASES: [Duration; 2] = [Duration::from_secs(300), Duration::from_secs(30)];
/// The same for the service's own check. One that fails runs at each look.
const CHECK: [Duration; 2] = [Duration::from_secs(60), Duration::ZERO];
/// A new primary first serves the clients that come back. A check that fails is repeated after this time too.
const SETTLE: Duration = Duration::from_secs(1);

/// What the loop knows of a server that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub is_primary: bool,
    /// The service's own check.
    pub check: Option<Box<Check>>,
    /// Where clients connect, while the instance lets them in.
    pub open_at: Option<Source>,
}

struct Checker {
    engine: Arc<dyn Probes>,
    beat: Beat,
    reports: mpsc::UnboundedSender<Report>,
    health: Health,
    /// The inputs of the last run over the databases, and when it ended.
    ran: Option<(String, Instant)>,
    /// Why the service's check fails.
    failure: Option<String>,
    /// The databases could not be checked, and the log has said so.
    is_unchecked: bool,
}

impl Checker {
    async fn databases(&mut self) {
        let Ok(inputs) = self.engine.health_inputs().await else { return };
        let every = DATABASES[usize::from(self.health != Health::default())];
        if self.ran.as_ref().is_some_and(|(was, at)| *was == inputs && at.elapsed() < every) {
            return;
        }
        match self.engine.health().await {
            Ok(health) => {
                (self.health, self.ran) = (health, Some((inputs, Instant::now())));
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

    /// One failure may be a conflict with replay, or the first moment of a role change.
    async fn check(&mut self, check: &Check, at: &Source) {
        if self.failure.is_none() {
            if self.engine.fails(check, at).await.is_none() {
                return;
            }
            sleep(SETTLE).await;
        }
        let why = self.engine.fails(check, at).await;
        self.failure = why.map(|why| format!("policy.check fails: {why}"));
    }

    fn report(&self, is_primary: bool) {
        let tell = |kind, all: &[String]| {
            let detail = (!all.is_empty()).then(|| all.join("; "));
            let _ = self.reports.send(Report::Condition(kind, detail));
        };
        let refuses = [self.health.refuses.as_slice(), self.failure.as_slice()].concat();
        tell(ConditionKind::ApplicationRefused, &refuses);
        tell(ConditionKind::HostDiffers, &self.health.differs);
        tell(ConditionKind::WraparoundNear, if is_primary { &self.health.wraparound } else { &[] });
        tell(
            ConditionKind::DatabaseReadOnly,
            if is_primary { &self.health.read_only } else { &[] },
        );
    }

    async fn run(&mut self, wanted: Option<Wanted>) {
        let Some(Wanted { is_primary, check, open_at }) = wanted else {
            return std::future::pending().await;
        };
        self.failure.take_if(|_| check.is_none());
        let mut checked: Option<Instant> = None;
        sleep(SETTLE).await;
        loop {
            self.databases().await;
            let every = CHECK[usize::from(self.failure.is_some())];
            if let (Some(check), Some(at)) = (&check, &open_at)
                && checked.is_none_or(|at| at.elapsed() >= every)
            {
                self.check(check, at).await;
                checked = Some(Instant::now());
            }
            self.report(is_primary);
            self.beat.pause(LOOK).await;
        }
    }
}

/// Checks while the agent runs. A check that is under way ends when the instance changes its state.
pub(crate) async fn watch(
    engine: Arc<dyn Probes>,
    beat: Beat,
    mut wanted: watch::Receiver<Option<Wanted>>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let mut checker = Checker {
        engine,
        beat,
        reports,
        health: Health::default(),
        ran: None,
        failure: None,
        is_unchecked: false,
    };
    loop {
        let now = wanted.borrow_and_update().clone();
        tokio::select! {
            () = checker.run(now) => {}
            changed = wanted.changed() => if changed.is_err() { return },
        }
    }
}
