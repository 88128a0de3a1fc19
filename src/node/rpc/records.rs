//! Implements the RPCs that list, show and abort operations of any kind.

use std::ops::Bound;

use regent_core::command::{RoleCommand, StateCommand};
use regent_core::id::{Revision, ServiceName};
use regent_core::reply::{Rejection, Reply};
use regent_core::state::ReplicatedState;
use regent_core::state::bindings::AccessScope;
use regent_core::state::operations::{
    OperationFamily, OperationRecord, OperationRecordKey, record_key_range,
};
use regent_core::state::role::announcement;
use regent_core::state::version::OPERATIONS_LEVEL;
use regent_rpc::convert::common::parse_service_name;
use regent_rpc::convert::records::record_to_proto;
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use tokio::time::Instant;
use tonic::Status;

use super::arguments::parse_reason;
use super::operation::OperationHandler;
use super::page::first_page;

/// Parses the service name of a request. Returns `None` if the request has only an id, which is
/// enough for a move because a move belongs to no single service.
pub(super) fn parse_optional_service(
    service: &str,
    id: u64,
) -> Result<Option<ServiceName>, Status> {
    Ok(if service.is_empty() && id > 0 {
        None
    } else {
        Some(parse_service_name("service", service)?)
    })
}

/// Returns one page of the operations after the key `after`, and whether more pages follow.
pub(super) fn list(
    state: &ReplicatedState,
    reach: AccessScope<'_>,
    service: Option<&ServiceName>,
    after: OperationRecordKey,
    open_since: Option<Revision>,
) -> (Vec<v1::Operation>, bool) {
    let all = state.all_operations();
    let from = after.max(record_key_range(service).start().clone());
    // Below feature level 18, few records store the revision at which they ended.
    let is_requested = |record: &OperationRecord| {
        let has_ended_since =
            |since| record.stage_revision() > since || record.stage_revision() == Revision(0);
        record.end.is_none() || open_since.is_none_or(has_ended_since)
    };
    let rows = all.range((Bound::Excluded(from), Bound::Unbounded));
    let rows = rows.take_while(|((of, _), _)| service.is_none() || of.as_ref() == service);
    first_page(
        rows.filter(|((of, _), record)| {
            is_requested(record) && of.as_ref().is_none_or(|name| reach.covers_service(name))
        })
        .map(|(key, record)| record_to_proto(state, key, record)),
    )
}

/// Returns the operation with this id, or the newest operation if `id` is 0.
pub(super) fn show(
    state: &ReplicatedState,
    service: Option<ServiceName>,
    id: u64,
    all_kinds: bool,
) -> Result<v1::Operation, Status> {
    let all = state.all_operations();
    let found =
        all.range(record_key_range(service.as_ref())).rev().find(|((_, own), record)| match id {
            0 => all_kinds || record.family == OperationFamily::RoleChange,
            id => own.0 == id,
        });
    found.map(|(key, record)| record_to_proto(state, key, record)).ok_or_else(|| {
        let parts = [service.map(|name| name.to_string()), (id > 0).then(|| id.to_string())];
        status::not_found("operation", &parts.into_iter().flatten().collect::<Vec<_>>().join(" "))
    })
}

impl OperationHandler {
    pub(super) async fn abort_command(
        &self,
        request: &v1::AbortOperationRequest,
        until: Instant,
    ) -> Result<StateCommand, Status> {
        let (service, reason) = (
            parse_optional_service(&request.service, request.operation)?,
            parse_reason(&request.reason)?,
        );
        let key = (service.clone(), Revision(request.operation));
        self.0.reads.wait_linearizable(until).await?;
        let record = self.0.state.read().all_operations().get(&key).cloned();
        if let Some(record) = record.filter(|record| record.family != OperationFamily::RoleChange) {
            let state = self.0.state.read();
            check_abortable(&state, key.1, &record)?;
            return state.abort_command(key, record.family, reason).ok_or_else(|| {
                let hint = "an approver can run `regent deny` or `regent approvals withdraw`";
                status::refused(
                    "wrong_phase",
                    "a takeover cannot be aborted; only its approvers can cancel it",
                    hint,
                )
            });
        }
        let service = service
            .ok_or_else(|| status::not_found("operation", &request.operation.to_string()))?;
        let role = self.read_role(&service, until).await?;
        let open = role.fence.as_ref().map(|open| (open.operation, open.fence));
        let open = open.or_else(|| {
            announcement::announced_operation_id(&self.0.state.read(), &service, &role)
                .map(|id| (id, id))
        });
        let Some((_, fence)) = open.filter(|(id, _)| [0, id.0].contains(&request.operation)) else {
            let why =
                format!("no such failover or switchover of {:?} is in progress", service.as_str());
            let hint = "see `regent operations list`; once the new primary has been appointed, \
                        only another switchover or failover can change it back";
            return Err(status::refused("fence_not_open", why, hint));
        };
        Ok(StateCommand::Role(service, RoleCommand::CloseFence { fence, reason }))
    }
}

/// Refuses an abort that can have no effect. Some command handlers silently ignore a late abort,
/// but the operator must learn that nothing was aborted.
fn check_abortable(
    state: &ReplicatedState,
    id: Revision,
    record: &OperationRecord,
) -> Result<(), Status> {
    if record.family == OperationFamily::HandOver && state.feature_level() < OPERATIONS_LEVEL {
        return Err(status::command_rejected(&Rejection::FeatureLevel {
            need: OPERATIONS_LEVEL,
            have: state.feature_level(),
        }));
    }
    if record.end.is_some() {
        let why = format!("{} {id} has already ended: {}", record.kind, record.stage());
        let hint = match state.moves().get(&id).is_some_and(|row| row.closes) {
            true => {
                "the zone or region that the operation moved primaries out of is still closed to \
                 primaries; `regent failback` or `regent moves abort` reopens it"
            }
            false => "see `regent operations list --open`",
        };
        return Err(status::refused("too_late", why, hint));
    }
    Ok(())
}

/// Returns an error if the abort came too late. The state machine replies `Unchanged` for a drill
/// that is already counting its rows, and for a handover that is already assigned.
pub(super) fn check_abort_reply(
    command: &StateCommand,
    reply: &Reply,
    id: u64,
) -> Result<(), Status> {
    match (command, reply) {
        (StateCommand::Drill(_) | StateCommand::Pair(..), Reply::Unchanged { .. }) => {
            let why = format!("operation {id} has progressed too far to be aborted");
            Err(status::refused("too_late", why, "see `regent operations show`"))
        }
        _ => Ok(()),
    }
}
