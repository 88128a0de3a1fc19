//! The probe of a drill: a client that writes numbered rows through the routes, and counts them in the end.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::drill::{DrillMeasurements, LostRows};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::ledger::ProbeWriteLog;
use super::target::{ProbeTarget, TargetSession};
use crate::command::routes::follow::{RouteFollower, RouteSubscription};
use crate::connect::ClusterClient;

/// Between two writes: the precision of both figures.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// A write that takes longer has failed, and the next one gets a new session.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// One try to read all rows.
const COUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// One run's probe.
pub struct DrillProbe {
    target: ProbeTarget,
    /// Names the probe, and its rows.
    pub run_id: u32,
    began: Instant,
    ledger: Mutex<ProbeWriteLog>,
    /// The write route; empty: where the connection string says; `None`: it is closed.
    route: watch::Sender<Option<String>>,
    /// When it stopped writing, and what it has counted since.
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

    /// As [`Ledger::count_from`].
    pub fn count_from(&self, ms: u64) {
        self.ledger.lock().count_from(ms);
    }

    pub fn measured(&self) -> DrillMeasurements {
        let (ms, lost) = self.end.lock().unwrap_or((self.now_ms(), None));
        DrillMeasurements { lost, ..self.ledger.lock().measured(ms) }
    }

    /// Follows the write route as a load balancer does. The last route stays while no node answers.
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

    async fn open(&self) -> Result<TargetSession, String> {
        let route = self.route.borrow().clone().ok_or("the write route is closed")?;
        self.target.open(route, self.run_id).await
    }

    /// Writes until a row is acknowledged after `is_over`, so that the last gap is whole. Then it counts.
    pub async fn write_and_count(&self, is_over: impl Fn() -> bool) {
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
                written = timeout(WRITE_TIMEOUT, write) => written.unwrap_or(Err("no answer came".to_owned())),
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
            let count = async { self.open().await.ok()?.stored_numbers(number).await };
            if let Ok(Some(there)) = timeout(COUNT_TIMEOUT, count).await {
                let lost = self.ledger.lock().lost_writes(&there);
                return *self.end.lock() = Some((ended_ms, Some(lost)));
            }
            sleep(10 * WRITE_INTERVAL).await;
        }
    }

    /// Rows that stay are deleted by a later drill, so a failure is no error.
    pub async fn delete_rows(&self) {
        let _ = timeout(WRITE_TIMEOUT, async { self.open().await.ok()?.clean().await }).await;
    }
}
