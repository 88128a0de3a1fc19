//! Finds single points of failure, by forecasting the loss of each instance, shared host, zone and
//! region.

use std::collections::BTreeSet;

use super::finding::{PolicyShortfall, WriteOutageCause};
use super::{DoctorFinding, DoctorInputs, FailureDomain, FindingSeverity};
use crate::decide::forecast::{
    Forecast, ForecastEvent, Forecaster, HostSelector, PrimaryRoleOutcome,
};
use crate::decide::health::ServiceHealth;
use crate::decide::roles::LeaderView;
use crate::decide::voters::Voter;
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::spec::{ServiceSpec, SurvivalTarget};
use crate::state::role::row::Approval;

struct SimulatedFailure<'f> {
    domain: FailureDomain,
    events: Vec<ForecastEvent>,
    lost_instances: BTreeSet<&'f InstanceName>,
}

/// One service and the failures to simulate for it, smallest failure domain first.
struct FailureScenarios<'t> {
    health: ServiceHealth<'t>,
    failures: Vec<SimulatedFailure<'t>>,
}

impl<'d> DoctorInputs<'d> {
    pub(super) fn single_points_of_failure(
        &self,
        specs: &[&'d ServiceSpec],
    ) -> Vec<(&'d ServiceName, DoctorFinding)> {
        let (mut found, mut trials) = (Vec::new(), Vec::new());
        for spec in specs {
            match FailureScenarios::of(self.view, spec) {
                Ok(trial) => trials.push(trial),
                Err(why) => found.push((&spec.name, DoctorFinding::FailoverUnchecked(why))),
            }
        }
        // Assume that all coordinators are up. One that is down is reported once for the cluster,
        // not once per service.
        let voters =
            Vec::from_iter(self.voters.iter().map(|it| Voter { is_current: true, ..it.clone() }));
        // One copy of the state can be used for one forecast per service, so simulate the failures
        // in rounds.
        let mut results = vec![Vec::new(); trials.len()];
        for round in 0..trials.iter().map(|it| it.failures.len()).max().unwrap_or(0) {
            let mut forecaster = Forecaster::new(self.view, &[], &[], self.hook_timeout_ms);
            for (trial, results) in trials.iter().zip(&mut results) {
                let Some(failure) = trial.failures.get(round) else { continue };
                forecaster.set_events(&failure.events, &voters);
                results.push((
                    forecaster.predict(&trial.health.spec.name),
                    forecaster.coordinators().have_majority(),
                ));
            }
        }
        for (trial, results) in trials.iter().zip(results) {
            let name = &trial.health.spec.name;
            found.extend(trial.findings(&results).into_iter().map(|it| (name, it)));
        }
        found
    }
}

impl<'t> FailureScenarios<'t> {
    fn of(view: &'t LeaderView<'t>, spec: &'t ServiceSpec) -> Result<Self, Reason> {
        let health = ServiceHealth::of(view, &spec.name)?;
        health.check_primary_stable()?;
        if health.role.paused.is_some() {
            return Err(reason!(service_paused));
        }
        let all = || spec.instances.iter();
        let failure = |domain: FailureDomain| {
            let lost_instances = match &domain {
                FailureDomain::Instance(name) => {
                    all().map(|it| &it.name).filter(|it| *it == name).collect()
                }
                _ => BTreeSet::from_iter(
                    all().filter(|it| domain.contains(&it.locality)).map(|it| &it.name),
                ),
            };
            let events = match &domain {
                FailureDomain::Zone(area) | FailureDomain::Region(area) => {
                    vec![ForecastEvent::Down(area.clone())]
                }
                FailureDomain::Host(place) => {
                    vec![ForecastEvent::HostDown(HostSelector::from_locality(place.clone()))]
                }
                FailureDomain::Instance(name) => vec![ForecastEvent::Kill(name.clone())],
            };
            SimulatedFailure { domain, events, lost_instances }
        };
        let heard = all().filter(|it| health.fresh_report(&it.name).is_some());
        let larger = FailureDomain::from_localities(&Vec::from_iter(all().map(|it| &it.locality)));
        let domains = heard.map(|it| FailureDomain::Instance(it.name.clone())).chain(larger);
        Ok(Self { health, failures: domains.map(failure).collect() })
    }

    /// Turns forecasts into findings. For each failure, `results` has the forecast and whether the
    /// coordinators keep their majority.
    fn findings(&self, results: &[(Forecast, bool)]) -> Vec<DoctorFinding> {
        let (mut found, mut reported) =
            (Vec::new(), Vec::<(&SimulatedFailure<'_>, FindingSeverity)>::new());
        for (failure, (forecast, has_majority)) in self.failures.iter().zip(results) {
            if matches!(failure.domain, FailureDomain::Instance(_))
                && forecast.role_outcome == PrimaryRoleOutcome::Changes
            {
                found.extend(self.missed_targets(forecast).map(DoctorFinding::PolicyCannotHold));
            }
            let Some(then) = self.consequence(failure, forecast, *has_majority) else { continue };
            let severity = self.severity(failure, &then);
            // If an instance is a single point of failure, so is its zone. Report the larger domain
            // only if it is more severe.
            if !reported.iter().any(|(it, was)| {
                *was >= severity && it.lost_instances.is_subset(&failure.lost_instances)
            }) {
                reported.push((failure, severity));
                let (domain, lost) =
                    (failure.domain.clone(), failure.lost_instances.iter().copied().cloned());
                found.push(DoctorFinding::SinglePoint {
                    domain,
                    lost: lost.collect(),
                    then,
                    severity,
                });
            }
        }
        found
    }

    fn consequence(
        &self,
        failure: &SimulatedFailure<'_>,
        forecast: &Forecast,
        has_majority: bool,
    ) -> Option<WriteOutageCause> {
        Some(match forecast.role_outcome {
            _ if forecast.accepts_writes_unattended() => return None,
            _ if failure.lost_instances.len() == self.health.spec.instances.len() => {
                WriteOutageCause::NoInstance
            }
            _ if !has_majority => WriteOutageCause::NoMajority,
            PrimaryRoleOutcome::Stays | PrimaryRoleOutcome::Changes => {
                WriteOutageCause::CommitsHang
            }
            // The freeze window causes the approval request, and is reported as its own finding.
            PrimaryRoleOutcome::Asks if self.health.check_not_frozen().is_err() => return None,
            PrimaryRoleOutcome::Asks
                if forecast
                    .approval_request
                    .as_ref()
                    .is_some_and(Approval::is_required_by_policy) =>
            {
                return None;
            }
            PrimaryRoleOutcome::Asks => WriteOutageCause::NeedsApproval,
            PrimaryRoleOutcome::Stuck => {
                WriteOutageCause::NoFailover(forecast.caveat().unwrap_or(Reason::NONE).to_string())
            }
        })
    }

    fn severity(&self, failure: &SimulatedFailure<'_>, then: &WriteOutageCause) -> FindingSeverity {
        let survive = self.health.spec.policy.survive;
        let is_promised = match failure.domain {
            FailureDomain::Instance(_) | FailureDomain::Host(_) => true,
            FailureDomain::Zone(_) => survive != SurvivalTarget::Instance,
            FailureDomain::Region(_) => survive == SurvivalTarget::Region,
        };
        match (is_promised, then) {
            (true, WriteOutageCause::CommitsHang | WriteOutageCause::NeedsApproval) => {
                FindingSeverity::Warning
            }
            (true, _) => FindingSeverity::Critical,
            // The policy does not promise to survive this failure, but warn because standbys exist
            // elsewhere and could not take over.
            (false, WriteOutageCause::NoMajority | WriteOutageCause::NoFailover(_)) => {
                FindingSeverity::Warning
            }
            (false, _) => FindingSeverity::Note,
        }
    }

    /// Returns the RTO and RPO targets of the service's tier that the forecast failover would miss.
    fn missed_targets(&self, forecast: &Forecast) -> impl Iterator<Item = PolicyShortfall> {
        let ServiceHealth { view, spec, .. } = self.health;
        let tier = view.state.tiers().get(&spec.policy.placement.tier);
        let targets = tier.map(|it| it.recovery).unwrap_or_default();
        let (wait_ms, loss_ms) = (forecast.plan.last().map_or(0, |(ms, _)| *ms), forecast.loss.ms);
        let rto = targets.rto_ms.filter(|most| wait_ms > *most);
        let rpo = targets.rpo_ms.filter(|most| loss_ms.is_none_or(|ms| ms > *most));
        let rto = rto.map(|target_ms| PolicyShortfall::Rto { wait_ms, target_ms });
        rto.into_iter().chain(rpo.map(|target_ms| PolicyShortfall::Rpo { loss_ms, target_ms }))
    }
}
