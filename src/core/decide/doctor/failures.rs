//! Single points of failure: one forecast for the loss of each instance, shared host, zone and region.

use std::collections::BTreeSet;

use super::finding::{Consequence, Shortfall};
use super::{Doctor, Domain, Finding, Severity};
use crate::decide::forecast::{Event, Fate, Forecast, Forecaster, Host};
use crate::decide::health::Health;
use crate::decide::roles::View;
use crate::decide::voters::Voter;
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::spec::{ServiceSpec, Survive};
use crate::state::role::row::Approval;

struct Failure<'f> {
    domain: Domain,
    events: Vec<Event>,
    lost: BTreeSet<&'f InstanceName>,
}

/// One service with its failures, the smallest domain first.
struct Trial<'t> {
    health: Health<'t>,
    failures: Vec<Failure<'t>>,
}

impl<'d> Doctor<'d> {
    pub(super) fn single_failures(
        &self,
        specs: &[&'d ServiceSpec],
    ) -> Vec<(&'d ServiceName, Finding)> {
        let (mut found, mut trials) = (Vec::new(), Vec::new());
        for spec in specs {
            match Trial::of(self.view, spec) {
                Ok(trial) => trials.push(trial),
                Err(why) => found.push((&spec.name, Finding::FailoverUnchecked(why))),
            }
        }
        // A node that is down is one finding of the cluster, and not one of each service.
        let voters =
            Vec::from_iter(self.voters.iter().map(|it| Voter { is_current: true, ..it.clone() }));
        // A copy of the state serves one forecast of each service.
        let mut results = vec![Vec::new(); trials.len()];
        for round in 0..trials.iter().map(|it| it.failures.len()).max().unwrap_or(0) {
            let mut forecaster = Forecaster::new(self.view, &[], &[], self.hook_ms);
            for (trial, results) in trials.iter().zip(&mut results) {
                let Some(failure) = trial.failures.get(round) else { continue };
                forecaster.suppose(&failure.events, &voters);
                results.push((
                    forecaster.of(&trial.health.spec.name),
                    forecaster.coordinators().have_majority(),
                ));
            }
        }
        for (trial, results) in trials.iter().zip(results) {
            let name = &trial.health.spec.name;
            found.extend(trial.judge(&results).into_iter().map(|it| (name, it)));
        }
        found
    }
}

impl<'t> Trial<'t> {
    fn of(view: &'t View<'t>, spec: &'t ServiceSpec) -> Result<Self, Reason> {
        let health = Health::of(view, &spec.name)?;
        health.is_at_rest()?;
        if health.role.paused.is_some() {
            return Err(reason!(service_paused));
        }
        let all = || spec.instances.iter();
        let failure = |domain: Domain| {
            let lost = match &domain {
                Domain::Instance(name) => {
                    all().map(|it| &it.name).filter(|it| *it == name).collect()
                }
                _ => BTreeSet::from_iter(
                    all().filter(|it| domain.holds(&it.locality)).map(|it| &it.name),
                ),
            };
            let events = match &domain {
                Domain::Zone(area) | Domain::Region(area) => vec![Event::Down(area.clone())],
                Domain::Host(place) => vec![Event::HostDown(Host::at(place.clone()))],
                Domain::Instance(name) => vec![Event::Kill(name.clone())],
            };
            Failure { domain, events, lost }
        };
        let heard = all().filter(|it| health.seen(&it.name).is_some());
        let larger = Domain::around(&Vec::from_iter(all().map(|it| &it.locality)));
        let domains = heard.map(|it| Domain::Instance(it.name.clone())).chain(larger);
        Ok(Self { health, failures: domains.map(failure).collect() })
    }

    /// `results` has the forecast of each failure, and whether the nodes keep their majority in it.
    fn judge(&self, results: &[(Forecast, bool)]) -> Vec<Finding> {
        let (mut found, mut reported) = (Vec::new(), Vec::<(&Failure<'_>, Severity)>::new());
        for (failure, (forecast, has_majority)) in self.failures.iter().zip(results) {
            if matches!(failure.domain, Domain::Instance(_)) && forecast.fate == Fate::Changes {
                found.extend(self.missed_targets(forecast).map(Finding::PolicyCannotHold));
            }
            let Some(then) = self.consequence(failure, forecast, *has_majority) else { continue };
            let severity = self.severity(failure, &then);
            // The zone of an instance that is a single point of failure is one too. That is no news.
            if !reported
                .iter()
                .any(|(it, was)| *was >= severity && it.lost.is_subset(&failure.lost))
            {
                reported.push((failure, severity));
                let (domain, lost) =
                    (failure.domain.clone(), failure.lost.iter().copied().cloned());
                found.push(Finding::SinglePoint { domain, lost: lost.collect(), then, severity });
            }
        }
        found
    }

    fn consequence(
        &self,
        failure: &Failure<'_>,
        forecast: &Forecast,
        has_majority: bool,
    ) -> Option<Consequence> {
        Some(match forecast.fate {
            _ if forecast.takes_writes() => return None,
            _ if failure.lost.len() == self.health.spec.instances.len() => Consequence::NoInstance,
            _ if !has_majority => Consequence::NoMajority,
            Fate::Stays | Fate::Changes => Consequence::CommitsHang,
            // The freeze is the finding.
            Fate::Asks if self.health.is_unfrozen().is_err() => return None,
            Fate::Asks if forecast.question.as_ref().is_some_and(Approval::is_by_policy) => {
                return None;
            }
            Fate::Asks => Consequence::NeedsApproval,
            Fate::Stuck => {
                Consequence::NoFailover(forecast.caveat().unwrap_or(Reason::NONE).to_string())
            }
        })
    }

    fn severity(&self, failure: &Failure<'_>, then: &Consequence) -> Severity {
        let survive = self.health.spec.policy.survive;
        let is_promised = match failure.domain {
            Domain::Instance(_) | Domain::Host(_) => true,
            Domain::Zone(_) => survive != Survive::Instance,
            Domain::Region(_) => survive == Survive::Region,
        };
        match (is_promised, then) {
            (true, Consequence::CommitsHang | Consequence::NeedsApproval) => Severity::Warning,
            (true, _) => Severity::Critical,
            // There are standbys elsewhere, and they would be of no use.
            (false, Consequence::NoMajority | Consequence::NoFailover(_)) => Severity::Warning,
            (false, _) => Severity::Note,
        }
    }

    /// The targets of the tier that an ordinary failover would miss.
    fn missed_targets(&self, forecast: &Forecast) -> impl Iterator<Item = Shortfall> {
        let Health { view, spec, .. } = self.health;
        let tier = view.state.tiers().get(&spec.policy.placement.tier);
        let targets = tier.map(|it| it.recovery).unwrap_or_default();
        let (wait_ms, loss_ms) = (forecast.plan.last().map_or(0, |(ms, _)| *ms), forecast.loss.ms);
        let rto = targets.rto_ms.filter(|most| wait_ms > *most);
        let rpo = targets.rpo_ms.filter(|most| loss_ms.is_none_or(|ms| ms > *most));
        let rto = rto.map(|target_ms| Shortfall::Rto { wait_ms, target_ms });
        rto.into_iter().chain(rpo.map(|target_ms| Shortfall::Rpo { loss_ms, target_ms }))
    }
}
