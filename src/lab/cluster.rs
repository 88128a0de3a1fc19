//! `up`, `heal`, `down`: making, mending and removing a lab.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use regent_core::authz::AccessRole;
use regent_rpc::pki;

use crate::databases::{DatabaseError, DatabaseOptions, RevivedProcesses};
use crate::layout::{IDENTITIES, LAB_VERSION, Lab, LabNode, Launcher, OpenLabError, Profile};
use crate::network::{self, Machine, Network, NetworkError};
use crate::observe::{Connections, LabStatus, inspect_coordinators, inspect_lab};
use crate::process::{Process, ProcessSignal, ProcessState};
use crate::regions::{self, Delay, RegionCounts};
use crate::{config, databases, ports, spawn};

/// How long a node may drain before it is killed: longer than it takes to hand the lead over.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// How long a new lab may take until all nodes follow one leader.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How many entries a node may be behind and still count as well. Under load, the lab does not see
/// all nodes at the same instant.
const MAX_LAG_ENTRIES: u64 = 1_000;
/// Another program may take a port between the lab's check and the server's start. Then the lab
/// tries other ports.
const START_ATTEMPTS: usize = 3;
/// Zones are letters.
const MAX_COORDINATORS: u64 = 9;

/// What `up` makes.
#[derive(Clone, Debug, Default)]
pub struct LabPlan {
    /// Where.
    pub dir: PathBuf,
    /// Which binary to run.
    pub binary: PathBuf,
    /// How many nodes.
    pub nodes: u64,
    /// The regions that they are in; empty: all in one.
    pub regions: Vec<(String, u64)>,
    /// How far these are apart, where the lab has a network of its own.
    pub delays: Vec<Delay>,
    /// Which Raft profile.
    pub profile: Profile,
    /// Every node and instance in a network namespace of its own, with links that can be cut.
    pub network: bool,
    /// Each node answers the clients of Sentinel.
    pub sentinel: bool,
    /// What starts the processes of its machines; `None`: the lab itself.
    pub launcher: Option<Launcher>,
}

/// Why a lab could not be made, mended or removed.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// There is a lab already.
    #[error("{} already contains a lab", dir.display())]
    Exists {
        /// Where.
        dir: PathBuf,
    },
    /// The directory holds other things.
    #[error("{} is not empty, and does not contain a lab", dir.display())]
    NotEmpty {
        /// Where.
        dir: PathBuf,
    },
    /// The lab cannot be read.
    #[error(transparent)]
    Open(#[from] OpenLabError),
    /// A number of nodes that cannot be.
    #[error("a lab cannot have {nodes} coordinators; use 1 to {MAX_COORDINATORS}")]
    Size {
        /// How many were asked for.
        nodes: u64,
    },
    /// Distances that cannot be.
    #[error("{0}")]
    Regions(String),
    /// The system refused.
    #[error("cannot {what}")]
    System {
        /// What was being done.
        what: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Certificates could not be made.
    #[error("cannot create certificates")]
    Pki(#[from] pki::PkiError),
    /// Certificates cannot be used.
    #[error("cannot use the lab's certificates")]
    Tls(#[from] regent_rpc::tls::TlsError),
    /// A configuration could not be written.
    #[error("cannot write a coordinator's configuration")]
    Config(#[from] toml::ser::Error),
    /// No free ports.
    #[error("no free ports were found on 127.0.0.1")]
    Ports,
    /// A node ended instead of serving.
    #[error("coordinator {id} exited right after it started: {log_tail}")]
    Died {
        /// Which.
        id: u64,
        /// The end of its log.
        log_tail: String,
    },
    /// The lab's own network could not be made, cut or removed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The databases could not be made, mended or ended.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// No leader was found in time.
    #[error("the coordinators did not elect a leader within {within:?}: {state}")]
    NotReady {
        /// How long was waited.
        within: Duration,
        /// Each node's role.
        state: String,
    },
}

fn system_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> LabError {
    let what = what.into();
    move |source| LabError::System { what, source }
}

/// Makes a lab and waits until its nodes follow one leader. What fails half-way is taken back.
///
/// # Errors
/// [`LabError`]; nothing runs and nothing is left then.
pub async fn up(plan: &LabPlan) -> Result<(Lab, LabStatus), LabError> {
    if plan.nodes == 0 || plan.nodes > MAX_COORDINATORS {
        return Err(LabError::Size { nodes: plan.nodes });
    }
    if Lab::exists(&plan.dir) {
        return Err(LabError::Exists { dir: plan.dir.clone() });
    }
    let existed = plan.dir.exists();
    if existed {
        let mut entries = fs::read_dir(&plan.dir)
            .map_err(system_error(format!("read the directory {}", plan.dir.display())))?;
        if entries.next().is_some() {
            return Err(LabError::NotEmpty { dir: plan.dir.clone() });
        }
    }
    fs::create_dir_all(&plan.dir)
        .map_err(system_error(format!("create {}", plan.dir.display())))?;
    // Absolute, so that `lab.json` means the same from everywhere.
    let dir = fs::canonicalize(&plan.dir)
        .map_err(system_error(format!("find {}", plan.dir.display())))?;
    let mut attempt = 1;
    loop {
        match create_lab(plan, &dir).await {
            Ok(done) => return Ok(done),
            Err(error) => {
                clean_up_partial_lab(&dir).await?;
                if attempt < START_ATTEMPTS && is_port_taken(&error) {
                    attempt += 1;
                    continue;
                }
                if !existed {
                    // Best effort: the error that matters is the one being returned.
                    let _ = fs::remove_dir(&dir);
                }
                return Err(error);
            }
        }
    }
}

/// Makes a lab with databases: the nodes as [`up`], then the instances with their agents. `say` is
/// told each step. What fails half-way is taken back, unless `wanted` says to keep it.
///
/// # Errors
/// [`LabError`]; nothing runs and nothing is left then.
pub async fn up_with_databases(
    plan: &LabPlan,
    database_options: &DatabaseOptions,
    on_progress: &(dyn Fn(String) + Sync),
) -> Result<(Lab, LabStatus), LabError> {
    // What this machine lacks is found out before anything is started.
    let ground = databases::Prerequisites::detect(database_options).map_err(DatabaseError::from)?;
    on_progress(format!("starting {} coordinators", plan.nodes));
    let (mut lab, _) = up(plan).await?;
    match databases::create_databases(&mut lab, database_options, ground, on_progress).await {
        Ok(()) => {
            let connections = Connections::new(&lab, &lab.certificates().admin)?;
            let seen = inspect_lab(&lab, &connections).await;
            Ok((lab, seen))
        }
        Err(error) if database_options.keep_on_failure => Err(error.into()),
        Err(error) => {
            // The error that matters is the first one; a second one would hide it.
            let _ = down(&lab.dir).await;
            Err(error.into())
        }
    }
}

async fn create_lab(plan: &LabPlan, dir: &Path) -> Result<(Lab, LabStatus), LabError> {
    let count = usize::try_from(plan.nodes).map_err(|_| LabError::Size { nodes: plan.nodes })?;
    let names: Vec<String> = plan.regions.iter().map(|(name, _)| name.clone()).collect();
    let regions =
        regions::compute_hub_latencies(&names, &plan.delays).map_err(LabError::Regions)?;
    let network = if plan.network { Some(Network::plan_with_regions(regions)?) } else { None };
    let places = RegionCounts { total: plan.nodes, regions: plan.regions.clone() }.localities();
    let each = 2 + usize::from(plan.sentinel);
    let found = ports::find_free(each * count).ok_or(LabError::Ports)?;
    let nodes = (1..).zip(places).zip(found.chunks_exact(each));
    let nodes = nodes.map(|((id, (region, zone)), ports)| LabNode {
        id,
        region,
        zone,
        grpc: format!("127.0.0.1:{}", ports[0]),
        http: format!("127.0.0.1:{}", ports[1]),
        sentinel: ports.get(2).map(|port| format!("127.0.0.1:{port}")),
        data_dir: dir.join(format!("node-{id}")).join("data"),
        config: dir.join(format!("node-{id}")).join("node.toml"),
        log: dir.join(format!("node-{id}")).join("node.log"),
        process: None,
    });
    let mut lab = Lab {
        version: LAB_VERSION,
        dir: dir.to_owned(),
        binary: plan.binary.clone(),
        cluster: "lab".to_owned(),
        trust_domain: "lab.regent".to_owned(),
        profile: plan.profile,
        nodes: nodes.collect(),
        databases: None,
        network,
        launcher: plan.launcher.clone(),
    };
    set_up_network(&mut lab)?;
    issue_certificates(&lab)?;
    for node in &lab.nodes {
        fs::create_dir_all(&node.data_dir)
            .map_err(system_error(format!("create {}", node.data_dir.display())))?;
        fs::write(&node.config, config::render(&lab, node)?)
            .map_err(system_error(format!("write {}", node.config.display())))?;
    }
    for at in 0..lab.nodes.len() {
        start_coordinator(&mut lab, at)?;
    }
    let connections = Connections::new(&lab, &lab.certificates().admin)?;
    let view = wait_ready(&lab, &connections, READY_TIMEOUT).await?;
    Ok((lab, view))
}

/// Makes the lab's own network, if it has one, and gives every node its address there.
fn set_up_network(lab: &mut Lab) -> Result<(), LabError> {
    let Some(mut network) = lab.network.clone() else { return Ok(()) };
    let save =
        |lab: &Lab| lab.save().map_err(system_error(format!("write into {}", lab.dir.display())));
    // Its name is written down before anything has it, so that `down` finds what a crash leaves.
    save(lab)?;
    network.create_switch()?;
    for node in &mut lab.nodes {
        // As many as zones: letters.
        let address = network.address_of_coordinator(node.id as u8);
        node.grpc = format!("{address}:{}", network::port::GRPC);
        node.http = format!("{address}:{}", network::port::HTTP);
        if let Some(sentinel) = &mut node.sentinel {
            *sentinel = format!("{address}:{}", network::port::SENTINEL);
        }
        let (region, zone) = (node.region.clone(), node.zone.clone());
        let machine = Machine { name: node.machine_name(), region, zone, address };
        network.create_machine(&machine)?;
        network.machines.push(machine);
    }
    lab.network = Some(network);
    save(lab)
}

fn issue_certificates(lab: &Lab) -> Result<(), LabError> {
    let pki = lab.pki_dir();
    pki::init(&pki, &lab.trust_domain, pki::CA_DAYS, false)?;
    let issue = |role, name: String, address: &str| {
        let mut request = pki::CertificateRequest::new(role, name);
        // Clients in other languages check the name they dialled.
        request.names = certificate_names(address);
        pki::issue(&pki, &request).map(|_| ())
    };
    for node in &lab.nodes {
        issue(AccessRole::Node, node.id.to_string(), &node.grpc)?;
    }
    for identity in IDENTITIES {
        let role = identity.parse().expect("the list holds names of roles only");
        issue(role, "lab".to_owned(), "")?;
    }
    Ok(())
}

/// Names for a machine's certificate: those of loopback, and the host of `address` (`host:port` or
/// empty).
fn certificate_names(address: &str) -> Vec<String> {
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let loopback = ["127.0.0.1", "localhost"];
    let own = Some(host).filter(|host| !host.is_empty() && !loopback.contains(host));
    loopback.into_iter().chain(own).map(str::to_owned).collect()
}

fn is_port_taken(error: &LabError) -> bool {
    matches!(error, LabError::Died { log_tail, .. } if log_tail.contains("cannot listen on"))
}

/// Starts a node's process and saves its name at once. So a crash of this program leaves no process
/// that `down` does not know.
fn start_coordinator(lab: &mut Lab, at: usize) -> Result<(), LabError> {
    let node = &lab.nodes[at];
    let what = || format!("start coordinator {}", node.id);
    let mut words: Vec<OsString> = vec!["server".into(), "--config".into()];
    words.push(node.config.clone().into());
    let process = lab
        .start_on(&node.machine_name(), &lab.binary, &words, &node.log)
        .map_err(system_error(what()))?;
    lab.nodes[at].process = Some(process);
    lab.save().map_err(system_error(format!("write into {}", lab.dir.display())))
}

/// Waits until every node that runs follows the same leader.
///
/// # Errors
/// A node died, or they did not agree in time.
pub async fn wait_ready(
    lab: &Lab,
    connections: &Connections,
    within: Duration,
) -> Result<LabStatus, LabError> {
    let deadline = Instant::now() + within;
    loop {
        let seen = inspect_coordinators(lab, connections).await;
        for node in &seen.nodes {
            if node.life == ProcessState::Dead {
                return Err(LabError::Died { id: node.id, log_tail: spawn::log_tail(&node.log) });
            }
        }
        let newest = seen.nodes.iter().map(|node| node.applied).max().unwrap_or(0);
        let agreed = seen.leader != 0
            && seen.nodes.iter().all(|node| {
                node.ready && node.leader == seen.leader && node.applied + MAX_LAG_ENTRIES >= newest
            });
        if agreed {
            return Ok(seen);
        }
        if Instant::now() >= deadline {
            let state: Vec<String> = seen
                .nodes
                .iter()
                .map(|node| {
                    let role = if node.role.is_empty() { "not responding" } else { &node.role };
                    let ready = if node.ready { "ready" } else { "not ready" };
                    format!("coordinator {} {role}, {ready}", node.id)
                })
                .collect();
            return Err(LabError::NotReady { within, state: state.join(", ") });
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// What `heal` did.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct HealReport {
    /// Nodes that were dead and were started.
    pub started: Vec<u64>,
    /// Nodes that were frozen and were thawed.
    pub thawed: Vec<u64>,
    /// Instances whose agents were started, and those that were thawed.
    #[serde(flatten)]
    pub instances: RevivedProcesses,
}

/// Mends cut links, starts dead nodes, agents and HAProxy, thaws what is frozen, and waits until all
/// nodes follow one leader and every standby streams from the primary.
///
/// # Errors
/// [`LabError`].
pub async fn heal(dir: &Path) -> Result<(Lab, LabStatus, HealReport), LabError> {
    let mut lab = Lab::open(dir)?;
    // A release that was replaced, or a lab that was moved: this one goes on with it.
    if !lab.binary.is_file() {
        lab.binary = std::env::current_exe()
            .map_err(system_error("find the path of the regent executable"))?;
    }
    let mut healed = HealReport::default();
    lab.network.as_ref().map_or(Ok(()), Network::heal)?;
    for at in 0..lab.nodes.len() {
        let id = lab.nodes[at].id;
        match lab.nodes[at].process.as_ref().map_or(ProcessState::Dead, |process| process.state()) {
            ProcessState::Running => {}
            ProcessState::Frozen => {
                signal(&lab.nodes[at], ProcessSignal::Thaw)?;
                healed.thawed.push(id);
            }
            ProcessState::Dead => {
                start_coordinator(&mut lab, at)?;
                healed.started.push(id);
            }
        }
    }
    let connections = Connections::new(&lab, &lab.certificates().admin)?;
    wait_ready(&lab, &connections, READY_TIMEOUT).await?;
    if lab.databases.is_some() {
        healed.instances = databases::revive(&mut lab)?;
        databases::wait_redundant(&lab, databases::REDUNDANCY_TIMEOUT, &|_| {}).await?;
        healed.instances.started_proxies = databases::proxy::revive(&mut lab).await?;
    }
    let view = inspect_lab(&lab, &connections).await;
    Ok((lab, view, healed))
}

/// Starts one dead node again; does not wait for it.
///
/// # Errors
/// [`LabError`].
pub fn restart(lab: &mut Lab, id: u64) -> Result<(), LabError> {
    match lab.nodes.iter().position(|node| node.id == id) {
        Some(at) => start_coordinator(lab, at),
        None => Ok(()),
    }
}

/// Does something to a node's process. `Ok(false)`: it was dead already.
///
/// # Errors
/// The system refused.
pub fn signal(node: &LabNode, fault: ProcessSignal) -> Result<bool, LabError> {
    match &node.process {
        Some(process) => {
            process.signal(fault).map_err(system_error(format!("signal coordinator {}", node.id)))
        }
        None => Ok(false),
    }
}

/// Ends exactly the processes that the lab started, removes its network and its directory.
///
/// # Errors
/// A process could not be ended: then nothing is removed, so that it stays known.
pub async fn down(dir: &Path) -> Result<usize, LabError> {
    let lab = Lab::open(dir)?;
    // The databases end first, because an agent would act on the loss of the nodes.
    let databases = databases::stop_all(&lab).await;
    // The nodes are ended even if that failed, so that none of them runs on unnoticed.
    let nodes = stop_coordinators(&lab).await;
    let ended = databases? + nodes?;
    lab.network.as_ref().map_or(Ok(()), Network::remove)?;
    fs::remove_dir_all(&lab.dir).map_err(system_error(format!("remove {}", lab.dir.display())))?;
    Ok(ended)
}

async fn stop_coordinators(lab: &Lab) -> Result<usize, LabError> {
    let mut ends = tokio::task::JoinSet::new();
    let alive =
        lab.nodes.iter().filter(|node| node.process.as_ref().is_some_and(Process::is_alive));
    for node in alive {
        let node = node.clone();
        ends.spawn(async move {
            match &node.process {
                Some(process) => process
                    .terminate(SHUTDOWN_GRACE)
                    .await
                    .map_err(system_error(format!("stop coordinator {}", node.id))),
                None => Ok(()),
            }
        });
    }
    let mut count = 0;
    // All are given the chance to end before the first failure is told.
    for result in ends.join_all().await {
        result?;
        count += 1;
    }
    Ok(count)
}

/// Takes back a lab that could not be made: its processes and everything inside the directory.
async fn clean_up_partial_lab(dir: &Path) -> Result<(), LabError> {
    if let Ok(lab) = Lab::open(dir) {
        for process in lab.nodes.iter().filter_map(|node| node.process.as_ref()) {
            process.terminate(Duration::ZERO).await.map_err(system_error("stop a coordinator"))?;
        }
        lab.network.as_ref().map_or(Ok(()), Network::remove)?;
    }
    let what = || format!("empty {}", dir.display());
    for entry in fs::read_dir(dir).map_err(system_error(what()))? {
        let path = entry.map_err(system_error(what()))?.path();
        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(system_error(what()))?;
    }
    Ok(())
}
