//! Which node an agent speaks to: a near one that answers, and that reaches a majority.
//!
//! Orders, receipts and renewals of a role change follow each other, so each detour over a far node adds to
//! the outage. Among the near nodes an agent prefers the one on its own host, or else in its zone: the loss
//! of another host or zone then breaks no stream that its failover needs.
//!
//! While that node is near and commits the agent's renewals, nothing here has a timer, and only
//! an agent that wakes asks it anything.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use regent_core::agent::idle_polling::PING_WITHIN;
use regent_core::id::{ServiceName, Shared};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Status};

use super::Client;
use super::coordinators::CoordinatorConnection;
use crate::convert::common::{Freshness, freshness_to_proto, parse_locality};
use crate::method;
use crate::pb::v1;

/// A node is left when it answers nothing for so long. Until its agents speak to another one, they neither
/// hear of a fence nor count as witnesses.
pub(super) const SILENT_AFTER: Duration = Duration::from_millis(600);
/// The same for a standby that wakes. If its node fell silent together with the primary, the standby has
/// spent a part of that time on its ping.
const SILENT_AFTER_IDLE: Duration =
    SILENT_AFTER.saturating_sub(Duration::from_micros(PING_WITHIN.0));
/// How long the node of the agent's stream may differ from the node that commits its renewals. A
/// node that is cut off from the others still talks to its agents, but nothing that they say
/// reaches the leader. Renewals leave such a node within a third of a second. After `APART` the
/// client asks the node of the stream whether it reaches a majority. It does not ask earlier,
/// because an election makes renewals change their node too.
const MAJORITY_CHECK_AFTER: Duration = Duration::from_secs(2);
/// Between two questions to a node that commits no renewals. After an election all agents of a fleet ask.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A node that needs longer to confirm a read is of no use to an agent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that answers this fast is near enough.
const NEAR_LATENCY: Duration = Duration::from_millis(20);
/// Questions in a row by which distances are compared.
const LATENCY_PROBE_COUNT: u32 = 4;
/// A node is far if it needs this much longer for them than the fastest one.
const FAR_LATENCY_MARGIN: Duration = Duration::from_millis(100);
/// A node of the agent's zone answers at most so much later than the first one.
const SAME_ZONE_WAIT: Duration = Duration::from_millis(250);
/// The longest search for the nearest node.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often an agent at a far node looks for a nearer one. A near node may have come back.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
/// A read that a node answers by itself.
const ANY_AGE: Freshness = Freshness::MaxAgeMs(u64::MAX);

impl Client {
    /// Asks the node beside this agent from now on, or else the nearest one or one that is nearly as near. It
    /// takes at most two seconds.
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

/// Returns why the stream to the node at `at` must end. The next stream goes to a better node.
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

/// Returns when the node is frozen, or cut off from the other nodes.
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

/// Returns when the node does not answer an agent that wakes.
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

/// Asks `node`, and goes to a node that [`outruns`] it. Returns whether there was one.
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

/// The first of `others` that answers before `home` does, if `home` is silent for `patience`. The others are
/// asked later. So an agent stays if all nodes are equally slow: each new stream is an entry of the log, and
/// a fleet that moves would keep overloaded nodes overloaded.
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

/// Returns a node that is beside the agent or much nearer than `node`, once there is one that reaches a
/// majority.
async fn wait_for_nearer_coordinator(
    client: &Client,
    at: usize,
    node: &CoordinatorConnection,
    service: &ServiceName,
) -> Arc<CoordinatorConnection> {
    loop {
        // The agents of a node that is back do not return together.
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

/// The node that shares most with the agent's instance.
enum ColocatedCoordinator {
    /// The node in use.
    This,
    Other(Arc<CoordinatorConnection>),
    /// No node is in its zone.
    None,
    /// A node that has not answered may be.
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
    // The search begins at the node in use, so agents stay spread over the nodes of one zone.
    let order = || (0..nodes.len()).map(|step| (at + step) % nodes.len());
    let most = shares.iter().max().copied().flatten().filter(|most| *most > Shared::Nothing);
    match order().find(|place| most.is_some() && shares[*place] == most) {
        Some(place) if place != at => ColocatedCoordinator::Other(Arc::clone(&nodes[place])),
        _ if shares.contains(&None) && most.is_none() => ColocatedCoordinator::Unknown,
        Some(_) => ColocatedCoordinator::This,
        None => ColocatedCoordinator::None,
    }
}

/// The node that answers fastest, if the node at `at` is far behind it. Agents stay spread over the nodes
/// that are about equally near.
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

/// Whether a node can answer a read that a majority has to confirm.
async fn reaches_majority(node: &CoordinatorConnection, service: &ServiceName) -> bool {
    matches!(
        timeout(PROBE_TIMEOUT, probe_read(node, service, Freshness::Linearizable)).await,
        Ok(Ok(()))
    )
}

/// Whether a node answers a read by itself.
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
