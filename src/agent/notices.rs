//! The log lines for the decisions and findings of the machine.

use regent_core::agent::machine::{Notice, ServerEnd};

pub(crate) fn log(notice: Notice) {
    match notice {
        Notice::Directed(directive) => tracing::info!(%directive, "told"),
        Notice::StaleDirective { have, got } => {
            tracing::warn!(?have, ?got, "refused a directive below the highest seen (S4)");
        }
        Notice::StaleCutoverOrder => tracing::debug!("refused an outdated order of a cutover (R2)"),
        Notice::NotStored { error, so } => {
            tracing::error!(error, "the notebook cannot be written; {so}");
        }
        Notice::MakesRoom => {
            tracing::warn!("another instance is about to become primary; killing PostgreSQL");
        }
        Notice::Latched(why) => {
            tracing::info!(
                why,
                "no certificate is renewed until the coordinators confirm the lease"
            );
        }
        Notice::Paused(pause) => {
            tracing::info!(%pause, "paused: the primary does not end with its lease");
        }
        Notice::Drilled(fault) => tracing::warn!(?fault, "a drill orders a fault"),
        Notice::StepChosen(step) => regent_faults::reach("before", &step),
        Notice::Pledged(step) => regent_faults::reach("after", &step),
        Notice::StepDone(step) => {
            tracing::info!(?step, "done");
            regent_faults::reach("after", &step);
        }
        Notice::StepFailed { step, error, is_repeated: true } => {
            tracing::debug!(?step, %error, "failed again");
        }
        Notice::StepFailed { step, error, .. } => tracing::warn!(?step, %error, "failed"),
        Notice::StepAborted(step) => tracing::info!(?step, "interrupted by a new directive"),
        Notice::ServerEnded(ServerEnd {
            is_proven: proven,
            is_in_order: in_order,
            is_fired: fired,
            ..
        }) => {
            tracing::info!(proven, in_order, fired, "nothing of the database runs any more");
        }
        Notice::Condition(kind, Some(why)) => {
            tracing::warn!(condition = %kind, why, "the instance is impaired");
        }
        Notice::Condition(kind, None) => tracing::info!(condition = %kind, "the condition is over"),
        Notice::NamesChanged(found) => tracing::warn!(
            found,
            "synchronous_standby_names was changed outside Regent; the committed value is put back"
        ),
        Notice::SessionsUnseen(why) => {
            tracing::warn!(why, "sessions that lower synchronous_commit can hardly be seen");
        }
        Notice::Checkpointed(operation) => {
            tracing::info!(%operation, "checkpointed for the announced switchover");
        }
    }
}
