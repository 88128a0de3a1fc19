//! The leader records in the audit chain that an operator has admitted a superuser to a closed primary (S14).
//!
//! The agent does not wait for that record: a repair must be possible without nodes.

use super::Decision;
use super::health::ServiceHealth;
use crate::authz::Permission;
use crate::command::{ClusterCommand, StateCommand};
use crate::role::condition::ConditionKind;

/// The reason of each such record.
const AUDIT_REASON: &str = "regent agent admit";
/// Covers the age of a report, and the difference between two leaders' clocks.
const SLACK_MS: u64 = 15_000;

/// Proposes a record for each reported admission that has none since its beginning.
pub(super) fn propose_audit_records(health: &ServiceHealth<'_>, decision: &mut Decision) {
    for instance in health.spec.instances.iter().map(|it| &it.name) {
        let seen = health.fresh_report(instance);
        let Some(admitted) = seen.and_then(|it| it.condition(ConditionKind::RepairAdmitted)) else {
            continue;
        };
        let resource = format!("{}/{instance}", health.spec.name);
        let begun = health.view.wall.0.saturating_sub(admitted.since_ms.saturating_add(SLACK_MS));
        let mut since = health.view.state.audit().records().filter(|it| it.at.0 >= begun);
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
