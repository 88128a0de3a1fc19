//! Probes the hosts of an external primary (one that Regent does not manage) while the service
//! replicates from it. After the takeover, it switches the agent's logins to Regent's own database
//! roles. See the external primary probe rule (O3).

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::outside::ExternalProbeRound;
use regent_core::id::Revision;
use regent_core::role::Position;
use regent_engine::{CopySourceServer, DatabaseCapabilities};
use regent_tasks::box_future;
use tokio::sync::{mpsc, watch};

use crate::guard::FencerHandle;
use crate::report::TaskReport;

/// An external host that does not answer within this time counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Probe interval while this instance streams. Each probe logs in once to each external host.
const STREAMING_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Probe interval while this instance does not stream.
const SEARCH_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Probe interval during a takeover. It is short because clients are waiting.
const TAKEOVER_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Tells the probe task which external hosts to probe, and which phase the service is in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExternalProbeInput {
    /// The declared external hosts. Empty if the service follows no external primary.
    pub hosts: Vec<(String, CopySourceServer)>,
    pub takeover_revision: Option<Revision>,
    /// True if this instance streams, or serves as a primary.
    pub is_settled: bool,
}

/// Channels through which the main loop controls the tasks of this module.
pub(crate) struct ExternalPrimaryChannels {
    pub probes: watch::Sender<ExternalProbeInput>,
    /// The final WAL position that this standby has replayed for a takeover.
    pub replayed_end: watch::Sender<Option<Position>>,
}

/// Spawns the tasks that probe the external hosts and read the last WAL record.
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
    tasks.spawn(box_future(probe(
        engine.clone(),
        guard.clone(),
        inputs.probes.subscribe(),
        reports.clone(),
    )));
    tasks.spawn(box_future(check_last_records(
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
            // Abort the current probe when a takeover begins. Clients are waiting, so an
            // unreachable host must not delay the takeover's first probe.
            let probe_result = tokio::select! {
                probe_result = probe_hosts(engine.as_ref(), &now) => probe_result,
                Ok(()) = async {
                    changes.wait_for(|it| it.takeover_revision != now.takeover_revision).await.map(drop)
                } => continue,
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
) -> Result<ExternalProbeRound, String> {
    let passwords_checksum = engine.become_copy().await.map_err(|error| error.to_string())?;
    let started_at = regent_fencer::clock::now();
    let answers = probe_input.hosts.iter().map(|(_, host)| engine.ask_source(host, PROBE_TIMEOUT));
    let answers = futures::future::join_all(answers).await;
    let hosts = probe_input.hosts.iter().map(|(address, _)| address.clone()).zip(answers).collect();
    Ok(ExternalProbeRound {
        started_at,
        takeover: probe_input.takeover_revision,
        hosts,
        passwords_checksum,
    })
}

/// Whenever this standby has replayed to the end of its WAL for a takeover, reports whether the
/// last record is a shutdown checkpoint.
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
