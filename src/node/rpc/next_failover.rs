//! The forecast for the loss of a service's primary, for the screens of one service. It runs on a copy of the
//! state and outside the runtime's workers, so no failover waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use regent_core::decide::forecast::NextFailover;
use regent_core::decide::roles::LeaderView;
use regent_core::id::ServiceName;
use regent_rpc::convert::summary::next_failover_to_proto;
use regent_rpc::pb::v1;
use tokio::time::Instant;

use crate::context::NodeContext;

/// Screens poll several times a second, and share one forecast for this long.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// A forecast, with its time and the facts of the summary that it is for.
type CachedForecast = (Instant, String, Option<NextFailover>);

/// The recent forecasts.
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
        health.next_failover = recent[&service].2.as_ref().map(next_failover_to_proto);
    }

    fn forecast_next_failover(&self, term: u64, service: &ServiceName) -> Option<NextFailover> {
        let (voters, state) = (self.placed_voters(), self.state.read().clone());
        // The clock is read first, or a slow copy would make the reports look old.
        let (skew, now, wall) = (self.comparison.skew(), self.clock.now(), self.clock.wall());
        let facts = self.observations.facts().copy_for_service(service);
        let view = LeaderView { state: &state, facts: &facts, term: Some(term), skew, now, wall };
        NextFailover::predict(&view, service, &voters, self.fence_hook_ms())
    }
}
