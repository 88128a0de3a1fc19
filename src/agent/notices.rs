//! The log lines for the decisions and findings of the machine.

use regent_core::agent::machine::{Notice, ServerEnd};
use regent_core::drill::Fault;
use regent_core::limits::AGENT_GRACE_MS;
use regent_core::role::condition::ConditionKind;

pub(crate) fn log(notice: Notice) {
    match notice {
        Notice::Directed(directive) => tracing::info!(%directive, "directive received"),
        Notice::StaleDirective { have, got } => {
            let [have, got] =
                [have, got].map(|it| format!("(epoch {}, directive {})", it.epoch, it.revision));
            tracing::warn!(
                %have,
                %got,
                "refused a directive below the highest seen, because it is stale"
            );
        }
        Notice::StaleCutoverOrder => {
            tracing::debug!("refused a stale order of a restore or upgrade")
        }
        Notice::NotStored { error, so } => {
            tracing::error!(error, "cannot write the agent's state file (notebook); {so}");
        }
        Notice::MakesRoom => {
            tracing::warn!("another instance is about to become primary; killing the server");
        }
        Notice::Latched(why) => {
            tracing::info!(
                why,
                "standby acknowledgements no longer extend this primary's right to write, until \
                 the nodes confirm its lease"
            );
        }
        Notice::Paused(pause) => {
            tracing::info!(
                %pause,
                "the service is paused; the primary keeps running without its agent or the coordinators"
            );
        }
        Notice::Grace => tracing::warn!(
            seconds = AGENT_GRACE_MS / 1_000,
            "the primary's agent stops; the fencer kills the server unless the agent is back in time"
        ),
        Notice::ContinuesFromRecord => {
            tracing::info!("using the stored policy of this primary until a coordinator answers");
        }
        Notice::Drilled(Fault::Kill) => {
            tracing::warn!(fault = "kill", "a drill orders a fault; killing the postmaster");
        }
        Notice::Drilled(Fault::CutReplication { seconds }) => {
            tracing::warn!(
                fault = "cut_replication",
                seconds,
                "a drill orders a fault; disconnecting from the primary"
            );
        }
        Notice::Drilled(Fault::Cut { seconds }) => {
            tracing::warn!(
                fault = "cut",
                seconds,
                "a drill orders a fault; disconnecting from the nodes"
            );
        }
        Notice::StepChosen(step) => regent_faults::reach("before", &step),
        Notice::Pledged(step) => regent_faults::reach("after", &step),
        Notice::StepDone(step) => {
            tracing::info!(step = %step.name(), "{step}: done");
            regent_faults::reach("after", &step);
        }
        Notice::StepFailed { step, error, is_repeated: true } => {
            tracing::debug!(step = %step.name(), %error, "{step}: failed again");
        }
        Notice::StepFailed { step, error, .. } => {
            tracing::warn!(step = %step.name(), %error, "{step}: failed");
        }
        Notice::StepAborted(step) => {
            tracing::info!(step = %step.name(), "{step}: aborted for a new instruction or a stop");
        }
        Notice::ServerEnded(ServerEnd {
            is_proven: proven,
            is_in_order: in_order,
            is_fired: fired,
            ..
        }) => {
            tracing::info!(proven, in_order, fired, "the server is down");
        }
        Notice::Condition(kind, why) => log_condition(kind, why),
        Notice::NamesChanged(found) => tracing::warn!(
            found,
            "synchronous_standby_names was changed outside Regent; the committed value is put back"
        ),
        Notice::CommitsLowered => {
            tracing::warn!(
                "the server's configuration lowers synchronous_commit; removing that value"
            );
        }
        Notice::WitnessesLate(witnesses) => tracing::warn!(
            witnesses,
            "no node renews the lease, and witnesses have not flushed the recent WAL; \
            the primary stops unless they catch up"
        ),
        Notice::SessionsUnseen(why) => {
            tracing::warn!(why, "cannot reliably detect sessions that lower synchronous_commit");
        }
        Notice::Checkpointed(operation) => {
            tracing::info!(%operation, "prepared for the announced switchover");
        }
    }
}

/// A clone and a declared delay are ordinary work, so they are no warnings.
fn log_condition(condition: ConditionKind, why: Option<String>) {
    match (condition, why) {
        (_, None) => tracing::info!(%condition, "a condition of the instance has cleared"),
        (ConditionKind::Copying, Some(why)) => {
            tracing::info!(%condition, why, "a clone is in progress");
        }
        (ConditionKind::ReplayDelayed, Some(why)) => {
            tracing::info!(%condition, why, "the standby delays its replay as declared");
        }
        (_, Some(why)) => tracing::warn!(%condition, why, "the instance is impaired"),
    }
}
