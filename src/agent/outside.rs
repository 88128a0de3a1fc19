//! Probes the hosts of an outside primary, and changes to Regent's own roles after the takeover
//! (protocol.md O).

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::outside::SourceLook;
use regent_core::id::Revision;
use regent_core::role::Position;
use regent_engine::{Database, Source};
use regent_tasks::erased;
use tokio::sync::{mpsc, watch};

use crate::guard::Guard;
use crate::report::Report;

/// A host that has not answered by then is silent.
const WITHIN: Duration = Duration::from_millis(1_500);
/// Between two probes while the copy streams. Each probe is one login on each host of the source.
const STREAMING: Duration = Duration::from_secs(2);
/// The same without a stream.
const SEARCHING: Duration = Duration::from_millis(500);
/// The same during a takeover, for which clients wait.
const TAKING_OVER: Duration = Duration::from_millis(200);

/// The inputs of the probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// The listed hosts; empty: the service follows none.
    pub hosts: Vec<(String, Source)>,
    pub begun: Option<Revision>,
    /// The instance streams, or serves as a primary.
    pub is_settled: bool,
}

/// The inputs of the tasks.
pub(crate) struct Inputs {
    pub probes: watch::Sender<Wanted>,
    /// The end to which the copy has replayed for a takeover.
    pub end: watch::Sender<Option<Position>>,
}

/// Starts the tasks.
pub(crate) fn start(
    engine: &Arc<dyn Database>,
    guard: &Guard,
    reports: &mpsc::UnboundedSender<Report>,
    tasks: &mut tokio::task::JoinSet<()>,
) -> Inputs {
    let inputs = Inputs { probes: watch::Sender::default(), end: watch::Sender::default() };
    tasks.spawn(erased(probe(
        engine.clone(),
        guard.clone(),
        inputs.probes.subscribe(),
        reports.clone(),
    )));
    tasks.spawn(erased(read_ends(engine.clone(), inputs.end.subscribe(), reports.clone())));
    inputs
}

async fn probe(
    engine: Arc<dyn Database>,
    guard: Guard,
    mut wanted: watch::Receiver<Wanted>,
    reports: mpsc::UnboundedSender<Report>,
) {
    loop {
        let now = wanted.borrow_and_update().clone();
        if !now.hosts.is_empty() {
            let mut changes = wanted.clone();
            // Clients wait for a takeover, so a silent host must not hold up its first probe.
            let look = tokio::select! {
                look = look(engine.as_ref(), &now) => look,
                Ok(()) = async { changes.wait_for(|it| it.begun != now.begun).await.map(drop) } => continue,
            };
            let _ = reports.send(Report::Source(look));
        } else if now.is_settled
            && let Err(error) = engine.end_copy(&guard).await
        {
            tracing::warn!(
                %error,
                "after taking over from the external primary, the agent cannot switch its logins \
                 to Regent's own database roles; trying again"
            );
        }
        let pause = match (now.begun, now.is_settled) {
            _ if now.hosts.is_empty() && !engine.is_copy() => Duration::from_secs(3_600),
            (Some(_), _) => TAKING_OVER,
            (None, true) => STREAMING,
            (None, false) => SEARCHING,
        };
        if let Ok(Err(_)) = tokio::time::timeout(pause, wanted.changed()).await {
            return;
        }
    }
}

async fn look(engine: &dyn Database, wanted: &Wanted) -> Result<SourceLook, String> {
    let passwords = engine.become_copy().await.map_err(|error| error.to_string())?;
    let asked = regent_fencer::clock::now();
    let answers = wanted.hosts.iter().map(|(_, host)| engine.ask_source(host, WITHIN));
    let answers = futures::future::join_all(answers).await;
    let hosts = wanted.hosts.iter().map(|(address, _)| address.clone()).zip(answers).collect();
    Ok(SourceLook { asked, probed_for: wanted.begun, hosts, passwords })
}

/// Reads the last record of each end to which the copy has replayed for a takeover.
async fn read_ends(
    engine: Arc<dyn Database>,
    mut ends: watch::Receiver<Option<Position>>,
    reports: mpsc::UnboundedSender<Report>,
) {
    while ends.changed().await.is_ok() {
        let Some(end) = *ends.borrow_and_update() else { continue };
        let is_shut_down = engine.ends_with_shutdown(end).await.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot read the last WAL record, so the takeover from the external primary will \
                 report possible data loss"
            );
            false
        });
        let _ = reports.send(Report::LastRecord(end, is_shut_down));
    }
}
