//! Summarizes in one sentence what would happen if the primary's host died now.

use super::{Forecast, ForecastEvent, Forecaster, HostSelector, PrimaryRoleOutcome};
use crate::decide::health::ServiceHealth;
use crate::decide::roles::LeaderView;
use crate::decide::voters::Voter;
use crate::id::ServiceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::logical_slots::SlotCheck;
use crate::spec::EngineKind;

/// The forecast for the loss of the primary's host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextFailover {
    pub forecast: Forecast,
    /// The forecast as one sentence for operators.
    pub description: Reason,
    /// Age of the oldest failover readiness test among the reporting standbys, or `None` if one of
    /// them has run no test. Engines other than PostgreSQL have no such tests, so the age of their
    /// reports is used.
    pub check_age_ms: Option<u64>,
}

impl NextFailover {
    /// Forecasts the loss of the primary's host. Returns `None` if no primary is running, or a
    /// failover or switchover is in progress.
    pub fn predict(
        view: &LeaderView<'_>,
        service: &ServiceName,
        voters: &[Voter],
        hook_ms: Option<u64>,
    ) -> Option<Self> {
        let health =
            ServiceHealth::of(view, service).ok().filter(|it| it.check_primary_stable().is_ok())?;
        let primary = health.primary;
        let events =
            [ForecastEvent::HostDown(HostSelector::of_instance(health.spec.instance(primary)?))];
        let forecast = Forecaster::new(view, &events, voters, hook_ms).predict(service);
        let standbys = health.spec.instances.iter().filter(|it| it.name != *primary);
        let engine = health.role.engine(health.spec, view.state.feature_level());
        let ages = standbys.filter_map(|it| {
            let trial_ms = health.fresh_report(&it.name)?.gauges.self_test_age_ms;
            let report_ms = view.facts.latest_report(service, &it.name)?.age(view.now).as_ms();
            Some(if engine == EngineKind::Postgres { trial_ms } else { Some(report_ms) })
        });
        let check_age_ms = ages.collect::<Option<Vec<_>>>().and_then(|all| all.into_iter().max());
        let mut then = describe_outcome(&health, &forecast);
        if let Some(why) = forecast.logical_slots.as_ref().and_then(SlotCheck::warning) {
            then = reason!(then_slots_at_risk, then, why);
        }
        let description = reason!(if_primary_dies, primary, then);
        Some(Self { forecast, description, check_age_ms })
    }
}

fn describe_outcome(health: &ServiceHealth<'_>, forecast: &Forecast) -> Reason {
    let heirs = forecast.primaries_text();
    let taken_over = match (forecast.role_outcome, forecast.loss.ms) {
        _ if health.spec.instances.len() == 1 => return reason!(then_no_standby),
        (PrimaryRoleOutcome::Changes, Some(0)) => reason!(then_loses_nothing, heirs),
        (PrimaryRoleOutcome::Changes, Some(ms)) if health.spec.engine == EngineKind::Postgres => {
            reason!(then_loses_at_most, heirs, ms)
        }
        (PrimaryRoleOutcome::Changes, Some(ms)) => reason!(then_loses_writes, heirs, ms),
        (PrimaryRoleOutcome::Changes, None) => reason!(then_loses_unknown, heirs),
        (PrimaryRoleOutcome::Asks, _) => return reason!(then_asks, heirs),
        (PrimaryRoleOutcome::Stays | PrimaryRoleOutcome::Stuck, _) => {
            return reason!(then_stuck, why = forecast.caveat().unwrap_or(Reason::NONE));
        }
    };
    match forecast.caveat() {
        Some(why) => reason!(but_in_doubt, taken_over, why),
        None => taken_over,
    }
}
