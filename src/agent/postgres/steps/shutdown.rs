//! Shuts down a primary cleanly, waiting only for what the next primary needs. Clients are refused
//! meanwhile, and a shutdown that takes too long ends in a kill and a failover.
//!
//! PostgreSQL normally also waits for the following, which this module cuts short:
//!
//! - **Every standby** receives all WAL, however slow its link is. A disconnected standby gets the
//!   rest from the next primary.
//! - **The other site** (the other half of an active-active pair) confirms every commit, possibly
//!   from another continent. The next primary sends the rest.
//! - **Every other WAL receiver** confirms all WAL. A logical consumer may do that only once a
//!   minute.
//! - **The archiver** archives the last segment, however long its command takes. The module
//!   `final_stop` gives it more time if there is no next primary.
//! - **Every connection made during the shutdown** gets a backend, only to be refused. Up to
//!   version 17 the server waits for these backends: for the round trips of a distant client, or
//!   for a minute if the client sends nothing.
//! - **The kernel** frees the shared memory page by page before the postmaster can exit. That takes
//!   about 0.25 s per GB of `shared_buffers` in use.

use std::fs::File;
use std::time::Duration;

use regent_engine::{PostmasterChild, ServerProcess, WalSenderProcess, procfs};
use regent_fencer::wire::StopMode;
use tokio::sync::{Mutex, oneshot};

use crate::guard::FencerRequestError;
use crate::postgres::monitor::children;
use crate::postgres::steps::StepExecutor;

/// How long a clean shutdown may take before the server is killed.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the shutdown waits for lagging standbys and the archiver. A switchover begins when its
/// candidate is less than a second behind, so the candidate has all WAL by then.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_millis(1_200);
/// How long a server start waits for the previous server's shared memory to be freed. The kernel
/// frees about 240 GB in this time.
const MEMORY_FREE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a WAL receiver that is not an instance of the service has to confirm the last WAL.
const OTHER_RECEIVER_GRACE: Duration = Duration::from_millis(200);
/// The longer grace period for such receivers when the host shuts down and no switchover is
/// prepared. A service that follows this one needs the shutdown checkpoint for a lossless takeover.
const HOST_STOP_RECEIVER_GRACE: Duration = Duration::from_secs(10);
/// A standby counts as lagging only beyond this many bytes, because this much WAL can be in flight
/// to a healthy one.
const LAG_THRESHOLD_BYTES: u64 = 1 << 20;
/// Interval between signals to a process that must exit.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(30);
/// Interval between checks of the remaining server processes.
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// Locked while this process keeps the shared memory of a server allocated.
static SHARED_MEMORY_LOCK: Mutex<()> = Mutex::const_new(());

impl StepExecutor {
    /// Shuts the primary down cleanly, and kills it after `within`. The archiver may delay the
    /// shutdown by `archiver_wait`. Returns true if the server is proven to have stopped.
    pub(super) async fn stop_primary(
        &self,
        within: Duration,
        archiver_wait: Duration,
    ) -> Result<bool, FencerRequestError> {
        let postmaster = self.guard.postmaster_pid().await;
        let before = postmaster.map(children::child_pids).unwrap_or_default();
        let is_last = self.host_shutdown.is_some() && self.input.checkpointed_at.is_none();
        let helps = async {
            tokio::join!(
                terminate_lagging_walsenders(&self.lagging_walsenders, &self.guard),
                terminate_late_backends(postmaster, &before, &self.guard),
                terminate_site_walsenders(self.site.is_some(), &self.guard),
                terminate_other_walsenders(
                    if is_last { HOST_STOP_RECEIVER_GRACE } else { OTHER_RECEIVER_GRACE },
                    &self.guard
                ),
                self.stop_waiting_for_archiver(archiver_wait)
            );
            std::future::pending().await
        };
        tokio::select! {
            stopped = self.guard.stop_server(StopMode::Fast, within) => stopped,
            never = helps => never,
        }
    }

    /// After `wait`, forces an immediate shutdown once the shutdown checkpoint is written and sent,
    /// and the server waits only for its archiver.
    async fn stop_waiting_for_archiver(&self, wait: Duration) {
        tokio::time::sleep(wait).await;
        while !(waits_for_archiver(&self.guard.children().await.unwrap_or_default())
            && matches!(self.engine.clean_stop().await, Ok(Some(_))))
        {
            tokio::time::sleep(SIGNAL_INTERVAL).await;
        }
        tracing::warn!(
            "archive_command is delaying the shutdown; killing it, so the last WAL segments may \
             be missing from the archive"
        );
        let _ = self.guard.stop_server(StopMode::Immediate, OTHER_RECEIVER_GRACE).await;
    }
}

/// Keeps the server's shared memory allocated until the result is dropped. A thread of the agent then frees
/// it, while the role change goes on. The agent never reads the memory.
///
/// Opening the mapping needs `CAP_SYS_ADMIN`. Without it the postmaster frees the memory, as usual.
pub(crate) fn pin_shared_memory(postmaster: i32) -> Option<oneshot::Sender<()>> {
    let locked = SHARED_MEMORY_LOCK.try_lock().ok()?;
    let (kept, dropped) = oneshot::channel();
    drop(regent_tasks::spawn_blocking(move || {
        let maps = std::fs::read_to_string(procfs::process_file_path(postmaster, "maps"))
            .unwrap_or_default();
        let open = |range| {
            File::open(procfs::process_file_path(postmaster, &format!("map_files/{range}"))).ok()
        };
        let files: Vec<File> = anonymous_shared_ranges(&maps).filter_map(open).collect();
        let _ = dropped.blocking_recv();
        drop(files);
        drop(locked);
    }));
    Some(kept)
}

/// Waits until the memory held by [`pin_shared_memory`] is freed, because the host may not have
/// enough memory for two servers.
pub(crate) async fn wait_for_memory_release() {
    if tokio::time::timeout(MEMORY_FREE_TIMEOUT, SHARED_MEMORY_LOCK.lock()).await.is_err() {
        tracing::warn!(
            "the shared memory of the previous PostgreSQL processes is not free yet; starting \
             PostgreSQL anyway"
        );
    }
}

/// Returns the address ranges of anonymous shared memory in `/proc/PID/maps`. Huge pages are
/// skipped because there are few of them. The System V segment is skipped because a new server uses
/// it to detect processes of the old one.
fn anonymous_shared_ranges(maps: &str) -> impl Iterator<Item = &str> {
    let lines = maps.lines().filter(|line| line.ends_with(" /dev/zero (deleted)"));
    lines.filter_map(|line| line.split(' ').next())
}

/// Returns the pids of the walsenders whose standby is far behind the most advanced one. A standby
/// that has not reported a flush position counts as furthest behind.
pub(crate) fn lagging_walsenders(senders: &[WalSenderProcess]) -> Vec<i32> {
    let streams =
        || senders.iter().filter(|one| one.uses_replication_role() && one.state != "backup");
    let flushed = |one: &WalSenderProcess| one.flushed.map_or(0, |at| at.0);
    let best = streams().map(flushed).max().unwrap_or(0);
    streams().filter(|one| best - flushed(one) > LAG_THRESHOLD_BYTES).map(|one| one.pid).collect()
}

/// Terminates the lagging walsenders after a grace period. Their standbys cannot reconnect, because
/// a stopping server refuses new connections.
async fn terminate_lagging_walsenders(laggards: &[i32], server: &dyn ServerProcess) {
    tokio::time::sleep(SHUTDOWN_GRACE).await;
    for pid in laggards {
        tracing::warn!(
            pid,
            "a lagging standby would delay the shutdown; disconnecting the standby"
        );
    }
    // After the first signal, a walsender tries to notify its standby and blocks on the same full
    // socket. The second signal ends that wait.
    while !laggards.is_empty() {
        for pid in laggards {
            if let Err(error) = server.terminate(*pid).await {
                tracing::debug!(%error, pid, "cannot disconnect the lagging standby");
            }
        }
        tokio::time::sleep(SIGNAL_INTERVAL).await;
    }
}

/// Keeps terminating the walsenders that stream to the other site, for as long as the shutdown
/// lasts.
async fn terminate_site_walsenders(is_site: bool, server: &dyn ServerProcess) {
    if !is_site {
        return;
    }
    loop {
        for child in server.children().await.unwrap_or_default() {
            if child.streams_to_site() {
                let _ = server.terminate(child.pid).await;
            }
        }
        tokio::time::sleep(SIGNAL_INTERVAL).await;
    }
}

fn waits_for_archiver(children: &[PostmasterChild]) -> bool {
    children.iter().any(PostmasterChild::is_archiver)
        && !children.iter().any(|child| child.title.contains(": walsender "))
}

/// After `within`, terminates the remaining walsenders that do not stream to an instance of the
/// service.
async fn terminate_other_walsenders(within: Duration, server: &dyn ServerProcess) {
    tokio::time::sleep(within).await;
    let mut logged_pids = Vec::new();
    loop {
        let children = server.children().await.unwrap_or_default().into_iter();
        for PostmasterChild { pid, title } in
            children.filter(|it| it.title.contains(": walsender ") && !it.streams_to_instance())
        {
            if !logged_pids.contains(&pid) {
                tracing::warn!(
                    title,
                    "a WAL receiver is delaying the shutdown; disconnecting the receiver"
                );
                logged_pids.push(pid);
            }
            let _ = server.terminate(pid).await;
        }
        tokio::time::sleep(SIGNAL_INTERVAL).await;
    }
}

/// Terminates the backends that were forked during the shutdown, once the processes in `before`
/// have exited. Until then each new client gets a proper refusal, and tries its next host.
async fn terminate_late_backends(
    postmaster: Option<i32>,
    before: &[i32],
    server: &dyn ServerProcess,
) {
    let Some(postmaster) = postmaster else { return };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = children::child_pids(postmaster);
        // One old process may remain, because the logger runs until the end.
        let old = now.iter().filter(|pid| before.contains(pid)).count();
        if old > 1 || old == now.len() {
            continue;
        }
        for pid in late_backends(&server.children().await.unwrap_or_default()) {
            // Ignore errors, because the process or the whole server may have exited already.
            let _ = server.terminate(pid).await;
        }
    }
}

/// Returns the backends that exist only to refuse a connection, provided that no working process
/// remains. Such backends never set a process title.
fn late_backends(children: &[PostmasterChild]) -> Vec<i32> {
    let is_titled = |child: &&PostmasterChild| child.title.starts_with("postgres: ");
    if children.iter().filter(is_titled).any(|child| !child.title.ends_with(": logger")) {
        return Vec::new();
    }
    children.iter().filter(|child| !is_titled(child)).map(|child| child.pid).collect()
}

#[cfg(test)]
mod tests {
    use regent_core::role::Lsn;
    use regent_engine::postgres::REPLICATION_ROLE;

    use super::*;

    #[test]
    fn only_anonymous_shared_memory_of_small_pages_is_kept() {
        let maps = "7f09a0000000-7f09c0000000 rw-s 00000000 00:0f 71   /anon_hugepage (deleted)\n\
            7f09c2ca9000-7f09e52bf000 rw-s 00000000 00:01 55   /dev/zero (deleted)\n\
            7f09e7a4c000-7f09e7a53000 rw-s 00000000 00:1f 36   /dev/shm/PostgreSQL.2867824212\n\
            7f09e7a53000-7f09e7a54000 rw-s 00000000 00:01 67   /SYSV0037de6d (deleted)\n";
        assert_eq!(
            anonymous_shared_ranges(maps).collect::<Vec<_>>(),
            ["7f09c2ca9000-7f09e52bf000"]
        );
    }

    #[tokio::test]
    async fn a_start_waits_until_the_kept_memory_is_free() {
        let kept = pin_shared_memory(std::process::id().cast_signed());
        let within =
            |ms| tokio::time::timeout(Duration::from_millis(ms), wait_for_memory_release());
        assert!(within(50).await.is_err());
        drop(kept);
        assert!(within(30_000).await.is_ok());
    }

    #[test]
    fn a_laggard_is_an_instance_far_behind_the_best_one() {
        let sender = |pid, user: &str, state: &str, flushed: Option<u64>| WalSenderProcess {
            pid,
            user: user.to_owned(),
            name: String::new(),
            slot: None,
            address: None,
            state: state.to_owned(),
            sync_state: String::new(),
            flushed: flushed.map(Lsn),
            age: Duration::ZERO,
        };
        let senders = [
            sender(1, REPLICATION_ROLE, "streaming", Some(9 << 20)),
            sender(2, REPLICATION_ROLE, "streaming", Some(8 << 20)),
            sender(3, REPLICATION_ROLE, "catchup", Some(7 << 20)),
            sender(4, REPLICATION_ROLE, "startup", None),
            sender(5, REPLICATION_ROLE, "backup", None),
            sender(6, "subscriber", "streaming", Some(1)),
            sender(7, "subscriber", "streaming", Some(99 << 20)),
        ];
        assert_eq!(lagging_walsenders(&senders), [3, 4]);
        assert!(lagging_walsenders(&senders[2..3]).is_empty(), "the only standby is waited for");
    }

    #[test]
    fn connections_that_came_late_are_ended_only_when_all_work_is_done() {
        let late = "/usr/lib/postgresql/15/bin/postgres -D /data";
        for (other, ended) in [
            (late, vec![1, 2]),
            ("postgres: logger", vec![1]),
            ("postgres: main: logger", vec![1]),
            ("postgres: checkpointer", vec![]),
            ("postgres: walsender regent_replication 10.0.0.2(4711) streaming 0/3000060", vec![]),
            ("postgres: archiver archiving 000000010000000000000003", vec![]),
        ] {
            let child = |pid, title: &str| PostmasterChild { pid, title: title.to_owned() };
            assert_eq!(late_backends(&[child(1, late), child(2, other)]), ended, "{other}");
        }
    }
}
