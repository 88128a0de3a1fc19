//! Chooses the coordinator for an agent's stream: a nearby one that responds and can reach a
//! majority.
//!
//! The messages of a role change are sequential, so every round trip to a distant coordinator
//! lengthens the outage. An agent prefers the coordinator on its own host, and then one in its
//! zone, so that the loss of another host or zone breaks no stream that its failover needs.
//!
//! While the chosen coordinator is near and commits the agent's renewals, this module runs no
//! timer, and probes it only when the agent leaves idle polling.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use regent_core::agent::idle_polling::PRIMARY_PING_TIMEOUT;
use regent_core::id::{ServiceName, Shared};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Status};

use super::Client;
use super::coordinators::CoordinatorConnection;
use crate::convert::common::{Freshness, freshness_to_proto, parse_locality};
use crate::method;
use crate::pb::v1;

/// An agent leaves a coordinator that has not responded for this long. Until it connects to another
/// one, the agent cannot learn of a fence or count as a witness.
pub(super) const SILENT_AFTER: Duration = Duration::from_millis(600);
/// Replaces `SILENT_AFTER` for a standby that leaves idle polling. If its coordinator went silent
/// together with the primary, the standby has already spent part of the timeout on its ping.
const SILENT_AFTER_IDLE: Duration =
    SILENT_AFTER.saturating_sub(Duration::from_micros(PRIMARY_PING_TIMEOUT.0));
/// How long renewals may use a different coordinator than the agent's stream before the client
/// checks that the stream's coordinator can reach a majority.
///
/// A partitioned coordinator still talks to its agents, but cannot forward their messages to the
/// Raft leader. Renewals leave it within a third of a second. The check waits longer, because a
/// Raft election also moves renewals to another coordinator.
const MAJORITY_CHECK_AFTER: Duration = Duration::from_secs(2);
/// Interval between probes of a coordinator that commits no renewals. It limits the load after a
/// Raft election, when all agents probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A coordinator that takes longer than this to confirm a read is unusable for an agent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A coordinator that responds within this time counts as near.
const NEAR_LATENCY: Duration = Duration::from_millis(20);
/// Number of consecutive probes used to compare the latency of coordinators.
const LATENCY_PROBE_COUNT: u32 = 4;
/// A coordinator counts as distant if its latency probes take this much longer than those of the
/// fastest coordinator.
const FAR_LATENCY_MARGIN: Duration = Duration::from_millis(100);
/// How long to wait, after the first response, for a response from a coordinator in the agent's
/// zone.
const SAME_ZONE_WAIT: Duration = Duration::from_millis(250);
/// Time limit of a search for the nearest coordinator.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often an agent on a distant coordinator searches for a nearer one, which may have come back.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
/// Freshness of a read that a coordinator serves locally, without contacting the Raft leader.
const ANY_AGE: Freshness = Freshness::MaxAgeMs(u64::MAX);

impl Client {
    /// Switches to the coordinator on this agent's host or in its zone, or else to one with nearly
    /// the lowest latency. Takes at most two seconds.
    #[doc(hidden)]
    pub async fn choose_nearby_coordinator(&self, service: &ServiceName) {
        let (at, _) = self.inner.nodes.current();
        let search = async {
            match find_colocated(self, at, service).await {
                ColocatedCoordinator::Other(node) => Some(node),
                ColocatedCoordinator::This => None,
                ColocatedCoordinator::None | ColocatedCoordinator::Unknown => {
                    find_much_nearer(self, at, service).await
                }
            }
        };
        if let Ok(Some(node)) = timeout(SEARCH_TIMEOUT, search).await {
            self.inner.nodes.switch_to(&node.address);
        }
    }
}

/// Waits until the stream to the coordinator at index `at` must end, and returns the reason. The
/// next stream goes to a better coordinator.
pub(super) async fn wait_for_reason_to_leave(
    client: Client,
    at: usize,
    service: ServiceName,
) -> &'static str {
    let nodes = &client.inner.nodes;
    let Some(node) = nodes.all().get(at).cloned() else { return "the coordinator is not known" };
    tokio::select! {
        why = wait_for_failure(&client, at, &node, &service) => why,
        () = wait_for_failure_after_idle(&client, &node, &service) => "it does not answer",
        near = wait_for_nearer_coordinator(&client, at, &node, &service) => {
            nodes.switch_to(&near.address);
            "another coordinator is nearer"
        }
    }
}

/// Returns when the coordinator is frozen or partitioned from the other coordinators.
async fn wait_for_failure(
    client: &Client,
    at: usize,
    node: &CoordinatorConnection,
    service: &ServiceName,
) -> &'static str {
    let nodes = &client.inner.nodes;
    let mut since: Option<Instant> = None;
    loop {
        let again = async {
            if since.is_none() {
                nodes.wait_renewing_elsewhere(at).await;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        };
        let is_doubted = tokio::select! {
            () = nodes.wait_until_suspect() => true,
            () = again => false,
        };
        if !is_doubted && !nodes.renews_elsewhere(at) {
            since = None;
            continue;
        }
        let is_long = since.get_or_insert_with(Instant::now).elapsed() >= MAJORITY_CHECK_AFTER;
        if switch_if_silent(client, node, service, SILENT_AFTER).await {
            return "it does not answer";
        }
        if is_long && nodes.renews_elsewhere(at) {
            if !reaches_majority(node, service).await {
                nodes.switch_to_renewing();
                return "it cannot reach a majority of the coordinators";
            }
            since = None;
        }
    }
}

/// Returns when the coordinator does not respond to an agent that has just left idle polling.
async fn wait_for_failure_after_idle(
    client: &Client,
    node: &CoordinatorConnection,
    service: &ServiceName,
) {
    loop {
        client.inner.nodes.woken().await;
        if switch_if_silent(client, node, service, SILENT_AFTER_IDLE).await {
            return;
        }
    }
}

/// Probes `node`, and switches to another coordinator if `node` stays silent for `patience` while
/// the other responds. Returns true if it switched.
async fn switch_if_silent(
    client: &Client,
    node: &CoordinatorConnection,
    service: &ServiceName,
    patience: Duration,
) -> bool {
    let nodes = &client.inner.nodes;
    let others = nodes.all().into_iter().filter(|other| other.address != node.address);
    let others =
        others.map(|other| async move { is_responsive(&other, service).await.then_some(other) });
    let faster =
        first_faster_responder(is_responsive(node, service), others.collect(), patience).await;
    faster.inspect(|other| nodes.switch_to(&other.address)).is_some()
}

/// Returns the first of `others` to respond before `home` does, provided that `home` stays silent
/// for `patience`.
///
/// The others are probed later than `home`, so an agent stays where it is if all coordinators are
/// equally slow. Each new stream costs a Raft log entry, so agents that kept moving would prolong
/// an overload.
async fn first_faster_responder<T>(
    home: impl Future,
    mut others: FuturesUnordered<impl Future<Output = Option<T>>>,
    patience: Duration,
) -> Option<T> {
    let late = Instant::now() + patience;
    let other = async {
        tokio::time::sleep(patience * 3 / 4).await;
        loop {
            if let Some(first) = others.next().await? {
                tokio::time::sleep_until(late).await;
                return Some(first);
            }
        }
    };
    tokio::select! {
        biased;
        _ = timeout(PROBE_TIMEOUT, home) => None,
        first = other => first,
    }
}

/// Waits for a coordinator that can reach a majority and is either colocated with the agent or much
/// nearer than `node`.
async fn wait_for_nearer_coordinator(
    client: &Client,
    at: usize,
    node: &CoordinatorConnection,
    service: &ServiceName,
) -> Arc<CoordinatorConnection> {
    loop {
        // Add jitter, so that agents do not all return to a recovered coordinator at once.
        tokio::time::sleep(SEARCH_INTERVAL.mul_f64(rand::random_range(0.5..1.0))).await;
        let is_near =
            async || timeout(NEAR_LATENCY, probe_read(node, service, ANY_AGE)).await.is_ok();
        let near = match find_colocated(client, at, service).await {
            ColocatedCoordinator::Other(near) => Some(near),
            ColocatedCoordinator::This => return std::future::pending().await,
            ColocatedCoordinator::None if is_near().await => return std::future::pending().await,
            ColocatedCoordinator::Unknown if is_near().await => None,
            ColocatedCoordinator::None | ColocatedCoordinator::Unknown => {
                find_much_nearer(client, at, service).await
            }
        };
        if let Some(near) = near
            && reaches_majority(&near, service).await
        {
            return near;
        }
    }
}

/// Result of the search for a coordinator on the agent's host or in its zone.
enum ColocatedCoordinator {
    /// The coordinator in use is the closest.
    This,
    Other(Arc<CoordinatorConnection>),
    /// No coordinator is in the agent's zone.
    None,
    /// None was found, but a coordinator that did not respond may be in the agent's zone.
    Unknown,
}

async fn find_colocated(client: &Client, at: usize, service: &ServiceName) -> ColocatedCoordinator {
    let (nodes, me) = (client.inner.nodes.all(), client.inner.nodes.instance());
    let ask = async |place: usize| {
        let answer = get_service(&nodes[place], service, ANY_AGE).await.ok()?;
        let mut instances = answer.service?.spec?.instances.into_iter();
        let own = instances.find(|it| me.as_ref().is_some_and(|me| me.as_str() == it.name));
        let own = parse_locality("", own.and_then(|it| it.locality)).ok()?;
        Some((place, own.shares(&parse_locality("", answer.node_locality).ok()?)))
    };
    let mut answers: FuturesUnordered<_> = (0..nodes.len()).map(ask).collect();
    let (mut shares, mut until) = (vec![None; nodes.len()], Instant::now() + PROBE_TIMEOUT);
    while let Ok(Some(answer)) = timeout_at(until, answers.next()).await {
        let Some((place, shared)) = answer else { continue };
        shares[place] = Some(shared);
        if shared == Shared::Host {
            break;
        }
        until = until.min(Instant::now() + SAME_ZONE_WAIT);
    }
    // Start at the coordinator in use, so that agents stay spread over the coordinators of a zone.
    let order = || (0..nodes.len()).map(|step| (at + step) % nodes.len());
    let most = shares.iter().max().copied().flatten().filter(|most| *most > Shared::Nothing);
    match order().find(|place| most.is_some() && shares[*place] == most) {
        Some(place) if place != at => ColocatedCoordinator::Other(Arc::clone(&nodes[place])),
        _ if shares.contains(&None) && most.is_none() => ColocatedCoordinator::Unknown,
        Some(_) => ColocatedCoordinator::This,
        None => ColocatedCoordinator::None,
    }
}

/// Returns the fastest coordinator if the one at index `at` is much slower. Small differences are
/// ignored, so that agents stay spread over equally near coordinators.
async fn find_much_nearer(
    client: &Client,
    at: usize,
    service: &ServiceName,
) -> Option<Arc<CoordinatorConnection>> {
    let laps = |(place, node): (usize, Arc<CoordinatorConnection>)| async move {
        for _ in 0..LATENCY_PROBE_COUNT {
            if !is_responsive(&node, service).await {
                return std::future::pending().await;
            }
        }
        (place, node)
    };
    let all = client.inner.nodes.all().into_iter().enumerate();
    let mut race: FuturesUnordered<_> = all.map(laps).collect();
    let (mut place, first) = timeout(SEARCH_TIMEOUT, race.next()).await.ok()??;
    let late = Instant::now() + FAR_LATENCY_MARGIN;
    while place != at {
        match timeout_at(late, race.next()).await {
            Ok(Some((next, _))) => place = next,
            Ok(None) | Err(_) => return Some(first),
        }
    }
    None
}

/// True if the coordinator can serve a linearizable read, which a majority must confirm.
async fn reaches_majority(node: &CoordinatorConnection, service: &ServiceName) -> bool {
    matches!(
        timeout(PROBE_TIMEOUT, probe_read(node, service, Freshness::Linearizable)).await,
        Ok(Ok(()))
    )
}

/// True if the coordinator responds to a local read.
async fn is_responsive(node: &CoordinatorConnection, service: &ServiceName) -> bool {
    !probe_read(node, service, ANY_AGE).await.is_err_and(|status| status.code() != Code::NotFound)
}

async fn probe_read(
    node: &CoordinatorConnection,
    service: &ServiceName,
    freshness: Freshness,
) -> Result<(), Status> {
    get_service(node, service, freshness).await.map(drop)
}

async fn get_service(
    node: &CoordinatorConnection,
    service: &ServiceName,
    freshness: Freshness,
) -> Result<v1::GetServiceResponse, Status> {
    let (name, read) = (service.to_string(), freshness_to_proto(freshness));
    let request = v1::GetServiceRequest { name, read };
    let call = method::GET_SERVICE.call_within(node.calls.channel(), &request, Some(PROBE_TIMEOUT));
    call.await.map(tonic::Response::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The place of the node that the agent goes to, and when it decides. Each node answers after so many
    /// milliseconds; 0: it refuses the connection.
    async fn choice(home_ms: u64, others_ms: [u64; 2]) -> (Option<usize>, u128) {
        let answer = |(place, ms)| async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            (ms > 0).then_some(place)
        };
        let (began, others) = (Instant::now(), (1..).zip(others_ms).map(answer).collect());
        (
            first_faster_responder(answer((0, home_ms)), others, SILENT_AFTER).await,
            began.elapsed().as_millis(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_leaves_a_silent_node_for_one_that_answers() {
        assert_eq!(choice(9_000, [9_000, 5]).await, (Some(2), 600));
        assert_eq!(choice(9_000, [0, 300]).await, (Some(2), 750));
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_stays_if_its_node_is_in_time_or_all_nodes_are_slow() {
        assert_eq!(choice(590, [5, 5]).await.0, None);
        assert_eq!(choice(800, [700, 700]).await.0, None);
        assert_eq!(choice(9_000, [9_000, 0]).await, (None, 1_000));
    }
}
