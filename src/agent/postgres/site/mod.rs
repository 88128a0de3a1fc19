//! The agent's work in a site, which is one half of an active-active pair. On the primary, three
//! loops run in the background:
//!
//! - `orders` sets the write gates, runs the task that the coordinators request, and compares the
//!   two sites' schemas.
//! - `stream` maintains the subscription to the other site, and reloads partitions. It may wait a
//!   long time for the other site.
//! - `heartbeats` writes a heartbeat every 200 ms, and checks that the other site's heartbeats
//!   arrive.
//!
//! The loops record their findings in [`SiteFindings`]. The agent reports whatever differs from the
//! Raft log, so a lost report is sent again.

mod heartbeats;
mod orders;
mod stream;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::machine::AgentRequestKind;
use regent_core::id::{Epoch, ServiceName};
use regent_core::site::{
    SiteDirective, SiteReplicationState, SiteReportItem, SiteTask, SubscriptionState,
};
use regent_engine::{PairSiteOperations, ReceivedHeartbeats, SiteError, SiteSessionPurpose};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::report::TaskReport;
use crate::status::ServedPartitions;

/// Interval at which a standby checks for its trailing replication slot.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The role of this instance in its site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum SiteRole {
    /// The instance is down, or the service is not part of an active-active pair.
    #[default]
    None,
    Standby,
    /// The instance is the primary in this epoch, with the site's desired state.
    Primary(Epoch, Box<SiteDirective>),
}

/// The findings of the site's background loops. They are reset when the instance's role changes.
#[derive(Debug, Default)]
struct SiteFindings {
    /// The epoch of the primary for which the loops run.
    primary_epoch: Epoch,
    /// The epoch of the desired state whose write gates have been set.
    gates_epoch: Epoch,
    /// The last finished task, with the epoch in which it was requested and its result.
    finished_task: Option<(Epoch, SiteTask, SiteReportItem)>,
    /// The subscription state that has ended, with its result: replication broke, or the reload
    /// committed.
    ended_subscription: Option<(SubscriptionState, SiteReportItem)>,
    /// The epoch of the other site's primary to which the subscription is connected, and since
    /// when.
    attached: Option<(Epoch, Instant)>,
    /// The subscription loop's current progress or error, as text for operators.
    stream_detail: String,
    heartbeats: ReceivedHeartbeats,
    /// When a new heartbeat from the other site was last seen, or when the wait for one began.
    last_heartbeat_at: Option<Instant>,
    /// When the subscription was last found stopped by an error.
    stopped_at: Option<Instant>,
    stream: Option<SiteReplicationState>,
    /// The site's problem: empty if there is none, and `None` if it has not been checked yet.
    problem: Option<String>,
    lacks_slot: bool,
}

/// This instance as a member of a site: the state that the background loops and the agent's main
/// loop share.
pub(crate) struct SiteMember {
    site: Box<dyn PairSiteOperations>,
    /// Name of this site's service.
    service: ServiceName,
    /// Path of the PostgreSQL server log.
    log_path: PathBuf,
    pub role: watch::Sender<SiteRole>,
    findings: Mutex<SiteFindings>,
    reports: mpsc::UnboundedSender<TaskReport>,
}

impl SiteMember {
    pub(crate) fn new(
        site: Box<dyn PairSiteOperations>,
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

    /// Sets the write gates of a primary before it admits clients, as the write gate initialization
    /// rule (P3) requires. Does nothing if the database is not a site.
    pub(crate) async fn set_gates(&self, order: &SiteDirective) -> Result<(), SiteError> {
        match self.site.open(&order.database, SiteSessionPurpose::Start).await? {
            Some(session) => session.apply_order(&self.service, order).await.map(drop),
            None => Ok(()),
        }
    }

    /// Runs the loops for the instance's current role, until the agent exits.
    pub(crate) async fn work(self: Arc<Self>) {
        let mut duties = self.role.subscribe();
        // Restart the loops only if the role, epoch or database changes. They handle a new desired
        // state themselves.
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

    fn order(&self) -> Option<SiteDirective> {
        match &*self.role.borrow() {
            SiteRole::Primary(_, order) => Some(SiteDirective::clone(order)),
            _ => None,
        }
    }

    /// Updates the findings, and wakes the agent's main loop.
    fn update_findings(&self, change: impl FnOnce(&mut SiteFindings)) {
        change(&mut self.findings.lock());
        let _ = self.reports.send(TaskReport::Site);
    }

    /// Returns the findings that are not yet in the Raft log. Empty unless the loops run for this
    /// primary epoch.
    pub(crate) fn unlogged_findings(
        &self,
        duty: &SiteRole,
    ) -> Vec<(AgentRequestKind, SiteReportItem)> {
        let known = self.findings.lock();
        match duty {
            SiteRole::Primary(role, order) if known.primary_epoch == *role => {
                known.unlogged_findings(order)
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn partitions(&self, order: &SiteDirective) -> ServedPartitions {
        self.findings.lock().partitions(&self.service, order)
    }

    /// True if this standby lacks the trailing replication slot, so that promoting it would force
    /// the other site to reload.
    pub(crate) fn lacks_slot(&self) -> bool {
        self.findings.lock().lacks_slot
    }
}

impl SiteFindings {
    /// Returns the findings that are not yet in the Raft log.
    fn unlogged_findings(&self, order: &SiteDirective) -> Vec<(AgentRequestKind, SiteReportItem)> {
        let done = self
            .finished_task
            .as_ref()
            .filter(|(epoch, task, _)| (*epoch, task) == (order.epoch, &order.task));
        let heard = self
            .ended_subscription
            .as_ref()
            .filter(|(subscription, _)| *subscription == order.subscription);
        let all = [
            (AgentRequestKind::SiteTask, done.map(|(.., fact)| fact.clone())),
            (AgentRequestKind::SiteSubscription, heard.map(|(_, fact)| fact.clone())),
            (
                AgentRequestKind::SiteStream,
                self.stream
                    .clone()
                    .filter(|it| Some(it) != order.stream.as_ref())
                    .map(SiteReportItem::Stream),
            ),
            (
                AgentRequestKind::SiteProblem,
                self.problem.clone().filter(|it| *it != order.problem).map(SiteReportItem::Problem),
            ),
        ];
        all.into_iter().filter_map(|(what, fact)| Some((what, fact?))).collect()
    }

    fn partitions(&self, me: &ServiceName, order: &SiteDirective) -> ServedPartitions {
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
