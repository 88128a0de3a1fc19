//! The fixture that runs a lab (a local cluster with databases) for one test. Dropping it stops all
//! its processes, even after a panic.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use regent_core::command::Expect;
use regent_core::id::{InstanceName, ServiceName};
use regent_core::spec::{Policy, ReplicationMode, ServiceSpec};
use regent_lab::databases::{
    DatabaseOptions, HaproxyMode, LabDatabasesStatus, LabInstance, LabInstanceStatus,
    Prerequisites, REDUNDANCY_TIMEOUT, SERVICE_NAME, init_first_primaries, inspect_databases,
    owned, prepare_instances, start_instances, wait_for_primary_and_standbys,
};
use regent_lab::process::{Process, ProcessSignal};
use regent_lab::regions::{InterRegionLatency, MembersPerRegion};
use regent_lab::writer::DatabaseAccess;
use regent_lab::{Lab, LabCoordinatorConnections, LabPlan, LabRaftProfile};
use regent_rpc::client::Client;
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::topology::spec_from_proto;
use regent_rpc::pb::v1;
use regent_test_support::Template;
use tokio::sync::{Mutex, MutexGuard};

use super::pulse::Pulse;
use super::timeouts::{self, patience, ttl};
use crate::cluster::{Cluster, PATIENCE, REGENT, Scratch, until};

/// The profile `wan` does not allow the default lease.
const LEAST_TTL_OVER_REGIONS: Duration = Duration::from_secs(6);

/// The application's password. It is fixed, because the template has its verifier.
const PASSWORD: &str = "x7kq2m9vb4tn8rw3cj5hd6fp";

/// Two labs at once keep two cores so busy that a short timeout passes without a fault. This lock is for
/// `cargo test`. nextest gives each test a process, and has its rule in `.config/nextest.toml`.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// The turn of a test that makes its lab by itself.
pub async fn turn() -> MutexGuard<'static, ()> {
    ONE_AT_A_TIME.lock().await
}

/// How many nodes and instances each region has, as `regent lab up` takes them.
#[derive(Clone, Copy)]
pub struct Layout {
    nodes: &'static str,
    instances: &'static str,
}

impl Layout {
    /// The fewest processes that can lose a region.
    pub const SMALL: Self = Self { nodes: "eu:1,us:1,ap:1", instances: "eu:3,us:1" };
    /// The layout of docs/regions.md.
    pub const OF_THE_GUIDE: Self = Self { nodes: "eu:2,us:2,ap:1", instances: "eu:3,us:2" };
    /// A relay with two standbys behind it.
    pub const WITH_A_CHAIN: Self = Self { nodes: "eu:1,us:1,ap:1", instances: "eu:3,us:3" };
}

/// The lab. Its parts are dropped in this order: nodes and files, then the turn of the next test.
pub struct Rig {
    pub cluster: Cluster,
    pub access: DatabaseAccess,
    operator: Client,
    pulse: Pulse,
    _turn: MutexGuard<'static, ()>,
}

/// What a lab consists of. Each constructor of [`Rig`] changes a few fields of [`Blueprint::usual`].
struct Blueprint {
    plan: LabPlan,
    desired: DatabaseOptions,
    /// The programs of another PostgreSQL than the default one.
    programs: Option<PathBuf>,
}

impl Blueprint {
    /// Three nodes and three instances on loopback.
    fn usual(mode: ReplicationMode) -> Self {
        let plan = LabPlan {
            binary: REGENT.into(),
            nodes: 3,
            profile: timeouts::profile(),
            ..LabPlan::default()
        };
        let desired = DatabaseOptions {
            engine: Default::default(),
            instances: 3.into(),
            mode,
            ttl: ttl(),
            haproxy: HaproxyMode::Off,
            envoy: None,
            keep_on_failure: false,
            sites: false,
            cutovers: Default::default(),
        };
        Self { plan, desired, programs: None }
    }

    /// Starts the nodes and declares the services. No instance has data or an agent yet.
    async fn lay_out(self, what: &str) -> (Rig, Prerequisites) {
        let (turn, scratch) = (turn().await, Scratch::new(what));
        let mut ground = Prerequisites::detect(&self.desired).unwrap();
        ground.bin_dir = self.programs.unwrap_or(ground.bin_dir);
        let plan = LabPlan { dir: scratch.path().join("lab"), ..self.plan };
        let (mut lab, _) = regent_lab::up(&plan).await.unwrap();
        if let Err(error) = prepare_instances(&mut lab, &self.desired, &ground, &|_| {}).await {
            let _ = regent_lab::down(&lab.dir).await;
            panic!("lay out: {error}");
        }
        lab.databases.as_mut().unwrap().password = PASSWORD.to_owned();
        lab.save().unwrap();
        let rig = Rig::of(lab, scratch, turn);
        if timeouts::is_relaxed() {
            for service in rig.services() {
                let service = ServiceName::parse(service).unwrap();
                rig.redeclare(&service, |spec| timeouts::relax(&mut spec.policy)).await;
            }
        }
        (rig, ground)
    }

    async fn up(self, what: &str) -> Rig {
        let (mut rig, ground) = self.lay_out(what).await;
        rig.start(&ground).await;
        rig
    }
}

/// How a lab with two sites differs from the usual one.
#[derive(Clone, Copy)]
pub enum Sites {
    OnLoopback,
    /// Each node and instance is on a machine of its own, whose links can be cut.
    OnNetwork,
    /// The lease lasts 20 s, because the test itself keeps the machine busy.
    WithLongLease,
}

/// What an operation in lease mode says that it loses at most.
pub fn bound(operation: &v1::Operation) -> Duration {
    Duration::from_millis(operation.loss.unwrap().ms.expect("it names a bound"))
}

impl Rig {
    /// Three nodes, three instances: one open primary from which both others stream.
    pub async fn up(what: &str, mode: ReplicationMode) -> Self {
        Blueprint::usual(mode).up(what).await
    }

    /// The same, each on a machine of its own whose links can be cut.
    pub async fn up_on_network(what: &str, mode: ReplicationMode) -> Self {
        let mut lab = Blueprint::usual(mode);
        lab.plan.network = true;
        lab.up(what).await
    }

    /// As [`Rig::up`], with HAProxy in front.
    pub async fn up_behind_haproxy(what: &str, mode: ReplicationMode) -> Self {
        let mut lab = Blueprint::usual(mode);
        lab.desired.haproxy = HaproxyMode::Require;
        lab.up(what).await
    }

    /// As [`Rig::up`], all started from the file `binary`, which the test may replace.
    pub async fn up_from(what: &str, binary: &Path, mode: ReplicationMode) -> Self {
        let (mut rig, ground) = Self::laid_out_from(what, binary, mode).await;
        rig.start(&ground).await;
        rig
    }

    /// Nodes and instances in several regions, of which `eu` and `us` are 40 ms apart.
    pub async fn up_over_regions(what: &str, layout: Layout) -> Self {
        let mut lab = Blueprint::usual(ReplicationMode::Quorum);
        let MembersPerRegion { total: nodes, regions } =
            layout.nodes.parse::<MembersPerRegion>().unwrap();
        let between = ("eu".to_owned(), "us".to_owned());
        let delays = vec![InterRegionLatency { between, one_way: Duration::from_millis(40) }];
        lab.plan = LabPlan {
            nodes,
            regions,
            delays,
            profile: LabRaftProfile::Wan,
            network: true,
            ..lab.plan
        };
        lab.desired.instances = layout.instances.parse().unwrap();
        lab.desired.ttl = ttl().max(LEAST_TTL_OVER_REGIONS);
        lab.up(what).await
    }

    /// Two services of three instances each, on the PostgreSQL in `programs`.
    pub async fn up_with_sites(what: &str, programs: &str, sites: Sites) -> Self {
        let mut lab = Blueprint::usual(ReplicationMode::Quorum);
        lab.programs = Some(programs.into());
        lab.desired.instances = "eu:3,us:3".parse().unwrap();
        lab.desired.sites = true;
        match sites {
            Sites::OnLoopback => {}
            Sites::OnNetwork => lab.plan.network = true,
            Sites::WithLongLease => lab.desired.ttl = Duration::from_secs(20),
        }
        lab.up(what).await
    }

    /// Three nodes and a declared service of three instances, of which none has data, nor an agent
    /// that runs: [`Rig::start`] starts those.
    pub async fn laid_out(what: &str, mode: ReplicationMode) -> (Self, Prerequisites) {
        Blueprint::usual(mode).lay_out(what).await
    }

    /// The same, from the file `binary`, which the test may replace.
    pub async fn laid_out_from(
        what: &str,
        binary: &Path,
        mode: ReplicationMode,
    ) -> (Self, Prerequisites) {
        let mut lab = Blueprint::usual(mode);
        lab.plan.binary = binary.into();
        lab.lay_out(what).await
    }

    /// Gives the first instance of each service its data, starts the agents, and waits for the standbys.
    pub async fn start(&mut self, ground: &Prerequisites) {
        let first = &self.instances()[0];
        let init = async || init_first_primaries(&self.cluster.lab, &|_| {}).await.unwrap();
        // The template is the data of a single service, as this build of Regent makes it.
        if first.site.is_some() || self.cluster.lab.binary != Path::new(REGENT) {
            init().await;
        } else {
            let template = Template {
                store: Path::new(env!("CARGO_TARGET_TMPDIR")),
                name: "lab",
                maker: Path::new(REGENT),
                postgres: &ground.bin_dir,
            };
            template.copy_or(&[first.data_dir(), first.passfile()], init).await.unwrap();
        }
        let begun = start_instances(&mut self.cluster.lab, ground, &|_| {}).await;
        begun.unwrap_or_else(|error| panic!("lab up: {error}"));
    }

    fn of(lab: Lab, scratch: Scratch, turn: MutexGuard<'static, ()>) -> Self {
        let connections = LabCoordinatorConnections::new(&lab, &lab.certificates().admin).unwrap();
        let access = lab.databases.as_ref().unwrap().direct_access();
        let cluster = Cluster { lab, connections, scratch };
        let operator = cluster.client("operator");
        let pulse = Pulse::of(cluster.scratch.path());
        Self { cluster, access, operator, pulse, _turn: turn }
    }

    pub fn service() -> ServiceName {
        ServiceName::parse(SERVICE_NAME).unwrap()
    }

    /// The names of the lab's services: one, or those of its two sites.
    fn services(&self) -> BTreeSet<&str> {
        self.instances().iter().map(|one| one.site.as_deref().unwrap_or(SERVICE_NAME)).collect()
    }

    pub fn dir(&self) -> &Path {
        &self.cluster.lab.dir
    }

    pub fn instances(&self) -> &[LabInstance] {
        &self.cluster.lab.databases.as_ref().unwrap().instances
    }

    pub async fn view(&self) -> LabDatabasesStatus {
        inspect_databases(&self.cluster.lab).await.unwrap()
    }

    pub async fn seen(&self, at: usize) -> LabInstanceStatus {
        self.view().await.instances.swap_remove(at)
    }

    /// Waits until one is primary and the others stream from it; which one that is.
    pub async fn redundant(&self) -> usize {
        let seen =
            wait_for_primary_and_standbys(&self.cluster.lab, patience(REDUNDANCY_TIMEOUT), &|_| {})
                .await
                .unwrap_or_else(|error| panic!("not redundant: {error}"));
        self.at(&seen.primary().unwrap().id)
    }

    /// Starts what is dead, thaws what is frozen, and waits as [`Rig::redundant`] does.
    pub async fn heal(&mut self) -> usize {
        let healed = regent_lab::heal(self.dir()).await;
        let (lab, ..) = healed.unwrap_or_else(|error| panic!("heal: {error}"));
        self.cluster.lab = lab;
        self.redundant().await
    }

    /// The place of an instance in every list.
    pub fn at(&self, id: &str) -> usize {
        self.instances().iter().position(|one| one.id == id).unwrap()
    }

    pub fn name(&self, at: usize) -> InstanceName {
        InstanceName::parse(&self.instances()[at].id).unwrap()
    }

    /// Every process of an instance that lives: agent, fencer, PostgreSQL.
    pub fn processes(&self, at: usize) -> Vec<Process> {
        owned::instance_processes(&self.cluster.lab, &self.instances()[at])
    }

    /// The processes of an instance's server. The agent also runs the same program for moments, to judge
    /// files and to read settings (`-C`). Those runs are no server.
    pub fn postgres(&self, at: usize) -> Vec<Process> {
        let data = self.instances()[at].data_dir().canonicalize().ok();
        let is_postgres = |process: &Process| {
            let program = std::fs::read_link(format!("/proc/{}/exe", process.pid));
            let dir = std::fs::read_link(format!("/proc/{}/cwd", process.pid));
            let line = std::fs::read(format!("/proc/{}/cmdline", process.pid));
            program.is_ok_and(|program| program.ends_with("postgres"))
                && dir.is_ok_and(|dir| Some(dir) == data)
                && line.is_ok_and(|line| !line.split(|byte| *byte == 0).any(|word| word == b"-C"))
        };
        self.processes(at).into_iter().filter(is_postgres).collect()
    }

    /// The first process of PostgreSQL, which its agent knows.
    pub async fn postmaster(&self, at: usize) -> Process {
        let pid = self.seen(at).await.postmaster_pid.expect("the agent has told its pid");
        owned::instance_process(&self.cluster.lab, &self.instances()[at], pid).expect("it lives")
    }

    /// SIGKILL to the first process of PostgreSQL.
    pub async fn kill_postmaster(&self, at: usize) {
        assert!(self.postmaster(at).await.signal(ProcessSignal::Kill).unwrap());
    }

    /// SIGKILL to all that is of an instance, as when its host loses power.
    pub fn kill_host(&self, at: usize) {
        let signalled = regent_lab::databases::signal_host(
            &self.cluster.lab,
            &self.instances()[at],
            ProcessSignal::Kill,
        );
        assert!(signalled.unwrap() > 0, "no process was there");
    }

    /// Waits until no process of an instance is left.
    pub async fn host_gone(&self, at: usize) {
        until("the end of all its processes", async || self.processes(at).is_empty()).await;
    }

    /// Everything that was decided about the service, oldest first.
    pub async fn operations(&self) -> Vec<v1::Operation> {
        let service = Self::service();
        let all = self.operator.list_operations(Some(&service), Freshness::Linearizable).await;
        let mut all = all.unwrap().operations;
        all.sort_by_key(|one| one.id);
        all
    }

    /// Requests a switchover without the delay of starting the CLI, and waits for nothing.
    pub async fn request_switchover(&self) {
        let (service, reason) = (Self::service(), "test".into());
        let request =
            regent_rpc::client::RoleChangeRequest { service, to: None, reason, seen: None };
        self.operator.switchover(&request).await.unwrap();
    }

    /// The newest decision, once it is over.
    pub async fn finished(&self) -> v1::Operation {
        let mut newest = None;
        until("the end of the role change", async || {
            newest = self.operations().await.pop().filter(|one| one.over);
            newest.is_some()
        })
        .await;
        newest.unwrap()
    }

    /// What the coordinators hold about the service.
    pub async fn role(&self) -> v1::Role {
        let service = Self::service();
        let roles = self.operator.list_roles(Some(&service), Freshness::Linearizable).await;
        roles.unwrap().roles.swap_remove(0)
    }

    /// Waits until all agents rest, as they do before most real faults.
    pub async fn resting(&self) {
        assert!(!timeouts::is_relaxed(), "list this lab as timed in .config/nextest.toml");
        let rest_ms = |it: v1::InstanceView| Some(it.fact?.observation?.rest_ms);
        until("the agents to rest", async || {
            let Ok(reported) = self.operator.explain(&Self::service()).await else { return false };
            reported.instances.into_iter().map(rest_ms).all(|ms| ms > Some(0))
        })
        .await;
    }

    /// Declares the service with another policy, and waits for nothing.
    pub async fn declare(&self, change: impl FnOnce(&mut Policy)) {
        self.declare_all(|spec| change(&mut spec.policy)).await;
    }

    /// Declares the service otherwise, and waits for nothing.
    pub async fn declare_all(&self, change: impl FnOnce(&mut ServiceSpec)) {
        self.redeclare(&Self::service(), change).await;
    }

    async fn redeclare(&self, service: &ServiceName, change: impl FnOnce(&mut ServiceSpec)) {
        let shown = self.operator.get_service(service, Freshness::Linearizable).await.unwrap();
        let mut spec = spec_from_proto(shown.service.unwrap().spec.unwrap()).unwrap();
        change(&mut spec);
        self.operator.apply_service(&spec, Expect::Any, false).await.unwrap();
    }

    /// Questions that no operator has answered.
    pub async fn questions(&self) -> Vec<v1::Operation> {
        let service = Self::service();
        let read = Freshness::Linearizable;
        self.operator.list_approvals(Some(&service), false, read).await.unwrap().operations
    }

    /// What an agent has written into its log.
    pub fn log(&self, at: usize) -> String {
        std::fs::read_to_string(self.instances()[at].agent_log_path()).unwrap_or_default()
    }

    /// What made the test fail, as far as the lab knows.
    fn tell(&self) {
        eprintln!("--- the machine ---\n{}", self.pulse.reported());
        for instance in self.instances() {
            let text = std::fs::read_to_string(instance.agent_log_path()).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            let from = lines.len().saturating_sub(25);
            eprintln!("--- agent of {} ---\n{}", instance.id, lines[from..].join("\n"));
        }
        let services = self.services().into_iter();
        for args in services.flat_map(|it| [vec!["operations", "show", it], vec!["explain", it]]) {
            let out = self.cluster.verb(&args);
            let (said, why) = (&out.stdout, &out.stderr);
            eprintln!("--- {args:?} ---\n{}", String::from_utf8_lossy(said));
            eprintln!("{}", String::from_utf8_lossy(why));
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.tell();
        }
        // Processes that were started since by the name of the lab's directory are only in the lab's file.
        if let Ok(newest) = Lab::open(self.dir()) {
            self.cluster.lab = newest;
        }
        let haproxy = self.cluster.lab.databases.as_ref().and_then(|all| all.haproxy.as_ref());
        if let Some(process) = haproxy.and_then(|one| one.process.as_ref()) {
            let _ = process.signal(ProcessSignal::Kill);
        }
        let deadline = Instant::now() + PATIENCE;
        // The agents end first, because they would see the other processes end and act on it. Then
        // the loop repeats, because processes may outlive their fencer.
        for instance in self.instances() {
            let _ = regent_lab::databases::signal_agent(instance, ProcessSignal::Kill);
        }
        let quit = |instance| owned::quit_postmasters(&self.cluster.lab, instance);
        let servers: Vec<_> = self.instances().iter().flat_map(quit).collect();
        let soon = Instant::now() + Duration::from_millis(1_500);
        while servers.iter().any(Process::is_alive) && Instant::now() < soon {
            std::thread::sleep(Duration::from_millis(5));
        }
        for at in 0..self.instances().len() {
            loop {
                let left = self.processes(at);
                if left.is_empty() || Instant::now() >= deadline {
                    break;
                }
                for process in left {
                    let _ = process.signal(ProcessSignal::Kill);
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        owned::remove_orphaned_shared_memory(&self.cluster.lab);
        if let Some(network) = &self.cluster.lab.network
            && let Err(error) = network.remove()
        {
            eprintln!("the network stays: {error}");
        }
    }
}
