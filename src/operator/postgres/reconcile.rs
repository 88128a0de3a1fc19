//! One reconciliation of a `Postgres`: it reads, lets the pure modules decide, and reports.

use std::time::{Duration, Instant};

use regent_core::id::ServiceName;
use regent_core::state::service::Life;
use regent_core::timing::Timing;
use regent_rpc::client::{CallErrorKind, Client};
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::topology::applied_spec;
use regent_rpc::convert::upkeep::settings_in;
use serde_json::{Value, json};

use super::facts::{self, Instance, Nodes, Objects, is_moving, named};
use super::manifests::Owner;
use super::memory::Memory;
use super::plan::{self, Facts, Next};
use super::record::{self, Record};
use super::resource::Spec;
use super::sight::Login;
use super::status::{self, Report};
use super::{declaration, deletion, passwords};
use crate::api::{self, Kind, Kube};
use crate::controller::Context;
use crate::coordinator::{self, Link};
use crate::error::{Error, Result};
use crate::object::{self, POSTGRES_LABEL, annotation, label, text};

/// At rest, a reconciliation costs three reads at the nodes. The API server is asked only for the
/// user's Secrets.
const AT_REST: Duration = Duration::from_secs(2);
const AT_WORK: Duration = Duration::from_secs(1);

/// What the steps of one reconciliation work with.
pub struct Pass<'a> {
    pub kube: &'a Kube,
    pub owner: Owner<'a>,
    pub spec: &'a Spec,
    pub service: ServiceName,
    pub link: Link,
    pub objects: Objects,
    /// The Secret from which `record` was read.
    pub passwords: Value,
    pub record: Record,
}

pub async fn reconcile(context: &Context, kube: &Kube, resource: &Value) -> Result<Duration> {
    if object::is_deleted(resource) {
        return deletion::finish(context, kube, Owner(resource)).await.map(|()| AT_WORK);
    }
    if deletion::set_finalizer(kube, api::POSTGRES, resource, true).await? {
        return Ok(AT_WORK);
    }
    let spec: Spec = serde_json::from_value(resource["spec"].clone()).map_err(Error::other)?;
    let mut report = Report::default();
    let outcome = work(context, kube, Owner(resource), &spec, &mut report).await;
    report.note(outcome);
    report.open.extend(status::outage(resource, jiff::Timestamp::now()));
    let status = report.status(&spec);
    kube.set_status(api::POSTGRES, resource, json!(status), &status.conditions).await?;
    Ok(if report.open.iter().all(|it| matches!(it, Next::Unapplied(_))) {
        AT_REST
    } else {
        AT_WORK
    })
}

impl Report {
    /// A failure must not end the reconciliation: a later step may be its repair.
    pub fn note(&mut self, outcome: Result<()>) {
        let Err(error) = outcome else { return };
        let passes = match &error {
            Error::Call(error) => error.is_transient() || error.kind() == CallErrorKind::Conflict,
            Error::Kube(_) => !matches!(error.code(), Some(400 | 403 | 422 | 500)),
            Error::Other(_) => false,
        };
        let message = error.to_string();
        self.open.push(if passes { Next::Wait(message) } else { Next::Stall("Refused", message) });
    }

    fn stop(&mut self, why: Next) -> Result<()> {
        self.open.push(why);
        Ok(())
    }
}

async fn work(
    context: &Context,
    kube: &Kube,
    owner: Owner<'_>,
    spec: &Spec,
    report: &mut Report,
) -> Result<()> {
    let service = ServiceName::parse(owner.name()).map_err(Error::other)?;
    let passwords = passwords::hold(kube, owner, report).await?;
    let wanted = declaration::wanted(&service, spec);
    report.open.extend(wanted.clone().err().map(|why| Next::Stall("InvalidSpec", why)));
    if named(&kube.cached(api::COORDINATOR).await?, &spec.coordinator).is_none() {
        let why = format!(
            "spec.coordinator: this namespace has no Coordinator {}; create it",
            spec.coordinator
        );
        return report.stop(Next::Stall("NoCoordinator", why));
    }
    let link = match coordinator::connect(context, kube, &spec.coordinator).await {
        Ok(link) => link,
        Err(error) => return report.stop(Next::Wait(error.to_string())),
    };
    let objects = read_objects(kube, owner).await?;
    let nodes = read_nodes(&link.client, &service).await;
    let secret = owner.child("passwords");
    let Some(passwords) = passwords else {
        if nodes?.declared.is_some() || !objects.claims.is_empty() {
            let why = format!(
                "the service exists, but its Secret {secret} is missing; restore the Secret with \
                 its labels and annotations. To start a new database instead, delete the old \
                 PersistentVolumeClaims and run `regent services delete {service}`"
            );
            return report.stop(Next::Stall("RecordMissing", why));
        }
        if wanted.is_ok() && !spec.paused {
            let record = Record::new(owner.name(), spec, &context.image);
            let generate = || format!("{:032x}", rand::random::<u128>());
            kube.create(api::SECRET, owner.passwords(&record, generate)).await?;
        }
        return report.stop(Next::Wait("the service has not been created yet".to_owned()));
    };
    let record: Record =
        serde_json::from_str(annotation(&passwords, record::ANNOTATION)).map_err(|error| {
            let key = record::ANNOTATION;
            Error::other(format!(
                "the annotation {key} of the Secret {secret} is missing or damaged ({error}); restore it"
            ))
        })?;
    if let Some(why) = record.mismatch(spec) {
        return report.stop(Next::Stall("InvalidSpec", why));
    }
    report.record = Some(record.clone());
    let mut pass = Pass { kube, owner, spec, service, link, objects, passwords, record };
    let mounted = pass.mount_files(&mut report.open).await;
    report.note(mounted);
    report.note(pass.credentials().await);
    let nodes = nodes?;
    let memory = context.memories.of(object::uid(owner.0));
    let mut memory = memory.lock().await;
    pass.observe(&nodes, &mut memory, report).await?;
    if spec.paused {
        return Ok(());
    }
    if spec.stopped {
        return deletion::stop(context, &pass).await.map(|next| report.open.extend(next));
    }
    let given = spec.pod_template.as_ref().and_then(|it| it.run_as_user);
    if pass.record.is_started && given != pass.record.target.pod.template.run_as_user {
        let why = "spec.podTemplate.runAsUser: the change is not applied, because the data files \
            belong to the previous user ID; to use the new ID, create another Postgres whose \
            spec.source refers to this one";
        report.open.push(Next::Unapplied(why.to_owned()));
    }
    let mut wanted = wanted.ok();
    if let Some((declared, _)) = wanted.as_mut().filter(|_| pass.record.is_started) {
        declared.policy.follow = None;
    }
    if plan::is_abandoned(spec, &nodes) {
        let why = "spec.source.primary was removed before the takeover, while this service still \
            replicates from that external primary; set it again, or delete the Postgres";
        report.open.push(Next::Stall("InvalidSpec", why.to_owned()));
        wanted = None;
    }
    pass.change(wanted.as_ref(), &nodes, &mut memory, report).await
}

impl Pass<'_> {
    pub fn timing(&self) -> Timing {
        match self.link.coordinator.spec.profile.as_str() {
            "fast" => Timing::FAST,
            "wan" => Timing::WAN,
            _ => Timing::LAN,
        }
    }

    /// Fills in the facts of the report. This also runs during a pause.
    async fn observe(
        &mut self,
        nodes: &Nodes,
        memory: &mut Memory,
        report: &mut Report,
    ) -> Result<()> {
        let instance = |it| Instance::of(it, &self.record, &self.objects, nodes);
        report.instances = self.record.active().map(instance).collect();
        memory.observe(&mut report.instances, nodes, Instant::now());
        report.is_routed = self.objects.leads_to(&self.owner.child("rw"), &nodes.role.holder);
        report.nodes = Some(nodes.clone());
        report.note(self.role_labels(nodes).await);
        report.sight = self.look(nodes, report, &mut memory.look).await?;
        for it in
            memory.new_problems(nodes, Instant::now()).into_iter().filter(|_| !self.spec.stopped)
        {
            let (reason, message) = (facts::reason(it), facts::describe(it));
            report.note(self.kube.event(self.owner.0, true, &reason, &message).await);
        }
        let mut record = self.record.clone();
        record.sets_password |= report.sight.login == Some(Login::Works);
        record.is_started |= nodes.is_established;
        record.bootstrap = self.spec.bootstrap.clone();
        record.major = record.major.or(self.objects.major());
        record.note_cutover(nodes.cutover.as_ref(), report.sight.major);
        let is_accepted = !record.is_started || nodes.pause_reason() == Some(plan::UNTIL_RESUMED);
        for member in &mut record.members {
            let serves = report.instances.iter().any(|it| it.name == member.name && it.serves());
            if let Some(claim) =
                named(&self.objects.claims, &member.name).filter(|_| serves || is_accepted)
            {
                member.claim = Some(object::uid(claim).to_owned());
            }
        }
        report.record = Some(record.clone());
        self.save(record).await
    }

    /// The claims are copies, and the nodes know nothing of the service's past.
    pub fn is_restored(&self, nodes: &Nodes) -> bool {
        let is_copy = |it| self.objects.has_new_claim(it);
        self.record.is_started && !nodes.is_established && self.record.active().any(is_copy)
    }

    async fn change(
        &mut self,
        wanted: Option<&declaration::Declaration>,
        nodes: &Nodes,
        memory: &mut Memory,
        report: &mut Report,
    ) -> Result<()> {
        self.provision(nodes, report).await;
        let problem = wanted.and_then(|it| {
            declaration::ttl_problem(it.0.policy.ttl_ms, self.spec, &self.timing(), nodes)
        });
        let wanted = wanted.filter(|_| problem.is_none());
        report.open.extend(problem);
        let candidates = declaration::candidates(wanted, &report.instances, nodes);
        let declared = self.declare(candidates, nodes, memory).await?;
        report.open.extend(declared.refusal);
        if declared.revisions.0 != nodes.revision {
            return report.stop(Next::Wait("the service's declaration has changed".to_owned()));
        }
        if wanted.is_some() {
            let tried = self.try_build().await.map(|next| report.open.extend(next));
            report.note(tried);
        }
        // A stricter policy may need the new instances first. Instances go only once the policy is declared.
        let count = self.spec.instances.unsigned_abs() as usize;
        let may_scale =
            declared.has_resource || nodes.declared.is_none() || count > report.instances.len();
        let pods = self.kube.cached(api::POD).await?;
        let pods_move = pods.iter().any(|it| is_moving(it, &self.spec.coordinator));
        let open = plan::plan(&Facts {
            spec: wanted.map(|_| self.spec),
            record: &self.record,
            major: report.sight.major,
            now_ms: jiff::Timestamp::now().as_millisecond().unsigned_abs(),
            instances: &report.instances,
            nodes,
            wanted_count: wanted.filter(|_| may_scale).map(|_| count),
            is_settling: memory.is_settling(),
            awaits_evictions: memory.awaits_evictions(&report.instances, pods_move, Instant::now()),
        });
        let mut has_acted = false;
        for next in open {
            match next {
                Next::Do(_) if has_acted => {}
                Next::Do(step) => {
                    let outcome = self.take(step, nodes, memory).await?;
                    has_acted = matches!(outcome, Next::Wait(_));
                    report.open.push(outcome);
                }
                other => report.open.push(other),
            }
        }
        if !report.is_routed && !nodes.follows() {
            report.open.push(Next::Wait("the -rw Service does not point to a primary".to_owned()));
        }
        if self.spec.has_catalog()
            && nodes.is_established
            && report.sight.catalog != self.catalog_id()
        {
            let why =
                "the primary has not confirmed that spec.roles and spec.databases are applied";
            let fix = "; the operator must be able to reach the agent on port 8008, and the agent \
                needs Regent 0.3.0";
            let is_unseen = report.sight.login.is_some() && report.sight.major.is_none();
            report.open.push(Next::Wait(format!("{why}{}", if is_unseen { fix } else { "" })));
        }
        if let Some(Login::Fails(why)) = &report.sight.login {
            let fix = "; to set the role's password, change the key `app` in the -passwords Secret";
            let fix = if self.record.sets_password { "" } else { fix };
            report.open.push(Next::Wait(format!("cannot log in with the -app Secret: {why}{fix}")));
        }
        Ok(())
    }
}

/// The objects of a kind that belong to this service.
pub async fn owned(kube: &Kube, owner: Owner<'_>, kind: Kind) -> Result<Vec<Value>> {
    let all = kube.cached(kind).await?;
    Ok(all.iter().filter(|it| label(it, POSTGRES_LABEL) == owner.name()).cloned().collect())
}

pub async fn read_objects(kube: &Kube, owner: Owner<'_>) -> Result<Objects> {
    let pods = owned(kube, owner, api::POD).await?;
    let all = kube.cached(api::WORKER).await?;
    let workers =
        pods.iter().filter_map(|it| named(&all, text(it, "/spec/nodeName"))).cloned().collect();
    Ok(Objects {
        pods,
        workers,
        sets: owned(kube, owner, api::STATEFUL_SET).await?,
        claims: owned(kube, owner, api::CLAIM).await?,
        services: owned(kube, owner, api::SERVICE).await?,
        slices: owned(kube, owner, api::ENDPOINT_SLICE).await?,
    })
}

async fn read_nodes(client: &Client, name: &ServiceName) -> Result<Nodes> {
    let service = match client.get_service(name, Freshness::Linearizable).await {
        Err(error) if error.kind() == CallErrorKind::NotFound => return Ok(Nodes::default()),
        answer => answer?.service.unwrap_or_default(),
    };
    let explained = client.explain(name).await?;
    let spec = applied_spec(service.spec).map_err(Error::other)?;
    let settings = settings_in(service.settings.unwrap_or_default()).map_err(Error::other)?;
    Ok(Nodes {
        declared: Some((spec, settings)),
        revision: service.changed,
        is_established: explained.life() == Some(Life::Established),
        role: explained.role.unwrap_or_default(),
        health: explained.health.unwrap_or_default(),
        views: explained.instances,
        operation: explained.operation,
        work: service.work,
        outside: explained.outside,
        cutover: client.show_cutover(name).await?,
    })
}
