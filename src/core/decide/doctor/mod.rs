//! The checks behind `regent doctor`, which finds what would prevent a failover or a restore now
//! (docs/doctor.md).
//!
//! The checks rely on forecasts and the health summary instead of having their own rules for
//! failover or health, and they change nothing. A check that lacks evidence is itself reported as a
//! finding.

mod advice;
mod baseline;
mod coordinators;
mod domain;
mod failures;
mod finding;
mod instances;
mod pauses;
mod recovery;
mod service;

pub use self::advice::Advice;
pub use self::baseline::LatencyBaselines;
pub use self::coordinators::{AuditLogUsage, examine_audit_log, examine_voters};
pub use self::domain::FailureDomain;
pub use self::finding::{
    BackupOrDrillFinding, ClusterRisk, DoctorFinding, InstanceFinding, LongPause, PauseKind,
    PolicyShortfall, WriteOutageCause,
};
pub use super::catalog::FindingSeverity;
use super::roles::LeaderView;
use super::summary::ServiceSummary;
use super::voters::Voter;
use crate::id::ServiceName;
use crate::spec::EngineKind;

/// The inputs for one run of `regent doctor`.
pub struct DoctorInputs<'d> {
    /// The replicated state and the agents' latest reports.
    pub view: &'d LeaderView<'d>,
    /// The usual commit latency and replay lag of each instance.
    pub baselines: &'d LatencyBaselines,
    /// The voting coordinators.
    pub voters: &'d [Voter],
    /// The timeout of the fence hook, or `None` if no hook is configured.
    pub hook_timeout_ms: Option<u64>,
}

impl<'d> DoctorInputs<'d> {
    /// The findings of the services that these summaries describe.
    pub fn examine(&self, summaries: &[ServiceSummary]) -> Vec<(&'d ServiceName, DoctorFinding)> {
        let (view, mut found, mut specs) = (self.view, Vec::new(), Vec::new());
        for summary in summaries {
            let Some(row) = view.state.services().get(&summary.service) else { continue };
            let spec = &row.spec;
            let own = [
                service::examine_health(view, spec, summary),
                service::examine_policy(view, spec),
                instances::examine(view, summary),
                instances::examine_leases(view, spec),
                self.baselines.examine(summary),
                self.baselines.pauses.examine(spec, view.now),
                recovery::examine_backups(summary),
                recovery::examine_drills(view, spec, summary),
            ];
            let role = view.state.roles().get(&spec.name);
            let engine = role.map_or(spec.engine, |it| it.engine(spec, view.state.feature_level()));
            let own = own.into_iter().flatten().filter(|it| applies_to_engine(it, engine));
            found.extend(own.map(|it| (&spec.name, it)));
            specs.push(spec);
        }
        found.extend(self.single_points_of_failure(&specs));
        found
    }
}

/// True if `finding` is relevant to `engine`. Regent monitors disks and backups only for
/// PostgreSQL, and a plain program has no commits, replication lag or probes by standbys.
fn applies_to_engine(finding: &DoctorFinding, engine: EngineKind) -> bool {
    match finding {
        DoctorFinding::Recovery(BackupOrDrillFinding::DrillOld { .. }) => true,
        DoctorFinding::Recovery(_) | DoctorFinding::Instance(_, InstanceFinding::DiskUnchecked) => {
            engine == EngineKind::Postgres
        }
        DoctorFinding::BaselineUnchecked(_)
        | DoctorFinding::PausesUnchecked
        | DoctorFinding::PauseHistoryShort { .. } => engine != EngineKind::Exec,
        _ => true,
    }
}
