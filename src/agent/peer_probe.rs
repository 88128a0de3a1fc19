//! What this host sees of the other instances by trying to reach them: a connection to the
//! database's port, opened, answered and closed. Evidence for the verdict about a silent primary.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::id::InstanceName;
use regent_core::role::observe::Sight;
use regent_engine::{Database, Probes, could_not_ask};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout_at;

use crate::beat::Beat;

/// An address that does not answer within this is not there.
const ANSWER_WITHIN: Duration = Duration::from_millis(250);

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
    pub fn aim(
        &mut self,
        engine: &Arc<dyn Database>,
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
                self.tasks.insert(name.clone(), (address.clone(), tokio::spawn(look)));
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

async fn look(
    engine: Arc<dyn Probes>,
    seen: Arc<Mutex<BTreeMap<InstanceName, Seen>>>,
    name: InstanceName,
    address: String,
    beat: Beat,
    hurry: Arc<Notify>,
    news: Arc<Notify>,
) {
    // Two agents begin to look at a new primary while it is being promoted, and each look costs it a process.
    let _ = tokio::time::timeout(beat.every(), hurry.notified()).await;
    loop {
        let (tried, again) = (Instant::now(), beat.next());
        let outcome = tokio::time::timeout(ANSWER_WITHIN, engine.knock(&address)).await;
        // Then nothing was seen, which says nothing of the neighbour.
        if matches!(&outcome, Ok(Err(error)) if could_not_ask(error)) {
            tokio::time::sleep(beat.every()).await;
            continue;
        }
        let last = seen.lock().get(&name).cloned();
        let before = last.as_ref().and_then(|last| last.answered);
        let (answered, refused) = match outcome {
            Ok(Ok(())) => (Some(Instant::now()), false),
            Ok(Err(error)) => (before, error.kind() == ErrorKind::ConnectionRefused),
            Err(_) => (before, false),
        };
        let found = Seen { answered, refused, tried };
        if last.is_some_and(|last| last.kind() != found.kind()) {
            news.notify_one();
        }
        seen.lock().insert(name.clone(), found);
        let _ = timeout_at(again, hurry.notified()).await;
    }
}
