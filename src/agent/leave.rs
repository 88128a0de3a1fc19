//! The agent's part in a shutdown of its host ([`regent_core::agent::leave`]). SIGUSR1 begins it.

use std::time::Duration;

use regent_core::agent::Step;
use regent_core::agent::leave::{Facts, Leave, next};
use regent_core::role::condition::ConditionKind;
use regent_fencer::wire::StopMode;

use crate::run::Agent;

/// After this time a standby's orderly stop ends in a kill.
const STOP_WITHIN: Duration = Duration::from_secs(30);

impl Agent {
    pub(crate) fn begin_to_leave(&mut self) {
        let why = "the host shuts down; the agent stops PostgreSQL when no role change needs it";
        self.condition(ConditionKind::HostStops, Some(why.to_owned()), regent_fencer::clock::now());
    }

    /// The next part of the way out; `None`: the host does not shut down.
    pub(crate) fn leave(&self) -> Option<Leave> {
        let since = self.local.conditions.since(ConditionKind::HostStops)?;
        let told = self.cluster.instruction.as_ref().filter(|_| self.cluster.sender.is_some());
        // A rewind that is broken off costs a clone.
        let is_busy =
            self.work.busy.as_ref().is_some_and(|(step, _)| !matches!(step, Step::Clone(_)));
        Some(next(Facts {
            order: self.notes.book.directive.as_ref().map(|it| &it.order),
            run: self.local.run(),
            is_announced: told.is_some_and(|told| told.prepare.is_some()),
            is_needed: is_busy || told.is_some_and(|told| !told.promoted),
            waited: regent_fencer::clock::now().since(since),
        }))
    }

    /// Stops the server in order, and then the fencer.
    pub(crate) async fn go(&mut self) {
        self.interrupt();
        let stop = async {
            self.guard.stop(StopMode::Fast, STOP_WITHIN).await?;
            self.guard.quit().await
        };
        match stop.await {
            Ok(()) => tracing::info!("PostgreSQL and the fencer have stopped"),
            Err(error) => {
                tracing::warn!(%error, "PostgreSQL or the fencer has not stopped in order")
            }
        }
    }
}
