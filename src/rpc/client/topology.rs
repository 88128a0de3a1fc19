//! Services.

use regent_core::command::Expect;
use regent_core::id::{Epoch, InstanceName, PartitionName, ServiceName};
use regent_core::spec::{ServiceSettings, ServiceSpec};

use super::watch::{ServiceEvents, Watch};
use super::{CallError, Client};
use crate::convert::common::{
    self, Freshness, epoch_to_proto, expect_to_proto, freshness_to_proto,
};
use crate::convert::maintenance::settings_to_proto;
use crate::convert::topology::spec_to_proto;
use crate::method;
use crate::pb::v1;

impl Client {
    /// Declares or changes a service; with `dry_run` only says whether it would change anything.
    ///
    /// # Errors
    /// [`CallError`]; the field that is wrong is in its details.
    pub async fn apply_service(
        &self,
        spec: &ServiceSpec,
        expect: Expect,
        dry_run: bool,
    ) -> Result<v1::ApplyServiceResponse, CallError> {
        self.declare_service(spec, None, expect, dry_run).await
    }

    /// The same, with the settings of its PostgreSQL servers; `None`: they stay as they are.
    ///
    /// # Errors
    /// [`CallError`]; the field that is wrong is in its details.
    pub async fn declare_service(
        &self,
        spec: &ServiceSpec,
        settings: Option<&ServiceSettings>,
        expect: Expect,
        dry_run: bool,
    ) -> Result<v1::ApplyServiceResponse, CallError> {
        let (spec, expect) = (Some(spec_to_proto(spec)), expect_to_proto(expect));
        let settings = settings.map(settings_to_proto);
        let message =
            |request| v1::ApplyServiceRequest { request, spec, expect, dry_run, settings };
        self.write(method::APPLY_SERVICE, message).await
    }

    /// One service.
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

    /// All services, page after page. The stamp is the first page's: nothing in the answer is older.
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

    /// One page of [`Client::list_services`]: names above `after`, in their order. There are more
    /// when the answer says so.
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
        let (name, expect) = (name.to_string(), expect_to_proto(expect));
        let message = |request| v1::DeleteServiceRequest { request, name, expect };
        self.write(method::DELETE_SERVICE, message).await
    }

    /// Lets a quarantined service go on.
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

    /// Says that the host of an instance is lost for good, and that another one takes its place.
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

    /// Gives a partition to an instance under a new epoch; `None`: the partition has no owner from
    /// then on.
    ///
    /// # Errors
    /// [`CallError`]; refused when another epoch than `seen` is in force.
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

    /// Sees every change of one service, or of all.
    pub fn watch_services(
        &self,
        name: Option<ServiceName>,
        from: common::From,
    ) -> Watch<ServiceEvents> {
        Watch::new(self.clone(), ServiceEvents { name }, from)
    }
}
