//! Relays (protocol.md D20): the step of a standby, and the primary's care of the slots.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::Done;
use regent_core::id::InstanceName;
use regent_engine::{Database, MemberName, Upstream};
use tokio::sync::{mpsc, watch};

use crate::report::Report;
use crate::slots::{Wanted, chain};
use crate::step_error::{StepError, failed};
use crate::steps::Tools;

/// Each look costs one login to each standby behind a relay.
const EVERY: Duration = Duration::from_secs(5);

impl Tools {
    pub(crate) async fn use_relay(&self, relay: &InstanceName) -> Result<Done, StepError> {
        let me = MemberName::relayed(self.me.as_str());
        let upstream = Upstream { me, slot: None, ..self.upstream(relay)? };
        self.engine
            .follow(&upstream, &self.guard)
            .await
            .map_err(failed("switching to the relay"))?;
        Ok(Done::Relayed(relay.clone()))
    }
}

/// Runs until the agent ends.
pub async fn keep_slots(
    engine: Arc<dyn Database>,
    mut wanted: watch::Receiver<Option<Wanted>>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let mut said = Vec::new();
    let of = |now: &Option<Wanted>| now.as_ref().and_then(|it| it.relayed.clone());
    loop {
        let Ok(Some(relayed)) = wanted.wait_for(|now| of(now).is_some()).await.map(|now| of(&now))
        else {
            return;
        };
        if let Ok(has_slots) = engine.has_failover_slots().await {
            let _ = reports.send(Report::FailoverSlots(has_slots));
        }
        let mut failing = Vec::new();
        for (standby, source) in relayed {
            let Err(error) = engine.advance_slot(standby.as_str(), &source).await else { continue };
            if !said.contains(&standby) {
                let problem = chain("slot", &error);
                tracing::warn!(
                    %standby,
                    problem,
                    "cannot advance a standby's replication slot; the slot keeps retaining WAL"
                );
            }
            failing.push(standby);
        }
        said = failing;
        tokio::time::sleep(EVERY).await;
    }
}
