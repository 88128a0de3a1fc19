//! Creates (`up`), repairs (`heal`) and removes (`down`) a lab, which is a test cluster on the
//! local machine.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use regent_core::authz::AccessRole;
use regent_rpc::pki;

use crate::databases::{DatabaseError, DatabaseOptions, RevivedProcesses};
use crate::layout::{
    CLIENT_CERTIFICATE_ROLES, LAB_FILE_FORMAT_VERSION, Lab, LabCoordinator, LabRaftProfile,
    MachineLauncher, OpenLabError,
};
use crate::network::{self, Machine, Network, NetworkError};
use crate::observe::{LabCoordinatorConnections, LabStatus, inspect_coordinators, inspect_lab};
use crate::process::{Process, ProcessSignal, ProcessState};
use crate::regions::{self, InterRegionLatency, MembersPerRegion};
use crate::{config, databases, ports, spawn};

/// Time that a coordinator gets to shut down before it is killed. It is longer than a Raft
/// leadership transfer takes.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// Maximum wait for all coordinators to agree on a Raft leader.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of Raft log entries that a coordinator may lag and still count as ready. Some tolerance
/// is needed under load, because the coordinators are not all queried at the same instant.
const MAX_LAG_ENTRIES: u64 = 1_000;
/// Number of attempts to create the lab, each with new ports. Another program may take a port
/// between the lab's check and the server's start.
const START_ATTEMPTS: usize = 3;
/// Maximum number of coordinators in a lab. Each gets its own zone, named by a single letter.
const MAX_COORDINATORS: u64 = 9;

/// Describes the test cluster that `up` creates.
#[derive(Clone, Debug, Default)]
pub struct LabPlan {
    /// Directory in which to create the lab.
    pub dir: PathBuf,
    /// Path of the `regent` binary to run.
    pub binary: PathBuf,
    /// Number of coordinators.
    pub nodes: u64,
    /// Number of coordinators per region. If empty, all are in one region.
    pub regions: Vec<(String, u64)>,
    /// Latencies between the regions. They apply only if `network` is set.
    pub delays: Vec<InterRegionLatency>,
    /// Raft timing profile of the coordinators.
    pub profile: LabRaftProfile,
    /// If true, every coordinator and instance runs in its own network namespace, with links that
    /// can be cut.
    pub network: bool,
    /// If true, every coordinator also serves the Redis Sentinel protocol.
    pub sentinel: bool,
    /// Wrapper program that starts the lab's processes. `None` starts them directly.
    pub launcher: Option<MachineLauncher>,
}

/// The reason why a lab could not be created, repaired or removed.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The directory already contains a lab.
    #[error("{} already contains a lab", dir.display())]
    Exists { dir: PathBuf },
    /// The directory contains files that do not belong to a lab.
    #[error("{} is not empty, and does not contain a lab", dir.display())]
    NotEmpty { dir: PathBuf },
    /// The lab's state file cannot be read.
    #[error(transparent)]
    Open(#[from] OpenLabError),
    /// The requested number of coordinators is out of range.
    #[error("a lab cannot have {nodes} coordinators; use 1 to {MAX_COORDINATORS}")]
    Size {
        /// The requested number of coordinators.
        nodes: u64,
    },
    /// The requested latencies between regions are invalid or inconsistent.
    #[error("{0}")]
    Regions(String),
    /// A file or process operation failed.
    #[error("cannot {what}")]
    System {
        /// The operation that failed, worded to follow "cannot".
        what: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot create certificates")]
    Pki(#[from] pki::PkiError),
    #[error("cannot use the lab's certificates")]
    Tls(#[from] regent_rpc::tls::TlsError),
    #[error("cannot write a coordinator's configuration")]
    Config(#[from] toml::ser::Error),
    #[error("no free ports were found on 127.0.0.1")]
    Ports,
    /// A coordinator exited during startup.
    #[error("coordinator {id} exited right after it started: {log_tail}")]
    Died {
        /// Id of the coordinator that exited.
        id: u64,
        /// The last lines of the coordinator's log.
        log_tail: String,
    },
    /// Creating, changing or removing the lab's virtual network failed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// Creating, repairing or stopping the lab's databases failed.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The coordinators did not agree on a Raft leader in time.
    #[error("the coordinators did not elect a leader within {within:?}: {state}")]
    NotReady {
        /// The timeout that expired.
        within: Duration,
        /// Each coordinator's Raft role and readiness, for the error message.
        state: String,
    },
}

fn system_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> LabError {
    let what = what.into();
    move |source| LabError::System { what, source }
}

/// Creates a lab and waits until its coordinators agree on a Raft leader.
///
/// # Errors
/// Returns a [`LabError`], after stopping the processes and removing the files created so far.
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
    // Use an absolute path, so that the paths in `lab.json` work from any working directory.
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

/// Creates a lab with databases: first the coordinators, as [`up`] does, then the instances and
/// their agents. Each step is reported to the progress callback.
///
/// # Errors
/// Returns a [`LabError`], after removing the partly created lab unless the database options
/// request to keep it.
pub async fn up_with_databases(
    plan: &LabPlan,
    database_options: &DatabaseOptions,
    on_progress: &(dyn Fn(String) + Sync),
) -> Result<(Lab, LabStatus), LabError> {
    // Check this machine's prerequisites before starting any process.
    let ground = databases::Prerequisites::detect(database_options).map_err(DatabaseError::from)?;
    on_progress(format!("starting {} coordinators", plan.nodes));
    let (mut lab, _) = up(plan).await?;
    match databases::create_databases(&mut lab, database_options, ground, on_progress).await {
        Ok(()) => {
            let connections = LabCoordinatorConnections::new(&lab, &lab.certificates().admin)?;
            let seen = inspect_lab(&lab, &connections).await;
            Ok((lab, seen))
        }
        Err(error) if database_options.keep_on_failure => Err(error.into()),
        Err(error) => {
            // Ignore a cleanup error, because it would hide the original error.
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
    let places = MembersPerRegion { total: plan.nodes, regions: plan.regions.clone() }.localities();
    let each = 2 + usize::from(plan.sentinel);
    let found = ports::find_free(each * count).ok_or(LabError::Ports)?;
    let nodes = (1..).zip(places).zip(found.chunks_exact(each));
    let nodes = nodes.map(|((id, (region, zone)), ports)| LabCoordinator {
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
        version: LAB_FILE_FORMAT_VERSION,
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
        fs::write(&node.config, config::render_coordinator_config(&lab, node)?)
            .map_err(system_error(format!("write {}", node.config.display())))?;
    }
    for at in 0..lab.nodes.len() {
        start_coordinator(&mut lab, at)?;
    }
    let connections = LabCoordinatorConnections::new(&lab, &lab.certificates().admin)?;
    let view = wait_ready(&lab, &connections, READY_TIMEOUT).await?;
    Ok((lab, view))
}

/// Creates the lab's virtual network, if it has one, and assigns each coordinator an address in it.
fn set_up_network(lab: &mut Lab) -> Result<(), LabError> {
    let Some(mut network) = lab.network.clone() else { return Ok(()) };
    let save =
        |lab: &Lab| lab.save().map_err(system_error(format!("write into {}", lab.dir.display())));
    // Save the network's name before creating anything, so that `down` can clean up after a crash.
    save(lab)?;
    network.create_switch()?;
    for node in &mut lab.nodes {
        // The cast is safe, because a lab has at most nine coordinators.
        let address = network.address_of_coordinator(node.id as u8);
        node.grpc = format!("{address}:{}", network::port::GRPC_PORT);
        node.http = format!("{address}:{}", network::port::HTTP_PORT);
        if let Some(sentinel) = &mut node.sentinel {
            *sentinel = format!("{address}:{}", network::port::SENTINEL_PORT);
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
    pki::create_ca(&pki, &lab.trust_domain, pki::CA_VALIDITY_DAYS, false)?;
    let issue = |role, name: String, address: &str| {
        let mut request = pki::CertificateRequest::new(role, name);
        // Include the host names, because clients in other languages verify the name that they
        // connected to.
        request.names = certificate_names(address);
        pki::issue(&pki, &request).map(|_| ())
    };
    for node in &lab.nodes {
        issue(AccessRole::Node, node.id.to_string(), &node.grpc)?;
    }
    for identity in CLIENT_CERTIFICATE_ROLES {
        let role = identity.parse().expect("the list holds names of roles only");
        issue(role, "lab".to_owned(), "")?;
    }
    Ok(())
}

/// Returns the subject alternative names for a certificate: the loopback names, plus the host of
/// `address` (`host:port`, or empty).
fn certificate_names(address: &str) -> Vec<String> {
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let loopback = ["127.0.0.1", "localhost"];
    let own = Some(host).filter(|host| !host.is_empty() && !loopback.contains(host));
    loopback.into_iter().chain(own).map(str::to_owned).collect()
}

fn is_port_taken(error: &LabError) -> bool {
    matches!(error, LabError::Died { log_tail, .. } if log_tail.contains("cannot listen on"))
}

/// Starts a coordinator and immediately records its process in `lab.json`, so that `down` can find
/// it even if this program crashes.
fn start_coordinator(lab: &mut Lab, at: usize) -> Result<(), LabError> {
    let node = &lab.nodes[at];
    let what = || format!("start coordinator {}", node.id);
    let mut words: Vec<OsString> = vec!["server".into(), "--config".into()];
    words.push(node.config.clone().into());
    let process = lab
        .spawn_on_machine(&node.machine_name(), &lab.binary, &words, &node.log)
        .map_err(system_error(what()))?;
    lab.nodes[at].process = Some(process);
    lab.save().map_err(system_error(format!("write into {}", lab.dir.display())))
}

/// Waits until all coordinators are ready, caught up and following the same Raft leader.
///
/// # Errors
/// Fails if a coordinator has exited, or if the timeout expires.
pub async fn wait_ready(
    lab: &Lab,
    connections: &LabCoordinatorConnections,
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

/// The coordinators and instances that `heal` restarted or resumed.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct HealReport {
    /// Ids of the dead coordinators that were restarted.
    pub started: Vec<u64>,
    /// Ids of the suspended coordinators that were resumed.
    pub thawed: Vec<u64>,
    /// The instances whose agents were restarted or resumed.
    #[serde(flatten)]
    pub instances: RevivedProcesses,
}

/// Restores cut network links, restarts dead coordinators, agents and HAProxy, and resumes
/// suspended processes. It then waits until the coordinators agree on a Raft leader and every
/// standby streams from the primary.
///
/// # Errors
/// Returns a [`LabError`] if a step fails or times out.
pub async fn heal(dir: &Path) -> Result<(Lab, LabStatus, HealReport), LabError> {
    let mut lab = Lab::open(dir)?;
    // The recorded binary is gone, for example after an upgrade or a move. Use the current
    // executable instead.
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
                signal_coordinator(&lab.nodes[at], ProcessSignal::Thaw)?;
                healed.thawed.push(id);
            }
            ProcessState::Dead => {
                start_coordinator(&mut lab, at)?;
                healed.started.push(id);
            }
        }
    }
    let connections = LabCoordinatorConnections::new(&lab, &lab.certificates().admin)?;
    wait_ready(&lab, &connections, READY_TIMEOUT).await?;
    if lab.databases.is_some() {
        healed.instances = heal_instances(&mut lab).await?;
        healed.instances.started_proxies = databases::proxy::revive(&mut lab).await?;
    }
    let view = inspect_lab(&lab, &connections).await;
    Ok((lab, view, healed))
}

/// Resumes or restarts the instances, and waits until they have a primary and its standbys.
async fn heal_instances(lab: &mut Lab) -> Result<RevivedProcesses, DatabaseError> {
    let mut revived = databases::revive_instances(lab)?;
    let mut may_exit = revived.thawed_instances.clone();
    loop {
        let within = databases::REDUNDANCY_TIMEOUT;
        match databases::wait_for_primary_and_standbys(lab, within, &|_| {}).await {
            // The kernel can kill a fencer at its deadline just as it is resumed. Its agent then
            // exits, and a service manager would start it again.
            Err(DatabaseError::Died { instance, .. }) if may_exit.contains(&instance) => {
                may_exit.retain(|it| *it != instance);
                revived.started_agents.extend(databases::revive_instances(lab)?.started_agents);
            }
            result => return result.map(|_| revived),
        }
    }
}

/// Restarts a dead coordinator, without waiting for it to become ready.
///
/// # Errors
/// Fails if the process cannot be started or recorded in `lab.json`.
pub fn restart_coordinator(lab: &mut Lab, id: u64) -> Result<(), LabError> {
    match lab.nodes.iter().position(|node| node.id == id) {
        Some(at) => start_coordinator(lab, at),
        None => Ok(()),
    }
}

/// Sends a signal to a coordinator's process. Returns `Ok(false)` if the process was already dead.
///
/// # Errors
/// Fails if the operating system refuses the signal.
pub fn signal_coordinator(node: &LabCoordinator, fault: ProcessSignal) -> Result<bool, LabError> {
    match &node.process {
        Some(process) => {
            process.signal(fault).map_err(system_error(format!("signal coordinator {}", node.id)))
        }
        None => Ok(false),
    }
}

/// Stops exactly the processes that the lab started, then removes its network and directory.
/// Returns the number of processes stopped.
///
/// # Errors
/// Fails if a process cannot be stopped. Nothing is removed in that case, so that the process stays
/// recorded.
pub async fn down(dir: &Path) -> Result<usize, LabError> {
    let lab = Lab::open(dir)?;
    // Stop the databases first, because their agents would react to losing the coordinators.
    let databases = databases::stop_all(&lab).await;
    // Stop the coordinators even if that failed, so that none keeps running unnoticed.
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
    // Wait for all shutdown attempts before reporting the first failure.
    for result in ends.join_all().await {
        result?;
        count += 1;
    }
    Ok(count)
}

/// Cleans up a partly created lab: stops its processes, removes its network and empties its
/// directory.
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
