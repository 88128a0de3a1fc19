//! Forecasts what would happen if a service's primary failed now, for the status view of that
//! service. The forecast runs on a copy of the state and on a blocking thread, so it never delays a
//! failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use regent_core::decide::forecast::NextFailover;
use regent_core::decide::roles::LeaderView;
use regent_core::id::ServiceName;
use regent_rpc::convert::summary::failover_forecast_to_proto;
use regent_rpc::pb::v1;
use tokio::time::Instant;

use crate::context::NodeContext;

/// Time for which a forecast is cached, because status views poll several times a second.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// A cached forecast, with its creation time and a fingerprint of the health summary that it was
/// computed for.
type CachedForecast = (Instant, String, Option<NextFailover>);

/// Cache of recent failover forecasts, by service.
#[derive(Default)]
pub struct ForecastCache(tokio::sync::Mutex<BTreeMap<ServiceName, CachedForecast>>);

impl NodeContext {
    /// Adds the forecast to the summary of a service that takes writes.
    pub(super) async fn add_next_failover(
        self: &Arc<Self>,
        term: u64,
        health: &mut v1::ServiceHealth,
    ) {
        let (Ok(service), "ok") = (health.service.parse::<ServiceName>(), health.writes.as_str())
        else {
            return;
        };
        let states = health.instances.iter().map(|it| it.state.as_str());
        let codes = health.problems.iter().map(|it| it.code.as_str());
        let absent =
            self.placed_voters().iter().filter(|it| !it.is_current && !it.is_leader).count();
        let facts = format!("{} {absent}", Vec::from_iter(states.chain(codes)).join(" "));
        let mut recent = self.doctor.next_failovers.0.lock().await;
        recent.retain(|name, (at, of, _)| {
            at.elapsed() < CACHE_TTL && (*name != service || *of == facts)
        });
        if !recent.contains_key(&service) {
            let (context, name) = (self.clone(), service.clone());
            let made =
                regent_tasks::spawn_blocking(move || context.forecast_next_failover(term, &name))
                    .await;
            recent.insert(service.clone(), (Instant::now(), facts, made.ok().flatten()));
        }
        health.next_failover = recent[&service].2.as_ref().map(failover_forecast_to_proto);
    }

    fn forecast_next_failover(&self, term: u64, service: &ServiceName) -> Option<NextFailover> {
        let (voters, state) = (self.placed_voters(), self.state.read().clone());
        // Read the clock first, or a slow copy would make the reports appear old.
        let (skew, now, wall) =
            (self.comparison.clock_skew_verdict(), self.clock.now(), self.clock.wall());
        let facts = self.observations.lock_observations().copy_for_service(service);
        let view = LeaderView { state: &state, facts: &facts, term: Some(term), skew, now, wall };
        NextFailover::predict(&view, service, &voters, self.fence_hook_ms())
    }
}
