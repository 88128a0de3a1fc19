//! Probes whether this host can reach the other instances, by opening a connection to their
//! database port, waiting for an answer and closing it. The Raft leader uses the results to decide
//! whether a silent primary has failed.
//!
//! During idle polling the agent pings over a persistent session instead, and reports a late answer
//! at once, as the immediate fault reporting rule (Q2) requires.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::idle_polling::PRIMARY_PING_TIMEOUT;
use regent_core::id::InstanceName;
use regent_core::role::observe::PeerReachability;
use regent_engine::{PeerPingSession, SqlError};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{timeout, timeout_at};

use crate::server::PeerProber;
use crate::ticker::{Ticker, duration_from_micros};

/// A peer that does not answer within this time counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for opening the ping session, and also the retry delay after a failure.
const PING_LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The ping session is replaced after this time, so that it cannot hide a changed password.
const PING_SESSION_MAX_AGE: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
struct PeerProbeResult {
    answered_at: Option<Instant>,
    refused: bool,
    tried_at: Instant,
}

impl PeerProbeResult {
    /// Returns whether the latest probe was answered, and whether it was refused.
    fn latest_outcome(&self) -> (bool, bool) {
        (self.answered_at.is_some_and(|at| at >= self.tried_at), self.refused)
    }
}

fn elapsed_ms(since: Instant) -> u64 {
    crate::local::millis(since.elapsed())
}

/// Runs one probe task per peer instance, and keeps the latest results.
#[derive(Debug, Default)]
pub struct PeerProbes {
    results: Arc<Mutex<BTreeMap<InstanceName, PeerProbeResult>>>,
    tasks: BTreeMap<InstanceName, (String, JoinHandle<()>)>,
    probe_now: Arc<Notify>,
    /// Notified when a peer starts or stops answering, or refusing connections.
    changed: Arc<Notify>,
}

impl PeerProbes {
    /// Sets the peers to probe at each tick, starting and stopping probe tasks as needed.
    pub(crate) fn set_peers(
        &mut self,
        engine: &Arc<dyn PeerProber>,
        neighbours: &BTreeMap<InstanceName, String>,
        ticker: &Ticker,
    ) {
        self.tasks.retain(|name, (address, task)| {
            let stays = neighbours.get(name) == Some(address);
            if !stays {
                task.abort();
                self.results.lock().remove(name);
            }
            stays
        });
        for (name, address) in neighbours {
            if !self.tasks.contains_key(name) {
                let seen = Arc::clone(&self.results);
                let (hurry, news) = (Arc::clone(&self.probe_now), Arc::clone(&self.changed));
                let probe_task = probe_peer(
                    engine.clone(),
                    seen,
                    name.clone(),
                    address.clone(),
                    ticker.clone(),
                    hurry,
                    news,
                );
                self.tasks.insert(name.clone(), (address.clone(), regent_tasks::spawn(probe_task)));
            }
        }
    }

    /// Probes all peers immediately, because one of them may have failed.
    pub fn probe_now(&self) {
        self.probe_now.notify_waiters();
    }

    /// Waits until a peer starts or stops answering, or refusing connections. The Raft leader needs
    /// to know of such a change when an instance goes silent.
    pub async fn wait_for_reachability_change(&self) {
        self.changed.notified().await;
    }

    /// Milliseconds since the peer last answered. `None` if it has never answered.
    pub fn ms_since_last_answer(&self, instance: &InstanceName) -> Option<u64> {
        self.results.lock().get(instance)?.answered_at.map(elapsed_ms)
    }

    /// Returns the latest probe result for each peer.
    pub fn latest_results(&self) -> Vec<PeerReachability> {
        let seen = self.results.lock();
        seen.iter()
            .map(|(instance, seen)| PeerReachability {
                instance: instance.clone(),
                last_answer_age_ms: seen.answered_at.map(elapsed_ms),
                refused: seen.refused,
                last_attempt_age_ms: elapsed_ms(seen.tried_at),
            })
            .collect()
    }
}

impl Drop for PeerProbes {
    fn drop(&mut self) {
        for (_, task) in self.tasks.values() {
            task.abort();
        }
    }
}

/// The persistent session for pinging a peer. It is open only during idle polling.
#[derive(Default)]
struct PingSession {
    session: Option<Box<dyn PeerPingSession>>,
    opening: JoinSet<Option<Result<Box<dyn PeerPingSession>, SqlError>>>,
    failed_at: Option<Instant>,
    opened_at: Option<Instant>,
}

impl PingSession {
    fn keep_open(&mut self, engine: &Arc<dyn PeerProber>, address: &str) {
        match self.opening.try_join_next() {
            Some(Ok(Some(Ok(session)))) => {
                (self.session, self.failed_at, self.opened_at) =
                    (Some(session), None, Some(Instant::now()));
            }
            Some(Ok(Some(Err(error)))) => {
                if self.failed_at.is_none() && self.session.is_none() {
                    tracing::info!(
                        %error,
                        address,
                        "cannot open a persistent session to check that the primary is alive; \
                         opening a new connection for each check instead"
                    );
                }
                self.failed_at = Some(Instant::now());
            }
            Some(Ok(None) | Err(_)) | None => {}
        }
        let is_due = self.failed_at.is_none_or(|at| at.elapsed() >= PING_LOGIN_TIMEOUT);
        let is_old = self.opened_at.is_some_and(|at| at.elapsed() >= PING_SESSION_MAX_AGE);
        if is_due && (self.session.is_none() || is_old) && self.opening.is_empty() {
            let (engine, address) = (Arc::clone(engine), address.to_owned());
            self.opening.spawn(async move { engine.open_ping(&address, PING_LOGIN_TIMEOUT).await });
        }
    }
}

async fn probe_peer(
    engine: Arc<dyn PeerProber>,
    seen: Arc<Mutex<BTreeMap<InstanceName, PeerProbeResult>>>,
    name: InstanceName,
    address: String,
    ticker: Ticker,
    hurry: Arc<Notify>,
    news: Arc<Notify>,
) {
    // Delay the first probe. Two agents start to probe a new primary while it is being promoted,
    // and each probe makes it fork a backend.
    let _ = tokio::time::timeout(ticker.busy_interval(), hurry.notified()).await;
    let record = |tried_at, has_answered: bool, refused| {
        let last = seen.lock().get(&name).cloned();
        let before = last.as_ref().and_then(|last| last.answered_at);
        let found = PeerProbeResult {
            answered_at: has_answered.then(Instant::now).or(before),
            refused,
            tried_at,
        };
        seen.lock().insert(name.clone(), found.clone());
        if last.is_some_and(|last| last.latest_outcome() != found.latest_outcome()) {
            news.notify_one();
        }
    };
    let mut held = PingSession::default();
    loop {
        let (tried_at, again) = (Instant::now(), ticker.next_tick());
        match ticker.idle_report_interval() {
            Some(_) => held.keep_open(&engine, &address),
            None => held = PingSession { failed_at: held.failed_at, ..PingSession::default() },
        }
        let pinged = match &held.session {
            Some(session) => {
                timeout(duration_from_micros(PRIMARY_PING_TIMEOUT), session.responds()).await.ok()
            }
            None => Some(false),
        };
        if pinged.is_none() {
            record(tried_at, false, false);
        }
        let late = held.session.take_if(|_| pinged != Some(true));
        let answer = async {
            if pinged == Some(true) {
                return Some(Ok(()));
            }
            // A busy server may answer the late ping sooner than a new connection.
            let late = async { late.as_ref()?.responds().await.then_some(()) };
            tokio::select! {
                Some(()) = late => Some(Ok(())),
                knocked = engine.probe_address(&address) => knocked,
            }
        };
        match timeout(PROBE_TIMEOUT, answer).await {
            Ok(Some(Ok(()))) => record(tried_at, true, false),
            // This host could not send the probe, which says nothing about the peer.
            Ok(None) => {}
            Ok(Some(Err(error))) => {
                record(tried_at, false, error.kind() == ErrorKind::ConnectionRefused)
            }
            Err(_) => record(tried_at, false, false),
        }
        let _ = timeout_at(again, hurry.notified()).await;
    }
}
