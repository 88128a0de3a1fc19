//! Gathers the inputs for one service's health summary: its replicated state and its agents' recent
//! reports. An old report is treated as missing.

use super::value::HealthProblem;
use crate::calendar::format_utc;
use crate::decide::catalog::Code;
use crate::decide::facts::InstanceReportState;
use crate::decide::roles::LeaderView;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::observe::{AgentLossOutcome, InstanceStatusReport, ServerRunState};
use crate::role::outside::ExternalPrimaryReport;
use crate::spec::{EngineKind, InstanceSpec, ServiceSpec};
use crate::state::role::row::{RoleOperation, ServiceRole};
use crate::state::service::DeclaredService;
use crate::time::WallMs;

/// Maximum age of a report that a health summary uses. It is longer than the limit for failure
/// detection, so that a busy host raises no alarm.
pub const MAX_REPORT_AGE_MS: u64 = 2_000;
/// If an agent stopped reporting more than this long before its TLS certificate expired, the expiry
/// is not blamed for the failure.
const SILENT_BEFORE_EXPIRY_MS: u64 = 30_000;

pub(super) struct HealthEvidence<'a> {
    pub view: &'a LeaderView<'a>,
    pub service: &'a DeclaredService,
    pub spec: &'a ServiceSpec,
    pub role: Option<&'a ServiceRole>,
    /// True if this coordinator has been the leader long enough to treat a missing report as a
    /// failure.
    pub has_heard_all: bool,
}

impl<'a> HealthEvidence<'a> {
    pub fn new(
        view: &'a LeaderView<'a>,
        service: &'a DeclaredService,
        has_heard_all: bool,
    ) -> Self {
        let role = view.state.roles().get(&service.spec.name).map(AsRef::as_ref);
        Self { view, service, spec: &service.spec, role, has_heard_all }
    }

    pub fn primary_spec(&self) -> Option<&'a InstanceSpec> {
        self.spec.instance(self.role?.holder.as_ref()?)
    }

    pub fn recent_received_report(
        &self,
        instance: &InstanceName,
    ) -> Option<&'a InstanceReportState> {
        let fact = self.view.facts.latest_report(&self.spec.name, instance)?;
        (fact.disconnected_at.is_none() && fact.age(self.view.now).as_ms() <= MAX_REPORT_AGE_MS)
            .then_some(fact)
    }

    pub fn recent_report(&self, instance: &InstanceName) -> Option<&'a InstanceStatusReport> {
        self.recent_received_report(instance).map(|fact| &fact.observation)
    }

    /// Returns a message if `instance` is quarantined and not reporting. The quarantine explains
    /// the missing reports, so the host may be healthy.
    pub fn silent_quarantine_message(&self, instance: &InstanceName) -> Option<Reason> {
        let row = self
            .role?
            .instances
            .get(instance)
            .filter(|_| self.recent_report(instance).is_none())?;
        let why = row.quarantined.as_ref()?;
        Some(reason!(health_instance_quarantined, instance, why))
    }

    /// The problem of an agent that stopped reporting when its certificate expired.
    pub fn expired_certificate_problem(&self, instance: &InstanceName) -> Option<HealthProblem> {
        let service = &self.spec.name;
        let last = self
            .view
            .facts
            .latest_report(service, instance)
            .filter(|_| self.recent_received_report(instance).is_none())?;
        let end =
            last.observation.gauges.certificate_expires_at.filter(|at| *at <= self.view.wall)?;
        let heard_at = self.wall_time_ago(last.age(self.view.now).as_ms());
        (end.0.saturating_sub(heard_at.0) <= SILENT_BEFORE_EXPIRY_MS).then(|| {
            let what = reason!(health_certificate_expired, instance, at = format_utc(end));
            let next = reason!(next_renew_agent, service, instance);
            HealthProblem::new(Code::AgentRefused, what, next).for_instance(instance)
        })
    }

    pub fn engine(&self) -> EngineKind {
        self.role.map_or(self.spec.engine, |role| {
            role.engine(self.spec, self.view.state.feature_level())
        })
    }

    /// True if the service runs PostgreSQL. Only then may messages mention commits or WAL.
    pub fn is_postgres(&self) -> bool {
        self.engine() == EngineKind::Postgres
    }

    /// Returns the agents' recent reports about the external primary (not managed by Regent) that
    /// the service follows.
    pub fn external_primary_reports(
        &self,
    ) -> impl Iterator<Item = (&'a InstanceReportState, &'a ExternalPrimaryReport)> {
        let facts =
            self.spec.instances.iter().filter_map(|it| self.recent_received_report(&it.name));
        facts.filter_map(|fact| Some((fact, fact.observation.source.as_deref()?)))
    }

    pub fn wall_time_ago(&self, ms: u64) -> WallMs {
        WallMs(self.view.wall.0.saturating_sub(ms))
    }

    pub fn primary_report(&self) -> Option<&'a InstanceStatusReport> {
        self.recent_report(&self.primary_spec()?.name)
    }

    /// Returns what the primary's fencer would do if its agent stopped, according to the agent's
    /// last report, however old.
    pub fn primary_agent_loss_outcome(&self) -> Option<AgentLossOutcome> {
        let fact = self.view.facts.latest_report(&self.spec.name, &self.primary_spec()?.name)?;
        fact.observation
            .fencer
            .without_agent
            .filter(|_| fact.observation.run_state == ServerRunState::Primary)
    }

    /// Returns the failover or switchover in progress, until its new primary starts serving.
    pub fn pending_role_change(&self) -> Option<&'a RoleOperation> {
        let role = self.role?;
        let row = self.view.state.operations().get(&(self.spec.name.clone(), role.operation?))?;
        (!row.phase.is_finished() && (row.to.is_none() || role.promoted.is_none())).then_some(row)
    }

    pub fn failover_start_time(&self) -> Option<WallMs> {
        let row = self.pending_role_change().filter(|row| !row.kind.is_switchover())?;
        row.history.first().map(|(.., at)| *at)
    }
}
