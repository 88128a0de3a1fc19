//! Builds the `FailoverEvidence` of a service, which the checks in `grant_checks` then evaluate.
//!
//! The evidence comes only from replicated state, so that every coordinator collects the same.

use super::grant_checks::FailoverEvidence;
use super::holder::HolderRow;
use super::row::{Approval, ServiceRole};
use crate::id::{Revision, ServiceName};
use crate::spec::ServiceSpec;
use crate::state::ReplicatedState;
use crate::state::tables::Tables;
use crate::state::version::RENEWAL_REPORTS_LEVEL;

/// Stands in for the row of a primary that has not renewed its lease since the cluster began to
/// store renewal reports.
static EMPTY_HOLDER_ROW: HolderRow = HolderRow { renewal: None, former: Vec::new() };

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
        let operation = role.fence.as_ref().map(|fence| (service.clone(), fence.operation));
        let operation = operation.and_then(|key| state.operations().get(&key));
        let asked = operation.and_then(|row| row.approval.as_ref());
        let approval = asked.filter(|asked| Some(asked.id) == approval);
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
        let kept = rows.cluster().feature_level >= RENEWAL_REPORTS_LEVEL;
        let said = || rows.holders().get(service).map_or(&EMPTY_HOLDER_ROW, |row| &**row);
        let said = kept.then(said);
        let policy =
            said.map_or_else(|| spec.policy.clone(), |said| said.policy_in_force(&spec.policy));
        let outstanding = rows.outstanding().get(service).map(|row| &**row);
        let level = rows.cluster().feature_level;
        let fencing_evidence = rows.outs().get(service).map(|row| &**row);
        let open = rows
            .operations_of(service)
            .rev()
            .map(|(_, row)| row)
            .take_while(|row| row.to.is_none());
        let newest = role.operation.and_then(|id| rows.operations().get(&(service.clone(), id)));
        let approval_candidate =
            newest.and_then(|row| row.approval.as_ref()).map(|it| &it.candidate);
        let is_denied = open
            .filter_map(|row| row.approval.as_ref())
            // Skip requests that the Raft leader withdrew by itself. Only a withdrawal by a lease
            // renewal shows that the primary recovered, and cancels an earlier denial.
            .filter(|asked| {
                !asked.outlasts_renewals()
                    || asked.terms.as_ref().is_some_and(|it| it.withdrawn.is_empty())
            })
            .take_while(|asked| asked.terms.as_ref().is_none_or(|it| it.withdrawn.is_empty()))
            .any(Approval::is_denied);
        let sessions = rows.sessions();
        let is_automatic_failover =
            newest.is_some_and(|row| row.is_automatic() && !row.kind.is_planned());
        let extras = rows.extras().get(service).zip(role.operation);
        let allowed_region = extras.and_then(|(extras, id)| extras.approved_region_of(id));
        let planned = role.fence.as_ref().filter(|it| it.kind.is_planned()).map(|it| it.operation);
        let drill = extras
            .and_then(|(it, _)| it.staged.as_ref())
            .filter(|it| Some(it.operation) == planned);
        let branch = extras.and_then(|(it, _)| it.lineage.as_ref()?.find_by_epoch(role.epoch));
        Self {
            spec,
            policy,
            role,
            sessions,
            holder_row: said,
            outstanding,
            fencing_evidence,
            approval,
            approval_candidate,
            is_denied,
            is_automatic_failover,
            allowed_region,
            drill,
            has_never_admitted_clients: branch.is_some_and(|it| it.name.is_none()),
            level,
        }
    }
}
