//! Builds the `FailoverEvidence` of a service, which the checks in `grant_checks` then evaluate.
//!
//! The evidence comes only from replicated state, so that every coordinator collects the same.

use super::grant_checks::FailoverEvidence;
use super::holder::LeaseHolderRow;
use super::row::{Approval, ServiceRole};
use crate::id::{Revision, ServiceName};
use crate::spec::ServiceSpec;
use crate::state::ReplicatedState;
use crate::state::tables::Tables;
use crate::state::version::RENEWAL_REPORTS_LEVEL;

/// Stands in for the row of a primary that has not renewed its lease since the cluster began to
/// store renewal reports.
static EMPTY_HOLDER_ROW: LeaseHolderRow = LeaseHolderRow { renewal: None, former: Vec::new() };

impl<'a> FailoverEvidence<'a> {
    /// Collects the evidence about `service` from `state`. `approval` is the id of the approval
    /// request that a promotion would rely on. Returns `None` if the service does not exist or has
    /// no role row.
    pub fn of(
        state: &'a ReplicatedState,
        service: &ServiceName,
        approval: Option<Revision>,
    ) -> Option<Self> {
        let spec = &state.services().get(service)?.spec;
        let role = state.roles().get(service)?.as_ref();
        let key = role.fence.as_ref().map(|fence| (service.clone(), fence.operation));
        let operation = key.and_then(|key| state.operations().get(&key));
        let request = operation.and_then(|row| row.approval.as_ref());
        let approval = request.filter(|request| Some(request.id) == approval);
        Some(Self::from_tables(&state.tables, service, spec, role, approval))
    }

    /// Collects the evidence for the given `role`, which may be a modified copy that has not been
    /// saved to `rows` yet.
    pub(in crate::state) fn from_tables(
        rows: &'a Tables,
        service: &ServiceName,
        spec: &'a ServiceSpec,
        role: &'a ServiceRole,
        approval: Option<&'a Approval>,
    ) -> Self {
        let level = rows.cluster_row().feature_level;
        let stored_holder_row =
            || rows.holders().get(service).map_or(&EMPTY_HOLDER_ROW, |row| &**row);
        let holder_row = (level >= RENEWAL_REPORTS_LEVEL).then(stored_holder_row);
        let policy = match holder_row {
            Some(row) => row.policy_in_force(&spec.policy),
            None => spec.policy.clone(),
        };
        let outstanding = rows.outstanding().get(service).map(|row| &**row);
        let fencing_evidence = rows.outs().get(service).map(|row| &**row);
        let newest = role.operation.and_then(|id| rows.operations().get(&(service.clone(), id)));
        let approval_candidate =
            newest.and_then(|row| row.approval.as_ref()).map(|request| &request.candidate);
        let is_denied = is_failover_denied(rows, service);
        let sessions = rows.sessions();
        let is_automatic_failover =
            newest.is_some_and(|row| row.is_automatic() && !row.kind.is_switchover());
        let extras = rows.extras().get(service).zip(role.operation);
        let allowed_region = extras.and_then(|(extras, id)| extras.approved_region_of(id));
        let switchover = role.fence.as_ref().filter(|fence| fence.kind.is_switchover());
        let switchover_id = switchover.map(|fence| fence.operation);
        let outage = extras.and_then(|(extras, _)| extras.staged.as_ref());
        let drill = outage.filter(|outage| Some(outage.operation) == switchover_id);
        let branch =
            extras.and_then(|(extras, _)| extras.lineage.as_ref()?.find_by_epoch(role.epoch));
        Self {
            spec,
            policy,
            role,
            sessions,
            holder_row,
            outstanding,
            fencing_evidence,
            approval,
            approval_candidate,
            is_denied,
            is_automatic_failover,
            allowed_region,
            drill,
            has_never_admitted_clients: branch.is_some_and(|branch| branch.name.is_none()),
            follows_external_primary: rows.external_primary(service).is_some(),
            level,
        }
    }
}

/// Returns true if approvers have denied a failover since the current primary was chosen, and no
/// lease renewal has withdrawn that request or a later one.
fn is_failover_denied(rows: &Tables, service: &ServiceName) -> bool {
    let newest_first = rows.role_operations_of(service).rev().map(|(_, row)| row);
    let since_last_grant = newest_first.take_while(|row| row.to.is_none());
    for request in since_last_grant.filter_map(|row| row.approval.as_ref()) {
        let is_withdrawn = request.terms.as_ref().map(|terms| !terms.withdrawn.is_empty());
        // Skip requests that the Raft leader withdrew by itself. Only a withdrawal by a lease
        // renewal shows that the primary recovered, and cancels an earlier denial.
        if request.survives_lease_renewal() && is_withdrawn != Some(false) {
            continue;
        }
        if is_withdrawn == Some(true) {
            return false;
        }
        if request.is_denied() {
            return true;
        }
    }
    false
}
