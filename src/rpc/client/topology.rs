//! Client methods that declare, read, watch and delete services.

use regent_core::command::Expect;
use regent_core::id::{Epoch, InstanceName, PartitionName, ServiceName};
use regent_core::spec::{ServiceSettings, ServiceSpec};

use super::watch::{ServiceEvents, Watch};
use super::{CallError, Client};
use crate::convert::common::{
    self, Freshness, epoch_to_proto, freshness_to_proto, precondition_to_proto,
};
use crate::convert::maintenance::settings_to_proto;
use crate::convert::topology::spec_to_proto;
use crate::method;
use crate::pb::v1;

impl Client {
    /// Declares or changes a service. With `dry_run`, it only reports whether anything would
    /// change.
    ///
    /// # Errors
    /// [`CallError`], whose details identify any invalid field.
    #[doc(hidden)]
    pub async fn apply_service(
        &self,
        spec: &ServiceSpec,
        expect: Expect,
        dry_run: bool,
    ) -> Result<v1::ApplyServiceResponse, CallError> {
        self.declare_service(spec, None, expect, dry_run).await
    }

    /// Declares or changes a service together with its PostgreSQL settings. If `settings` is
    /// `None`, they stay unchanged.
    ///
    /// # Errors
    /// [`CallError`], whose details identify any invalid field.
    #[doc(hidden)]
    pub async fn declare_service(
        &self,
        spec: &ServiceSpec,
        settings: Option<&ServiceSettings>,
        expect: Expect,
        dry_run: bool,
    ) -> Result<v1::ApplyServiceResponse, CallError> {
        let (spec, expect) = (Some(spec_to_proto(spec)), precondition_to_proto(expect));
        let settings = settings.map(settings_to_proto);
        let message =
            |request| v1::ApplyServiceRequest { request, spec, expect, dry_run, settings };
        self.write(method::APPLY_SERVICE, message).await
    }

    /// Returns the declaration and state of a service.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn get_service(
        &self,
        name: &ServiceName,
        read: Freshness,
    ) -> Result<v1::GetServiceResponse, CallError> {
        let (name, read) = (name.to_string(), freshness_to_proto(read));
        let request = v1::GetServiceRequest { name, read };
        self.read(method::GET_SERVICE, &request).await
    }

    /// Returns all services, fetching every page. The response has the stamp (revision) of the
    /// first page, so no row is older than that stamp.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_services(
        &self,
        read: Freshness,
    ) -> Result<v1::ListServicesResponse, CallError> {
        let request =
            v1::ListServicesRequest { read: freshness_to_proto(read), after: String::new() };
        self.list(method::LIST_SERVICES, request).await
    }

    /// Returns one page of [`Client::list_services`]: the names that sort after `after`, in order.
    /// The response's `more` field is true if further pages exist.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_services_after(
        &self,
        after: &str,
        read: Freshness,
    ) -> Result<v1::ListServicesResponse, CallError> {
        let request =
            v1::ListServicesRequest { read: freshness_to_proto(read), after: after.to_owned() };
        self.fetch_page(method::LIST_SERVICES, &request).await
    }

    /// Removes a service.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn delete_service(
        &self,
        name: &ServiceName,
        expect: Expect,
    ) -> Result<v1::DeleteServiceResponse, CallError> {
        let (name, expect) = (name.to_string(), precondition_to_proto(expect));
        let message = |request| v1::DeleteServiceRequest { request, name, expect };
        self.write(method::DELETE_SERVICE, message).await
    }

    /// Releases a service from quarantine.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn release_quarantine(
        &self,
        service: &ServiceName,
        reason: &str,
    ) -> Result<v1::ReleaseQuarantineResponse, CallError> {
        let (service, reason) = (service.to_string(), reason.to_owned());
        let message = |request| v1::ReleaseQuarantineRequest { request, service, reason };
        self.write(method::RELEASE_QUARANTINE, message).await
    }

    /// Declares that an instance's host is permanently lost, and that another host replaces it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn replace_instance(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
        reason: &str,
    ) -> Result<v1::ReplaceInstanceResponse, CallError> {
        let message = |request| v1::ReplaceInstanceRequest {
            request,
            service: service.to_string(),
            instance: instance.to_string(),
            reason: reason.to_owned(),
        };
        self.write(method::REPLACE_INSTANCE, message).await
    }

    /// Assigns a partition to an instance under a new epoch. If `to` is `None`, the partition is
    /// left without an owner.
    ///
    /// # Errors
    /// [`CallError`]. The call is refused if the current epoch is not `seen`.
    pub async fn assign_partition(
        &self,
        service: &ServiceName,
        partition: &PartitionName,
        to: Option<&InstanceName>,
        seen: Epoch,
    ) -> Result<v1::AssignPartitionResponse, CallError> {
        let message = |request| v1::AssignPartitionRequest {
            request,
            service: service.to_string(),
            partition: partition.to_string(),
            to: to.map(ToString::to_string).unwrap_or_default(),
            seen: Some(epoch_to_proto(seen)),
        };
        self.write(method::ASSIGN_PARTITION, message).await
    }

    /// Returns a watch that delivers every change to one service, or to all services if `name` is
    /// `None`.
    pub fn watch_services(
        &self,
        name: Option<ServiceName>,
        from: common::From,
    ) -> Watch<ServiceEvents> {
        Watch::new(self.clone(), ServiceEvents { name }, from)
    }
}
