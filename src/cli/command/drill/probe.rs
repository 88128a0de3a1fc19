//! The probe of a drill: a client that writes numbered rows through the service's write route, and
//! checks at the end which rows survived.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::drill::{DrillMeasurements, LostRows};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::ledger::ProbeWriteLog;
use super::target::{DrillTargetSession, ProbeTarget};
use crate::command::routes::follow::{RouteFollower, RouteSubscription};
use crate::connect::ClusterClient;

/// Pause between two writes, which determines the precision of the measured RTO and RPO.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which a write counts as failed. The next write opens a new session.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for one attempt to read back all rows.
const COUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// The client that makes the test writes for one drill run.
pub struct DrillProbe {
    target: ProbeTarget,
    /// Random ID that identifies this probe and the rows that it writes.
    pub run_id: u32,
    began: Instant,
    ledger: Mutex<ProbeWriteLog>,
    /// Address to write to. An empty string means the host in the connection string, and `None`
    /// means that the write route is closed.
    route: watch::Sender<Option<String>>,
    /// The time in milliseconds at which writing stopped, and the lost rows once they are counted.
    /// `None` while the probe is still writing.
    end: Mutex<Option<(u64, Option<LostRows>)>>,
}

impl DrillProbe {
    pub fn new(target: ProbeTarget) -> Self {
        let route = watch::Sender::new(target.has_explicit_hosts().then(String::new));
        Self {
            target,
            run_id: rand::random_range(1..=u32::MAX),
            began: Instant::now(),
            ledger: Mutex::default(),
            route,
            end: Mutex::default(),
        }
    }

    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Discards the writes that ended by `ms`, because the drill had not started yet.
    pub fn discard_writes_until(&self, ms: u64) {
        self.ledger.lock().discard_writes_until(ms);
    }

    pub fn measurements(&self) -> DrillMeasurements {
        let (ms, lost) = self.end.lock().unwrap_or((self.now_ms(), None));
        DrillMeasurements { lost, ..self.ledger.lock().measurements(ms) }
    }

    /// Tracks the service's write route as a load balancer would. The last known route is kept
    /// while no coordinator responds.
    pub async fn follow_routes(&self, cluster: &ClusterClient, service: &str) {
        let mut follower = RouteFollower::new(
            cluster,
            RouteSubscription { service: service.to_owned(), client: None, router: None },
        );
        while !self.target.has_explicit_hosts() {
            let Ok((_, routes)) = follower.next().await else {
                follower.switch_coordinator().await;
                continue;
            };
            let to = routes.write.map(|it| it.address);
            if to.is_some() || !(routes.holds || routes.unproven) {
                self.route.send_if_modified(|now| std::mem::replace(now, to.clone()) != to);
            }
            if routes.unproven {
                follower.switch_coordinator().await;
            }
        }
    }

    async fn open(&self) -> Result<DrillTargetSession, String> {
        let route = self.route.borrow().clone().ok_or("the write route is closed")?;
        self.target.open(route, self.run_id).await
    }

    /// Writes rows until one is acknowledged after `is_over` returns true, so that the last outage
    /// is measured in full. Then counts the lost rows.
    pub async fn write_and_count_losses(&self, is_over: impl Fn() -> bool) {
        let (mut session, mut route, mut has_table) = (None, self.route.subscribe(), false);
        let mut number = 0;
        loop {
            let write = async {
                let open = match session.take() {
                    Some(open) => open,
                    None => self.open().await?,
                };
                if !has_table {
                    open.prepare().await?;
                    has_table = true;
                }
                open.write(number).await.map(|()| open)
            };
            let written = tokio::select! {
                written = timeout(WRITE_TIMEOUT, write) => {
                    written.unwrap_or(Err("no answer came".to_owned()))
                }
                _ = route.changed() => Err("the write route has changed".to_owned()),
            };
            session = None;
            self.ledger.lock().record_write(
                number,
                self.now_ms(),
                written.map(|open| session = Some(open)),
            );
            if session.is_some() && is_over() {
                break;
            }
            number += 1;
            if timeout(WRITE_INTERVAL, route.changed()).await.is_ok() {
                session = None;
            }
        }
        let ended_ms = self.now_ms();
        *self.end.lock() = Some((ended_ms, None));
        loop {
            let count = async { self.open().await.ok()?.stored_write_numbers(number).await };
            if let Ok(Some(there)) = timeout(COUNT_TIMEOUT, count).await {
                let lost = self.ledger.lock().lost_writes(&there);
                return *self.end.lock() = Some((ended_ms, Some(lost)));
            }
            sleep(10 * WRITE_INTERVAL).await;
        }
    }

    /// Deletes the probe's rows. Failure is ignored, because a later drill deletes any leftovers.
    pub async fn delete_rows(&self) {
        let _ =
            timeout(WRITE_TIMEOUT, async { self.open().await.ok()?.delete_test_writes().await })
                .await;
    }
}
