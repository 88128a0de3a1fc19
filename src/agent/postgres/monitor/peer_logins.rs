//! Periodically tests the logins that this instance would need to replicate from each other
//! instance after a role change.
//!
//! Open sessions survive a new certificate, a changed password or a new firewall rule. Without
//! these tests, such a change would only show during the next failover.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_engine::{CopySourceServer, HealthProbes, PeerLoginFailure};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::report::TaskReport;
use crate::ticker::Ticker;

/// Interval between checks of the certificate and password files. A failed test login is repeated
/// at each check.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between test logins while they all succeed.
const TEST_INTERVAL: Duration = Duration::from_secs(180);
/// After a file changes, the logins are tested at every check for this long. The other hosts get
/// their files at about the same time, and need a moment to load them.
const RETEST_WINDOW: Duration = Duration::from_secs(20);

/// The other instances and their addresses. `None` while the local server is not running.
pub(crate) type PeerAddresses = Option<Vec<(InstanceName, CopySourceServer)>>;

fn modification_times(files: &[PathBuf]) -> Vec<Option<SystemTime>> {
    files.iter().map(|file| file.metadata().and_then(|it| it.modified()).ok()).collect()
}

/// Tests the logins for as long as the agent runs. `files` are the certificate and password files
/// that the logins use.
pub(crate) async fn run(
    engine: Arc<dyn HealthProbes>,
    files: Vec<PathBuf>,
    ticker: Ticker,
    peer_input: watch::Receiver<PeerAddresses>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (files, mut known) = (Arc::new(files), (Vec::new(), Instant::now()));
    let (mut tried, mut faults) = (None::<(PeerAddresses, Instant)>, Vec::new());
    let mut is_first = true;
    while !reports.is_closed() {
        ticker.sleep_aligned(FILE_CHECK_INTERVAL).await;
        let own = Arc::clone(&files);
        let now = regent_tasks::spawn_blocking(move || modification_times(&own))
            .await
            .unwrap_or_default();
        if now != known.0 {
            is_first = std::mem::replace(&mut known, (now, Instant::now())).0.is_empty();
        }
        let peers = peer_input.borrow().clone();
        let is_due =
            tried.as_ref().is_none_or(|(of, at)| *of != peers || at.elapsed() >= TEST_INTERVAL);
        let has_changed = !is_first && known.1.elapsed() < RETEST_WINDOW;
        let Some(all) = peers.as_ref().filter(|_| is_due || has_changed || !faults.is_empty())
        else {
            continue;
        };
        let mut found = Vec::new();
        for (name, peer) in all {
            found.extend(engine.try_peer(peer).await.map(|fault| (name.clone(), fault)));
        }
        let before = std::mem::replace(&mut faults, found);
        // Report only peers that fail twice in a row, because one failure may occur while a peer
        // reloads its files.
        let lasting =
            || faults.iter().filter(|(name, _)| before.iter().any(|(was, _)| was == name));
        for (kind, is_silent) in
            [(ConditionKind::PeerRefuses, false), (ConditionKind::PeerUnreachable, true)]
        {
            let own = lasting().filter(|(_, fault)| fault.is_silent == is_silent);
            let _ = reports.send(TaskReport::Condition(kind, describe_failures(own.collect())));
        }
        let _ = reports.send(TaskReport::Tried);
        tried = Some((peers, Instant::now()));
    }
}

fn describe_failures(faults: Vec<&(InstanceName, PeerLoginFailure)>) -> Option<String> {
    let (_, first) = faults.first()?;
    let names = Vec::from_iter(faults.iter().map(|(name, _)| name.as_str())).join(" or ");
    Some(format!(
        "this instance would be unable to replicate from {names} after a future failover or \
         switchover, because a test login fails: {}",
        first.why
    ))
}
