//! Implements `regent.v1.TopologyService`, which creates, reads, changes and deletes service
//! declarations.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_core::authz::{Permission, Principal};
use regent_core::command::{Expect, RoleCommand, ServiceCommand, ServiceSpecCommand, StateCommand};
use regent_core::id::{InstanceName, Revision, ServiceName};
use regent_core::reply::Reply;
use regent_core::spec::{ServiceSettings, ServiceSpec, SpecError, has_secret_reference};
use regent_core::state::ReplicatedState;
use regent_core::state::service::{DeclaredService, ServiceLifecycle};
use regent_core::state::version::{ACCESS_CONTROL_LEVEL, MAINTENANCE_LEVEL, REGIONS_LEVEL};
use regent_rpc::convert::common::{
    epoch_to_proto, freshness_from_proto, locality_to_proto, parse_instance_name,
    parse_partition_name, parse_precondition, parse_service_name, parse_text, require_epoch,
};
use regent_rpc::convert::maintenance::{settings_from_proto, settings_to_proto};
use regent_rpc::convert::topology::require_spec;
use regent_rpc::convert::{InvalidField, status};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::topology_service_server::TopologyService;
use regent_rpc::pb::v1::{
    ApplyServiceRequest, ApplyServiceResponse, AssignPartitionRequest, AssignPartitionResponse,
    DeleteServiceRequest, DeleteServiceResponse, GetServiceRequest, GetServiceResponse,
    ListServicesRequest, ListServicesResponse, ReleaseQuarantineRequest, ReleaseQuarantineResponse,
    WatchServicesRequest, WatchServicesResponse,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::election::unexpected_reply;
use super::guard::AdmittedCaller;
use super::page::first_page;
use super::watches::WatchServicesCall;
use crate::context::NodeContext;
use crate::watch::serve::WatchCall as _;
use crate::watch::service_view_for_caller;

/// How long a request waits for a new cluster to reach the feature level that the request needs.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(5);
const FEATURE_LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The gRPC handler for `TopologyService`.
pub struct TopologyHandler(pub Arc<NodeContext>);

impl TopologyHandler {
    /// Returns the service as it would be after this declaration is applied.
    fn preview(
        &self,
        by: &Principal,
        spec: &ServiceSpec,
        settings: Option<&ServiceSettings>,
    ) -> (v1::Stamp, v1::Service) {
        let state = self.0.state.read();
        let row = state.services().get(&spec.name);
        let would_be = DeclaredService {
            life: row.map_or(ServiceLifecycle::Declared, |row| row.life),
            created: row.map_or(Revision(0), |row| row.created),
            changed: row.map_or(Revision(0), |row| row.changed),
            quarantine: None,
            spec: spec.clone(),
        };
        let mut service = service_view_for_caller(&state, by, &spec.name, &would_be);
        if let Some(settings) = settings {
            service.settings = Some(settings_to_proto(&settings.with_secrets_hidden(true)));
        }
        (self.0.response_stamp(&state, 0), service)
    }

    /// Runs the state machine's checks on a declaration without applying it. Returns whether the
    /// declaration would change anything.
    async fn validate_declaration(
        &self,
        caller: &AdmittedCaller,
        spec: &ServiceSpec,
        settings: Option<&ServiceSettings>,
        expect: Expect,
    ) -> Result<bool, Status> {
        self.0.reads.wait_linearizable(caller.until).await?;
        let by = (&caller.principal, self.0.clock.wall());
        let judged = self.0.state.read().dry_run_declaration(by, spec, settings, expect);
        judged.map_err(|why| status::command_rejected(&why))
    }

    /// True if the agents must validate these settings first. A new service has no agents to do so.
    fn needs_agent_check(&self, name: &ServiceName, settings: &ServiceSettings) -> bool {
        let state = self.0.state.read();
        let is_known = state.maintenance().get(name).is_some_and(|row| row.settings == *settings);
        !is_known && !settings.is_empty() && state.services().contains_key(name)
    }

    /// Has PostgreSQL validate new settings on each instance whose agent is connected. Returns the
    /// names of the instances that did so.
    async fn check_on_instances(
        &self,
        name: &ServiceName,
        settings: &ServiceSettings,
    ) -> Result<Vec<String>, Status> {
        let mut checked_by = Vec::new();
        let mut problems: Vec<(String, String)> = Vec::new();
        for (instance, checked) in self.0.check_settings(name, settings).await {
            if checked.unchecked.is_empty() {
                checked_by.push(instance.to_string());
            }
            for (field, why) in checked.problems {
                let text = format!("postgresql.{field}: {instance} rejects this setting: {why}");
                problems.push((format!("settings.{field}"), text));
            }
        }
        let Some((field, _)) = problems.first() else { return Ok(checked_by) };
        let hint = "correct the setting; nothing was changed".to_owned();
        let refused =
            status::Refused { field: field.clone(), hint, ..status::Refused::of("invalid") };
        let all: Vec<String> = problems.into_iter().map(|(_, text)| text).collect();
        Err(refused.into_status(tonic::Code::InvalidArgument, all.join("\n")))
    }

    /// Waits briefly for the cluster to reach feature level `level`, and returns the actual level.
    /// A new cluster raises its level within a second or two.
    async fn wait_for_feature_level(&self, level: u32, until: Instant) -> u32 {
        let until = until.min(Instant::now() + FEATURE_LEVEL_TIMEOUT);
        loop {
            let present = self.0.state.read().cluster_row().feature_level;
            if present >= level || Instant::now() >= until {
                return present;
            }
            tokio::time::sleep(FEATURE_LEVEL_POLL_INTERVAL).await;
        }
    }

    /// Converts and validates a request's PostgreSQL settings, and checks that the cluster's
    /// feature level supports them.
    async fn validated_settings(
        &self,
        spec: &ServiceSpec,
        settings: Option<v1::PostgresSettings>,
        until: Instant,
    ) -> Result<Option<ServiceSettings>, Status> {
        let Some(settings) = settings.map(settings_from_proto).transpose()? else {
            return Ok(None);
        };
        let settings = self.0.with_secrets(spec, settings, until).await?;
        let stored = self.0.state.read().maintenance().get(&spec.name).cloned();
        reject_if_invalid(
            settings.check_new_unsafe_settings(stored.as_ref().map(|row| &row.settings), spec),
            "",
        )?;
        let needed = if settings.is_empty() { 0 } else { MAINTENANCE_LEVEL };
        let level = self.wait_for_feature_level(needed, until).await;
        if level >= MAINTENANCE_LEVEL || settings.is_empty() {
            return Ok((level >= MAINTENANCE_LEVEL).then_some(settings));
        }
        let why = format!(
            "PostgreSQL settings require feature level {MAINTENANCE_LEVEL}, but the cluster is at \
             level {level}, which supports only the features of an older release"
        );
        Err(status::refused("feature_level", why, "upgrade all coordinators first"))
    }
}

impl NodeContext {
    /// Validates a request's settings, and replaces their placeholders with the stored secrets.
    pub(super) async fn with_secrets(
        &self,
        spec: &ServiceSpec,
        mut settings: ServiceSettings,
        until: Instant,
    ) -> Result<ServiceSettings, Status> {
        // Validating first bounds the length of each string that is searched for secrets.
        reject_if_invalid(settings.validate(spec), "")?;
        if !settings.has_secret_markers() {
            return Ok(settings);
        }
        self.reads.wait_linearizable(until).await?;
        let state = self.state.read();
        let stored = state.maintenance().get(&spec.name).map(|row| row.settings.clone());
        reject_if_invalid(settings.restore_secrets(&stored.unwrap_or_default()), "")?;
        let levels = state.extras().get(&spec.name).map(|row| &row.agent_levels);
        let is_old = |name: &&InstanceName| {
            levels.and_then(|it| it.get(*name)).is_none_or(|it| *it < ACCESS_CONTROL_LEVEL)
        };
        let old = state.roles().get(&spec.name).and_then(|role| role.instances.keys().find(is_old));
        match old.filter(|_| {
            settings.texts_with_quoting_context().any(|(_, text)| has_secret_reference(text))
        }) {
            Some(instance) => {
                let why = format!(
                    "the agent of {instance} runs an older release that cannot read a secret from \
                     a file"
                );
                Err(status::refused("feature_level", why, "upgrade that agent first"))
            }
            None => Ok(settings),
        }
    }
}

/// Validates a declaration and reports all problems at once, so that the operator can fix them
/// together.
fn check_spec(spec: &ServiceSpec, state: &ReplicatedState) -> Result<(), Status> {
    reject_if_invalid(spec.validate(&state.cluster_row().timing), "spec.")
}

fn reject_if_invalid(problems: Vec<SpecError>, field_prefix: &str) -> Result<(), Status> {
    let Some(first) = problems.first() else { return Ok(()) };
    let all: Vec<String> = problems.iter().map(ToString::to_string).collect();
    Err(status::Refused {
        field: format!("{field_prefix}{}", first.field),
        hint: first.fix.to_string(),
        ..status::Refused::of("invalid")
    }
    .into_status(tonic::Code::InvalidArgument, all.join("\n")))
}

#[regent_boxed::boxed]
impl TopologyService for TopologyHandler {
    type WatchServicesStream = BoxStream<'static, Result<WatchServicesResponse, Status>>;

    async fn apply_service(
        &self,
        request: Request<ApplyServiceRequest>,
    ) -> Result<Response<ApplyServiceResponse>, Status> {
        let resource = request.get_ref().spec.as_ref().map_or("", |spec| spec.name.as_str());
        let caller = self.0.admit_request_by_role(&request, Permission::ServicesWrite, resource)?;
        let request = request.into_inner();
        let spec = require_spec(request.spec)?;
        let expect = parse_precondition("expect", request.expect)?;
        let put = |settings: Option<ServiceSettings>| {
            let (spec, settings) = (Box::new(spec.clone()), settings.map(Box::new));
            StateCommand::Spec(ServiceSpecCommand::Put { spec, expect, settings })
        };
        let (name, by, until) = (spec.name.clone(), caller.principal.clone(), caller.until);
        // Check the caller's binding before any response can reveal something about the stored
        // declaration.
        let bound = self.0.state.read().access_scope(&by).check_command(&put(None));
        bound.map_err(|why| {
            self.0.refuse_outside_binding(&by, Permission::ServicesWrite, name.as_str(), &why)
        })?;
        check_spec(&spec, &self.0.state.read())?;
        let settings = self.validated_settings(&spec, request.settings, until).await?;
        self.wait_for_feature_level(spec.policy.feature_level_to_enforce(), until).await;
        if spec.policy.feature_level_to_enforce() >= REGIONS_LEVEL {
            self.0.require_regions_level()?;
        }
        let unchecked = settings.as_ref().filter(|it| self.needs_agent_check(&name, it));
        let judged = match request.dry_run || unchecked.is_some() {
            true => self.validate_declaration(&caller, &spec, settings.as_ref(), expect).await,
            false => Ok(true),
        };
        // PostgreSQL loads libraries while it checks settings, so agents must not receive settings
        // that the state machine would refuse.
        let checked_by = match unchecked.filter(|_| judged.is_ok()) {
            Some(settings) => self.check_on_instances(&name, settings).await?,
            None => Vec::new(),
        };
        if request.dry_run {
            let (changed, (stamp, service)) =
                (judged?, self.preview(&by, &spec, settings.as_ref()));
            let (stamp, service) = (Some(stamp), Some(service));
            return Ok(Response::new(ApplyServiceResponse { stamp, changed, service, checked_by }));
        }
        // Even a declaration that will be refused goes through the Raft log, so that the refusal is
        // recorded and a retry gets the same reply.
        let command = put(settings);
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let Some(revision) = reply.revision() else { return Err(unexpected_reply(&reply)) };
        let changed = !matches!(reply, Reply::Unchanged { .. });
        // This coordinator may have forwarded the command and not yet applied it. Wait, so that the
        // response shows the new row.
        self.0.reads.wait_applied(revision, until).await?;
        let state = self.0.state.read();
        let row = state.services().get(&name);
        Ok(Response::new(ApplyServiceResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            changed,
            service: row.map(|row| service_view_for_caller(&state, &by, &name, row)),
            checked_by,
        }))
    }

    async fn get_service(
        &self,
        request: Request<GetServiceRequest>,
    ) -> Result<Response<GetServiceResponse>, Status> {
        let resource = &request.get_ref().name;
        let caller = self.0.admit_request(&request, Permission::ServicesRead, resource)?;
        let GetServiceRequest { name, read } = request.into_inner();
        let name = parse_service_name("name", &name)?;
        let age_ms = self.0.reads.wait_fresh(freshness_from_proto(read), caller.until).await?;
        let state = self.0.state.read();
        let Some(row) = state.services().get(&name) else {
            return Err(status::not_found("service", name.as_str()));
        };
        let service = Some(service_view_for_caller(&state, &caller.principal, &name, row));
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        let node_locality = self.0.leadership.own_locality().as_ref().map(locality_to_proto);
        Ok(Response::new(GetServiceResponse { stamp, service, node_locality }))
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        let caller =
            self.0.admit_request_by_role(&request, Permission::ServicesRead, "services")?;
        let ListServicesRequest { read, after } = request.into_inner();
        let age_ms = self.0.reads.wait_fresh(freshness_from_proto(read), caller.until).await?;
        let state = self.0.state.read();
        let above = (Bound::Excluded(after.as_str()), Bound::Unbounded);
        let (by, reach) = (&caller.principal, state.access_scope(&caller.principal));
        let rows =
            state.services().range::<str, _>(above).filter(|(name, _)| reach.covers_service(name));
        let (services, more) =
            first_page(rows.map(|(name, row)| service_view_for_caller(&state, by, name, row)));
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        Ok(Response::new(ListServicesResponse { stamp, services, more }))
    }

    async fn delete_service(
        &self,
        request: Request<DeleteServiceRequest>,
    ) -> Result<Response<DeleteServiceResponse>, Status> {
        let resource = &request.get_ref().name;
        let caller = self.0.admit_request(&request, Permission::ServicesWrite, resource)?;
        let request = request.into_inner();
        let command = StateCommand::Service(
            parse_service_name("name", &request.name)?,
            ServiceCommand::Delete { expect: parse_precondition("expect", request.expect)? },
        );
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(DeleteServiceResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }

    /// Serves the same stream as [`super::watches`], but decoded. Only calls that bypass that
    /// module reach this method.
    async fn watch_services(
        &self,
        request: Request<WatchServicesRequest>,
    ) -> Result<Response<Self::WatchServicesStream>, Status> {
        let watch = WatchServicesCall(self.0.clone()).watch(request).await?;
        Ok(Response::new(watch.decoded().boxed()))
    }

    async fn release_quarantine(
        &self,
        request: Request<ReleaseQuarantineRequest>,
    ) -> Result<Response<ReleaseQuarantineResponse>, Status> {
        let resource = &request.get_ref().service;
        let caller = self.0.admit_request(&request, Permission::ServicesWrite, resource)?;
        let request = request.into_inner();
        let reason = parse_text("reason", &request.reason)?;
        if reason.trim().is_empty() {
            let fix = "explain why it is safe to continue; the reason is recorded in the audit log";
            return Err(InvalidField::new("reason", "it is empty or missing", fix).into());
        }
        let service = parse_service_name("service", &request.service)?;
        let command = StateCommand::Service(
            service,
            ServiceCommand::ReleaseQuarantine { reason: reason.into() },
        );
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let stamp = Some(self.0.stamp_at_revision(reply.revision()));
        Ok(Response::new(ReleaseQuarantineResponse { stamp }))
    }

    async fn replace_instance(
        &self,
        request: Request<v1::ReplaceInstanceRequest>,
    ) -> Result<Response<v1::ReplaceInstanceResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::ServicesWrite,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let reason = parse_text("reason", &request.reason)?;
        if reason.trim().is_empty() {
            let fix = "explain how you know that the host is lost; the reason is recorded in the \
                       audit log";
            return Err(InvalidField::new("reason", "it is empty or missing", fix).into());
        }
        let service = parse_service_name("service", &request.service)?;
        let instance = parse_instance_name("instance", &request.instance)?;
        let command = StateCommand::Role(
            service,
            RoleCommand::ReplaceInstance { instance, reason: reason.into() },
        );
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let stamp = Some(self.0.stamp_at_revision(reply.revision()));
        Ok(Response::new(v1::ReplaceInstanceResponse { stamp }))
    }

    async fn assign_partition(
        &self,
        request: Request<AssignPartitionRequest>,
    ) -> Result<Response<AssignPartitionResponse>, Status> {
        let resource = &request.get_ref().service;
        let caller = self.0.admit_request(&request, Permission::ServicesWrite, resource)?;
        let request = request.into_inner();
        let to = match request.to.as_str() {
            "" => None,
            to => Some(parse_instance_name("to", to)?),
        };
        let command = StateCommand::Service(
            parse_service_name("service", &request.service)?,
            ServiceCommand::AssignPartition {
                partition: parse_partition_name("partition", &request.partition)?,
                to,
                seen: require_epoch("seen", request.seen)?,
            },
        );
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let Reply::Granted { epoch, revision } = reply else {
            return Err(unexpected_reply(&reply));
        };
        Ok(Response::new(AssignPartitionResponse {
            stamp: Some(self.0.stamp_at_revision(Some(revision))),
            epoch: Some(epoch_to_proto(epoch)),
        }))
    }
}
