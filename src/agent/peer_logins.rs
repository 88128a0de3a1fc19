//! Tries the logins that only a role change would need: to each other instance, as this one would follow it.
//!
//! Open sessions outlive a new certificate, a changed password and a new firewall rule. So without these
//! trials, such a change shows only in the next failover.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_engine::{PeerFault, Probes, SourceServer};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::report::TaskReport;
use crate::ticker::Ticker;

/// Between two looks at the files. A trial that has failed is repeated at each look.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Between two trials while all is well.
const TEST_INTERVAL: Duration = Duration::from_secs(180);
/// The other hosts get their files at about the same time, and need a moment to load them. So a change of a
/// file causes a trial at each look for this long.
const RETEST_WINDOW: Duration = Duration::from_secs(20);

/// The other instances; `None`: the server does not run.
pub(crate) type PeerAddresses = Option<Vec<(InstanceName, SourceServer)>>;

fn modification_times(files: &[PathBuf]) -> Vec<Option<SystemTime>> {
    files.iter().map(|file| file.metadata().and_then(|it| it.modified()).ok()).collect()
}

/// Tries while the agent runs. `files` are the certificates and the passwords of those logins.
pub(crate) async fn run(
    engine: Arc<dyn Probes>,
    files: Vec<PathBuf>,
    ticker: Ticker,
    peer_input: watch::Receiver<PeerAddresses>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (files, mut known) = (Arc::new(files), (Vec::new(), Instant::now()));
    let (mut tried, mut faults) = (None::<(PeerAddresses, Instant)>, Vec::new());
    let mut is_first = true;
    while !reports.is_closed() {
        ticker.pause(FILE_CHECK_INTERVAL).await;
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
        // One failure may be the moment in which a peer loads its files.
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

fn describe_failures(faults: Vec<&(InstanceName, PeerFault)>) -> Option<String> {
    let (_, first) = faults.first()?;
    let names = Vec::from_iter(faults.iter().map(|(name, _)| name.as_str())).join(" or ");
    Some(format!(
        "this instance would be unable to replicate from {names} after a future failover or \
         switchover, because a test login fails: {}",
        first.why
    ))
}
