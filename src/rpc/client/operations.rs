//! Client methods with which operators inspect roles and operations, request switchovers and other
//! changes, and answer approval requests.

use regent_core::id::{Epoch, InstanceName, Revision, ServiceName};
use regent_core::role::MaintenanceKind;
use tonic::Streaming;

use super::{CallError, Client, Safety};
use crate::calls::CoordinatorRpcConnection;
use crate::convert::common::{Freshness, epoch_to_proto, freshness_to_proto};
use crate::convert::maintenance::work_kind_to_proto;
use crate::method;
use crate::pb::v1;

fn name_or_empty<T: ToString>(name: Option<&T>) -> String {
    name.map(ToString::to_string).unwrap_or_default()
}

/// An operator's request to change the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleChangeRequest {
    pub service: ServiceName,
    /// The instance that becomes the primary; `None`: the best candidate.
    pub to: Option<InstanceName>,
    /// The operator's reason, which is recorded in the audit log.
    pub reason: String,
    /// The epoch that the caller last saw. The call is refused if the current epoch differs. `None`
    /// skips this check.
    pub seen: Option<Epoch>,
}

/// The former name of [`RoleChangeRequest`].
#[deprecated(note = "use RoleChangeRequest")]
pub type Wanted = RoleChangeRequest;

impl Client {
    /// Starts a planned switchover, in which the old primary stops and resigns first.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn switchover(
        &self,
        requested: &RoleChangeRequest,
    ) -> Result<v1::SwitchoverResponse, CallError> {
        self.switchover_to_region(requested, "").await
    }

    /// Starts a switchover to the best instance in `region`. Coordinators below feature level 10
    /// ignore the region.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn switchover_to_region(
        &self,
        requested: &RoleChangeRequest,
        region: &str,
    ) -> Result<v1::SwitchoverResponse, CallError> {
        let message = |request| v1::SwitchoverRequest {
            request,
            service: requested.service.to_string(),
            to: name_or_empty(requested.to.as_ref()),
            reason: requested.reason.clone(),
            seen: requested.seen.map(epoch_to_proto),
            to_region: region.to_owned(),
            override_freeze: false,
        };
        self.write(method::SWITCHOVER, message).await
    }

    /// Starts a failover to replace a primary that has failed.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn failover(
        &self,
        requested: &RoleChangeRequest,
    ) -> Result<v1::FailoverResponse, CallError> {
        let message = |request| v1::FailoverRequest {
            request,
            service: requested.service.to_string(),
            to: name_or_empty(requested.to.as_ref()),
            reason: requested.reason.clone(),
            seen: requested.seen.map(epoch_to_proto),
            to_region: String::new(),
            override_freeze: false,
        };
        self.write(method::FAILOVER, message).await
    }

    /// The newest restore or upgrade of a service.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn show_cutover(
        &self,
        service: &ServiceName,
    ) -> Result<Option<v1::Cutover>, CallError> {
        let request = v1::ShowCutoverRequest { service: service.to_string() };
        Ok(self.read(method::SHOW_CUTOVER, &request).await?.cutover)
    }

    /// Begins a restore or an upgrade. The client fills in the request id.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn begin_cutover(
        &self,
        requested: v1::BeginCutoverRequest,
    ) -> Result<v1::CutoverResponse, CallError> {
        let message = |request| v1::BeginCutoverRequest { request, ..requested };
        self.write(method::BEGIN_CUTOVER, message).await
    }

    /// Aborts a restore or an upgrade before its stage `swap`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn abort_cutover(
        &self,
        service: &ServiceName,
        id: u64,
        reason: &str,
    ) -> Result<v1::CutoverResponse, CallError> {
        let (service, reason) = (service.to_string(), reason.to_owned());
        let message = |request| v1::SteerCutoverRequest { request, service, id, reason };
        self.write(method::ABORT_CUTOVER, message).await
    }

    /// Begins the takeover from an external primary that Regent does not manage. With `prepare`, it
    /// only opens the approval request.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn take_over(
        &self,
        service: &ServiceName,
        prepare: bool,
        reason: &str,
    ) -> Result<v1::TakeOverSourceResponse, CallError> {
        let (service, reason) = (service.to_string(), reason.to_owned());
        let message = |request| v1::TakeOverSourceRequest { request, service, reason, prepare };
        self.write(method::TAKE_OVER_SOURCE, message).await
    }

    /// Aborts the role change in progress. If `operation` is set, it must be the id of that role
    /// change.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn abort_operation(
        &self,
        service: &ServiceName,
        operation: Option<Revision>,
        reason: &str,
    ) -> Result<v1::AbortOperationResponse, CallError> {
        let message = |request| v1::AbortOperationRequest {
            request,
            service: service.to_string(),
            operation: operation.map_or(0, |operation| operation.0),
            reason: reason.to_owned(),
        };
        self.write(method::ABORT_OPERATION, message).await
    }

    /// Starts a restart, reload or reinit of the given instances, or of all instances if the list
    /// is empty.
    ///
    /// # Errors
    /// [`CallError`].
    #[doc(hidden)]
    pub async fn begin_work(
        &self,
        service: &ServiceName,
        kind: MaintenanceKind,
        instances: &[InstanceName],
        reason: &str,
    ) -> Result<v1::BeginWorkResponse, CallError> {
        let (kind, in_place, discard) = work_kind_to_proto(kind);
        let message = |request| v1::BeginWorkRequest {
            request,
            service: service.to_string(),
            kind: kind.into(),
            instances: instances.iter().map(ToString::to_string).collect(),
            reason: reason.to_owned(),
            in_place,
            discard,
            force: false,
        };
        self.write(method::BEGIN_WORK, message).await
    }

    /// Aborts the restart, reload or reinit with the id `work`.
    ///
    /// # Errors
    /// [`CallError`].
    #[doc(hidden)]
    pub async fn end_work(
        &self,
        service: &ServiceName,
        work: Revision,
        reason: &str,
    ) -> Result<v1::EndWorkResponse, CallError> {
        let message = |request| v1::EndWorkRequest {
            request,
            service: service.to_string(),
            work: work.0,
            reason: reason.to_owned(),
        };
        self.write(method::END_WORK, message).await
    }

    /// Returns all operations of one service or of all services, sorted by service and then oldest
    /// first. It fetches every page, and the response has the stamp of the first page.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_operations(
        &self,
        service: Option<&ServiceName>,
        read: Freshness,
    ) -> Result<v1::ListOperationsResponse, CallError> {
        let (service, read) = (name_or_empty(service), freshness_to_proto(read));
        let request = v1::ListOperationsRequest { service, read, ..Default::default() };
        self.list(method::LIST_OPERATIONS, request).await
    }

    /// Returns one operation of a service, or the newest one if `operation` is `None`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn show_operation(
        &self,
        service: &ServiceName,
        operation: Option<Revision>,
        read: Freshness,
    ) -> Result<v1::ShowOperationResponse, CallError> {
        let request = v1::ShowOperationRequest {
            service: service.to_string(),
            operation: operation.map_or(0, |operation| operation.0),
            read: freshness_to_proto(read),
            all_kinds: false,
        };
        self.read(method::SHOW_OPERATION, &request).await
    }

    /// Streams a service's role and newest operation, first their current state and then on every
    /// change. Each message is complete, so after a disconnection the caller simply watches again.
    ///
    /// # Errors
    /// [`CallError`] if no coordinator opens the stream. Later errors arrive as the stream's
    /// status.
    pub async fn watch_operations(
        &self,
        service: &ServiceName,
    ) -> Result<Streaming<v1::WatchOperationsResponse>, CallError> {
        let request = v1::WatchOperationsRequest { service: service.to_string() };
        let open = |calls: CoordinatorRpcConnection, _| {
            method::WATCH_OPERATIONS.open(calls.channel(), &request)
        };
        self.retry(Safety::Read, open).await
    }

    /// Returns the roles of one service or of all services. It fetches every page, and the response
    /// has the stamp of the first page.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_roles(
        &self,
        service: Option<&ServiceName>,
        read: Freshness,
    ) -> Result<v1::ListRolesResponse, CallError> {
        let (service, read) = (name_or_empty(service), freshness_to_proto(read));
        let request = v1::ListRolesRequest { service, read, after: String::new() };
        self.list(method::LIST_ROLES, request).await
    }

    /// Returns the Raft leader's view of a service, the action that it would take, and anything
    /// that blocks the action.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn explain(&self, service: &ServiceName) -> Result<v1::ExplainResponse, CallError> {
        let request = v1::ExplainRequest { service: service.to_string() };
        self.read(method::EXPLAIN, &request).await
    }

    /// Pauses Regent's automatic management of a service.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn pause(
        &self,
        service: &ServiceName,
        reason: &str,
    ) -> Result<v1::PauseResponse, CallError> {
        let (service, reason) = (service.to_string(), reason.to_owned());
        let message = |request| v1::PauseRequest { request, service, reason };
        self.write(method::PAUSE, message).await
    }

    /// Lists the cluster's freeze windows, maintenance windows and schedules.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_windows(
        &self,
        freshness: Freshness,
    ) -> Result<v1::WindowsResponse, CallError> {
        let request = v1::ListWindowsRequest { read: freshness_to_proto(freshness) };
        self.call(Safety::Read, method::LIST_WINDOWS, &request).await
    }

    /// Adds a freeze window, maintenance window or schedule.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn add_window(&self, spec: v1::WindowSpec) -> Result<v1::WindowsResponse, CallError> {
        self.write(method::ADD_WINDOW, |request| v1::AddWindowRequest { request, spec: Some(spec) })
            .await
    }

    /// Removes a freeze window, maintenance window or schedule.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn remove_window(
        &self,
        id: u64,
        reason: &str,
    ) -> Result<v1::WindowsResponse, CallError> {
        let reason = reason.to_owned();
        self.write(method::REMOVE_WINDOW, |request| v1::RemoveWindowRequest { request, id, reason })
            .await
    }

    /// Ends a pause.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn resume(
        &self,
        service: &ServiceName,
        reason: &str,
    ) -> Result<v1::ResumeResponse, CallError> {
        let (service, reason) = (service.to_string(), reason.to_owned());
        let message = |request| v1::ResumeRequest { request, service, reason };
        self.write(method::RESUME, message).await
    }

    /// Lists the operations that wait for approval, for one service or for all. With `all`, it
    /// includes requests that were already answered.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_approvals(
        &self,
        service: Option<&ServiceName>,
        all: bool,
        read: Freshness,
    ) -> Result<v1::ListApprovalsResponse, CallError> {
        let (service, read) = (name_or_empty(service), freshness_to_proto(read));
        let request = v1::ListApprovalsRequest { service, read, all };
        self.read(method::LIST_APPROVALS, &request).await
    }

    /// Grants or denies an approval request.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn answer_approval(
        &self,
        service: &ServiceName,
        approval: Revision,
        granted: bool,
        reason: &str,
    ) -> Result<v1::AnswerApprovalResponse, CallError> {
        let message = |request| v1::AnswerApprovalRequest {
            request,
            service: service.to_string(),
            approval: approval.0,
            granted,
            unproven_fence: false,
            reason: reason.to_owned(),
        };
        self.write(method::ANSWER_APPROVAL, message).await
    }
}
