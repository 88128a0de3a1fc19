//! Cascading replication (rule D20). A relay is a standby from which other standbys stream. This
//! module switches a standby to its relay, and on the primary advances the replication slots of
//! such cascaded standbys.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::StepResult;
use regent_core::id::InstanceName;
use regent_engine::{DatabaseCapabilities, ReplicationName, Upstream};
use tokio::sync::{mpsc, watch};

use crate::postgres::steps::StepExecutor;
use crate::postgres::tasks::slots::{SlotTopology, format_error_chain};
use crate::report::TaskReport;
use crate::step_error::{StepError, failed};

/// Interval between slot advances. Each round costs one login to every cascaded standby.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(5);

impl StepExecutor {
    pub(crate) async fn use_relay(&self, relay: &InstanceName) -> Result<StepResult, StepError> {
        let me = ReplicationName::relayed(self.me.as_str());
        let upstream = Upstream { me, slot: None, ..self.upstream(relay)? };
        self.engine
            .follow(&upstream, &self.guard)
            .await
            .map_err(failed("switching to the relay"))?;
        Ok(StepResult::Relayed(relay.clone()))
    }
}

/// Advances the primary's replication slots for the cascaded standbys, until the agent exits.
pub async fn advance_cascaded_slots(
    engine: Arc<dyn DatabaseCapabilities>,
    mut slot_input: watch::Receiver<Option<SlotTopology>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let mut logged_failures = Vec::new();
    let of = |now: &Option<SlotTopology>| now.as_ref().and_then(|it| it.cascaded_standbys.clone());
    loop {
        let Ok(Some(relayed)) =
            slot_input.wait_for(|now| of(now).is_some()).await.map(|now| of(&now))
        else {
            return;
        };
        if let Ok(has_slots) = engine.has_failover_slots().await {
            let _ = reports.send(TaskReport::FailoverSlots(has_slots));
        }
        let mut failing = Vec::new();
        for (standby, source) in relayed {
            let Err(error) = engine.advance_slot(standby.as_str(), &source).await else { continue };
            if !logged_failures.contains(&standby) {
                let problem = format_error_chain("slot", &error);
                tracing::warn!(
                    %standby,
                    problem,
                    "cannot advance a standby's replication slot; the slot keeps retaining WAL"
                );
            }
            failing.push(standby);
        }
        logged_failures = failing;
        tokio::time::sleep(ADVANCE_INTERVAL).await;
    }
}
