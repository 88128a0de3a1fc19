//! The played agents of a fleet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures::stream::{StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use regent_core::authz::Role;
use regent_core::command::Expect;
use regent_core::id::ServiceName;
use regent_core::spec::ServiceSpec;
use regent_lab::played::{Instance, Shared, play};
use regent_lab::process::Fault;
use regent_lab::{Lab, LabNode};
use regent_rpc::client::{CallErrorKind, Client};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pki;
use regent_rpc::tls::{Tls, TlsFiles};
use tokio::task::{AbortHandle, JoinSet};

use super::super::declared::spec;
use super::super::report::{Latencies, latencies, note};
use crate::connect::from_call;
use crate::error::{CliError, Context as _, Outcome};
use crate::lab::from_lab;

/// Agents of a service.
pub const AGENTS: usize = 3;
/// Services that begin together.
const AT_ONCE: usize = 16;
/// No service is declared while more agents are awake than this, less one for each [`RESTING_PER_AWAKE`]
/// agents. Here they share the nodes' processors, and a start costs as much as a minute of rest.
const MOST_AWAKE: usize = 100;
const RESTING_PER_AWAKE: usize = 40;
const LEAST_AWAKE: usize = 30;
/// The zone that falls silent. It has the last name, so no earlier failover has moved a primary there.
const ZONE: usize = AGENTS - 1;
/// How long the services outside that zone are watched at least: until their sync sets have changed.
const AFTERMATH: Duration = Duration::from_secs(5);
/// An agent that has lost its node is awake by then.
const AWAKE: Duration = Duration::from_secs(1);
/// How long a service may take to get a primary.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// After a failover the lost instance comes back, and has so long until the next one.
const REST: Duration = Duration::from_millis(500);

/// One service.
struct Played {
    name: ServiceName,
    shared: Arc<Shared>,
    instances: Vec<(Instance, Client, AbortHandle)>,
}

impl Played {
    fn primary(&self) -> Option<usize> {
        self.instances.iter().position(|(one, ..)| one.leads())
    }

    /// Waits for a primary other than `former`.
    async fn serves(&self, former: Option<usize>) -> Outcome<Duration> {
        let begun = Instant::now();
        while self.primary().is_none_or(|at| Some(at) == former) {
            if begun.elapsed() >= SERVES_WITHIN {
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
    pub gaps: Latencies,
    /// The services that changed or lost a primary outside the zone.
    pub disturbed: usize,
}

/// What followed the loss of a node.
pub struct NodeLoss {
    /// When all agents rested again.
    pub rests_after: Option<Duration>,
    /// The services that changed or lost their primary.
    pub disturbed: usize,
}

/// Nodes that share their processors with a fleet are slow at times, and a repetition changes nothing.
async fn declare(client: &Client, spec: &ServiceSpec) -> Outcome {
    use CallErrorKind::{Invalid, NotAllowed, Refused};
    let is_final = |kind| matches!(kind, Invalid | NotAllowed | Refused);
    let until = Instant::now() + SERVES_WITHIN;
    loop {
        match client.apply_service(spec, Expect::Any, false).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= until || is_final(error.kind()) => {
                return Err(from_call("declare a service", &error));
            }
            Err(_) => tokio::time::sleep(AWAKE).await,
        }
    }
}

/// The nodes refuse the removal until the service's lease has lapsed. A new leader begins that wait again.
async fn remove(client: &Client, name: &ServiceName) -> Outcome {
    let is_final = |kind| matches!(kind, CallErrorKind::Invalid | CallErrorKind::NotAllowed);
    let until = Instant::now() + SERVES_WITHIN;
    loop {
        let Err(error) = client.delete_service(name, Expect::Any).await else { return Ok(()) };
        match error.kind() {
            // An earlier attempt had an unknown outcome, and succeeded.
            CallErrorKind::NotFound => return Ok(()),
            kind if !is_final(kind) && Instant::now() < until => tokio::time::sleep(AWAKE).await,
            _ => return Err(from_call("remove the services of this measurement", &error)),
        }
    }
}

/// All of them.
pub struct Crew {
    /// What their names begin with: another run has other services.
    what: String,
    services: BTreeMap<usize, Played>,
    tasks: JoinSet<()>,
    killed_count: usize,
}

impl Crew {
    /// No service yet.
    pub fn new() -> Self {
        let run: u32 = rand::random();
        Self {
            what: format!("fleet-{run:08x}"),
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
    ) -> Outcome {
        let missing = self.services.len()..size;
        let what = &self.what;
        let mut begun = futures::stream::iter(missing)
            .map(|at| async move {
                let mut spec = spec(what, at, 0)?;
                for (one, node) in spec.instances.iter_mut().zip(lab.nodes.iter().cycle()) {
                    one.locality.region.clone_from(&node.region);
                }
                // Each zone gets a third of the primaries.
                spec.instances[at % AGENTS].priority += 1;
                declare(client, &spec).await?;
                let instances: Vec<_> = spec.instances.iter().map(|one| one.name.clone()).collect();
                let agents = instances.iter().map(|one| agent(lab, format!("{}/{one}", spec.name)));
                let clients = futures::future::try_join_all(agents).await?;
                Outcome::Ok((at, spec.name, instances, clients))
            })
            .buffered(AT_ONCE / 4);
        while let Some((at, name, instances, clients)) = begun.try_next().await? {
            self.settle().await;
            let shared = Shared::writing();
            let mut played = Played { name, shared, instances: Vec::new() };
            for (disk, (instance, client)) in (1..).zip(instances.into_iter().zip(clients)) {
                let one = Instance {
                    name: instance,
                    disk,
                    check: String::new(),
                    leads: Arc::new(AtomicBool::new(false)),
                };
                let task =
                    play(client.clone(), played.name.clone(), one.clone(), played.shared.clone());
                let handle = self.tasks.spawn(task);
                played.instances.push((one, client, handle));
            }
            self.services.insert(at, played);
            // Those that began before have had time: few wait for their first primary at once.
            if let Some(before) = at.checked_sub(AT_ONCE).and_then(|at| self.services.get(&at)) {
                before.serves(None).await?;
            }
            bar.inc(1);
        }
        for played in self.services.values() {
            played.serves(None).await?;
        }
        Ok(())
    }

    /// Waits until few agents are awake, for a second at most. Nodes of an older release let none rest.
    async fn settle(&self) {
        let agents = self.services.len() * AGENTS;
        let awake = MOST_AWAKE.saturating_sub(agents / RESTING_PER_AWAKE).max(LEAST_AWAKE);
        let least = agents.saturating_sub(awake);
        let until = Instant::now() + Duration::from_secs(1);
        while (1..least).contains(&self.resting_count()) && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all agents rest. `None`: they do not within a minute, as with nodes of an older release.
    pub async fn rest(&self) -> Option<Duration> {
        let begun = Instant::now();
        while self.resting_count() < self.services.len() * AGENTS {
            if begun.elapsed() >= SERVES_WITHIN {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Some(begun.elapsed())
    }

    /// Kills a node, and waits until its agents rest at the others.
    pub async fn lose_a_node(&self, node: &LabNode) -> Outcome<NodeLoss> {
        let before: Vec<_> = self.services.values().map(|it| it.shared.routed()).collect();
        let (begun, killed) = (Instant::now(), regent_lab::signal(node, Fault::Kill));
        killed.map_err(|error| from_lab("cannot kill a coordinator", error))?;
        tokio::time::sleep(AWAKE).await;
        let rests_after = self.rest().await.map(|_| begun.elapsed());
        let is_disturbed =
            |(it, former): &(&Played, _)| it.primary().is_none() || it.shared.routed() != *former;
        let disturbed = self.services.values().zip(before).filter(is_disturbed).count();
        Ok(NodeLoss { rests_after, disturbed })
    }

    /// How many agents rest.
    pub fn resting_count(&self) -> usize {
        self.services.values().map(|played| played.shared.resting_count()).sum()
    }

    /// The number of the newest log entry; `None`: no node has told it.
    pub async fn revision(&self, client: &Client) -> Option<u64> {
        let name = &self.services.get(&0)?.name;
        Some(client.get_service(name, Freshness::Linearizable).await.ok()?.stamp?.revision)
    }

    /// Silences all instances of one zone for good, and waits until its primaries are replaced.
    pub async fn silence_a_zone(&self) -> ZoneLoss {
        let all = self.services.values().map(|it| (it, it.shared.routed()));
        let (mut waiting, others): (Vec<_>, Vec<_>) =
            all.partition(|(it, _)| it.primary() == Some(ZONE));
        let (primaries, mut gaps, begun) = (waiting.len(), latencies(), Instant::now());
        for played in self.services.values() {
            played.shared.silence(&played.instances[ZONE].0.name);
        }
        while !waiting.is_empty() && begun.elapsed() < SERVES_WITHIN {
            tokio::time::sleep(Duration::from_millis(5)).await;
            for _ in waiting.extract_if(.., |(it, former)| it.shared.routed() != *former) {
                note(&mut gaps, begun.elapsed());
            }
        }
        tokio::time::sleep(AFTERMATH.saturating_sub(begun.elapsed())).await;
        let disturbed = others
            .iter()
            .filter(|(it, former)| it.primary().is_none() || it.shared.routed() != *former);
        ZoneLoss { primaries, gaps, disturbed: disturbed.count() }
    }

    /// Ends all agents, and removes the services.
    pub async fn dismiss(mut self, client: &Client) -> Outcome {
        self.tasks.shutdown().await;
        for played in self.services.values() {
            remove(client, &played.name).await?;
        }
        Ok(())
    }

    /// Loses the host of a primary. Returns how long it took until another instance takes writes.
    pub async fn lose_a_primary(&mut self) -> Outcome<Duration> {
        let mut outside = (0..self.services.len()).filter(|at| at % AGENTS != ZONE).cycle();
        let at = outside.nth(self.killed_count).unwrap_or(0);
        self.killed_count += 1;
        let Some(played) = self.services.get_mut(&at) else { return Ok(Duration::ZERO) };
        let Some(lost) = played.primary() else {
            let what =
                format!("service {} lost its primary although no fault was injected", played.name);
            return Err(CliError::unreachable(
                "cannot run the benchmark with these simulated services",
            )
            .because(what));
        };
        let (one, client, handle) = &mut played.instances[lost];
        handle.abort();
        played.shared.lose(&one.name);
        one.leads.store(false, std::sync::atomic::Ordering::SeqCst);
        let (again, client) = (one.clone(), client.clone());
        let gap = played.serves(Some(lost)).await?;
        played.shared.find(&again.name);
        let task = play(client, played.name.clone(), again, played.shared.clone());
        played.instances[lost].2 = self.tasks.spawn(task);
        tokio::time::sleep(REST).await;
        Ok(gap)
    }
}

/// An agent's own connections, with a certificate of its own.
async fn agent(lab: &Lab, name: String) -> Outcome<Client> {
    let request = pki::Request { force: true, ..pki::Request::new(Role::Agent, &name) };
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
