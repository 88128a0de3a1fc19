//! The agent as a member of a site (protocol.md P). On the primary three loops run beside the agent's own:
//!
//! - `orders` sets the gates, and does the task of each order. It also compares the two schemas.
//! - `stream` keeps the subscription, and refills. It may wait long for the other site.
//! - `beats` writes a beat every 200 ms, and judges whether the other site's beats arrive.
//!
//! The loops note what is so in [`Known`]. The agent reports whatever differs from what the log has, so a
//! lost report is sent again.

mod beats;
mod orders;
mod stream;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::machine::Topic;
use regent_core::id::{Epoch, PartitionName, ServiceName};
use regent_core::site::{Fact, Hearing, SiteOrder, Stream, Task};
use regent_engine::{Lane, Pulse, SiteError, Sites};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::report::Report;

/// Between two looks of a standby at its slots.
const STANDBY_EVERY: Duration = Duration::from_secs(1);

/// What this instance is in its site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Nothing: it is down, or the service is no site.
    #[default]
    None,
    Standby,
    /// The primary under this epoch.
    Primary(Epoch, Box<SiteOrder>),
}

/// What the loops have found, under the present duty.
#[derive(Debug, Default)]
struct Known {
    /// The epoch of the primary that they work for.
    role: Epoch,
    /// The order whose gates are set.
    obeyed: Epoch,
    /// The task that is done, with the epoch of its order.
    done: Option<(Epoch, Task, Fact)>,
    /// The hearing that has ended with a fact: it is broken, or the refill is committed.
    heard: Option<(Hearing, Fact)>,
    /// The epoch of the primary that the subscription listens to, and since when.
    attached: Option<(Epoch, Instant)>,
    /// What the stream's loop does or lacks, for people.
    stream_says: String,
    pulse: Pulse,
    /// When a new beat of the other site was last seen, or the wait for one began.
    beaten: Option<Instant>,
    /// When the subscription was last found stopped by an error.
    stopped: Option<Instant>,
    stream: Option<Stream>,
    /// `None`: not looked at yet.
    problem: Option<String>,
    lacks_slot: bool,
}

/// What the loops and the agent share.
pub(crate) struct Member {
    site: Box<dyn Sites>,
    /// The service.
    me: ServiceName,
    /// PostgreSQL's own log.
    log: PathBuf,
    pub duty: watch::Sender<Duty>,
    known: Mutex<Known>,
    reports: mpsc::UnboundedSender<Report>,
}

/// The partitions for which the port for health checks may say yes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partitions {
    /// Their gates are open here.
    pub writes: Vec<PartitionName>,
    /// This site has a current copy of them.
    pub reads: Vec<PartitionName>,
}

impl Member {
    pub(crate) fn new(
        site: Box<dyn Sites>,
        me: ServiceName,
        log: PathBuf,
        reports: mpsc::UnboundedSender<Report>,
    ) -> Self {
        Self { site, me, log, duty: watch::Sender::default(), known: Mutex::default(), reports }
    }

    /// P3: sets the gates of a primary that has not let clients in yet. A database that is no site has none.
    pub(crate) async fn set_gates(&self, order: &SiteOrder) -> Result<(), SiteError> {
        match self.site.open(&order.database, Lane::Start).await? {
            Some(session) => session.obey(&self.me, order).await.map(drop),
            None => Ok(()),
        }
    }

    /// Does the duty until the agent ends.
    pub(crate) async fn work(self: Arc<Self>) {
        let mut duties = self.duty.subscribe();
        // A new order is the loops' own business.
        let term = |duty: &Duty| match duty {
            Duty::None => None,
            Duty::Standby => Some(None),
            Duty::Primary(role, order) => Some(Some((*role, order.database.clone()))),
        };
        loop {
            let now = term(&duties.borrow_and_update());
            let role = now.clone().flatten().map_or(Epoch::NONE, |(role, _)| role);
            self.note(|known| *known = Known { role, ..Known::default() });
            let work = async {
                match &now {
                    None => std::future::pending().await,
                    Some(None) => self.stand_by().await,
                    Some(Some((role, database))) => {
                        let (hearing, heard) = watch::channel(Hearing::Nothing);
                        tokio::join!(
                            self.obey(database, hearing),
                            self.hear(*role, database, heard),
                            self.beat(database)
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

    async fn stand_by(&self) {
        loop {
            let has_slot = self.site.has_trailing_slot().await.unwrap_or(false);
            self.known.lock().lacks_slot = !has_slot;
            tokio::time::sleep(STANDBY_EVERY).await;
        }
    }

    fn order(&self) -> Option<SiteOrder> {
        match &*self.duty.borrow() {
            Duty::Primary(_, order) => Some(SiteOrder::clone(order)),
            _ => None,
        }
    }

    /// Changes what is known, and wakes the agent.
    fn note(&self, change: impl FnOnce(&mut Known)) {
        change(&mut self.known.lock());
        let _ = self.reports.send(Report::Site);
    }

    /// The findings of the loops that the log lacks, if the loops work for this duty.
    pub(crate) fn news(&self, duty: &Duty) -> Vec<(Topic, Fact)> {
        let known = self.known.lock();
        match duty {
            Duty::Primary(role, order) if known.role == *role => known.news(order),
            _ => Vec::new(),
        }
    }

    pub(crate) fn partitions(&self, order: &SiteOrder) -> Partitions {
        self.known.lock().partitions(&self.me, order)
    }

    /// Whether this standby's promotion would cost the other site a refill.
    pub(crate) fn lacks_slot(&self) -> bool {
        self.known.lock().lacks_slot
    }
}

impl Known {
    /// The findings that the log lacks.
    fn news(&self, order: &SiteOrder) -> Vec<(Topic, Fact)> {
        let done = self
            .done
            .as_ref()
            .filter(|(epoch, task, _)| (*epoch, task) == (order.epoch, &order.task));
        let heard = self.heard.as_ref().filter(|(hearing, _)| *hearing == order.hearing);
        let all = [
            (Topic::SiteTask, done.map(|(.., fact)| fact.clone())),
            (Topic::SiteHearing, heard.map(|(_, fact)| fact.clone())),
            (
                Topic::SiteStream,
                self.stream
                    .clone()
                    .filter(|it| Some(it) != order.stream.as_ref())
                    .map(Fact::Stream),
            ),
            (
                Topic::SiteProblem,
                self.problem.clone().filter(|it| *it != order.problem).map(Fact::Problem),
            ),
        ];
        all.into_iter().filter_map(|(what, fact)| Some((what, fact?))).collect()
    }

    fn partitions(&self, me: &ServiceName, order: &SiteOrder) -> Partitions {
        let mut all = Partitions::default();
        for gate in &order.gates {
            let own = gate.owner.as_ref().filter(|(site, _)| site == me);
            if gate.is_open && own.is_some_and(|(_, epoch)| *epoch <= self.obeyed) {
                all.writes.push(gate.name.clone());
            }
            if order.is_current || own.is_some() && !order.is_closed {
                all.reads.push(gate.name.clone());
            }
        }
        all
    }
}
