//! Measures the round-trip time from this host to the agents, so that a load balancer's health
//! check timeouts can allow for it.

use std::time::{Duration, Instant};

use regent_core::route::distance::RouterRoundTripTime;
use regent_rpc::pb::v1;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::context::CommandContext;

/// Number of connections made to each agent. The fastest is used, because a busy host or a lost
/// packet can delay the others.
const CONNECT_ATTEMPTS: usize = 3;
/// Total time allowed for measuring one agent.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the round-trip time from this host to the farthest agent. Unreachable agents are
/// skipped, and a note is printed about them.
pub async fn farthest_agent_round_trip(
    context: &CommandContext,
    instances: &[v1::RouteEndpoint],
) -> RouterRoundTripTime {
    let mut tasks = JoinSet::new();
    for one in instances.iter().filter(|one| !one.check.is_empty()).cloned() {
        tasks.spawn(async move { (connect_us(&one.check).await, one.instance) });
    }
    let mut all: Vec<(Option<u64>, String)> = tasks.join_all().await;
    all.sort_by(|a, b| a.1.cmp(&b.1));
    let silent: Vec<&str> =
        all.iter().filter(|(took, _)| took.is_none()).map(|(_, name)| name.as_str()).collect();
    if !silent.is_empty() {
        context.out.note(&format!(
            "the agent of {} is unreachable from this host, so its round-trip time is unknown: \
             run this command on the load balancer's host, or specify --round-trip-ms",
            silent.join(", ")
        ));
    }
    RouterRoundTripTime::farthest(all.iter().filter_map(|(took, _)| *took)).unwrap_or_default()
}

/// Returns the fastest TCP connect time (one round trip) in microseconds, or `None` if no
/// connection succeeded.
async fn connect_us(address: &str) -> Option<u64> {
    let deadline = Instant::now() + MEASURE_TIMEOUT;
    let mut best = None;
    for _ in 0..CONNECT_ATTEMPTS {
        let begun = Instant::now();
        let left = deadline.saturating_duration_since(begun);
        let Ok(Ok(_)) = tokio::time::timeout(left, TcpStream::connect(address)).await else {
            break;
        };
        let took = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        best = Some(best.map_or(took, |best: u64| best.min(took)));
    }
    best
}
