//! Publishes the agent's status, both in memory for the health check endpoint and in `status.json`,
//! which also lists the pids.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use regent_core::agent::PrimaryRouteValidity;
use regent_core::agent::machine::{self, AgentMachine};
use regent_core::id::{InstanceName, PartitionName};
use regent_core::time::ClockReading;
use regent_files::{AtomicWrite, FlushScope};
use regent_names::BlockingPool;
use serde::Serialize;
use tokio::sync::{Notify, oneshot};

use crate::guard::FencerHandle;
use crate::roster::Roster;

/// The partitions that the health check endpoint may report as writable or readable on this
/// instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServedPartitions {
    /// The partitions whose write gates are open here.
    pub writes: Vec<PartitionName>,
    /// The partitions of which this site has a current copy.
    pub reads: Vec<PartitionName>,
}

/// The status that the agent publishes about its instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PublishedStatus {
    /// Name of the instance.
    pub instance: String,
    /// The server's current state, such as `primary`.
    #[serde(rename = "role")]
    pub run: &'static str,
    /// True if the instance accepts client writes.
    pub open: bool,
    /// True if the instance is a standby that accepts read-only clients.
    pub reads: bool,
    /// True if reads should be routed to this standby: it streams, or lost its stream only a moment
    /// ago or while no coordinator was reachable.
    pub takes_reads: bool,
    /// True in failsafe mode: the primary has no confirmed lease, and accepts writes only because
    /// its standbys acknowledge them.
    pub held: bool,
    /// True if the server answers new connections.
    pub answers: bool,
    /// The last epoch in which this instance was the primary.
    pub epoch: String,
    /// True if the instance streams from an upstream.
    pub streams: bool,
    /// Bytes of WAL received but not yet replayed.
    pub lag_bytes: u64,
    /// The instance's declared share of the reads. `None` means the full share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_weight: Option<u32>,
    /// The flushed WAL position.
    pub position: String,
    /// The agent's current activity.
    pub doing: String,
    /// The most recent error.
    pub problem: String,
    /// The instance's current problems: a description for each kind of condition.
    pub conditions: BTreeMap<&'static str, String>,
    /// True if the agent is connected to a coordinator.
    pub attached: bool,
    /// True if PostgreSQL is guaranteed to die with its fencer.
    pub armed: bool,
    /// True if the instance is a synchronous standby.
    pub is_sync: bool,
    /// The longest time that killing the server has taken so far. 0 if none was measured.
    pub slowest_fence_ms: u64,
    /// The time reserved for killing the server.
    pub fence_budget_ms: u64,
    /// Timeout of the watchdog device that the fencer feeds. 0 if there is none.
    pub watchdog_ms: u64,
    /// True if the kernel kills PostgreSQL at the deadline even when both the agent and the fencer
    /// are frozen.
    pub kernel_deadline: bool,
    /// The timeline on which the instance's WAL ends.
    #[serde(skip)]
    pub timeline: u32,
    /// The flushed LSN, in bytes.
    #[serde(skip)]
    pub end: u64,
    /// True if the agent's session is unexpired, so that it would know of another primary. Only
    /// [`StatusPage::status_at`] sets this field.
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

/// The data from which the health check endpoint answers.
#[derive(Clone, Debug, Default)]
pub struct StatusPage {
    /// The status as of the main loop's last iteration.
    pub published: PublishedStatus,
    /// How long the instance may be advertised as accepting writes.
    pub writable_validity: PrimaryRouteValidity,
    /// All instances of the service.
    pub roster: Roster,
    /// The partitions that this instance may read and write, if the service is one half of an
    /// active-active pair.
    pub partitions: ServedPartitions,
    /// When the agent's session with the coordinators expires.
    pub renewed_until: Option<ClockReading>,
    /// On a primary with a backup program: the times to which the service can be restored.
    pub restorable: Option<regent_core::role::observe::RestorableRanges>,
    /// True during idle polling.
    pub is_idle_polling: bool,
    /// The SHA-256 of the loaded file `tls.ca`.
    pub ca_bundle_sha256: Option<String>,
    /// The PostgreSQL major version, while the server is serving.
    pub major_version: Option<u32>,
    /// The id of the declared catalog, while it is applied on this primary.
    pub catalog: Option<String>,
    /// When this process last removed each privilege to match the declared catalog, in Unix seconds.
    /// The key is the role and the privilege.
    pub removed_privileges: BTreeMap<(String, String), u64>,
    /// On a standby, the replayed LSN in bytes.
    pub replayed_lsn: u64,
    /// When the coordinators last renewed the session, in Unix seconds. 0 if they never have.
    pub renewed_at_s: u64,
}

impl StatusPage {
    /// Returns the status at `now`. Once its permission to write has expired, the instance no
    /// longer appears writable, as the route freshness rule (S8) requires.
    pub fn status_at(&self, now: ClockReading) -> PublishedStatus {
        let mut status = self.published.clone();
        let named = self.writable_validity.is_valid_at(now);
        status.open &= named;
        status.held &= named;
        status.is_current = self.renewed_until.is_some_and(|until| now.is_before(until));
        status
    }

    /// Returns the status at `now`, restricted to one partition if the router specifies one.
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

/// If only the WAL position changes, which happens with every commit, `status.json` is rewritten at
/// this interval.
const POSITION_WRITE_INTERVAL: Duration = Duration::from_secs(10);

static THREADS: BlockingPool = BlockingPool::new("status");

/// Keeps the in-memory status page and `status.json` up to date.
pub struct StatusPublisher {
    /// The status page, shared with the health check endpoint.
    pub page: Arc<Mutex<StatusPage>>,
    /// Wakes the role hook when the page has changed.
    pub changed: Arc<Notify>,
    file: StatusFile,
    /// The state machine's status as it was last published.
    last_published: Option<machine::LocalStatus>,
    /// Since when `status.json` has been out of date. `None` if it is current.
    stale_since: Option<Instant>,
}

impl StatusPublisher {
    /// Publishes to `page`, and to the file at `path`.
    pub fn new(page: Arc<Mutex<StatusPage>>, path: PathBuf) -> Self {
        let file = StatusFile { path, pending_write: Arc::default() };
        Self { page, changed: Arc::default(), file, last_published: None, stale_since: None }
    }

    /// Publishes the state machine's current status. The main loop calls this after each event.
    pub fn publish(&mut self, machine: &AgentMachine, guard: &FencerHandle) {
        let now = machine.local_status();
        let is_news = self.last_published.as_ref().is_none_or(|known| known.summary != now.summary);
        let mut page = self.page.lock();
        page.is_idle_polling = machine.poll_mode().idle_polling_interval().is_some();
        if self.last_published.as_ref() != Some(now) {
            let published = PublishedStatus::from_machine_page(machine.instance_name(), now);
            if page.published != published {
                self.stale_since.get_or_insert_with(Instant::now);
            }
            if now.renewed_until.is_some_and(|until| {
                page.renewed_until.is_none_or(|before| before.is_before(until))
            }) {
                page.renewed_at_s = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
            }
            let seen = machine.local_state().last_poll.as_ref();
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
    /// The status to write next, and whether a writer task is running.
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
    /// Writes the file in the background, skipping all but the newest status. A stalled disk blocks
    /// one thread and no async task. Regent does not rely on this file.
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
                // If the work cannot be started, its sender is dropped, so the wait below still
                // ends.
                let begun = THREADS.run(work);
                if let (Ok(()), Ok(Err(error))) = (begun, written.await) {
                    tracing::debug!(%error, "cannot write status.json");
                }
            }
        });
    }

    /// Takes the status to write next. If it returns `None`, the next [`Self::write`] starts a new
    /// task.
    fn take_pending(&self) -> Option<PublishedStatus> {
        let mut next = self.pending_write.lock();
        next.1 = next.0.is_some();
        next.0.take()
    }
}

fn write(path: &Path, file: &StatusFileContent<'_>) -> io::Result<()> {
    AtomicWrite { flush: FlushScope::Nothing, ..AtomicWrite::PUBLIC }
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
        let writable_validity = PrimaryRouteValidity::Until(ClockReading::at_us(100));
        let mut page = StatusPage { published, writable_validity, ..StatusPage::default() };
        assert!(
            page.status_at(ClockReading::at_us(99)).open
                && page.status_at(ClockReading::at_us(99)).held
        );
        for over in [ClockReading::at_us(100), ClockReading { boottime_us: 100, raw_us: 50 }] {
            assert!(!page.status_at(over).open && !page.status_at(over).held, "{over:?}");
        }
        page.writable_validity = PrimaryRouteValidity::Paused;
        assert!(page.status_at(ClockReading::at_us(500)).open);
        page.writable_validity = PrimaryRouteValidity::Never;
        assert!(!page.status_at(ClockReading::at_us(50)).open);
        let reads = PublishedStatus { run: "standby", reads: true, ..PublishedStatus::default() };
        let standby = StatusPage {
            published: reads,
            writable_validity: PrimaryRouteValidity::Never,
            ..StatusPage::default()
        };
        assert!(standby.status_at(ClockReading::at_us(500)).reads);
    }
}
