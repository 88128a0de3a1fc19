//! Writes the log lines for the decisions and findings of the agent's state machine.

use regent_core::agent::AgentStep;
use regent_core::agent::machine::{AgentNotice, ServerExitKind};
use regent_core::drill::DrillFault;
use regent_core::limits::AGENT_SHUTDOWN_GRACE_MS;
use regent_core::role::condition::ConditionKind;

pub(crate) fn log(notice: AgentNotice) {
    match notice {
        AgentNotice::Directed(directive) => tracing::info!(
            %directive,
            "received an order from the coordinators that sets what this instance must do"
        ),
        AgentNotice::StaleDirective { have, got } => {
            let [have, got] =
                [have, got].map(|it| format!("(epoch {}, order {})", it.epoch, it.revision));
            tracing::warn!(
                %have,
                %got,
                "refused an outdated order from the coordinators, because the agent has already \
                 seen a newer one"
            );
        }
        AgentNotice::StaleCutoverOrder => {
            tracing::debug!("refused an outdated order for a restore or upgrade")
        }
        AgentNotice::NotStored { error, consequence } => {
            tracing::error!(
                error,
                "cannot write the agent's state file (`notebook`); {consequence}"
            );
        }
        AgentNotice::KillingPrimaryUnrecorded => {
            tracing::warn!(
                "another instance is about to become primary; killing the server on this instance"
            );
        }
        AgentNotice::Latched(why) => {
            tracing::info!(
                why,
                "from now on, this primary needs the coordinators to confirm its lease to keep \
                 accepting writes; acknowledgements from its standbys are no longer enough"
            );
        }
        AgentNotice::Paused(pause) => {
            tracing::info!(
                %pause,
                "the service is paused; the primary will keep running even without its agent or \
                 the coordinators"
            );
        }
        AgentNotice::Grace => tracing::warn!(
            seconds = AGENT_SHUTDOWN_GRACE_MS / 1_000,
            "the primary's agent is stopping; Regent's watchdog process (the fencer) will kill \
             the server unless the agent restarts within the grace period"
        ),
        AgentNotice::ContinuesFromRecord => {
            tracing::info!(
                "no coordinator has answered yet; until one does, this primary uses the copy of \
                 the service's policy that is stored on this host"
            );
        }
        AgentNotice::Drilled(DrillFault::Kill) => {
            tracing::warn!(fault = "kill", "a drill injects a fault; killing the postmaster");
        }
        AgentNotice::Drilled(DrillFault::CutReplication { seconds }) => {
            tracing::warn!(
                fault = "cut_replication",
                seconds,
                "a drill injects a fault; disconnecting from the primary"
            );
        }
        AgentNotice::Drilled(DrillFault::Cut { seconds }) => {
            tracing::warn!(
                fault = "cut",
                seconds,
                "a drill injects a fault; disconnecting from the coordinators"
            );
        }
        AgentNotice::StepChosen(step) => reach_fault_point("before", &step),
        AgentNotice::PromiseStored(step) => reach_fault_point("after", &step),
        AgentNotice::StepDone(step) => {
            tracing::info!(step = %step.name(), "{step}: done");
            reach_fault_point("after", &step);
        }
        AgentNotice::StepFailed { step, error, is_repeated: true } => {
            tracing::debug!(step = %step.name(), %error, "{step}: failed again");
        }
        AgentNotice::StepFailed { step, error, .. } => {
            tracing::warn!(step = %step.name(), %error, "{step}: failed");
        }
        AgentNotice::StepAborted(step) => {
            tracing::info!(
                step = %step.name(),
                "{step}: aborted, because the coordinators sent a new order or the agent is \
                 stopping"
            );
        }
        AgentNotice::ServerEnded(ServerExitKind {
            is_proven: proven,
            is_clean_exit: in_order,
            is_killed_at_deadline: fired,
            ..
        }) => {
            tracing::info!(proven, in_order, fired, "the server is down");
        }
        AgentNotice::Condition(kind, why) => log_condition(kind, why),
        AgentNotice::NamesChanged(found) => tracing::warn!(
            found,
            "synchronous_standby_names was changed outside Regent; restoring Regent's value"
        ),
        AgentNotice::CommitsLowered => {
            tracing::warn!(
                "the server's configuration sets synchronous_commit so low that a failover could \
                 lose commits; removing that setting"
            );
        }
        AgentNotice::WitnessesLate(witnesses) => tracing::warn!(
            witnesses,
            "no coordinator is renewing this primary's lease, so it may run only while certain \
             standbys (witnesses) keep up. They have not flushed the recent WAL; the primary will \
             stop unless they catch up"
        ),
        AgentNotice::SessionsUnseen(why) => {
            tracing::warn!(
                why,
                "cannot reliably detect sessions that lower synchronous_commit; commits of such \
                 sessions could be lost in a failover"
            );
        }
        AgentNotice::Checkpointed(operation) => {
            tracing::info!(%operation, "prepared for the announced switchover");
        }
    }
}

/// Logs that a condition was raised or cleared. A clone and a declared replay delay are normal, so
/// they are not warnings.
fn log_condition(condition: ConditionKind, why: Option<String>) {
    match (condition, why) {
        (_, None) => {
            tracing::info!(
                %condition,
                "a problem that was reported earlier for this instance has cleared"
            )
        }
        (ConditionKind::Copying, Some(why)) => {
            tracing::info!(%condition, why, "a clone is in progress");
        }
        (ConditionKind::ReplayDelayed, Some(why)) => {
            tracing::info!(
                %condition,
                why,
                "this standby delays WAL replay on purpose, as its declaration specifies"
            );
        }
        (_, Some(why)) => tracing::warn!(%condition, why, "this instance has a problem"),
    }
}

/// Lets a fault plan suspend a test build at `step`. Stored plans use the step's name in the log.
fn reach_fault_point(when: &str, step: &AgentStep) {
    regent_faults::suspend_point(when, &format_args!("{}", step.name()));
}
