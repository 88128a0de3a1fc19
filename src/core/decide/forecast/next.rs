//! The next failover in one sentence: what follows if the primary's host dies now.

use super::{Event, Fate, Forecast, Forecaster, Host};
use crate::decide::health::Health;
use crate::decide::roles::View;
use crate::decide::voters::Voter;
use crate::id::ServiceName;
use crate::reason;
use crate::reason::Reason;
use crate::spec::Engine;

/// The forecast for the loss of the primary's host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextFailover {
    /// The outcome.
    pub forecast: Forecast,
    /// The outcome in words.
    pub what: Reason,
    /// The age of the oldest trial of a standby that reports; `None`: one of them has made none.
    /// Other engines than PostgreSQL have no trials, so their reports count.
    pub checked_ms: Option<u64>,
}

impl NextFailover {
    /// `None`: no primary runs, or a role change is open.
    pub fn of(
        view: &View<'_>,
        service: &ServiceName,
        voters: &[Voter],
        hook_ms: Option<u64>,
    ) -> Option<Self> {
        let health = Health::of(view, service).ok().filter(|it| it.is_at_rest().is_ok())?;
        let primary = health.primary;
        let events = [Event::HostDown(Host::of(health.spec.instance(primary)?))];
        let forecast = Forecaster::new(view, &events, voters, hook_ms).of(service);
        let standbys = health.spec.instances.iter().filter(|it| it.name != *primary);
        let engine = health.role.engine(health.spec, view.state.level());
        let ages = standbys.filter_map(|it| {
            let trial_ms = health.seen(&it.name)?.gauges.trial_age_ms;
            let report_ms = view.facts.of(service, &it.name)?.age(view.now).as_ms();
            Some(if engine == Engine::Postgres { trial_ms } else { Some(report_ms) })
        });
        let checked_ms = ages.collect::<Option<Vec<_>>>().and_then(|all| all.into_iter().max());
        let what = reason!(if_primary_dies, primary, then = outcome(&health, &forecast));
        Some(Self { forecast, what, checked_ms })
    }
}

fn outcome(health: &Health<'_>, forecast: &Forecast) -> Reason {
    let heirs = forecast.primaries_text();
    let taken_over = match (forecast.fate, forecast.loss.ms) {
        _ if health.spec.instances.len() == 1 => return reason!(then_no_standby),
        (Fate::Changes, Some(0)) => reason!(then_loses_nothing, heirs),
        (Fate::Changes, Some(ms)) if health.spec.engine == Engine::Postgres => {
            reason!(then_loses_at_most, heirs, ms)
        }
        (Fate::Changes, Some(ms)) => reason!(then_loses_writes, heirs, ms),
        (Fate::Changes, None) => reason!(then_loses_unknown, heirs),
        (Fate::Asks, _) => return reason!(then_asks, heirs),
        (Fate::Stays | Fate::Stuck, _) => {
            return reason!(then_stuck, why = forecast.caveat().unwrap_or(Reason::NONE));
        }
    };
    match forecast.caveat() {
        Some(why) => reason!(but_in_doubt, taken_over, why),
        None => taken_over,
    }
}
