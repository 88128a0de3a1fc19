//! What this host sees of the other instances by trying to reach them: a connection to the
//! database's port, opened, answered and closed. Evidence for the verdict about a silent primary.
//!
//! A resting agent pings over an open session instead, and reports a late answer at once (protocol.md Q2).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::calm::PING_WITHIN;
use regent_core::id::InstanceName;
use regent_core::role::observe::Sight;
use regent_engine::{Ping, SqlError};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{timeout, timeout_at};

use crate::beat::{Beat, duration};
use crate::server::Knocker;

/// An address that does not answer within this is not there.
const ANSWER_WITHIN: Duration = Duration::from_millis(250);
/// The time that the login for pings may take, and the pause after one that has failed.
const OPEN_WITHIN: Duration = Duration::from_secs(30);
/// The session for pings is replaced after this time, so that it cannot hide a changed password.
const OPEN_AGAIN: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
struct Seen {
    answered: Option<Instant>,
    refused: bool,
    tried: Instant,
}

impl Seen {
    /// Whether the newest attempt was answered, and whether it was refused.
    fn kind(&self) -> (bool, bool) {
        (self.answered.is_some_and(|at| at >= self.tried), self.refused)
    }
}

fn ms(since: Instant) -> u64 {
    crate::local::millis(since.elapsed())
}

/// The neighbours, each tried by a task of its own.
#[derive(Debug, Default)]
pub struct Sights {
    seen: Arc<Mutex<BTreeMap<InstanceName, Seen>>>,
    tasks: BTreeMap<InstanceName, (String, JoinHandle<()>)>,
    hurry: Arc<Notify>,
    /// Some host began or ceased to answer, or to refuse connections.
    news: Arc<Notify>,
}

impl Sights {
    /// Looks at these from now on, at each beat.
    pub(crate) fn aim(
        &mut self,
        engine: &Arc<dyn Knocker>,
        neighbours: &BTreeMap<InstanceName, String>,
        beat: &Beat,
    ) {
        self.tasks.retain(|name, (address, task)| {
            let stays = neighbours.get(name) == Some(address);
            if !stays {
                task.abort();
                self.seen.lock().remove(name);
            }
            stays
        });
        for (name, address) in neighbours {
            if !self.tasks.contains_key(name) {
                let seen = Arc::clone(&self.seen);
                let (hurry, news) = (Arc::clone(&self.hurry), Arc::clone(&self.news));
                let look = look(
                    engine.clone(),
                    seen,
                    name.clone(),
                    address.clone(),
                    beat.clone(),
                    hurry,
                    news,
                );
                self.tasks.insert(name.clone(), (address.clone(), regent_tasks::spawn(look)));
            }
        }
    }

    /// Looks at all of them at once: something has happened to one.
    pub fn hurry(&self) {
        self.hurry.notify_waiters();
    }

    /// Returns when a host has begun or ceased to answer, or to refuse.
    /// The leader needs such news when it judges the silence of an instance.
    pub async fn news(&self) {
        self.news.notified().await;
    }

    /// The age of a neighbour's last answer.
    pub fn answered_ms(&self, instance: &InstanceName) -> Option<u64> {
        self.seen.lock().get(instance)?.answered.map(ms)
    }

    /// What is seen now.
    pub fn now(&self) -> Vec<Sight> {
        let seen = self.seen.lock();
        seen.iter()
            .map(|(instance, seen)| Sight {
                instance: instance.clone(),
                answered_ms: seen.answered.map(ms),
                refused: seen.refused,
                tried_ms: ms(seen.tried),
            })
            .collect()
    }
}

impl Drop for Sights {
    fn drop(&mut self) {
        for (_, task) in self.tasks.values() {
            task.abort();
        }
    }
}

/// The session for pings, which is open only while the agent rests.
#[derive(Default)]
struct Held {
    session: Option<Box<dyn Ping>>,
    opening: JoinSet<Option<Result<Box<dyn Ping>, SqlError>>>,
    failed: Option<Instant>,
    opened: Option<Instant>,
}

impl Held {
    fn tend(&mut self, engine: &Arc<dyn Knocker>, address: &str) {
        match self.opening.try_join_next() {
            Some(Ok(Some(Ok(session)))) => {
                (self.session, self.failed, self.opened) =
                    (Some(session), None, Some(Instant::now()));
            }
            Some(Ok(Some(Err(error)))) => {
                if self.failed.is_none() && self.session.is_none() {
                    tracing::info!(
                        %error,
                        address,
                        "cannot open a persistent session to check that the primary is alive; \
                         opening a new connection for each check instead"
                    );
                }
                self.failed = Some(Instant::now());
            }
            Some(Ok(None) | Err(_)) | None => {}
        }
        let is_due = self.failed.is_none_or(|at| at.elapsed() >= OPEN_WITHIN);
        let is_old = self.opened.is_some_and(|at| at.elapsed() >= OPEN_AGAIN);
        if is_due && (self.session.is_none() || is_old) && self.opening.is_empty() {
            let (engine, address) = (Arc::clone(engine), address.to_owned());
            self.opening.spawn(async move { engine.open_ping(&address, OPEN_WITHIN).await });
        }
    }
}

async fn look(
    engine: Arc<dyn Knocker>,
    seen: Arc<Mutex<BTreeMap<InstanceName, Seen>>>,
    name: InstanceName,
    address: String,
    beat: Beat,
    hurry: Arc<Notify>,
    news: Arc<Notify>,
) {
    // Two agents begin to look at a new primary while it is being promoted, and each look costs it a process.
    let _ = tokio::time::timeout(beat.every(), hurry.notified()).await;
    let record = |tried, has_answered: bool, refused| {
        let last = seen.lock().get(&name).cloned();
        let before = last.as_ref().and_then(|last| last.answered);
        let found = Seen { answered: has_answered.then(Instant::now).or(before), refused, tried };
        seen.lock().insert(name.clone(), found.clone());
        if last.is_some_and(|last| last.kind() != found.kind()) {
            news.notify_one();
        }
    };
    let mut held = Held::default();
    loop {
        let (tried, again) = (Instant::now(), beat.next());
        match beat.rest() {
            Some(_) => held.tend(&engine, &address),
            None => held = Held { failed: held.failed, ..Held::default() },
        }
        let pinged = match &held.session {
            Some(session) => timeout(duration(PING_WITHIN), session.answers()).await.ok(),
            None => Some(false),
        };
        if pinged.is_none() {
            record(tried, false, false);
        }
        let late = held.session.take_if(|_| pinged != Some(true));
        let answer = async {
            if pinged == Some(true) {
                return Some(Ok(()));
            }
            // A busy server may answer the late ping sooner than a new connection.
            let late = async { late.as_ref()?.answers().await.then_some(()) };
            tokio::select! {
                Some(()) = late => Some(Ok(())),
                knocked = engine.knock(&address) => knocked,
            }
        };
        match timeout(ANSWER_WITHIN, answer).await {
            Ok(Some(Ok(()))) => record(tried, true, false),
            // Then nothing was seen, which says nothing of the neighbour.
            Ok(None) => {}
            Ok(Some(Err(error))) => {
                record(tried, false, error.kind() == ErrorKind::ConnectionRefused)
            }
            Err(_) => record(tried, false, false),
        }
        let _ = timeout_at(again, hurry.notified()).await;
    }
}
