//! The agent as a member of a site (protocol.md P). On the primary three loops run beside the agent's own:
//!
//! - `orders` sets the gates, and does the task of each order. It also compares the two schemas.
//! - `stream` keeps the subscription, and refills. It may wait long for the other site.
//! - `beats` writes a beat every 200 ms, and judges whether the other site's beats arrive.
//!
//! The loops note what is so in [`Known`]. The agent reports whatever differs from what the log has, so a
//! lost report is sent again.

mod heartbeats;
mod orders;
mod stream;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::machine::RequestTopic;
use regent_core::id::{Epoch, PartitionName, ServiceName};
use regent_core::site::{SiteFact, SiteOrder, SiteReplicationState, SiteTask, SubscriptionState};
use regent_engine::{ReceivedHeartbeats, SiteError, SiteSessionPurpose, Sites};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::report::TaskReport;

/// Between two looks of a standby at its slots.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What this instance is in its site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum SiteRole {
    /// Nothing: it is down, or the service is no site.
    #[default]
    None,
    Standby,
    /// The primary under this epoch.
    Primary(Epoch, Box<SiteOrder>),
}

/// What the loops have found, under the present duty.
#[derive(Debug, Default)]
struct SiteFindings {
    /// The epoch of the primary that they work for.
    primary_epoch: Epoch,
    /// The order whose gates are set.
    gates_epoch: Epoch,
    /// The task that is done, with the epoch of its order.
    finished_task: Option<(Epoch, SiteTask, SiteFact)>,
    /// The hearing that has ended with a fact: it is broken, or the refill is committed.
    ended_subscription: Option<(SubscriptionState, SiteFact)>,
    /// The epoch of the primary that the subscription listens to, and since when.
    attached: Option<(Epoch, Instant)>,
    /// What the stream's loop does or lacks, for people.
    stream_detail: String,
    heartbeats: ReceivedHeartbeats,
    /// When a new beat of the other site was last seen, or the wait for one began.
    last_heartbeat_at: Option<Instant>,
    /// When the subscription was last found stopped by an error.
    stopped_at: Option<Instant>,
    stream: Option<SiteReplicationState>,
    /// `None`: not looked at yet.
    problem: Option<String>,
    lacks_slot: bool,
}

/// What the loops and the agent share.
pub(crate) struct SiteMember {
    site: Box<dyn Sites>,
    /// The service.
    service: ServiceName,
    /// PostgreSQL's own log.
    log_path: PathBuf,
    pub role: watch::Sender<SiteRole>,
    findings: Mutex<SiteFindings>,
    reports: mpsc::UnboundedSender<TaskReport>,
}

/// The partitions for which the port for health checks may say yes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServedPartitions {
    /// Their gates are open here.
    pub writes: Vec<PartitionName>,
    /// This site has a current copy of them.
    pub reads: Vec<PartitionName>,
}

impl SiteMember {
    pub(crate) fn new(
        site: Box<dyn Sites>,
        service: ServiceName,
        log_path: PathBuf,
        reports: mpsc::UnboundedSender<TaskReport>,
    ) -> Self {
        Self {
            site,
            service,
            log_path,
            role: watch::Sender::default(),
            findings: Mutex::default(),
            reports,
        }
    }

    /// P3: sets the gates of a primary that has not let clients in yet. A database that is no site has none.
    pub(crate) async fn set_gates(&self, order: &SiteOrder) -> Result<(), SiteError> {
        match self.site.open(&order.database, SiteSessionPurpose::Start).await? {
            Some(session) => session.apply_order(&self.service, order).await.map(drop),
            None => Ok(()),
        }
    }

    /// Does the duty until the agent ends.
    pub(crate) async fn work(self: Arc<Self>) {
        let mut duties = self.role.subscribe();
        // A new order is the loops' own business.
        let term = |duty: &SiteRole| match duty {
            SiteRole::None => None,
            SiteRole::Standby => Some(None),
            SiteRole::Primary(primary_epoch, order) => {
                Some(Some((*primary_epoch, order.database.clone())))
            }
        };
        loop {
            let now = term(&duties.borrow_and_update());
            let primary_epoch =
                now.clone().flatten().map_or(Epoch::NONE, |(primary_epoch, _)| primary_epoch);
            self.update_findings(|known| {
                *known = SiteFindings { primary_epoch, ..SiteFindings::default() }
            });
            let work = async {
                match &now {
                    None => std::future::pending().await,
                    Some(None) => self.watch_trailing_slot().await,
                    Some(Some((primary_epoch, database))) => {
                        let (subscription, heard) = watch::channel(SubscriptionState::Nothing);
                        tokio::join!(
                            self.apply_orders(database, subscription),
                            self.run_subscription(*primary_epoch, database, heard),
                            self.run_heartbeats(database)
                        );
                    }
                }
            };
            tokio::select! {
                biased;
                _ = duties.wait_for(|duty| term(duty) != now) => {}
                () = work => {}
            }
        }
    }

    async fn watch_trailing_slot(&self) {
        loop {
            let has_slot = self.site.has_trailing_slot().await.unwrap_or(false);
            self.findings.lock().lacks_slot = !has_slot;
            tokio::time::sleep(STANDBY_CHECK_INTERVAL).await;
        }
    }

    fn order(&self) -> Option<SiteOrder> {
        match &*self.role.borrow() {
            SiteRole::Primary(_, order) => Some(SiteOrder::clone(order)),
            _ => None,
        }
    }

    /// Changes what is known, and wakes the agent.
    fn update_findings(&self, change: impl FnOnce(&mut SiteFindings)) {
        change(&mut self.findings.lock());
        let _ = self.reports.send(TaskReport::Site);
    }

    /// The findings of the loops that the log lacks, if the loops work for this duty.
    pub(crate) fn unlogged_findings(&self, duty: &SiteRole) -> Vec<(RequestTopic, SiteFact)> {
        let known = self.findings.lock();
        match duty {
            SiteRole::Primary(role, order) if known.primary_epoch == *role => {
                known.unlogged_findings(order)
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn partitions(&self, order: &SiteOrder) -> ServedPartitions {
        self.findings.lock().partitions(&self.service, order)
    }

    /// Whether this standby's promotion would cost the other site a refill.
    pub(crate) fn lacks_slot(&self) -> bool {
        self.findings.lock().lacks_slot
    }
}

impl SiteFindings {
    /// The findings that the log lacks.
    fn unlogged_findings(&self, order: &SiteOrder) -> Vec<(RequestTopic, SiteFact)> {
        let done = self
            .finished_task
            .as_ref()
            .filter(|(epoch, task, _)| (*epoch, task) == (order.epoch, &order.task));
        let heard = self
            .ended_subscription
            .as_ref()
            .filter(|(subscription, _)| *subscription == order.subscription);
        let all = [
            (RequestTopic::SiteTask, done.map(|(.., fact)| fact.clone())),
            (RequestTopic::SiteSubscription, heard.map(|(_, fact)| fact.clone())),
            (
                RequestTopic::SiteStream,
                self.stream
                    .clone()
                    .filter(|it| Some(it) != order.stream.as_ref())
                    .map(SiteFact::Stream),
            ),
            (
                RequestTopic::SiteProblem,
                self.problem.clone().filter(|it| *it != order.problem).map(SiteFact::Problem),
            ),
        ];
        all.into_iter().filter_map(|(what, fact)| Some((what, fact?))).collect()
    }

    fn partitions(&self, me: &ServiceName, order: &SiteOrder) -> ServedPartitions {
        let mut all = ServedPartitions::default();
        for gate in &order.gates {
            let own = gate.owner.as_ref().filter(|(site, _)| site == me);
            if gate.is_open && own.is_some_and(|(_, epoch)| *epoch <= self.gates_epoch) {
                all.writes.push(gate.name.clone());
            }
            if order.is_current || own.is_some() && !order.is_closed {
                all.reads.push(gate.name.clone());
            }
        }
        all
    }
}
