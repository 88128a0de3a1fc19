//! Roles and operations: what people see of them, and what they ask for.

use regent_core::id::{Epoch, InstanceName, Revision, ServiceName};
use regent_core::role::MaintenanceKind;
use tonic::Streaming;

use super::{CallError, Client, Safety};
use crate::calls::CoordinatorCalls;
use crate::convert::common::{Freshness, epoch_to_proto, freshness_to_proto};
use crate::convert::maintenance::work_kind_to_proto;
use crate::method;
use crate::pb::v1;

fn name_or_empty<T: ToString>(name: Option<&T>) -> String {
    name.map(ToString::to_string).unwrap_or_default()
}

/// A change of the primary, as an operator asks for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// Of which service.
    pub service: ServiceName,
    /// The instance that becomes the primary; `None`: the best candidate.
    pub to: Option<InstanceName>,
    /// Why, for the audit chain.
    pub reason: String,
    /// The epoch that the caller has seen. The call is refused when another one is in force;
    /// `None`: any.
    pub seen: Option<Epoch>,
}

impl Client {
    /// Changes the primary in order: the old one stops and resigns first.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn switchover(
        &self,
        requested: &Wanted,
    ) -> Result<v1::SwitchoverResponse, CallError> {
        self.switchover_to_region(requested, "").await
    }

    /// The same, to the best instance of a region. Nodes below feature level 10 ignore the region.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn switchover_to_region(
        &self,
        requested: &Wanted,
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

    /// Changes the primary because the old one is gone.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn failover(&self, requested: &Wanted) -> Result<v1::FailoverResponse, CallError> {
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

    /// Begins the takeover from an outside primary. With `prepare` it only opens the approval request.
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

    /// Gives up the role change that is open; with `operation` only if it is that one.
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

    /// Restarts, reloads or copies instances of a service; none: all of them.
    ///
    /// # Errors
    /// [`CallError`].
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

    /// Gives work up.
    ///
    /// # Errors
    /// [`CallError`].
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

    /// All operations of a service, or of all services: by service, the oldest first; page after
    /// page. The stamp is the first page's.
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

    /// One operation; `None`: the newest of the service.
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

    /// A service's role and newest operation, now and each time one of them changes. Every message
    /// is the whole of it, so after a break the caller just watches again.
    ///
    /// # Errors
    /// [`CallError`] when no node begins; later the stream's own status.
    pub async fn watch_operations(
        &self,
        service: &ServiceName,
    ) -> Result<Streaming<v1::WatchOperationsResponse>, CallError> {
        let request = v1::WatchOperationsRequest { service: service.to_string() };
        let open =
            |calls: CoordinatorCalls, _| method::WATCH_OPERATIONS.open(calls.channel(), &request);
        self.retry(Safety::Read, open).await
    }

    /// The roles of all services, or of one: page after page. The stamp is the first page's.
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

    /// What the leader knows of a service, what it would do, and why not.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn explain(&self, service: &ServiceName) -> Result<v1::ExplainResponse, CallError> {
        let request = v1::ExplainRequest { service: service.to_string() };
        self.read(method::EXPLAIN, &request).await
    }

    /// Keeps Regent's hands off a service.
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

    /// The freezes, times of maintenance and schedules that the nodes keep.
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

    /// Adds one of them.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn add_window(&self, spec: v1::WindowSpec) -> Result<v1::WindowsResponse, CallError> {
        self.write(method::ADD_WINDOW, |request| v1::AddWindowRequest { request, spec: Some(spec) })
            .await
    }

    /// Ends one of them.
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

    /// Operations that ask people, of a service or of all; with `all` those that were answered, too.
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

    /// Answers an approval.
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
