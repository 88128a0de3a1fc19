//! What others on the host may know: the page for health checks, and a small file with the pids.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use regent_core::agent::PrimaryValidity;
use regent_core::agent::machine::{self, AgentMachine};
use regent_core::id::InstanceName;
use regent_core::time::ClockReading;
use regent_files::{AtomicWrite, Flush};
use regent_names::BlockingPool;
use serde::Serialize;
use tokio::sync::{Notify, oneshot};

use crate::guard::FencerHandle;
use crate::roster::Roster;
use crate::site::ServedPartitions;

/// What the agent says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PublishedStatus {
    /// The instance.
    pub instance: String,
    /// What runs.
    #[serde(rename = "role")]
    pub run: &'static str,
    /// It takes writes of clients.
    pub open: bool,
    /// It is a standby that lets clients in, to read.
    pub reads: bool,
    /// And readers are to be sent there: it streams, or lost its stream a moment ago, or while no
    /// coordinator hears it.
    pub takes_reads: bool,
    /// It takes them by its standbys' acknowledgements alone: no lease is confirmed (protocol.md K).
    pub held: bool,
    /// It answers fresh connections.
    pub answers: bool,
    /// The last epoch it has led.
    pub epoch: String,
    /// It streams from an upstream.
    pub streams: bool,
    /// Received and not replayed.
    pub lag_bytes: u64,
    /// Its declared share of the reads; `None`: the full one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_weight: Option<u32>,
    /// Flushed end.
    pub position: String,
    /// What it does now.
    pub doing: String,
    /// What went wrong last.
    pub problem: String,
    /// What keeps the instance from doing its part: a sentence for each kind of condition.
    pub conditions: BTreeMap<&'static str, String>,
    /// A coordinator hears it.
    pub attached: bool,
    /// PostgreSQL cannot outlive its fencer.
    pub armed: bool,
    /// Commits wait for it.
    pub is_sync: bool,
    /// The slowest end of everything so far; 0: none was measured.
    pub slowest_fence_ms: u64,
    /// What is set aside for one.
    pub fence_budget_ms: u64,
    /// Timeout of the watchdog that its fencer feeds; 0: it feeds none.
    pub watchdog_ms: u64,
    /// The kernel ends PostgreSQL at its deadline though agent and fencer are frozen.
    pub kernel_deadline: bool,
    /// The timeline on which its WAL ends.
    #[serde(skip)]
    pub timeline: u32,
    /// The end of its flushed WAL, in bytes.
    #[serde(skip)]
    pub end: u64,
    /// The nodes have renewed its session, so it would know of another primary. Only [`Page::at`] says so.
    #[serde(skip)]
    pub is_current: bool,
}

impl PublishedStatus {
    fn from_machine_page(instance: &InstanceName, page: &machine::LocalStatus) -> Self {
        let it = &page.summary;
        Self {
            instance: instance.to_string(),
            run: it.run.as_str(),
            open: it.accepts_writes,
            reads: it.admits_readers,
            takes_reads: it.is_read_target,
            held: it.serves_without_lease,
            answers: it.is_responsive,
            epoch: it.last_primary_epoch.to_string(),
            streams: it.is_streaming,
            lag_bytes: page.lag_bytes,
            read_weight: it.read_weight,
            position: page.position.map(|position| position.to_string()).unwrap_or_default(),
            doing: it.activity.clone(),
            problem: it.problem.clone(),
            conditions: it
                .conditions
                .iter()
                .map(|(kind, why)| (kind.as_str(), why.clone()))
                .collect(),
            attached: it.is_attached,
            armed: it.is_armed,
            is_sync: it.is_sync,
            slowest_fence_ms: it.guard.slowest_fence_ms,
            fence_budget_ms: it.guard.fence_budget_ms,
            watchdog_ms: it.guard.watchdog_ms,
            kernel_deadline: it.guard.has_kernel_deadline == Some(true),
            timeline: it.timeline,
            end: page.position.map_or(0, |position| position.end.0),
            is_current: false,
        }
    }
}

/// What the port for health checks tells from.
#[derive(Clone, Debug, Default)]
pub struct StatusPage {
    /// As of the loop's last turn.
    pub published: PublishedStatus,
    /// For how long it may be said that it takes writes.
    pub writable_validity: PrimaryValidity,
    /// All instances of the service.
    pub roster: Roster,
    /// What it may be used for as a member of a site.
    pub partitions: ServedPartitions,
    /// Until when its session lasts.
    pub renewed_until: Option<ClockReading>,
    /// On a primary with a backup program: the times to which the service can be restored.
    pub restorable: Option<regent_core::role::observe::RestorableRanges>,
    /// The agent rests (protocol.md Q).
    pub is_idle_polling: bool,
    /// The SHA-256 of the loaded file `tls.ca`.
    pub ca_bundle_sha256: Option<String>,
    /// The major version of a server that serves.
    pub major_version: Option<u32>,
    /// The id of the declared catalog, while it is in force on this primary.
    pub catalog: Option<String>,
    /// How far a standby has replayed its WAL.
    pub replayed_lsn: u64,
    /// When the nodes last renewed the session, in seconds since 1970; 0: never.
    pub renewed_at_s: u64,
}

impl StatusPage {
    /// What is true at this moment (S8).
    pub fn status_at(&self, now: ClockReading) -> PublishedStatus {
        let mut status = self.published.clone();
        let named = self.writable_validity.is_valid_at(now);
        status.open &= named;
        status.held &= named;
        status.is_current = self.renewed_until.is_some_and(|until| now.is_before(until));
        status
    }

    /// The same for a router that asks about one partition, if it names one.
    pub fn partition_status_at(
        &self,
        now: ClockReading,
        partition: Option<&str>,
    ) -> PublishedStatus {
        let mut status = self.status_at(now);
        if let Some(requested) = partition {
            status.open &= self.partitions.writes.iter().any(|it| it.as_str() == requested);
            status.takes_reads &= self.partitions.reads.iter().any(|it| it.as_str() == requested);
        }
        status
    }
}

/// `status.json` follows the position of the WAL this slowly, because that changes with each commit.
const POSITION_WRITE_INTERVAL: Duration = Duration::from_secs(10);

static THREADS: BlockingPool = BlockingPool::new("status");

/// Keeps the page and the file up to date.
pub struct StatusPublisher {
    /// The page.
    pub page: Arc<Mutex<StatusPage>>,
    /// Wakes the role hook when the page has changed.
    pub changed: Arc<Notify>,
    file: StatusFile,
    /// The machine's page that was published last.
    last_published: Option<machine::LocalStatus>,
    /// Since when the file has an old position.
    stale_since: Option<Instant>,
}

impl StatusPublisher {
    /// Publishes to `page`, and to the file at `path`.
    pub fn new(page: Arc<Mutex<StatusPage>>, path: PathBuf) -> Self {
        let file = StatusFile { path, pending_write: Arc::default() };
        Self { page, changed: Arc::default(), file, last_published: None, stale_since: None }
    }

    /// After each turn of the machine.
    pub fn publish(&mut self, machine: &AgentMachine, guard: &FencerHandle) {
        let now = machine.local_status();
        let is_news = self.last_published.as_ref().is_none_or(|known| known.summary != now.summary);
        let mut page = self.page.lock();
        page.is_idle_polling = machine.poll_mode().idle_polling_interval().is_some();
        if self.last_published.as_ref() != Some(now) {
            let published = PublishedStatus::from_machine_page(machine.me(), now);
            if page.published != published {
                self.stale_since.get_or_insert_with(Instant::now);
            }
            if now.renewed_until.is_some_and(|until| {
                page.renewed_until.is_none_or(|before| before.is_before(until))
            }) {
                page.renewed_at_s = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
            }
            let seen = machine.local().last_poll.as_ref();
            page.replayed_lsn =
                seen.map_or(0, |(it, _)| it.position.end.0.saturating_sub(it.replay_lag_bytes));
            (page.published, page.writable_validity, page.renewed_until) =
                (published, now.primary_validity, now.renewed_until);
            self.last_published = Some(now.clone());
            self.changed.notify_one();
        }
        if self
            .stale_since
            .take_if(|since| is_news || since.elapsed() >= POSITION_WRITE_INTERVAL)
            .is_some()
        {
            self.file.write(&page.published, guard);
        }
    }
}

/// `status.json` in the state directory.
#[derive(Clone, Debug)]
struct StatusFile {
    path: PathBuf,
    /// What is to be written next, and whether a thread is at it.
    pending_write: Arc<Mutex<(Option<PublishedStatus>, bool)>>,
}

#[derive(Serialize)]
struct StatusFileContent<'a> {
    agent_pid: u32,
    fencer_pid: i32,
    postmaster_pid: Option<i32>,
    #[serde(flatten)]
    published: &'a PublishedStatus,
}

impl StatusFile {
    /// Writes it beside the loop, the newest only: a disk that stalls holds one thread up and no task.
    /// Nothing rests on this file.
    fn write(&self, published: &PublishedStatus, guard: &FencerHandle) {
        let mut next = self.pending_write.lock();
        next.0 = Some(published.clone());
        if std::mem::replace(&mut next.1, true) {
            return;
        }
        drop(next);
        let (status, guard) = (self.clone(), guard.clone());
        regent_tasks::spawn(async move {
            while let Some(published) = status.take_pending() {
                let postmaster_pid = guard.postmaster_pid().await;
                let (fencer_pid, path) = (guard.pid(), status.path.clone());
                let (done, written) = oneshot::channel();
                let work = move || {
                    let agent_pid = std::process::id();
                    let published = &published;
                    let file =
                        StatusFileContent { agent_pid, fencer_pid, postmaster_pid, published };
                    let _ = done.send(write(&path, &file));
                };
                // Its end is heard of, too, when it could not begin.
                let begun = THREADS.run(work);
                if let (Ok(()), Ok(Err(error))) = (begun, written.await) {
                    tracing::debug!(%error, "cannot write status.json");
                }
            }
        });
    }

    /// What must be written now; `None`: nothing, and the next [`Self::write`] starts a new task.
    fn take_pending(&self) -> Option<PublishedStatus> {
        let mut next = self.pending_write.lock();
        next.1 = next.0.is_some();
        next.0.take()
    }
}

fn write(path: &Path, file: &StatusFileContent<'_>) -> io::Result<()> {
    AtomicWrite { flush: Flush::Nothing, ..AtomicWrite::PUBLIC }
        .replace(path, &serde_json::to_vec_pretty(file)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// S8: the loop may wait for a disk while the page is asked.
    #[test]
    fn nobody_is_named_beyond_the_right_that_the_loop_saw_last() {
        let published = PublishedStatus {
            run: "primary",
            open: true,
            held: true,
            ..PublishedStatus::default()
        };
        let writable_validity = PrimaryValidity::Until(ClockReading::at_us(100));
        let mut page = StatusPage { published, writable_validity, ..StatusPage::default() };
        assert!(
            page.status_at(ClockReading::at_us(99)).open
                && page.status_at(ClockReading::at_us(99)).held
        );
        for over in [ClockReading::at_us(100), ClockReading { boottime_us: 100, raw_us: 50 }] {
            assert!(!page.status_at(over).open && !page.status_at(over).held, "{over:?}");
        }
        page.writable_validity = PrimaryValidity::Paused;
        assert!(page.status_at(ClockReading::at_us(500)).open);
        page.writable_validity = PrimaryValidity::Never;
        assert!(!page.status_at(ClockReading::at_us(50)).open);
        let reads = PublishedStatus { run: "standby", reads: true, ..PublishedStatus::default() };
        let standby = StatusPage {
            published: reads,
            writable_validity: PrimaryValidity::Never,
            ..StatusPage::default()
        };
        assert!(standby.status_at(ClockReading::at_us(500)).reads);
    }
}
