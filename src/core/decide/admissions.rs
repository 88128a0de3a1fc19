//! Adds an audit record when an operator has admitted a superuser to a primary that rejects
//! clients, as the audit completeness rule (S14) requires. The agent does not wait for that record,
//! because a repair must be possible while the coordinators are unreachable.

use super::LeaderDecision;
use super::health::ServiceHealth;
use crate::authz::Permission;
use crate::command::{ClusterCommand, StateCommand};
use crate::role::condition::ConditionKind;

/// The reason stored in the audit record of each admission.
const AUDIT_REASON: &str = "regent agent admit";
/// Margin for the age of a report and for the clock difference between two Raft leaders, used when
/// searching for an existing audit record.
const SLACK_MS: u64 = 15_000;

/// Proposes an audit record for each reported superuser admission that has not been recorded yet.
pub(super) fn propose_audit_records(health: &ServiceHealth<'_>, decision: &mut LeaderDecision) {
    for instance in health.spec.instances.iter().map(|it| &it.name) {
        let seen = health.fresh_report(instance);
        let Some(admitted) = seen.and_then(|it| it.condition(ConditionKind::RepairAdmitted)) else {
            continue;
        };
        let resource = format!("{}/{instance}", health.spec.name);
        let begun = health.view.wall.0.saturating_sub(admitted.since_ms.saturating_add(SLACK_MS));
        let mut since =
            health.view.state.recent_audit_log().records().filter(|it| it.at.0 >= begun);
        if since.any(|it| it.resource == resource && it.outcome.recorded() == admitted.detail) {
            continue;
        }
        let text = format!("{resource}: {}; recording that in the audit log", admitted.detail);
        let (verb, outcome) = (Permission::InstanceSpeak, admitted.detail.clone());
        let act =
            ClusterCommand::RecordAct { verb, resource, outcome, reason: AUDIT_REASON.into() };
        decision.propose(StateCommand::Cluster(act), text);
    }
}
