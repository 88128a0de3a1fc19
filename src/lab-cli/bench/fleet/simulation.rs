//! The played agents of a fleet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures::stream::{StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use regent_core::authz::AccessRole;
use regent_core::command::Expect;
use regent_core::id::ServiceName;
use regent_core::spec::ServiceSpec;
use regent_lab::process::ProcessSignal;
use regent_lab::simulated::{SimulatedInstance, SimulatedServiceState, simulate_agent};
use regent_lab::{Lab, LabNode};
use regent_rpc::client::{CallErrorKind, Client};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pki;
use regent_rpc::tls::{Tls, TlsFiles};
use tokio::task::{AbortHandle, JoinSet};

use super::super::declared::spec;
use super::super::report::{Latencies, new_histogram, record_latency};
use crate::connect::error_from_call;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::from_lab_error;

/// Agents of a service.
pub const AGENTS_PER_SERVICE: usize = 3;
/// Services that begin together.
const MAX_STARTING_SERVICES: usize = 16;
/// No service is declared while more agents are awake than this, less one for each [`RESTING_PER_AWAKE`]
/// agents. Here they share the nodes' processors, and a start costs as much as a minute of rest.
const MAX_ACTIVE_AGENTS: usize = 100;
const IDLE_AGENTS_PER_ACTIVE: usize = 40;
const MIN_ACTIVE_AGENT_LIMIT: usize = 30;
/// The zone that falls silent. It has the last name, so no earlier failover has moved a primary there.
const FAILING_ZONE: usize = AGENTS_PER_SERVICE - 1;
/// How long the services outside that zone are watched at least: until their sync sets have changed.
const ZONE_FAILURE_OBSERVATION_TIME: Duration = Duration::from_secs(5);
/// An agent that has lost its node is awake by then.
const WAKE_UP_TIME: Duration = Duration::from_secs(1);
/// How long a service may take to get a primary.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(60);
/// After a failover the lost instance comes back, and has so long until the next one.
const REJOIN_TIME: Duration = Duration::from_millis(500);

/// One service.
struct SimulatedService {
    name: ServiceName,
    shared: Arc<SimulatedServiceState>,
    instances: Vec<(SimulatedInstance, Client, AbortHandle)>,
}

impl SimulatedService {
    fn primary(&self) -> Option<usize> {
        self.instances.iter().position(|(one, ..)| one.is_writable())
    }

    /// Waits for a primary other than `former`.
    async fn wait_for_primary(&self, former: Option<usize>) -> CliResult<Duration> {
        let begun = Instant::now();
        while self.primary().is_none_or(|at| Some(at) == former) {
            if begun.elapsed() >= PRIMARY_TIMEOUT {
                let what = format!("service {} got no primary", self.name);
                return Err(CliError::unreachable(
                    "cannot run the benchmark with these simulated services",
                )
                .because(what));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(begun.elapsed())
    }
}

/// What followed the silence of a zone.
pub struct ZoneLoss {
    /// The primaries that were in it.
    pub primaries: usize,
    /// For each one that was replaced: the time until the route to its successor was open.
    pub failover_times: Latencies,
    /// The services that changed or lost a primary outside the zone.
    pub disturbed_services: usize,
}

/// What followed the loss of a node.
pub struct CoordinatorLossResult {
    /// When all agents rested again.
    pub idle_after: Option<Duration>,
    /// The services that changed or lost their primary.
    pub disturbed_services: usize,
}

/// Nodes that share their processors with a fleet are slow at times, and a repetition changes nothing.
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
            Err(_) => tokio::time::sleep(WAKE_UP_TIME).await,
        }
    }
}

/// The nodes refuse the removal until the service's lease has lapsed. A new leader begins that wait again.
async fn remove(client: &Client, name: &ServiceName) -> CliResult {
    let is_final = |kind| matches!(kind, CallErrorKind::Invalid | CallErrorKind::NotAllowed);
    let until = Instant::now() + PRIMARY_TIMEOUT;
    loop {
        let Err(error) = client.delete_service(name, Expect::Any).await else { return Ok(()) };
        match error.kind() {
            // An earlier attempt had an unknown outcome, and succeeded.
            CallErrorKind::NotFound => return Ok(()),
            kind if !is_final(kind) && Instant::now() < until => {
                tokio::time::sleep(WAKE_UP_TIME).await
            }
            _ => return Err(error_from_call("remove the services of this measurement", &error)),
        }
    }
}

/// All of them.
pub struct SimulatedFleet {
    /// What their names begin with: another run has other services.
    name_prefix: String,
    services: BTreeMap<usize, SimulatedService>,
    tasks: JoinSet<()>,
    killed_count: usize,
}

impl SimulatedFleet {
    /// No service yet.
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
                let mut spec = spec(what, at, 0)?;
                for (one, node) in spec.instances.iter_mut().zip(lab.nodes.iter().cycle()) {
                    one.locality.region.clone_from(&node.region);
                }
                // Each zone gets a third of the primaries.
                spec.instances[at % AGENTS_PER_SERVICE].priority += 1;
                declare(client, &spec).await?;
                let instances: Vec<_> = spec.instances.iter().map(|one| one.name.clone()).collect();
                let agents =
                    instances.iter().map(|one| agent_client(lab, format!("{}/{one}", spec.name)));
                let clients = futures::future::try_join_all(agents).await?;
                CliResult::Ok((at, spec.name, instances, clients))
            })
            .buffered(MAX_STARTING_SERVICES / 4);
        while let Some((at, name, instances, clients)) = begun.try_next().await? {
            self.throttle_startup().await;
            let shared = SimulatedServiceState::with_writes();
            let mut simulated = SimulatedService { name, shared, instances: Vec::new() };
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
            // Those that began before have had time: few wait for their first primary at once.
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

    /// Waits until few agents are awake, for a second at most. Nodes of an older release let none rest.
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

    /// Waits until all agents rest. `None`: they do not within a minute, as with nodes of an older release.
    pub async fn wait_until_idle(&self) -> Option<Duration> {
        let begun = Instant::now();
        while self.idle_agent_count() < self.services.len() * AGENTS_PER_SERVICE {
            if begun.elapsed() >= PRIMARY_TIMEOUT {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Some(begun.elapsed())
    }

    /// Kills a node, and waits until its agents rest at the others.
    pub async fn kill_coordinator(&self, node: &LabNode) -> CliResult<CoordinatorLossResult> {
        let before: Vec<_> = self.services.values().map(|it| it.shared.routed_primary()).collect();
        let (begun, killed) = (Instant::now(), regent_lab::signal(node, ProcessSignal::Kill));
        killed.map_err(|error| from_lab_error("cannot kill a coordinator", error))?;
        tokio::time::sleep(WAKE_UP_TIME).await;
        let idle_after = self.wait_until_idle().await.map(|_| begun.elapsed());
        let is_disturbed = |(it, former): &(&SimulatedService, _)| {
            it.primary().is_none() || it.shared.routed_primary() != *former
        };
        let disturbed_services = self.services.values().zip(before).filter(is_disturbed).count();
        Ok(CoordinatorLossResult { idle_after, disturbed_services })
    }

    /// How many agents rest.
    pub fn idle_agent_count(&self) -> usize {
        self.services.values().map(|simulated| simulated.shared.idle_count()).sum()
    }

    /// The number of the newest log entry; `None`: no node has told it.
    pub async fn revision(&self, client: &Client) -> Option<u64> {
        let name = &self.services.get(&0)?.name;
        Some(client.get_service(name, Freshness::Linearizable).await.ok()?.stamp?.revision)
    }

    /// Silences all instances of one zone for good, and waits until its primaries are replaced.
    pub async fn fail_zone(&self) -> ZoneLoss {
        let all = self.services.values().map(|it| (it, it.shared.routed_primary()));
        let (mut waiting, others): (Vec<_>, Vec<_>) =
            all.partition(|(it, _)| it.primary() == Some(FAILING_ZONE));
        let (primaries, mut failover_times, begun) =
            (waiting.len(), new_histogram(), Instant::now());
        for simulated in self.services.values() {
            simulated.shared.silence(&simulated.instances[FAILING_ZONE].0.name);
        }
        while !waiting.is_empty() && begun.elapsed() < PRIMARY_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(5)).await;
            for _ in waiting.extract_if(.., |(it, former)| it.shared.routed_primary() != *former) {
                record_latency(&mut failover_times, begun.elapsed());
            }
        }
        tokio::time::sleep(ZONE_FAILURE_OBSERVATION_TIME.saturating_sub(begun.elapsed())).await;
        let disturbed = others
            .iter()
            .filter(|(it, former)| it.primary().is_none() || it.shared.routed_primary() != *former);
        ZoneLoss { primaries, failover_times, disturbed_services: disturbed.count() }
    }

    /// Ends all agents, and removes the services.
    pub async fn shut_down(mut self, client: &Client) -> CliResult {
        self.tasks.shutdown().await;
        for simulated in self.services.values() {
            remove(client, &simulated.name).await?;
        }
        Ok(())
    }

    /// Loses the host of a primary. Returns how long it took until another instance takes writes.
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
            .because(what));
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

/// An agent's own connections, with a certificate of its own.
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
