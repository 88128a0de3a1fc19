//! `regent.v1.TopologyService`: what services are declared.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_core::authz::Verb;
use regent_core::command::{Command, Expect, RoleCommand, ServiceCommand, SpecCommand};
use regent_core::id::{Revision, ServiceName};
use regent_core::reply::{Rejection, Reply};
use regent_core::spec::{Problem, ServiceSpec, Settings};
use regent_core::state::State;
use regent_core::state::service::{Life, Service};
use regent_core::state::version::REGIONS_LEVEL;
use regent_core::state::version::UPKEEP_LEVEL;
use regent_rpc::convert::common::{
    epoch, epoch_out, expect, freshness, instance_name, partition_name, service_name, text,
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
use crate::watch::service_view;

/// How long settings wait until all members of a new cluster can read them.
const RISES_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Serves the topology.
pub struct TopologyHandler(pub Arc<NodeContext>);

impl TopologyHandler {
    /// What applying `spec` would do, as far as the state at hand tells; nothing is changed.
    async fn dry_run(
        &self,
        caller: Caller,
        spec: ServiceSpec,
        settings: Option<Settings>,
        expect: Expect,
    ) -> Result<ApplyServiceResponse, Status> {
        self.0.reads.linearizable(caller.until).await?;
        let checked_by = match &settings {
            Some(settings) => self.check(&spec.name, settings).await?,
            None => Vec::new(),
        };
        let state = self.0.state.read();
        let row = state.services().get(&spec.name);
        check_expect(&spec.name, row.map(|row| row.changed), expect)?;
        let present = state.upkeep().get(&spec.name).map(|row| &row.settings);
        let differ = settings.as_ref().is_some_and(|settings| match present {
            Some(present) => present != settings,
            None => !settings.is_empty(),
        });
        let changed = differ || row.is_none_or(|row| row.spec != spec);
        let would_be = Service {
            life: row.map_or(Life::Declared, |row| row.life),
            created: row.map_or(Revision(0), |row| row.created),
            changed: row.map_or(Revision(0), |row| row.changed),
            quarantine: row.and_then(|row| row.quarantine.clone()),
            spec,
        };
        let mut service = service_view(&state, &would_be.spec.name.clone(), &would_be);
        if let Some(settings) = settings {
            service.settings = Some(settings_out(&settings));
        }
        let (stamp, service) = (Some(self.0.stamp(&state, 0)), Some(service));
        Ok(ApplyServiceResponse { stamp, changed, service, checked_by })
    }

    /// Has PostgreSQL check settings that are new, at each instance whose agent is connected. Returns the
    /// names of these.
    async fn check(&self, name: &ServiceName, settings: &Settings) -> Result<Vec<String>, Status> {
        let present = self.0.state.read().upkeep().get(name).cloned();
        let is_known = present.is_some_and(|row| row.settings == *settings);
        if is_known || settings.is_empty() {
            return Ok(Vec::new());
        }
        let mut checked_by = Vec::new();
        let mut problems: Vec<(String, String)> = Vec::new();
        for (instance, checked) in self.0.check_settings(name, settings).await {
            if checked.unchecked.is_empty() {
                checked_by.push(instance.to_string());
            }
            for (field, why) in checked.problems {
                let text = format!("postgresql.{field}: {instance} refuses it: {why}");
                problems.push((format!("settings.{field}"), text));
            }
        }
        let Some((field, _)) = problems.first() else { return Ok(checked_by) };
        let hint = "correct it; nothing was changed".to_owned();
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
        refuse(settings.validate(spec), "")?;
        let stored = self.0.state.read().upkeep().get(&spec.name).cloned();
        refuse(settings.new_bypasses(stored.as_ref().map(|row| &row.settings), spec), "")?;
        let needed = if settings.is_empty() { 0 } else { UPKEEP_LEVEL };
        let level = self.level_for(needed, until).await;
        if level >= UPKEEP_LEVEL || settings.is_empty() {
            return Ok((level >= UPKEEP_LEVEL).then_some(settings));
        }
        let why = format!("settings need feature level {UPKEEP_LEVEL}, the cluster is at {level}");
        Err(status::refused("feature_level", why, "upgrade all nodes first"))
    }
}

/// The same judgement that `apply` will make on the condition.
fn check_expect(
    name: &ServiceName,
    changed: Option<Revision>,
    expect: Expect,
) -> Result<(), Status> {
    let (what, name) = ("service".to_owned(), name.to_string());
    let rejection = match (expect, changed) {
        (Expect::Any, _) | (Expect::Absent, None) => return Ok(()),
        (Expect::Absent, Some(revision)) => Rejection::AlreadyExists { what, name, revision },
        (Expect::Revision(_), None) => Rejection::NotFound { what, name },
        (Expect::Revision(expected), Some(found)) if expected == found => return Ok(()),
        (Expect::Revision(expected), Some(found)) => {
            Rejection::Conflict { what, name, expected, found }
        }
    };
    Err(status::rejected(&rejection))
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

#[tonic::async_trait]
impl TopologyService for TopologyHandler {
    type WatchServicesStream = BoxStream<'static, Result<WatchServicesResponse, Status>>;

    async fn apply_service(
        &self,
        request: Request<ApplyServiceRequest>,
    ) -> Result<Response<ApplyServiceResponse>, Status> {
        let resource = request.get_ref().spec.as_ref().map_or("", |spec| spec.name.as_str());
        let caller = self.0.admit(&request, Verb::ServicesWrite, resource)?;
        let request = request.into_inner();
        let spec = applied_spec(request.spec)?;
        let expect = expect("expect", request.expect)?;
        check_spec(&spec, &self.0.state.read())?;
        let settings = self.settings(&spec, request.settings, caller.until).await?;
        self.level_for(spec.policy.level_to_obey(), caller.until).await;
        if spec.policy.level_to_obey() >= REGIONS_LEVEL {
            self.0.knows_regions()?;
        }
        if request.dry_run {
            let allowed =
                self.0.state.read().allows_policy(&caller.principal, self.0.clock.wall(), &spec);
            allowed.map_err(|why| status::rejected(&why))?;
            return self.dry_run(caller, spec, settings, expect).await.map(Response::new);
        }
        let (name, until) = (spec.name.clone(), caller.until);
        let (checked_by, command) = match settings {
            Some(settings) => {
                let checked_by = self.check(&name, &settings).await?;
                let (spec, settings) = (Box::new(spec), Box::new(settings));
                (
                    checked_by,
                    Command::Spec(SpecCommand::Put { spec, expect, settings: Some(settings) }),
                )
            }
            None => (
                Vec::new(),
                Command::Spec(SpecCommand::Put { spec: Box::new(spec), expect, settings: None }),
            ),
        };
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
            service: row.map(|row| service_view(&state, &name, row)),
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
        let service = Some(service_view(&state, &name, row));
        Ok(Response::new(GetServiceResponse { stamp: Some(self.0.stamp(&state, age_ms)), service }))
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        let caller = self.0.admit(&request, Verb::ServicesRead, "services")?;
        let ListServicesRequest { read, after } = request.into_inner();
        let age_ms = self.0.reads.fresh(freshness(read), caller.until).await?;
        let state = self.0.state.read();
        let above = (Bound::Excluded(after.as_str()), Bound::Unbounded);
        let rows = state.services().range::<str, _>(above);
        let (services, more) = page(rows.map(|(name, row)| service_view(&state, name, row)));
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
            let fix = "say why it is safe to go on; it is kept in the audit chain";
            return Err(Invalid::new("reason", "it is empty", fix).into());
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
            let fix = "say how you know that the host is lost; it is kept in the audit chain";
            return Err(Invalid::new("reason", "it is empty", fix).into());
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
