//! Probes the hosts of an outside primary, and changes to Regent's own roles after the takeover
//! (protocol.md O).

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::outside::SourceProbeRound;
use regent_core::id::Revision;
use regent_core::role::Position;
use regent_engine::{DatabaseCapabilities, SourceServer};
use regent_tasks::erased;
use tokio::sync::{mpsc, watch};

use crate::guard::FencerHandle;
use crate::report::TaskReport;

/// A host that has not answered by then is silent.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Between two probes while the copy streams. Each probe is one login on each host of the source.
const STREAMING_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The same without a stream.
const SEARCH_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The same during a takeover, for which clients wait.
const TAKEOVER_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The inputs of the probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExternalProbeInput {
    /// The listed hosts; empty: the service follows none.
    pub hosts: Vec<(String, SourceServer)>,
    pub takeover_revision: Option<Revision>,
    /// The instance streams, or serves as a primary.
    pub is_settled: bool,
}

/// The inputs of the tasks.
pub(crate) struct ExternalPrimaryChannels {
    pub probes: watch::Sender<ExternalProbeInput>,
    /// The end to which the copy has replayed for a takeover.
    pub replayed_end: watch::Sender<Option<Position>>,
}

/// Starts the tasks.
pub(crate) fn start(
    engine: &Arc<dyn DatabaseCapabilities>,
    guard: &FencerHandle,
    reports: &mpsc::UnboundedSender<TaskReport>,
    tasks: &mut tokio::task::JoinSet<()>,
) -> ExternalPrimaryChannels {
    let inputs = ExternalPrimaryChannels {
        probes: watch::Sender::default(),
        replayed_end: watch::Sender::default(),
    };
    tasks.spawn(erased(probe(
        engine.clone(),
        guard.clone(),
        inputs.probes.subscribe(),
        reports.clone(),
    )));
    tasks.spawn(erased(check_last_records(
        engine.clone(),
        inputs.replayed_end.subscribe(),
        reports.clone(),
    )));
    inputs
}

async fn probe(
    engine: Arc<dyn DatabaseCapabilities>,
    guard: FencerHandle,
    mut probe_input: watch::Receiver<ExternalProbeInput>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    loop {
        let now = probe_input.borrow_and_update().clone();
        if !now.hosts.is_empty() {
            let mut changes = probe_input.clone();
            // Clients wait for a takeover, so a silent host must not hold up its first probe.
            let probe_result = tokio::select! {
                probe_result = probe_hosts(engine.as_ref(), &now) => probe_result,
                Ok(()) = async { changes.wait_for(|it| it.takeover_revision != now.takeover_revision).await.map(drop) } => continue,
            };
            let _ = reports.send(TaskReport::Source(probe_result));
        } else if now.is_settled
            && let Err(error) = engine.end_copy(&guard).await
        {
            tracing::warn!(
                %error,
                "after taking over from the external primary, the agent cannot switch its logins \
                 to Regent's own database roles; trying again"
            );
        }
        let pause = match (now.takeover_revision, now.is_settled) {
            _ if now.hosts.is_empty() && !engine.is_external_copy() => Duration::from_secs(3_600),
            (Some(_), _) => TAKEOVER_PROBE_INTERVAL,
            (None, true) => STREAMING_PROBE_INTERVAL,
            (None, false) => SEARCH_PROBE_INTERVAL,
        };
        if let Ok(Err(_)) = tokio::time::timeout(pause, probe_input.changed()).await {
            return;
        }
    }
}

async fn probe_hosts(
    engine: &dyn DatabaseCapabilities,
    probe_input: &ExternalProbeInput,
) -> Result<SourceProbeRound, String> {
    let passwords_checksum = engine.become_copy().await.map_err(|error| error.to_string())?;
    let started_at = regent_fencer::clock::now();
    let answers = probe_input.hosts.iter().map(|(_, host)| engine.ask_source(host, PROBE_TIMEOUT));
    let answers = futures::future::join_all(answers).await;
    let hosts = probe_input.hosts.iter().map(|(address, _)| address.clone()).zip(answers).collect();
    Ok(SourceProbeRound {
        started_at,
        takeover: probe_input.takeover_revision,
        hosts,
        passwords_checksum,
    })
}

/// Reads the last record of each end to which the copy has replayed for a takeover.
async fn check_last_records(
    engine: Arc<dyn DatabaseCapabilities>,
    mut ends: watch::Receiver<Option<Position>>,
    reports: mpsc::UnboundedSender<TaskReport>,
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
        let _ = reports.send(TaskReport::LastRecord(end, is_shut_down));
    }
}
