//! The rows and the recent reports of one service. An old report is no evidence.

use super::code::Code;
use super::value::Problem;
use crate::calendar::utc;
use crate::decide::facts::Fact;
use crate::decide::roles::View;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::observe::{Observation, Run, WithoutAgent};
use crate::role::outside::SourceReport;
use crate::spec::{Engine, InstanceSpec, ServiceSpec};
use crate::state::role::row::{Operation, ServiceRole};
use crate::state::service::Service;
use crate::time::WallMs;

/// A report counts for this long. That is longer than for a verdict, so that a busy host raises no alarm.
pub const RECENT_MS: u64 = 2_000;
/// An agent that fell silent longer than this before its certificate expired has had another failure.
const SILENT_BEFORE_EXPIRY_MS: u64 = 30_000;

pub(super) struct Evidence<'a> {
    pub view: &'a View<'a>,
    pub service: &'a Service,
    pub spec: &'a ServiceSpec,
    pub role: Option<&'a ServiceRole>,
    /// This node has led for long enough to read silence.
    pub has_heard_all: bool,
}

impl<'a> Evidence<'a> {
    pub fn new(view: &'a View<'a>, service: &'a Service, has_heard_all: bool) -> Self {
        let role = view.state.roles().get(&service.spec.name).map(AsRef::as_ref);
        Self { view, service, spec: &service.spec, role, has_heard_all }
    }

    pub fn holder(&self) -> Option<&'a InstanceSpec> {
        self.spec.instance(self.role?.holder.as_ref()?)
    }

    pub fn fact(&self, instance: &InstanceName) -> Option<&'a Fact> {
        let fact = self.view.facts.of(&self.spec.name, instance)?;
        (fact.lost.is_none() && fact.age(self.view.now).as_ms() <= RECENT_MS).then_some(fact)
    }

    pub fn report(&self, instance: &InstanceName) -> Option<&'a Observation> {
        self.fact(instance).map(|fact| &fact.observation)
    }

    /// The quarantine of an instance that does not report. It explains the silence: the host may be well.
    pub fn silent_quarantine(&self, instance: &InstanceName) -> Option<Reason> {
        let row = self.role?.instances.get(instance).filter(|_| self.report(instance).is_none())?;
        let why = row.quarantined.as_ref()?;
        Some(reason!(health_instance_quarantined, instance, why))
    }

    /// The problem of an agent that stopped reporting when its certificate expired.
    pub fn expired_certificate(&self, instance: &InstanceName) -> Option<Problem> {
        let service = &self.spec.name;
        let last =
            self.view.facts.of(service, instance).filter(|_| self.fact(instance).is_none())?;
        let end = last.observation.gauges.certificate_end.filter(|at| *at <= self.view.wall)?;
        let heard_at = self.ago(last.age(self.view.now).as_ms());
        (end.0.saturating_sub(heard_at.0) <= SILENT_BEFORE_EXPIRY_MS).then(|| {
            let what = reason!(health_certificate_expired, instance, at = utc(end));
            let next = reason!(next_renew_agent, service, instance);
            Problem::new(Code::AgentRefused, what, next).of(instance)
        })
    }

    pub fn engine(&self) -> Engine {
        self.role.map_or(self.spec.engine, |role| role.engine(self.spec, self.view.state.level()))
    }

    /// Only then may a sentence speak of commits or WAL.
    pub fn is_postgres(&self) -> bool {
        self.engine() == Engine::Postgres
    }

    /// The reports about the outside primary that the service follows.
    pub fn sources(&self) -> impl Iterator<Item = (&'a Fact, &'a SourceReport)> {
        let facts = self.spec.instances.iter().filter_map(|it| self.fact(&it.name));
        facts.filter_map(|fact| Some((fact, fact.observation.source.as_deref()?)))
    }

    pub fn ago(&self, ms: u64) -> WallMs {
        WallMs(self.view.wall.0.saturating_sub(ms))
    }

    pub fn primary_report(&self) -> Option<&'a Observation> {
        self.report(&self.holder()?.name)
    }

    /// What the primary's fencer does without its agent, by that agent's last report, however old that is.
    pub fn primary_without_agent(&self) -> Option<WithoutAgent> {
        let fact = self.view.facts.of(&self.spec.name, &self.holder()?.name)?;
        fact.observation.guard.without_agent.filter(|_| fact.observation.run == Run::Primary)
    }

    /// The role change whose new primary does not serve yet.
    pub fn role_change(&self) -> Option<&'a Operation> {
        let role = self.role?;
        let row = self.view.state.operations().get(&(self.spec.name.clone(), role.operation?))?;
        (!row.phase.is_over() && (row.to.is_none() || role.promoted.is_none())).then_some(row)
    }

    pub fn failover_began(&self) -> Option<WallMs> {
        let row = self.role_change().filter(|row| !row.kind.is_planned())?;
        row.history.first().map(|(.., at)| *at)
    }
}
