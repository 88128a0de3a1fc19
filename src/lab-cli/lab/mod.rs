//! The `regent lab` commands, which create, inspect, disrupt and remove a lab: a complete test
//! cluster on this machine.

mod cut;
mod engine;
mod errors;
mod operator;
mod show;
mod slow;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::ArgPredicate;
use futures::future::BoxFuture;
use regent_core::spec::ReplicationMode;
use regent_lab::databases::{CutoverOptions, DatabaseOptions, HaproxyMode, LabEngine};
use regent_lab::regions::{InterRegionLatency, MembersPerRegion};
use regent_lab::{Lab, LabCoordinatorConnections, LabPlan, LabRaftProfile};
use serde_json::json;

use crate::context::{CommandContext, GlobalOptions};
use crate::error::{CliResult, ErrorContext as _};
use crate::render::progress;
pub use engine::EngineName;
pub use errors::from_lab_error;
pub use operator::LabOperator;
use show::{lab_status_json, lab_status_text};

/// Note that is printed when HAProxy is not installed. Without it, users would not know that a lab
/// can include HAProxy.
pub const NO_HAPROXY_NOTE: &str = "HAProxy is not installed, so clients connect directly; \
    to install it: sudo apt-get install haproxy";

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum LabCommand {
    /// Create and start a test cluster (a lab) with coordinators, PostgreSQL instances and agents
    #[command(after_help = "\
Examples:
  regent lab up --dir /tmp/lab
  regent lab up --dir /tmp/lab --mode lease --instances 2 -o json
  regent lab up --dir /tmp/lab --engine valkey
  regent lab up --dir /tmp/lab --nodes-only --nodes 5 --profile fast
  regent lab up --dir /tmp/lab --network --regions eu:2,us:1 --instances eu:3,us:2 --delay eu-us=40ms
  regent lab exec --dir /tmp/lab -- status
  regent lab down --dir /tmp/lab

-o json prints one object: `nodes` (id, zone, grpc, http, pid), service, policy, instances (id,
zone, role, healthy, host, port, data_dir, agent_pid, fencer_pid, postmaster_pid), user, password,
dbname, haproxy and envoy (write, read, pid; null if not used), certificates, dir. The login does
not apply to a --driver. Install the database first (PostgreSQL 13+; root needs a user `postgres`).
")]
    Up(LabUpArgs),
    /// Show the test cluster's processes and their roles, and how to connect
    Status(LabDirArgs),
    /// Run a regent command against the test cluster, with that cluster's certificates
    #[command(after_help = "\
Examples:
  regent lab exec --dir /tmp/lab -- status
  regent lab exec --dir /tmp/lab --as client -- election campaign billing --value me --hold
")]
    Exec(LabExecArgs),
    /// Create a network partition between machines (needs `lab up --network`)
    Cut(cut::LabCutArgs),
    /// Add latency or packet loss to a machine's network (needs `lab up --network`)
    Slow(slow::LabSlowArgs),
    /// Undo `lab cut`, restart or resume processes, and wait until the test cluster is healthy
    Heal(LabDirArgs),
    /// Stop the test cluster's processes and remove its directory
    Down(LabDirArgs),
}

/// Which lab.
#[derive(Clone, Debug, clap::Args)]
pub struct LabDirArgs {
    /// Directory of the test cluster, as given to `regent lab up`
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
}

/// Options of `lab up`.
#[derive(Debug, clap::Args)]
pub struct LabUpArgs {
    /// Directory for the test cluster; must be new or empty
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Start only coordinators, without a database
    #[arg(long)]
    pub nodes_only: bool,
    /// The engine.
    #[command(flatten)]
    pub engine: engine::EngineArgs,
    /// Number of coordinators
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub nodes: u64,
    /// Number of coordinators in each region
    #[arg(long, value_name = "eu:2,us:2,ap:1", conflicts_with = "nodes")]
    pub regions: Option<MembersPerRegion>,
    /// Number of instances (one per zone), or a number per region: eu:3,us:2
    #[arg(long, default_value = "3", value_name = "INSTANCES", conflicts_with = "nodes_only")]
    pub instances: MembersPerRegion,
    /// Create one service per region, to test active-active replication. Each has an empty database
    /// and a superuser `admin`, but no proxy. Needs PostgreSQL 17
    #[arg(long, conflicts_with_all = ["nodes_only", "mode", "haproxy", "envoy"])]
    pub sites: bool,
    /// Set up a pgBackRest archive and a superuser `admin`
    #[arg(long, conflicts_with_all = ["nodes_only", "sites"])]
    pub backups: bool,
    /// Prepare for an upgrade to this major PostgreSQL version; adds a superuser `admin`
    #[arg(long, value_name = "VERSION", conflicts_with_all = ["nodes_only", "sites"])]
    pub upgrade_to: Option<u32>,
    /// quorum: synchronous replication (PostgreSQL only); lease: asynchronous
    #[arg(long, value_enum, default_value_t, conflicts_with = "nodes_only", default_value_ifs = [
        ("engine", ArgPredicate::from("valkey"), "lease"),
        ("engine", ArgPredicate::from("redis"), "lease"),
        ("driver", ArgPredicate::IsPresent, "lease"),
    ])]
    pub mode: ReplicationModeName,
    /// How long the primary's lease lasts without a renewal
    #[arg(long, default_value = "3s", conflicts_with = "nodes_only",
          value_parser = crate::duration::parse)]
    pub ttl: Duration,
    /// Run HAProxy in front of the databases, with a write port and a read port
    #[arg(long, value_name = "WHEN", value_enum, default_value_t, conflicts_with = "nodes_only")]
    pub haproxy: HaproxyChoice,
    /// Also run this Envoy executable as a proxy, on separate ports
    #[arg(long, value_name = "PROGRAM", conflicts_with = "nodes_only")]
    pub envoy: Option<PathBuf>,
    /// If the databases fail to start, keep the test cluster so that you can inspect it
    #[arg(long, conflicts_with = "nodes_only")]
    pub keep: bool,
    /// Run each coordinator and instance in its own network namespace, for `lab cut`
    #[arg(long)]
    pub network: bool,
    /// One-way network delay between regions, for some or all pairs of regions
    #[arg(long, value_name = "eu-us=40ms", value_delimiter = ',', value_parser = parse_delay,
          requires = "network", requires = "regions")]
    pub delay: Vec<InterRegionLatency>,
    /// Raft timing, which sets how fast the coordinators elect a new leader
    #[arg(long, value_enum, default_value_t)]
    pub profile: RaftProfileName,
}

/// A Raft profile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum RaftProfileName {
    /// For coordinators in the zones of one region
    #[default]
    Lan,
    /// For coordinators in one building
    Fast,
    /// For coordinators in several regions
    Wan,
}

impl From<RaftProfileName> for LabRaftProfile {
    fn from(name: RaftProfileName) -> Self {
        match name {
            RaftProfileName::Lan => Self::Lan,
            RaftProfileName::Fast => Self::Fast,
            RaftProfileName::Wan => Self::Wan,
        }
    }
}

/// How a database replicates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ReplicationModeName {
    /// Synchronous: a failover loses no acknowledged commit
    #[default]
    Quorum,
    /// Asynchronous: a failover waits until the old primary has provably stopped
    Lease,
}

impl From<ReplicationModeName> for ReplicationMode {
    fn from(name: ReplicationModeName) -> Self {
        match name {
            ReplicationModeName::Quorum => Self::Quorum,
            ReplicationModeName::Lease => Self::Lease,
        }
    }
}

/// Whether HAProxy is put in front of the databases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum HaproxyChoice {
    /// Use HAProxy if it is installed; otherwise print a note
    #[default]
    Auto,
    /// Fail if HAProxy is not installed
    Require,
    /// Do not use HAProxy
    Off,
}

impl From<HaproxyChoice> for HaproxyMode {
    fn from(name: HaproxyChoice) -> Self {
        match name {
            HaproxyChoice::Auto => Self::Auto,
            HaproxyChoice::Require => Self::Require,
            HaproxyChoice::Off => Self::Off,
        }
    }
}

/// Options of `lab exec`.
#[derive(Debug, clap::Args)]
pub struct LabExecArgs {
    /// Directory of the test cluster, as given to `regent lab up`
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Role whose certificate the command uses
    #[arg(long = "as", value_enum, default_value_t, value_name = "ROLE")]
    pub identity: LabIdentity,
    /// The regent command and its options
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub verb: Vec<String>,
}

/// An identity that every lab has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LabIdentity {
    /// Can run every administrative command
    #[default]
    Admin,
    /// Can declare services and run operations
    Operator,
    /// Can take part in elections and hold leases
    Client,
    /// Can read everything
    Auditor,
    /// Can watch routes
    Router,
}

/// Runs a `regent lab` subcommand. The caller passes `exec`, which runs any `regent` command,
/// because this crate does not know those commands.
pub async fn run(
    context: &CommandContext,
    verb: LabCommand,
    exec: for<'c> fn(&'c CommandContext, LabExecArgs) -> BoxFuture<'c, CliResult>,
) -> CliResult {
    match verb {
        LabCommand::Up(args) => up(context, args).await,
        LabCommand::Status(args) => status(context, args).await,
        LabCommand::Exec(args) => exec(context, args).await,
        LabCommand::Cut(args) => cut::run(context, args),
        LabCommand::Slow(args) => slow::run(context, args),
        LabCommand::Heal(args) => heal(context, args).await,
        LabCommand::Down(args) => down(context, args).await,
    }
}

/// Parses a `--delay` value such as `eu-us=40ms`.
fn parse_delay(text: &str) -> Result<InterRegionLatency, String> {
    let shape = || format!("{text:?} is not REGION-REGION=DELAY, such as eu-us=40ms");
    let (pair, time) = text.split_once('=').ok_or_else(shape)?;
    let (one, other) = pair.split_once('-').ok_or_else(shape)?;
    let one_way = crate::duration::parse(time)?;
    Ok(InterRegionLatency { between: (one.to_owned(), other.to_owned()), one_way })
}

async fn up(context: &CommandContext, args: LabUpArgs) -> CliResult {
    let engine = args.engine.engine(&[
        ("--mode quorum", args.mode == ReplicationModeName::Quorum),
        ("--sites", args.sites),
        ("--backups", args.backups),
        ("--upgrade-to", args.upgrade_to.is_some()),
        ("--haproxy require", args.haproxy == HaproxyChoice::Require),
        ("--envoy", args.envoy.is_some()),
    ])?;
    let nodes = args.regions.unwrap_or(MembersPerRegion::single_region(args.nodes));
    let plan = LabPlan {
        dir: args.dir,
        binary: current_executable()?,
        nodes: nodes.total,
        regions: nodes.regions,
        delays: args.delay,
        profile: args.profile.into(),
        network: args.network,
        sentinel: engine == LabEngine::Valkey,
        launcher: None,
    };
    let failed = |error| from_lab_error("cannot create the lab", error);
    let (lab, view) = if args.nodes_only {
        let what = format!("starting {} coordinators and waiting for a leader", plan.nodes);
        let _turning = progress::spinner(context.out, &what);
        regent_lab::up(&plan).await.map_err(failed)?
    } else {
        let database_options = DatabaseOptions {
            engine,
            instances: args.instances,
            mode: args.mode.into(),
            ttl: args.ttl,
            haproxy: if args.sites { HaproxyMode::Off } else { args.haproxy.into() },
            envoy: args.envoy.map(|program| std::path::absolute(&program).unwrap_or(program)),
            keep_on_failure: args.keep,
            sites: args.sites,
            cutovers: CutoverOptions { backups: args.backups, upgrade_to: args.upgrade_to },
        };
        // On a terminal, update a single progress line. Elsewhere, print one line per step.
        let turning = progress::spinner(context.out, "creating the lab");
        let say = |step: String| match context.out.shows_progress() {
            true => turning.set_message(&step),
            false => context.out.note(&step),
        };
        let made =
            regent_lab::up_with_databases(&plan, &database_options, &say).await.map_err(failed)?;
        let front = made.1.databases.as_ref().and_then(|all| all.haproxy.as_ref());
        if front.is_none()
            && database_options.haproxy == HaproxyMode::Auto
            && database_options.engine.is_postgres()
        {
            context.out.note(NO_HAPROXY_NOTE);
        }
        made
    };
    context.out.print(
        || lab_status_json(&view),
        || {
            let dir = lab.dir.display();
            format!(
                "{}\ntry: regent lab exec --dir {dir} -- status\nstop: regent lab down --dir {dir}",
                lab_status_text(&view)
            )
        },
    );
    Ok(())
}

async fn status(context: &CommandContext, args: LabDirArgs) -> CliResult {
    let lab = open(&args.dir)?;
    let connections = connect(&lab)?;
    let view = regent_lab::inspect_lab(&lab, &connections).await;
    context.out.print(|| lab_status_json(&view), || lab_status_text(&view));
    Ok(())
}

impl LabExecArgs {
    /// Returns the global options for the command that `lab exec` runs. `given` are the options on
    /// that command's own command line.
    pub fn global_options(
        &self,
        context: &CommandContext,
        given: GlobalOptions,
    ) -> CliResult<GlobalOptions> {
        let lab = open(&self.dir)?;
        let identity = LabIdentity::cert_and_key(self.identity, &lab);
        // Take every connection setting from the lab, so that an environment variable meant for
        // another cluster has no effect. The command keeps its own output format and timeout.
        Ok(GlobalOptions {
            endpoints: lab.endpoints(),
            cert: Some(identity.cert),
            key: Some(identity.key),
            ca: Some(lab.certificates().ca),
            trust_domain: Some(lab.trust_domain.clone()),
            config: None,
            output: match context.out.is_json() {
                true => context.globals.output.clone(),
                false => given.output,
            },
            timeout: given.timeout,
            verbose: given.verbose.max(context.globals.verbose),
        })
    }
}

impl LabIdentity {
    /// Returns the paths of this identity's certificate and key in `lab`.
    pub fn cert_and_key(self, lab: &Lab) -> regent_lab::layout::IdentityFiles {
        let certificates = lab.certificates();
        match self {
            Self::Admin => certificates.admin,
            Self::Operator => certificates.operator,
            Self::Client => certificates.client,
            Self::Auditor => certificates.auditor,
            Self::Router => certificates.router,
        }
    }
}

async fn heal(context: &CommandContext, args: LabDirArgs) -> CliResult {
    let (_, view, healed) = regent_lab::heal(&args.dir)
        .await
        .map_err(|error| from_lab_error("cannot heal the lab", error))?;
    context.out.print(
        || {
            let mut value = lab_status_json(&view);
            value["started"] = json!(healed.started);
            value["thawed"] = json!(healed.thawed);
            value["started_agents"] = json!(healed.instances.started_agents);
            value["started_proxies"] = json!(healed.instances.started_proxies);
            value["thawed_instances"] = json!(healed.instances.thawed_instances);
            value
        },
        || {
            let nodes = |ids: &[u64]| ids.iter().map(|id| format!("coordinator {id}")).collect();
            let list = |nodes: Vec<String>, instances: &[String]| {
                let all = [nodes, instances.to_vec()].concat();
                if all.is_empty() { "none".to_owned() } else { all.join(", ") }
            };
            let mut started = healed.instances.started_agents.clone();
            started.extend(healed.instances.started_proxies.iter().cloned());
            format!(
                "started: {}; resumed: {}\n{}",
                list(nodes(&healed.started), &started),
                list(nodes(&healed.thawed), &healed.instances.thawed_instances),
                lab_status_text(&view)
            )
        },
    );
    Ok(())
}

async fn down(context: &CommandContext, args: LabDirArgs) -> CliResult {
    let ended = regent_lab::down(&args.dir)
        .await
        .map_err(|error| from_lab_error("cannot stop the lab", error))?;
    let dir = args.dir.display();
    context.out.print(
        || json!({ "dir": args.dir, "ended": ended }),
        || format!("stopped {ended} processes and removed {dir}"),
    );
    Ok(())
}

/// Returns the path of the running executable, which also runs the lab's coordinators and agents.
pub fn current_executable() -> CliResult<PathBuf> {
    std::env::current_exe()
        .or_internal(|| "cannot find the path of the regent executable".to_owned())
}

/// Opens the lab in `dir`, and converts a failure into a CLI error.
pub fn open(dir: &std::path::Path) -> CliResult<Lab> {
    Lab::open(dir).map_err(|error| from_lab_error("cannot use the lab", error.into()))
}

/// Connects to the lab's coordinators with its admin certificate.
pub fn connect(lab: &Lab) -> CliResult<LabCoordinatorConnections> {
    LabCoordinatorConnections::new(lab, &lab.certificates().admin)
        .or_internal(|| "cannot use the lab's certificates".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use regent_lab::LabCoordinator;
    use regent_lab::layout::LAB_FILE_FORMAT_VERSION;
    use regent_node::config::NodeConfig;

    fn node(id: u64) -> LabCoordinator {
        let home = PathBuf::from(format!("/lab/node-{id}"));
        LabCoordinator {
            id,
            region: "lab".into(),
            zone: "a".to_owned(),
            sentinel: None,
            grpc: format!("127.0.0.1:{}", 20_000 + id),
            http: format!("127.0.0.1:{}", 21_000 + id),
            data_dir: home.join("data"),
            config: home.join("node.toml"),
            log: home.join("node.log"),
            process: None,
        }
    }

    #[test]
    fn the_configuration_that_a_lab_writes_is_one_that_a_node_reads() {
        for profile in [LabRaftProfile::Lan, LabRaftProfile::Fast, LabRaftProfile::Wan] {
            let lab = Lab {
                version: LAB_FILE_FORMAT_VERSION,
                dir: "/lab".into(),
                binary: "/bin/regent".into(),
                cluster: "lab".into(),
                trust_domain: "lab.regent".into(),
                profile,
                nodes: (1..=3).map(node).collect(),
                databases: None,
                network: None,
                launcher: None,
            };
            let text = regent_lab::config::render_coordinator_config(&lab, &lab.nodes[1])
                .expect("plain data");
            let config = NodeConfig::parse(&text).expect("the node reads it");
            assert_eq!(config.node_id.0, 2);
            assert_eq!(config.initial_members.len(), 3);
            let name = format!("{:?}", config.profile).to_lowercase();
            assert_eq!(name, profile.as_str());
        }
    }

    #[tokio::test]
    async fn a_directory_without_a_lab_is_a_usage_error_that_says_how_to_make_one() {
        let error = open(std::path::Path::new("/nonexistent-lab")).expect_err("there is none");
        assert_eq!(error.kind.exit_code(), 2);
        assert!(error.to_string().contains("regent lab up"), "{error}");
    }
}
