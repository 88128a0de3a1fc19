//! Simulates the services and agents of the fleet benchmark, and injects the loss of a single
//! primary.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures::stream::{StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use regent_core::authz::AccessRole;
use regent_core::command::Expect;
use regent_core::id::{InstanceName, ServiceName};
use regent_core::spec::ServiceSpec;
use regent_lab::Lab;
use regent_lab::simulated::{SimulatedInstance, SimulatedServiceState, simulate_agent};
use regent_rpc::client::{CallErrorKind, Client};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pki;
use regent_rpc::tls::{Tls, TlsFiles};
use tokio::task::{AbortHandle, JoinSet};

use super::super::declared::bench_service_spec;
use crate::connect::error_from_call;
use crate::error::{CliError, CliResult, ErrorContext as _};

pub const AGENTS_PER_SERVICE: usize = 3;
/// Number of services that may be starting at the same time.
const MAX_STARTING_SERVICES: usize = 16;
/// Starting the next service is delayed while more agents than this are active (not in idle
/// polling). The limit drops by one for every `IDLE_AGENTS_PER_ACTIVE` agents in the fleet.
/// Simulated agents share CPUs with the coordinators, and one start costs as much as a minute of
/// idle polling.
const MAX_ACTIVE_AGENTS: usize = 100;
const IDLE_AGENTS_PER_ACTIVE: usize = 40;
const MIN_ACTIVE_AGENT_LIMIT: usize = 30;
/// Index of the zone that the benchmark makes unreachable. Its name sorts last, so no earlier
/// failover has moved a primary there.
pub const FAILING_ZONE: usize = AGENTS_PER_SERVICE - 1;
/// The services are spread evenly over this many tiers, starting with tier 0.
const TIER_COUNT: usize = 3;
/// Delay before a failed request to the coordinators is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum time that a service may take to get a primary.
pub const PRIMARY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that the removal of the fleet may take for each service. The coordinators expire only ten
/// sessions a second (the coordinator overload protection rule, Q8), and each agent has one or two.
const REMOVAL_TIME_PER_SERVICE: Duration = Duration::from_secs(1);
/// Time that the restarted instance gets to rejoin before the next failover.
const REJOIN_TIME: Duration = Duration::from_millis(500);

/// A service whose agents are simulated in this process.
pub struct SimulatedService {
    name: ServiceName,
    pub tier: u32,
    pub shared: Arc<SimulatedServiceState>,
    instances: Vec<(SimulatedInstance, Client, AbortHandle)>,
}

impl SimulatedService {
    /// Returns the index of the instance that accepts writes, which is also the index of its zone.
    pub fn primary(&self) -> Option<usize> {
        self.instances.iter().position(|(one, ..)| one.is_writable())
    }

    /// Returns true if the service has no primary now, or another one than `former_primary`.
    pub fn has_lost(&self, former_primary: &Option<InstanceName>) -> bool {
        self.primary().is_none() || self.shared.routed_primary() != *former_primary
    }

    /// Makes the instance in this zone stop responding, without closing its connections.
    pub fn silence_zone(&self, zone: usize) {
        self.shared.mark_unresponsive(&self.instances[zone].0.name);
    }

    /// Waits until the service has a primary other than `former`, and returns the time that this
    /// took.
    async fn wait_for_primary(&self, former: Option<usize>) -> CliResult<Duration> {
        let begun = Instant::now();
        while self.primary().is_none_or(|at| Some(at) == former) {
            if begun.elapsed() >= PRIMARY_TIMEOUT {
                let what = format!("service {} got no primary", self.name);
                return Err(CliError::unreachable(
                    "cannot run the benchmark with these simulated services",
                )
                .with_cause_text(what));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(begun.elapsed())
    }
}

/// Declares a service, and retries after transient errors. Coordinators that share their CPUs with
/// a fleet are sometimes slow, and the request is idempotent.
async fn declare(client: &Client, spec: &ServiceSpec) -> CliResult {
    use CallErrorKind::{Invalid, NotAllowed, Refused};
    let is_final = |kind| matches!(kind, Invalid | NotAllowed | Refused);
    let until = Instant::now() + PRIMARY_TIMEOUT;
    loop {
        match client.apply_service(spec, Expect::Any, false).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= until || is_final(error.kind()) => {
                return Err(error_from_call("declare a service", &error));
            }
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Deletes a service, and retries because the coordinators refuse the deletion until the service's
/// lease has expired. A new Raft leader restarts that wait.
async fn remove(client: &Client, name: &ServiceName, until: Instant) -> CliResult {
    let is_final = |kind| matches!(kind, CallErrorKind::Invalid | CallErrorKind::NotAllowed);
    loop {
        let Err(error) = client.delete_service(name, Expect::Any).await else { return Ok(()) };
        match error.kind() {
            // An earlier attempt had an unknown outcome, and succeeded.
            CallErrorKind::NotFound => return Ok(()),
            kind if !is_final(kind) && Instant::now() < until => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            _ => return Err(error_from_call("remove the services of this measurement", &error)),
        }
    }
}

/// All simulated services of the benchmark, with the tasks that run their agents.
pub struct SimulatedFleet {
    /// Random prefix of the service names, so that separate runs use different services.
    name_prefix: String,
    services: BTreeMap<usize, SimulatedService>,
    tasks: JoinSet<()>,
    killed_count: usize,
}

impl SimulatedFleet {
    /// Creates a fleet without services.
    pub fn new() -> Self {
        let run: u32 = rand::random();
        Self {
            name_prefix: format!("fleet-{run:08x}"),
            services: BTreeMap::new(),
            tasks: JoinSet::new(),
            killed_count: 0,
        }
    }

    /// Declares services until there are `size`, and waits until each has a primary.
    pub async fn grow_to(
        &mut self,
        size: usize,
        lab: &Lab,
        client: &Client,
        bar: &ProgressBar,
    ) -> CliResult {
        let missing = self.services.len()..size;
        let what = &self.name_prefix;
        let mut begun = futures::stream::iter(missing)
            .map(|at| async move {
                let mut spec = bench_service_spec(what, at, 0)?;
                for (one, node) in spec.instances.iter_mut().zip(lab.nodes.iter().cycle()) {
                    one.locality.region.clone_from(&node.region);
                }
                // Each zone gets a third of the primaries.
                spec.instances[at % AGENTS_PER_SERVICE].priority += 1;
                spec.policy.placement.tier = (at / AGENTS_PER_SERVICE % TIER_COUNT) as u32;
                declare(client, &spec).await?;
                let instances: Vec<_> = spec.instances.iter().map(|one| one.name.clone()).collect();
                let agents =
                    instances.iter().map(|one| agent_client(lab, format!("{}/{one}", spec.name)));
                let clients = futures::future::try_join_all(agents).await?;
                CliResult::Ok((at, spec, instances, clients))
            })
            .buffered(MAX_STARTING_SERVICES / 4);
        while let Some((at, spec, instances, clients)) = begun.try_next().await? {
            self.throttle_startup().await;
            let shared = SimulatedServiceState::with_writes();
            let (name, tier) = (spec.name, spec.policy.placement.tier);
            let mut simulated = SimulatedService { name, tier, shared, instances: Vec::new() };
            for (disk_id, (instance, client)) in (1..).zip(instances.into_iter().zip(clients)) {
                let one = SimulatedInstance {
                    name: instance,
                    disk_id,
                    check_address: String::new(),
                    accepts_writes: Arc::new(AtomicBool::new(false)),
                };
                let task = simulate_agent(
                    client.clone(),
                    simulated.name.clone(),
                    one.clone(),
                    simulated.shared.clone(),
                );
                let handle = self.tasks.spawn(task);
                simulated.instances.push((one, client, handle));
            }
            self.services.insert(at, simulated);
            // Wait for an earlier service, so that only a few services lack their first primary at
            // any time.
            if let Some(before) =
                at.checked_sub(MAX_STARTING_SERVICES).and_then(|at| self.services.get(&at))
            {
                before.wait_for_primary(None).await?;
            }
            bar.inc(1);
        }
        for simulated in self.services.values() {
            simulated.wait_for_primary(None).await?;
        }
        Ok(())
    }

    /// Waits for at most a second until few agents are active. Does not wait if no agent is idle,
    /// because coordinators of older releases never allow idle polling.
    async fn throttle_startup(&self) {
        let agents = self.services.len() * AGENTS_PER_SERVICE;
        let awake = MAX_ACTIVE_AGENTS
            .saturating_sub(agents / IDLE_AGENTS_PER_ACTIVE)
            .max(MIN_ACTIVE_AGENT_LIMIT);
        let least = agents.saturating_sub(awake);
        let until = Instant::now() + Duration::from_secs(1);
        while (1..least).contains(&self.idle_agent_count()) && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all agents are in idle polling. Gives up after a minute, because coordinators of
    /// older releases never allow idle polling.
    pub async fn wait_until_idle(&self) {
        let begun = Instant::now();
        while !self.are_all_agents_idle() && begun.elapsed() < PRIMARY_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub fn services(&self) -> impl Iterator<Item = &SimulatedService> {
        self.services.values()
    }

    pub fn are_all_agents_idle(&self) -> bool {
        self.idle_agent_count() == self.services.len() * AGENTS_PER_SERVICE
    }

    /// Returns the number of agents that are in idle polling.
    pub fn idle_agent_count(&self) -> usize {
        self.services.values().map(|simulated| simulated.shared.idle_agent_count()).sum()
    }

    /// Returns the revision of the newest Raft log entry, or `None` if no coordinator reported it.
    pub async fn revision(&self, client: &Client) -> Option<u64> {
        let name = &self.services.get(&0)?.name;
        Some(client.get_service(name, Freshness::Linearizable).await.ok()?.stamp?.revision)
    }

    /// Stops all simulated agents, and deletes their services.
    pub async fn shut_down(mut self, client: &Client) -> CliResult {
        self.tasks.shutdown().await;
        let until = Instant::now()
            + PRIMARY_TIMEOUT
            + REMOVAL_TIME_PER_SERVICE * self.services.len() as u32;
        for simulated in self.services.values() {
            remove(client, &simulated.name, until).await?;
        }
        Ok(())
    }

    /// Simulates the loss of a primary's host, and returns the time until another instance accepts
    /// writes.
    pub async fn fail_primary(&mut self) -> CliResult<Duration> {
        let mut outside =
            (0..self.services.len()).filter(|at| at % AGENTS_PER_SERVICE != FAILING_ZONE).cycle();
        let at = outside.nth(self.killed_count).unwrap_or(0);
        self.killed_count += 1;
        let Some(simulated) = self.services.get_mut(&at) else { return Ok(Duration::ZERO) };
        let Some(lost) = simulated.primary() else {
            let what = format!(
                "service {} lost its primary although no fault was injected",
                simulated.name
            );
            return Err(CliError::unreachable(
                "cannot run the benchmark with these simulated services",
            )
            .with_cause_text(what));
        };
        let (one, client, handle) = &mut simulated.instances[lost];
        handle.abort();
        simulated.shared.mark_killed(&one.name);
        one.accepts_writes.store(false, std::sync::atomic::Ordering::SeqCst);
        let (again, client) = (one.clone(), client.clone());
        let gap = simulated.wait_for_primary(Some(lost)).await?;
        simulated.shared.mark_reachable(&again.name);
        let task = simulate_agent(client, simulated.name.clone(), again, simulated.shared.clone());
        simulated.instances[lost].2 = self.tasks.spawn(task);
        tokio::time::sleep(REJOIN_TIME).await;
        Ok(gap)
    }
}

/// Issues a certificate for one simulated agent, and returns a client that has its own connections.
async fn agent_client(lab: &Lab, name: String) -> CliResult<Client> {
    let request = pki::CertificateRequest {
        force: true,
        ..pki::CertificateRequest::new(AccessRole::Agent, &name)
    };
    let (dir, failed) = (lab.pki_dir(), || format!("cannot issue a certificate to {name}"));
    let issued = tokio::task::spawn_blocking(move || pki::issue(&dir, &request)).await;
    let files = issued.or_internal(failed)?.or_internal(failed)?;
    let tls = Tls::load(TlsFiles {
        cert: files.cert,
        key: files.key,
        ca: lab.certificates().ca,
        revoked: None,
        trust: Some(lab.trust_domain.clone()),
    })
    .or_internal(|| "cannot use the lab's certificates".to_owned())?;
    Client::of_agent(&lab.endpoints(), tls)
        .or_internal(|| "cannot use the lab's endpoints".to_owned())
}
