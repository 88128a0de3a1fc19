//! `regent.v1.TopologyService`: what services are declared.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_core::authz::{Principal, Verb};
use regent_core::command::{Command, Expect, RoleCommand, ServiceCommand, SpecCommand};
use regent_core::id::{InstanceName, Revision, ServiceName};
use regent_core::reply::Reply;
use regent_core::spec::{Problem, ServiceSpec, Settings, has_reference};
use regent_core::state::State;
use regent_core::state::service::{Life, Service};
use regent_core::state::version::{REGIONS_LEVEL, RIGHTS_LEVEL, UPKEEP_LEVEL};
use regent_rpc::convert::common::{
    epoch, epoch_out, expect, freshness, instance_name, locality_out, partition_name, service_name,
    text,
};
use regent_rpc::convert::topology::applied_spec;
use regent_rpc::convert::upkeep::{settings_in, settings_out};
use regent_rpc::convert::{Invalid, status};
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

use super::election::odd;
use super::guard::Caller;
use super::page::page;
use super::watches::WatchServicesCall;
use crate::context::NodeContext;
use crate::watch::serve::WatchCall as _;
use crate::watch::service_view_for;

/// How long settings wait until all members of a new cluster can read them.
const RISES_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Serves the topology.
pub struct TopologyHandler(pub Arc<NodeContext>);

impl TopologyHandler {
    /// The service as it would be after this declaration.
    fn preview(
        &self,
        by: &Principal,
        spec: &ServiceSpec,
        settings: Option<&Settings>,
    ) -> (v1::Stamp, v1::Service) {
        let state = self.0.state.read();
        let row = state.services().get(&spec.name);
        let would_be = Service {
            life: row.map_or(Life::Declared, |row| row.life),
            created: row.map_or(Revision(0), |row| row.created),
            changed: row.map_or(Revision(0), |row| row.changed),
            quarantine: None,
            spec: spec.clone(),
        };
        let mut service = service_view_for(&state, by, &spec.name, &would_be);
        if let Some(settings) = settings {
            service.settings = Some(settings_out(&settings.hidden(true)));
        }
        (self.0.stamp(&state, 0), service)
    }

    /// Whether the declaration changes anything, by the checks of its entry.
    async fn judge(
        &self,
        caller: &Caller,
        spec: &ServiceSpec,
        settings: Option<&Settings>,
        expect: Expect,
    ) -> Result<bool, Status> {
        self.0.reads.linearizable(caller.until).await?;
        let by = (&caller.principal, self.0.clock.wall());
        let judged = self.0.state.read().judge_declaration(by, spec, settings, expect);
        judged.map_err(|why| status::rejected(&why))
    }

    /// Whether agents have to check these settings. A new service has no agents.
    fn is_unchecked(&self, name: &ServiceName, settings: &Settings) -> bool {
        let state = self.0.state.read();
        let is_known = state.upkeep().get(name).is_some_and(|row| row.settings == *settings);
        !is_known && !settings.is_empty() && state.services().contains_key(name)
    }

    /// Has PostgreSQL check settings that are new, at each instance whose agent is connected. Returns the
    /// names of these.
    async fn check(&self, name: &ServiceName, settings: &Settings) -> Result<Vec<String>, Status> {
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

    /// The cluster's feature level. A new cluster rises to its level within a second or two: what needs
    /// `level` waits for that.
    async fn level_for(&self, level: u32, until: Instant) -> u32 {
        let until = until.min(Instant::now() + RISES_WITHIN);
        loop {
            let present = self.0.state.read().cluster().feature_level;
            if present >= level || Instant::now() >= until {
                return present;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Settings of a request, if they make sense for the service and every member can read them.
    async fn settings(
        &self,
        spec: &ServiceSpec,
        settings: Option<v1::PostgresSettings>,
        until: Instant,
    ) -> Result<Option<Settings>, Status> {
        let Some(settings) = settings.map(settings_in).transpose()? else { return Ok(None) };
        let settings = self.0.with_secrets(spec, settings, until).await?;
        let stored = self.0.state.read().upkeep().get(&spec.name).cloned();
        refuse(settings.new_bypasses(stored.as_ref().map(|row| &row.settings), spec), "")?;
        let needed = if settings.is_empty() { 0 } else { UPKEEP_LEVEL };
        let level = self.level_for(needed, until).await;
        if level >= UPKEEP_LEVEL || settings.is_empty() {
            return Ok((level >= UPKEEP_LEVEL).then_some(settings));
        }
        let why = format!(
            "PostgreSQL settings require feature level {UPKEEP_LEVEL}, but the cluster is at \
             level {level}, which supports only the features of an older release"
        );
        Err(status::refused("feature_level", why, "upgrade all coordinators first"))
    }
}

impl NodeContext {
    /// The valid settings of a request, with the stored secrets in place of its placeholders.
    pub(super) async fn with_secrets(
        &self,
        spec: &ServiceSpec,
        mut settings: Settings,
        until: Instant,
    ) -> Result<Settings, Status> {
        // This bounds the length of each text that is searched for secrets.
        refuse(settings.validate(spec), "")?;
        if !settings.has_markers() {
            return Ok(settings);
        }
        self.reads.linearizable(until).await?;
        let state = self.state.read();
        let stored = state.upkeep().get(&spec.name).map(|row| row.settings.clone());
        refuse(settings.restore_secrets(&stored.unwrap_or_default()), "")?;
        let levels = state.annexes().get(&spec.name).map(|row| &row.agent_levels);
        let is_old = |name: &&InstanceName| {
            levels.and_then(|it| it.get(*name)).is_none_or(|it| *it < RIGHTS_LEVEL)
        };
        let old = state.roles().get(&spec.name).and_then(|role| role.instances.keys().find(is_old));
        match old.filter(|_| settings.texts().any(|(_, text)| has_reference(text))) {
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

/// Every problem of a declaration at once, so that people fix it in one go.
fn check_spec(spec: &ServiceSpec, state: &State) -> Result<(), Status> {
    refuse(spec.validate(&state.cluster().timing), "spec.")
}

fn refuse(problems: Vec<Problem>, place: &str) -> Result<(), Status> {
    let Some(first) = problems.first() else { return Ok(()) };
    let all: Vec<String> = problems.iter().map(ToString::to_string).collect();
    Err(status::Refused {
        field: format!("{place}{}", first.field),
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
        let caller = self.0.admit_role(&request, Verb::ServicesWrite, resource)?;
        let request = request.into_inner();
        let spec = applied_spec(request.spec)?;
        let expect = expect("expect", request.expect)?;
        let put = |settings: Option<Settings>| {
            let (spec, settings) = (Box::new(spec.clone()), settings.map(Box::new));
            Command::Spec(SpecCommand::Put { spec, expect, settings })
        };
        let (name, by, until) = (spec.name.clone(), caller.principal.clone(), caller.until);
        // Before any answer tells of the stored declaration.
        let bound = self.0.state.read().reach(&by).check_command(&put(None));
        bound.map_err(|why| self.0.not_bound(&by, Verb::ServicesWrite, name.as_str(), &why))?;
        check_spec(&spec, &self.0.state.read())?;
        let settings = self.settings(&spec, request.settings, until).await?;
        self.level_for(spec.policy.level_to_obey(), until).await;
        if spec.policy.level_to_obey() >= REGIONS_LEVEL {
            self.0.knows_regions()?;
        }
        let unchecked = settings.as_ref().filter(|it| self.is_unchecked(&name, it));
        let judged = match request.dry_run || unchecked.is_some() {
            true => self.judge(&caller, &spec, settings.as_ref(), expect).await,
            false => Ok(true),
        };
        // PostgreSQL loads libraries for its check, so no agent sees settings that the log would refuse.
        let checked_by = match unchecked.filter(|_| judged.is_ok()) {
            Some(settings) => self.check(&name, settings).await?,
            None => Vec::new(),
        };
        if request.dry_run {
            let (changed, (stamp, service)) =
                (judged?, self.preview(&by, &spec, settings.as_ref()));
            let (stamp, service) = (Some(stamp), Some(service));
            return Ok(Response::new(ApplyServiceResponse { stamp, changed, service, checked_by }));
        }
        // A refusal goes through the log too, which records it and answers a repeated request as before.
        let command = put(settings);
        let reply = self.0.write(caller, request.request, &command).await?;
        let Some(revision) = reply.revision() else { return Err(odd(&reply)) };
        let changed = !matches!(reply, Reply::Unchanged { .. });
        // This node may have forwarded and not applied it yet; the answer shows the row it made.
        self.0.reads.applied(revision, until).await?;
        let state = self.0.state.read();
        let row = state.services().get(&name);
        Ok(Response::new(ApplyServiceResponse {
            stamp: Some(self.0.stamp(&state, 0)),
            changed,
            service: row.map(|row| service_view_for(&state, &by, &name, row)),
            checked_by,
        }))
    }

    async fn get_service(
        &self,
        request: Request<GetServiceRequest>,
    ) -> Result<Response<GetServiceResponse>, Status> {
        let resource = &request.get_ref().name;
        let caller = self.0.admit(&request, Verb::ServicesRead, resource)?;
        let GetServiceRequest { name, read } = request.into_inner();
        let name = service_name("name", &name)?;
        let age_ms = self.0.reads.fresh(freshness(read), caller.until).await?;
        let state = self.0.state.read();
        let Some(row) = state.services().get(&name) else {
            return Err(status::not_found("service", name.as_str()));
        };
        let service = Some(service_view_for(&state, &caller.principal, &name, row));
        let stamp = Some(self.0.stamp(&state, age_ms));
        let node_locality = self.0.leadership.own_place().as_ref().map(locality_out);
        Ok(Response::new(GetServiceResponse { stamp, service, node_locality }))
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        let caller = self.0.admit_role(&request, Verb::ServicesRead, "services")?;
        let ListServicesRequest { read, after } = request.into_inner();
        let age_ms = self.0.reads.fresh(freshness(read), caller.until).await?;
        let state = self.0.state.read();
        let above = (Bound::Excluded(after.as_str()), Bound::Unbounded);
        let (by, reach) = (&caller.principal, state.reach(&caller.principal));
        let rows = state.services().range::<str, _>(above).filter(|(name, _)| reach.sees(name));
        let (services, more) =
            page(rows.map(|(name, row)| service_view_for(&state, by, name, row)));
        let stamp = Some(self.0.stamp(&state, age_ms));
        Ok(Response::new(ListServicesResponse { stamp, services, more }))
    }

    async fn delete_service(
        &self,
        request: Request<DeleteServiceRequest>,
    ) -> Result<Response<DeleteServiceResponse>, Status> {
        let resource = &request.get_ref().name;
        let caller = self.0.admit(&request, Verb::ServicesWrite, resource)?;
        let request = request.into_inner();
        let command = Command::Service(
            service_name("name", &request.name)?,
            ServiceCommand::Delete { expect: expect("expect", request.expect)? },
        );
        let reply = self.0.write(caller, request.request, &command).await?;
        Ok(Response::new(DeleteServiceResponse { stamp: Some(self.0.stamp_at(reply.revision())) }))
    }

    /// Only reached around [`super::watches`]; the same, decoded.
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
        let caller = self.0.admit(&request, Verb::ServicesWrite, resource)?;
        let request = request.into_inner();
        let reason = text("reason", &request.reason)?;
        if reason.trim().is_empty() {
            let fix = "explain why it is safe to continue; the reason is recorded in the audit log";
            return Err(Invalid::new("reason", "it is empty or missing", fix).into());
        }
        let service = service_name("service", &request.service)?;
        let command =
            Command::Service(service, ServiceCommand::ReleaseQuarantine { reason: reason.into() });
        let reply = self.0.write(caller, request.request, &command).await?;
        let stamp = Some(self.0.stamp_at(reply.revision()));
        Ok(Response::new(ReleaseQuarantineResponse { stamp }))
    }

    async fn replace_instance(
        &self,
        request: Request<v1::ReplaceInstanceRequest>,
    ) -> Result<Response<v1::ReplaceInstanceResponse>, Status> {
        let caller = self.0.admit(&request, Verb::ServicesWrite, &request.get_ref().service)?;
        let request = request.into_inner();
        let reason = text("reason", &request.reason)?;
        if reason.trim().is_empty() {
            let fix = "explain how you know that the host is lost; the reason is recorded in the \
                       audit log";
            return Err(Invalid::new("reason", "it is empty or missing", fix).into());
        }
        let service = service_name("service", &request.service)?;
        let instance = instance_name("instance", &request.instance)?;
        let command = Command::Role(
            service,
            RoleCommand::ReplaceInstance { instance, reason: reason.into() },
        );
        let reply = self.0.write(caller, request.request, &command).await?;
        let stamp = Some(self.0.stamp_at(reply.revision()));
        Ok(Response::new(v1::ReplaceInstanceResponse { stamp }))
    }

    async fn assign_partition(
        &self,
        request: Request<AssignPartitionRequest>,
    ) -> Result<Response<AssignPartitionResponse>, Status> {
        let resource = &request.get_ref().service;
        let caller = self.0.admit(&request, Verb::ServicesWrite, resource)?;
        let request = request.into_inner();
        let to = match request.to.as_str() {
            "" => None,
            to => Some(instance_name("to", to)?),
        };
        let command = Command::Service(
            service_name("service", &request.service)?,
            ServiceCommand::AssignPartition {
                partition: partition_name("partition", &request.partition)?,
                to,
                seen: epoch("seen", request.seen)?,
            },
        );
        let reply = self.0.write(caller, request.request, &command).await?;
        let Reply::Granted { epoch, revision } = reply else { return Err(odd(&reply)) };
        Ok(Response::new(AssignPartitionResponse {
            stamp: Some(self.0.stamp_at(Some(revision))),
            epoch: Some(epoch_out(epoch)),
        }))
    }
}
