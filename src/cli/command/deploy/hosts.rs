//! Validates the options of `regent deploy`, and determines which hosts run coordinators and which
//! run database instances.

use std::collections::BTreeSet;
use std::path::PathBuf;

use regent_core::id::ServiceName;
use regent_lab_cli::lab::EngineName;

use super::environment::{DeployedTimeouts, Environment};
pub use super::host::{DeployHost, DeployedService};
use super::patroni::PatroniFiles;
use crate::error::{CliError, CliResult};

/// Options of `deploy`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Write a host as NAME=IP, NAME=IP@ZONE or NAME=IP@REGION/ZONE. NAME is also its instance name.

Examples:
  regent deploy --dir prod --trust-domain example.org --service orders db1=10.0.0.1 db2=10.0.0.2 db3=10.0.0.3
  regent deploy --dir prod --trust-domain example.org --service orders a=::2@a b=::3@b --node c=::4@c

Then copy each directory in DIR/hosts to its host, and run the `install` script in it as root.
")]
pub struct DeployHostsArgs {
    /// Hosts that run both a coordinator and a database instance
    #[arg(value_name = "HOST")]
    hosts: Vec<DeployHost>,
    /// A host that runs only a coordinator
    #[arg(long, value_name = "HOST")]
    node: Vec<DeployHost>,
    /// A host that runs only a database instance
    #[arg(long, value_name = "HOST")]
    database: Vec<DeployHost>,
    /// Directory to create. Keep it safe, because it contains the private key of the CA
    #[arg(long, value_name = "DIR")]
    pub(super) dir: PathBuf,
    /// Name of the cluster [default: the name of --dir]
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Name of the service that the instances form
    #[arg(long, value_name = "NAME")]
    service: Option<ServiceName>,
    /// The kind of hosts, which determines the timeouts. Longer timeouts prevent needless
    /// failovers, but prolong real outages [default: lan]
    #[arg(long, value_enum, value_name = "KIND")]
    environment: Option<Environment>,
    /// The database engine
    #[arg(long, value_enum, default_value_t, conflicts_with = "patroni")]
    engine: EngineName,
    /// The data directory on the hosts [default: /var/lib/postgresql/SERVICE, or for Valkey
    /// /var/lib/regent-agent/valkey]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The database's port [default: 5432, or 6379]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Import the settings of a Patroni cluster. Repeat the option for each host's patroni.yml and
    /// for the output of `patronictl show-config`. These files also provide the defaults of
    /// --service, --data-dir and --port
    #[arg(long, value_name = "FILE")]
    patroni: Vec<PathBuf>,
    /// Directory of the PostgreSQL programs that check the imported parameters. They must have the
    /// cluster's major version [default: those installed for the version in Patroni's paths]
    #[arg(long, value_name = "DIR", requires = "patroni")]
    postgres_bin: Option<PathBuf>,
    /// Your name, for the certificate of the first admin
    #[arg(long, value_name = "NAME", default_value = "admin")]
    admin: String,
}

impl DeployHostsArgs {
    /// Fills in options that were not given on the command line from the Patroni files.
    fn apply_patroni_defaults(&mut self, files: &PatroniFiles) -> CliResult {
        if self.service.is_none() {
            let scope = files.common_value("scope")?.map(str::parse::<ServiceName>).transpose();
            let unfit = |error| {
                CliError::usage(format!("Patroni's scope is not a valid service name: {error}"))
            };
            self.service = scope.map_err(|error| unfit(error).hint("add --service"))?;
        }
        if self.data_dir.is_none() {
            self.data_dir = files.common_value("postgresql.data_dir")?.map(str::to_owned);
        }
        if self.port.is_none() {
            self.port = files.port()?;
        }
        Ok(())
    }
}

/// The validated description of the new cluster, including what runs on each host.
pub struct DeploymentLayout {
    pub cluster: String,
    pub trust_domain: String,
    pub admin: String,
    /// The coordinators' hosts, in the order of their IDs.
    pub nodes: Vec<DeployHost>,
    pub service: Option<DeployedService>,
    pub patroni: Option<PatroniFiles>,
    pub timeouts: DeployedTimeouts,
}

impl DeploymentLayout {
    /// Validates the options and builds the layout. The error lists all problems at once.
    pub fn from_args(mut args: DeployHostsArgs, trust_domain: Option<String>) -> CliResult<Self> {
        let read = || PatroniFiles::read(&args.patroni, args.postgres_bin.clone());
        let patroni = (!args.patroni.is_empty()).then(read).transpose()?;
        patroni.iter().try_for_each(|files| args.apply_patroni_defaults(files))?;
        let mut problems = Vec::new();
        let (mut names, mut ips) = (BTreeSet::new(), BTreeSet::new());
        for host in args.hosts.iter().chain(&args.node).chain(&args.database) {
            if !names.insert(&host.name) {
                problems.push(format!("host {} is listed twice", host.name));
            } else if !ips.insert(host.ip) {
                problems.push(format!("two hosts have the address {}", host.ip));
            }
        }
        let nodes = [args.hosts.clone(), args.node].concat();
        let hosts = [args.hosts, args.database].concat();
        if ![3, 5, 7, 9].contains(&nodes.len()) {
            let fix = "use 3 or 5 (7 and 9 are also allowed); --node adds a host with only a \
                 coordinator, and --database a host with only a database";
            problems.push(format!("the number of coordinators is {}: {fix}", nodes.len()));
        }
        match (&args.service, hosts.len()) {
            (None, 1..) => {
                problems.push("the database service needs a name: add --service".to_owned())
            }
            (Some(name), ..2) => problems.push(format!("{name} needs at least two instances")),
            _ => {}
        }
        if args.data_dir.as_ref().is_some_and(|dir| !dir.starts_with('/')) {
            problems.push("--data-dir must be an absolute path".to_owned());
        }
        if trust_domain.is_none() {
            problems.push(
                "add --trust-domain, for example example.org; it is part of the identity in \
                 every certificate"
                    .to_owned(),
            );
        }
        let cluster = args.cluster.or_else(|| Some(args.dir.file_name()?.to_str()?.to_owned()));
        let cluster = cluster.unwrap_or_default();
        if !(1..=128).contains(&cluster.len()) {
            problems.push("the cluster needs a name of 1 to 128 bytes: add --cluster".to_owned());
        }
        if !problems.is_empty() {
            return Err(CliError {
                causes: problems,
                ..CliError::usage("the options are invalid, so nothing was written")
            });
        }
        let service = args.service.map(|name| {
            let is_valkey = args.engine == EngineName::Valkey;
            let (dir, port) = match is_valkey {
                true => ("/var/lib/regent-agent/valkey".to_owned(), 6379),
                false => (format!("/var/lib/postgresql/{}", name.as_str().replace('/', "+")), 5432),
            };
            DeployedService {
                is_valkey,
                data_dir: args.data_dir.unwrap_or(dir),
                name,
                hosts,
                port: args.port.unwrap_or(port),
            }
        });
        let trust_domain = trust_domain.unwrap_or_default();
        let spans_regions = nodes.iter().any(|it| it.region != nodes[0].region);
        let timeouts = DeployedTimeouts::new(args.environment, spans_regions);
        Ok(Self { cluster, trust_domain, admin: args.admin, nodes, service, patroni, timeouts })
    }

    /// Iterates over all coordinator and database hosts, without duplicates.
    pub fn hosts(&self) -> impl Iterator<Item = &DeployHost> {
        let others = self.service.iter().flat_map(|it| &it.hosts);
        self.nodes.iter().chain(others.filter(|host| !self.nodes.contains(host)))
    }

    pub fn has_valkey(&self) -> bool {
        self.service.as_ref().is_some_and(|it| it.is_valkey)
    }

    pub fn node_id(&self, host: &DeployHost) -> Option<usize> {
        self.nodes.iter().position(|it| it == host).map(|at| at + 1)
    }
}
