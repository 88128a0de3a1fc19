//! Creates and starts the test environment that a plan describes.

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_clients::Clock;
use regent_core::command::Expect;
use regent_core::id::ServiceName;
use regent_core::spec::{OnCoordinatorLoss, Policy};
use regent_forgetful::{Disk, Mount};
use regent_lab::databases::{
    self, DatabaseOptions, HaproxyMode, LabEngine, LabInstance, Prerequisites,
};
use regent_lab::network::Network;
use regent_lab::process::ProcessSignal as Signal;
use regent_lab::regions::{InterRegionLatency, MembersPerRegion};
use regent_lab::{
    Lab, LabCoordinator, LabCoordinatorConnections, LabRaftProfile, MachineLauncher, network,
};
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::topology::spec_from_proto;

use super::machine::Machine;
use super::resolver::DOMAIN;
use super::{DNS, HOLDERS, Stage};
use crate::error::{Doing as _, Error, Result};
use crate::plan::{Family, Layout, Mode, Plan};
use crate::run::Setup;

/// The only region that may have the primary in the layout `regions`.
pub const HOME: &str = "eu";
const READY: Duration = Duration::from_secs(30);
/// The last bytes of the holders' addresses follow this one.
const FIRST_HOLDER: u8 = 50;

fn counts(text: &str) -> MembersPerRegion {
    text.parse().expect("a constant")
}

fn lab_plan(plan: &Plan, setup: &Setup, base: &Path) -> Result<regent_lab::LabPlan> {
    let launcher = MachineLauncher {
        program: std::env::current_exe()?,
        words: vec!["enter".to_owned(), base.join("machines").display().to_string()],
        binaries: vec![setup.binary.clone()],
    };
    let binary = if plan.previous {
        setup.previous.clone().doing("run without --previous")?
    } else {
        setup.binary.clone()
    };
    let lab = regent_lab::LabPlan {
        dir: base.join("lab"),
        binary,
        nodes: 3,
        network: true,
        sentinel: plan.layout == Layout::Valkey,
        launcher: Some(launcher),
        ..regent_lab::LabPlan::default()
    };
    if plan.layout != Layout::Regions {
        return Ok(lab);
    }
    let delay = InterRegionLatency {
        between: (HOME.into(), "us".into()),
        one_way: Duration::from_millis(20),
    };
    let regions = counts("eu:1,us:1,ap:1").regions;
    Ok(regent_lab::LabPlan { regions, delays: vec![delay], profile: LabRaftProfile::Wan, ..lab })
}

fn desired(plan: &Plan) -> DatabaseOptions {
    DatabaseOptions {
        engine: if plan.layout == Layout::Valkey { LabEngine::Valkey } else { LabEngine::Postgres },
        instances: counts(match plan.layout {
            Layout::Zones | Layout::Valkey => "3",
            Layout::Regions if plan.relays => "eu:3,us:3",
            Layout::Regions => "eu:3,us:1",
            Layout::Sites => "eu:3,us:3",
        }),
        mode: match plan.mode {
            Mode::Quorum => regent_core::spec::ReplicationMode::Quorum,
            Mode::Lease => regent_core::spec::ReplicationMode::Lease,
        },
        ttl: Duration::from_millis(plan.ttl_ms),
        haproxy: if plan.layout == Layout::Sites { HaproxyMode::Off } else { HaproxyMode::Require },
        envoy: None,
        keep_on_failure: false,
        sites: plan.layout == Layout::Sites,
        cutovers: Default::default(),
    }
}

impl Stage {
    /// Makes the lab of a plan in `base`, and waits until it is healthy. After an error,
    /// [`super::clean`] removes what was made.
    pub fn up(plan: &Plan, setup: &Setup, run: &Path, base: &Path, clock: Clock) -> Result<Self> {
        let (runtime, desired) = (tokio::runtime::Handle::current(), desired(plan));
        let mut ground = Prerequisites::detect(&desired)?;
        if plan.layout == Layout::Sites {
            ground.bin_dir =
                setup.sites_postgres.clone().doing("make sites without --sites-postgres")?;
        }
        let mut stage = Self::lay_out(plan, setup, [run, base], &desired, &ground, clock)?;
        for name in HOLDERS {
            Machine::make(stage.machine(name).dir, &setup.mutant)?;
        }
        stage.network = stage.change_lab(join_holders)?;
        stage.prepare_nodes()?;
        stage.prepare_instances()?;
        stage.change_lab(|lab| {
            Ok(runtime.block_on(databases::start_instances(lab, &ground, &|_| {}))?)
        })?;
        // The lab does not sync the files that it installs.
        stage.disks.lock().values().for_each(|mount| mount.disk().settle());
        if plan.layout == Layout::Regions || plan.hold {
            stage.declare_policy()?;
        }
        if plan.previous {
            stage.verb(&["members", "feature-level", "--hold"])?;
            *stage.is_level_held.get_mut() = true;
        }
        Ok(stage)
    }

    /// Makes the machines and starts the nodes. The instances have their files, but no data and no agent.
    pub fn lay_out(
        plan: &Plan,
        setup: &Setup,
        [run, base]: [&Path; 2],
        desired: &DatabaseOptions,
        ground: &Prerequisites,
        clock: Clock,
    ) -> Result<Self> {
        let (runtime, nodes) =
            (tokio::runtime::Handle::current(), (1..=3).map(|id| format!("node-{id}")));
        for name in nodes
            .chain((0..desired.instances.total as usize).map(|at| desired.engine.instance_name(at)))
        {
            Machine::make(base.join("machines").join(name), &setup.mutant)?;
        }
        // PostgreSQL's user must get to its log.
        fs::create_dir(base.join("logs"))?;
        fs::set_permissions(base.join("logs"), Permissions::from_mode(0o755))?;
        let (mut lab, _) = runtime.block_on(regent_lab::up(&lab_plan(plan, setup, base)?))?;
        runtime.block_on(databases::prepare_instances(&mut lab, desired, ground, &|_| {}))?;
        for node in &lab.nodes {
            symlink(&node.log, base.join("logs").join(format!("{}.log", node.machine_name())))?;
        }
        Self::of(lab, plan.clone(), [run.to_owned(), base.to_owned(), setup.binary.clone()], clock)
    }

    /// Keeps the logs of an instance off its disk, so that a fault of the disk does not take them.
    pub fn keep_logs(&self, instance: &LabInstance) -> Result {
        let (engine, link) = if self.databases().engine.is_postgres() {
            ("postgres", instance.data_dir().with_extension("log"))
        } else {
            // The disk with switches cannot hold the driver's socket.
            let run_dir = self.base.join(format!("{}.run", instance.id));
            fs::create_dir(&run_dir)?;
            symlink(run_dir, instance.data_dir().with_extension("run"))?;
            ("valkey", instance.driver_server_log())
        };
        let server_log = self.base.join("logs").join(format!("{}-{engine}.log", instance.id));
        let owner = instance.dir.metadata()?;
        fs::write(&server_log, "")?;
        std::os::unix::fs::chown(&server_log, Some(owner.uid()), Some(owner.gid()))?;
        symlink(server_log, link)?;
        Ok(symlink(self.log(&instance.id), instance.agent_log_path())?)
    }

    /// Writes the configuration of a node. With `joins` the node does not begin a cluster.
    pub fn configure(&self, node: &LabCoordinator, joins: bool) -> Result {
        let whole = regent_lab::config::render_coordinator_config(&self.lab(), node)?;
        let own = whole.split_once("[[initial_members]]").map_or("", |(own, _)| own);
        let mut file = fs::File::create(&node.config)?;
        if joins {
            write!(file, "join = true\n{own}")?
        } else {
            write!(file, "{whole}")?
        }
        let (address, (port, zone)) = (self.address(&node.machine_name())?, DNS);
        Ok(write!(file, "\n[dns]\nlisten = \"{address}:{port}\"\nzone = \"{zone}\"\n")?)
    }

    /// Starts the nodes again, with DNS and on their disks.
    fn prepare_nodes(&self) -> Result {
        let nodes = self.lab().nodes;
        nodes
            .iter()
            .try_for_each(|node| regent_lab::signal_coordinator(node, Signal::Kill).map(drop))?;
        for node in &nodes {
            self.kill_all(&node.machine_name())?;
            self.configure(node, false)?;
            self.mount(&node.machine_name(), &node.data_dir)?;
        }
        nodes.iter().try_for_each(|node| self.start_anyway(&node.machine_name()))?;
        let lab = self.lab();
        self.runtime.block_on(async {
            let connections = LabCoordinatorConnections::new(&lab, &lab.certificates().admin)?;
            Ok(regent_lab::wait_ready(&lab, &connections, READY).await.map(drop)?)
        })
    }

    fn prepare_instances(&self) -> Result {
        let lab = self.lab();
        self.runtime.block_on(databases::init_first_primaries(&lab, &|_| {}))?;
        if self.plan.has(Family::Dns) {
            self.resolve_names()?;
        }
        for instance in self.databases().instances {
            self.keep_logs(&instance)?;
            self.mount(&instance.id, &instance.dir)?;
        }
        Ok(())
    }

    /// Gives the agents names of the nodes in place of addresses, and a resolver for them.
    fn resolve_names(&self) -> Result {
        let address = self.network.address_of_client();
        let socket = self.runtime.block_on(tokio::net::UdpSocket::bind((address, 53)));
        let socket = socket.doing(format!("listen on {address}:53"))?;
        self.runtime.spawn(self.resolver.clone().serve(socket, self.network.clone()));
        for instance in self.databases().instances {
            self.machine(&instance.id).use_resolver(address)?;
            let mut text = fs::read_to_string(instance.config_file())?;
            for node in self.lab().nodes {
                text = text.replace(
                    &node.grpc,
                    &format!("{}.{DOMAIN}:{}", node.machine_name(), network::port::GRPC_PORT),
                );
            }
            fs::write(instance.config_file(), text)?;
        }
        Ok(())
    }

    /// Puts a disk with switches under a directory, if the plan has faults of disks.
    fn mount(&self, machine: &str, dir: &Path) -> Result {
        if self.plan.has(Family::Disk) {
            let disk = Disk::copy_of(dir)?;
            disk.keep_names_of_synced_files(&PathBuf::from("data"));
            let mount = Mount::over(&disk, dir).doing("mount a disk with FUSE")?;
            self.disks.lock().insert(machine.to_owned(), mount);
        }
        Ok(())
    }

    fn declare_policy(&self) -> Result {
        self.change_policy(|policy| {
            if self.plan.layout == Layout::Regions {
                policy.placement.primary_regions = vec![HOME.to_owned()];
            }
            policy.relays = self.plan.relays.then_some(true);
            if self.plan.hold {
                policy.on_coordinator_loss = OnCoordinatorLoss::Hold;
            }
        })
    }

    /// Declares the service again, with a changed policy.
    pub fn change_policy(&self, change: impl FnOnce(&mut Policy)) -> Result {
        self.runtime.block_on(async {
            let client = self.client(&self.lab().endpoints(), READY)?;
            let name = ServiceName::parse(&self.databases().service)?;
            let shown = client.get_service(&name, Freshness::Linearizable).await?;
            let spec = shown.service.and_then(|service| service.spec).doing("read the service")?;
            let mut spec = spec_from_proto(spec).map_err(|error| Error(format!("{error:?}")))?;
            change(&mut spec.policy);
            Ok(client.apply_service(&spec, Expect::Any, false).await.map(drop)?)
        })
    }

    /// The instances that the policy allows as primary; empty: all.
    pub fn may_lead(&self) -> Vec<String> {
        let at_home = self.databases().instances.into_iter().filter(|one| one.region == HOME);
        at_home.filter(|_| self.plan.layout == Layout::Regions).map(|one| one.id).collect()
    }
}

/// Gives each holder a machine in the lab's network, in the region of the suite.
fn join_holders(lab: &mut Lab) -> Result<Network> {
    let region = lab.nodes[0].region.clone();
    let network = lab.network.as_mut().doing("find the lab's network")?;
    for (at, name) in (FIRST_HOLDER..).zip(HOLDERS) {
        let (address, region) = (network.address_of_instance(at), region.clone());
        let machine =
            network::Machine { name: name.to_owned(), region, zone: "holders".to_owned(), address };
        network.create_machine(&machine)?;
        network.machines.push(machine);
    }
    Ok(network.clone())
}
