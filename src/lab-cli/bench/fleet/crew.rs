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
use regent_lab::Lab;
use regent_lab::played::{Instance, Shared, play};
use regent_rpc::client::Client;
use regent_rpc::pki;
use regent_rpc::tls::{Tls, TlsFiles};
use tokio::task::{AbortHandle, JoinSet};

use super::super::declared::spec;
use crate::connect::from_call;
use crate::error::{CliError, Context as _, Outcome};

/// Agents of a service.
pub const AGENTS: usize = 3;
/// Services that begin together.
const AT_ONCE: usize = 8;
/// How long a service may take to get a primary.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// After a failover the lost instance comes back, and has so long until the next one.
const REST: Duration = Duration::from_millis(500);
/// A service cannot be removed while a lease of it may be held.
const LAPSED: Duration = Duration::from_secs(5);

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
                return Err(CliError::unreachable("cannot measure this fleet").because(what));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(begun.elapsed())
    }
}

/// All of them.
pub struct Crew {
    /// What their names begin with: another run has other services.
    what: String,
    services: BTreeMap<usize, Played>,
    tasks: JoinSet<()>,
}

impl Crew {
    /// No service yet.
    pub fn new() -> Self {
        let run: u32 = rand::random();
        Self { what: format!("fleet-{run:08x}"), services: BTreeMap::new(), tasks: JoinSet::new() }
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
                let spec = spec(what, at, 0)?;
                let declared = client.apply_service(&spec, Expect::Any, false).await;
                declared.map_err(|error| from_call("declare a service", &error))?;
                let agent = |instance: &regent_core::id::InstanceName| {
                    agent(lab, &format!("{}/{instance}", spec.name))
                };
                let instances: Vec<_> = spec.instances.iter().map(|one| one.name.clone()).collect();
                let clients = instances.iter().map(agent).collect::<Outcome<Vec<_>>>()?;
                Outcome::Ok((at, spec.name, instances, clients))
            })
            .buffered(AT_ONCE);
        while let Some((at, name, instances, clients)) = begun.try_next().await? {
            let shared = Shared::new();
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

    /// Ends all agents, and removes the services.
    pub async fn dismiss(mut self, client: &Client) -> Outcome {
        self.tasks.shutdown().await;
        tokio::time::sleep(LAPSED).await;
        for played in self.services.values() {
            let removed = client.delete_service(&played.name, Expect::Any).await;
            removed
                .map_err(|error| from_call("remove the services of this measurement", &error))?;
        }
        Ok(())
    }

    /// Loses the host of a primary. Returns how long it took until another instance takes writes.
    pub async fn lose_a_primary(&mut self, round: usize) -> Outcome<Duration> {
        let at = round * 7 % self.services.len().max(1);
        let Some(played) = self.services.get_mut(&at) else { return Ok(Duration::ZERO) };
        let Some(lost) = played.primary() else {
            let what = format!("service {} has lost its primary by itself", played.name);
            return Err(CliError::unreachable("cannot measure this fleet").because(what));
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
fn agent(lab: &Lab, name: &str) -> Outcome<Client> {
    let request = pki::Request { force: true, ..pki::Request::new(Role::Agent, name) };
    let files = pki::issue(&lab.pki_dir(), &request)
        .or_internal(|| format!("cannot issue a certificate to {name}"))?;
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
