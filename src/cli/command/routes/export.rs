//! `regent routes export`: prints a load balancer configuration or a client connection string for a
//! service.

use std::path::{Path, PathBuf};
use std::process::Command;

use regent_core::route::distance::RouterRoundTripTime;
use regent_core::route::{haproxy, libpq, pgbouncer};
use regent_core::spec::DetectionTimeouts;
use regent_rpc::convert::common::{parse_instance_name, parse_service_name};
use regent_rpc::convert::topology::service_from_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_xds::bootstrap::{ListenAddresses, XdsClientIdentity};
use serde_json::json;

use super::application::{self, ApplicationDriver, ApplicationSettings, HostTimeout};
use super::bootstrap::envoy_bootstrap;
use super::grpc::{bootstrap_usage_note, grpc_xds_bootstrap};
use super::{distance, fetch_routes};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

/// How old a coordinator's copy of the policy may be for the timeouts of a proxy. A long time lets
/// an operator set up a proxy while the coordinators have no leader.
const POLICY_MAX_AGE_MS: u64 = 3_600_000;

/// Options of `routes export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent routes export orders --format haproxy --write 127.0.0.1:6432 --read 127.0.0.1:6433
  regent routes export orders --format envoy --write 0.0.0.0:6432 > envoy.json
  regent routes export orders --format grpc > xds.json
  regent routes export orders --format libpq
  psql \"$(regent routes export orders --format libpq --database app)\"
  regent routes export orders --format jdbc --database app --reads
  regent routes export orders --format hikari --database app > hikari.properties
")]
pub struct RoutesExportArgs {
    /// Name of the service
    pub service: String,
    /// Load balancer or client library to print a configuration for
    #[arg(long, value_enum)]
    pub format: RouteExportFormat,
    /// Listen address for writes (haproxy, envoy, pgbouncer)
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:6432")]
    pub write: String,
    /// Listen address for reads (haproxy, envoy)
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:6433")]
    pub read: String,
    /// Interval between health checks of an agent, in milliseconds (haproxy)
    #[arg(long, value_name = "MS", default_value_t = 100,
          value_parser = clap::value_parser!(u64).range(10..=60_000))]
    #[arg(hide_short_help = true)]
    pub check_interval_ms: u64,
    /// Use HAProxy's agent-check in addition to HTTP health checks (haproxy)
    ///
    /// An agent-check also reports weights, and the reason why a server is down. It is the default
    /// if the round trip to an agent takes more than 5 ms, or if the host timeout is above 600 ms.
    #[arg(long)]
    pub agent_check: bool,
    /// Unix socket for `haproxy-sync` (haproxy); directory of PgBouncer's Unix socket (pgbouncer)
    #[arg(long, value_name = "PATH")]
    pub socket: Option<String>,
    /// File with PgBouncer's database entries, which `pgbouncer-sync` writes (pgbouncer)
    #[arg(long, value_name = "FILE", default_value = "/etc/pgbouncer/regent.ini")]
    #[arg(hide_short_help = true)]
    pub databases_file: String,
    /// Path of PgBouncer's `auth_file` (pgbouncer)
    #[arg(long, value_name = "FILE", default_value = "/etc/pgbouncer/userlist.txt")]
    #[arg(hide_short_help = true)]
    pub users_file: String,
    /// Maximum number of concurrent sessions, across all ports (haproxy, pgbouncer)
    #[arg(long, value_name = "N", default_value_t = 2_000,
          value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(hide_short_help = true)]
    pub max_sessions: u32,
    /// PgBouncer executable, which is run to detect its version (pgbouncer)
    #[arg(long, value_name = "PROGRAM", default_value = "pgbouncer")]
    #[arg(hide_short_help = true)]
    pub pgbouncer: PathBuf,
    /// Maximum number of prepared statements per server connection; 0 omits the setting (pgbouncer)
    ///
    /// The default is 200, or 0 if PgBouncer is older than 1.21 or is not installed on this host.
    #[arg(long, value_name = "N")]
    #[arg(hide_short_help = true)]
    pub prepared_statements: Option<u32>,
    /// Health check port to assume for an agent that has not reported its port (haproxy)
    #[arg(long, value_name = "PORT")]
    #[arg(hide_short_help = true)]
    pub check_port: Option<u16>,
    /// Name under which `regent routes` lists this proxy or client; default: the value of --format
    /// (envoy, grpc)
    #[arg(long, value_name = "NAME")]
    pub id: Option<String>,
    /// Region of the clients, so that reads prefer nearby instances (envoy, grpc)
    #[arg(long, default_value = "")]
    pub region: String,
    /// Zone of the clients, so that reads prefer nearby instances (envoy, grpc)
    #[arg(long, default_value = "")]
    pub zone: String,
    /// One address that reaches all coordinators, instead of a list of their addresses (grpc)
    ///
    /// Without it, a client that already has its routes does not switch to another coordinator when
    /// its own one fails, so it does not learn about a new primary.
    #[arg(long, value_name = "HOST:PORT")]
    #[arg(hide_short_help = true)]
    pub nodes_at: Option<String>,
    /// Print a connection string for read-only sessions (libpq, uri, jdbc, npgsql)
    #[arg(long)]
    pub reads: bool,
    /// Database to connect to (libpq, uri, jdbc, npgsql, psycopg, hikari, pgx, node-postgres)
    #[arg(long, value_name = "NAME", default_value = "")]
    pub database: String,
    /// Make clients try the hosts in random order (libpq, uri; needs libpq 16)
    ///
    /// A jdbc URL always uses a random order, and so does an npgsql string for reads.
    #[arg(long)]
    pub balance: bool,
    /// Round-trip time from the load balancer to the farthest agent, in milliseconds; default:
    /// measured from this host (haproxy, envoy)
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(0..=1_000))]
    #[arg(hide_short_help = true)]
    pub round_trip_ms: Option<u32>,
    /// How long a client waits for a host that does not respond, in milliseconds (haproxy,
    /// pgbouncer, psycopg, hikari, pgx, node-postgres)
    ///
    /// The default is the service's `detection.silent_host_ms`, or 600 for a partition. For an
    /// application, the value is rounded up to whole seconds. PgBouncer waits for at least 5 s.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=600_000))]
    #[arg(hide_short_help = true)]
    pub host_timeout_ms: Option<u64>,
}

/// What can be printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RouteExportFormat {
    /// A complete HAProxy configuration
    Haproxy,
    /// An Envoy bootstrap file. It uses this command's certificate, which should have the router
    /// role
    Envoy,
    /// A complete PgBouncer configuration, for use with `pgbouncer-sync`
    Pgbouncer,
    /// An xDS bootstrap file for gRPC clients (GRPC_XDS_BOOTSTRAP). It uses this command's
    /// certificate. Clients connect to `xds:///SERVICE.write` or `xds:///SERVICE.read`
    Grpc,
    /// A libpq connection string that lists all instances
    Libpq,
    /// A connection URI, for libpq, pgx, asyncpg and other drivers
    Uri,
    /// A JDBC URL, for Java
    Jdbc,
    /// A connection string for .NET (`new NpgsqlConnection`)
    Npgsql,
    /// A connection string with TCP timeouts, for psycopg 3 and other drivers that use libpq
    Psycopg,
    /// A properties file with timeouts, for HikariCP and the JDBC driver
    Hikari,
    /// A URI and TCP timeouts as JSON, for the manual's pgx example
    Pgx,
    /// Hosts, pool options and timeouts as JSON, for the manual's node-postgres example
    NodePostgres,
}

impl RouteExportFormat {
    const fn dialect(self) -> Option<libpq::ConnectionSyntax> {
        match self {
            Self::Libpq => Some(libpq::ConnectionSyntax::Words),
            Self::Uri => Some(libpq::ConnectionSyntax::Uri),
            Self::Jdbc => Some(libpq::ConnectionSyntax::Jdbc),
            Self::Npgsql => Some(libpq::ConnectionSyntax::Npgsql),
            _ => None,
        }
    }

    const fn driver(self) -> Option<ApplicationDriver> {
        match self {
            Self::Psycopg => Some(ApplicationDriver::Psycopg),
            Self::Hikari => Some(ApplicationDriver::Hikari),
            Self::Pgx => Some(ApplicationDriver::Pgx),
            Self::NodePostgres => Some(ApplicationDriver::NodePostgres),
            _ => None,
        }
    }
}

pub async fn run(context: &CommandContext, args: RoutesExportArgs) -> CliResult {
    let values = [&args.write, &args.read, &args.databases_file, &args.users_file, &args.database];
    if let Some(it) =
        values.into_iter().chain(&args.socket).find(|it| it.contains(char::is_control))
    {
        return Err(CliError::usage(format!(
            "{it:?} contains a line break or another control character"
        )));
    }
    let driver = args.format.driver();
    if driver.is_some() && (args.reads || args.balance) {
        return Err(CliError::usage(
            "this format connects to the primary, so --reads and --balance do not apply",
        )
        .hint("to connect to the standbys, use --format libpq, uri or jdbc"));
    }
    let cluster = ClusterClient::open(&context.globals)?;
    let answer = fetch_routes(&cluster, &args.service, None).await?;
    let v1::Routes { instances, partition, .. } = answer.routes.unwrap_or_default();
    let lists_hosts = args.format.dialect().is_some() || driver.is_some();
    if !partition.is_empty() && lists_hosts && !args.reads {
        return Err(CliError::refused(
            "a connection string cannot follow a partition's owner when \
            the partition moves to the other site",
        )
        .with_cause_text(
            "a client library only checks whether a server accepts writes, and both sites do",
        )
        .hint("use a load balancer, or export the string for the partition's home site"));
    }
    if let Some(driver) = driver {
        return print_application_settings(context, &cluster, &args, driver, &instances).await;
    }
    let round_trip = match args.round_trip_ms {
        Some(ms) => RouterRoundTripTime(ms),
        None if matches!(args.format, RouteExportFormat::Haproxy | RouteExportFormat::Envoy) => {
            distance::farthest_agent_round_trip(context, &instances).await
        }
        None => RouterRoundTripTime::default(),
    };
    let RoutesExportArgs { service, write, read, region, zone, .. } = &args;
    let bootstrap = match args.format {
        RouteExportFormat::Envoy => {
            let who = XdsClientIdentity {
                id: args.id.as_deref().unwrap_or("envoy"),
                region,
                zone,
                round_trip,
            };
            Some(envoy_bootstrap(
                cluster.settings(),
                &who,
                &ListenAddresses { service, write, read },
            )?)
        }
        RouteExportFormat::Grpc => {
            let who = XdsClientIdentity {
                id: args.id.as_deref().unwrap_or("grpc"),
                region,
                zone,
                round_trip,
            };
            Some(grpc_xds_bootstrap(cluster.settings(), &who, args.nodes_at.as_deref()))
        }
        _ => None,
    };
    if let Some(bootstrap) = bootstrap {
        context.out.print(|| bootstrap.clone(), || format!("{bootstrap:#}"));
        if args.format == RouteExportFormat::Grpc {
            context.out.note(&bootstrap_usage_note(service));
        }
        return Ok(());
    }
    let tolerated_pause_ms = tolerated_pause_ms(context, &cluster, &args, &partition).await;
    let text = match args.format {
        RouteExportFormat::Haproxy => {
            let servers = instances.iter().map(|one| server(one, args.check_port));
            haproxy::render(&haproxy::HaproxyConfig {
                service: parse_service_name("service", &args.service)
                    .or_internal(invalid_name_message)?,
                partition: partition.parse().ok(),
                write: args.write,
                read: args.read,
                check_interval_ms: args.check_interval_ms,
                // HAProxy moves clients after one agent-check reply, but only after four HTTP
                // checks, which take about a second over a long distance. Even more must fail if the
                // checks have to outlast a pause.
                check_method: if args.agent_check
                    || round_trip > RouterRoundTripTime::SAME_REGION
                    || tolerated_pause_ms.is_some()
                {
                    haproxy::HaproxyCheckMethod::AgentCheck
                } else {
                    haproxy::HaproxyCheckMethod::Http
                },
                socket: args.socket,
                max_sessions: args.max_sessions,
                round_trip,
                tolerated_pause_ms,
                servers: servers.collect::<CliResult<_>>()?,
            })
        }
        RouteExportFormat::Pgbouncer => pgbouncer::render(&pgbouncer::PgBouncerOptions {
            service: parse_service_name("service", &args.service)
                .or_internal(invalid_name_message)?,
            listen: args.write,
            databases: args.databases_file,
            users: args.users_file,
            socket: args.socket,
            max_sessions: args.max_sessions,
            tolerated_pause_ms,
            prepared_statements: match args.prepared_statements {
                Some(most) => most,
                None => pgbouncer::max_prepared_statements_for(&version_of(&args.pgbouncer)),
            },
        }),
        format => {
            // No health check is configured here, so the port for checks does not matter.
            let servers = instances.iter().map(|one| server(one, Some(1)));
            let dialect = format.dialect().unwrap_or(libpq::ConnectionSyntax::Words);
            let always_balances = match dialect {
                // From version 42.7.11, the JDBC driver applies `connectTimeout` to the whole list of
                // hosts. In a fixed order, a dead host would use all of it in every attempt.
                libpq::ConnectionSyntax::Jdbc => true,
                libpq::ConnectionSyntax::Npgsql => args.reads,
                libpq::ConnectionSyntax::Words | libpq::ConnectionSyntax::Uri => false,
            };
            let plan = libpq::ConnectionStringOptions {
                dialect,
                purpose: if args.reads {
                    libpq::ConnectionIntent::Read
                } else {
                    libpq::ConnectionIntent::Write
                },
                database: &args.database,
                balance: args.balance || always_balances,
            };
            libpq::render_as(&servers.collect::<CliResult<Vec<_>>>()?, &plan)
        }
    };
    context.out.print(|| json!({ "text": text }), || text.clone());
    Ok(())
}

async fn print_application_settings(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &RoutesExportArgs,
    driver: ApplicationDriver,
    instances: &[v1::RouteEndpoint],
) -> CliResult {
    let timeout = match args.host_timeout_ms {
        Some(ms) => HostTimeout::from_ms(ms),
        None => HostTimeout::from_ms(fetch_silent_host_ms(cluster, &args.service, None).await?),
    };
    // No health check is configured here, so the port for checks does not matter.
    let servers: Vec<_> =
        instances.iter().map(|one| server(one, Some(1))).collect::<CliResult<_>>()?;
    match application::render(driver, &servers, &args.database, timeout) {
        ApplicationSettings::Text(text) => {
            context.out.print(|| json!({ "text": text }), || text.clone());
        }
        ApplicationSettings::Json(value) => {
            context.out.print(|| value.clone(), || format!("{value:#}"));
        }
    }
    Ok(())
}

/// Returns the pause of a host that HAProxy or PgBouncer must tolerate, or `None` if their defaults
/// are sufficient.
async fn tolerated_pause_ms(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &RoutesExportArgs,
    partition: &str,
) -> Option<u64> {
    let is_proxy = matches!(args.format, RouteExportFormat::Haproxy | RouteExportFormat::Pgbouncer);
    let timeout_ms = match args.host_timeout_ms {
        None if is_proxy && partition.is_empty() => {
            let read = Some(v1::Read { max_age_ms: POLICY_MAX_AGE_MS });
            let fetched = fetch_silent_host_ms(cluster, &args.service, read).await;
            let note = "the service's policy cannot be read, so these timeouts are for a LAN; \
                to change them, use --host-timeout-ms";
            fetched.inspect_err(|_| context.out.note(note)).ok()
        }
        given => given,
    };
    timeout_ms.filter(|ms| *ms > DetectionTimeouts::DEFAULT.silent_host_ms)
}

/// Returns the time for which Regent itself waits for a silent primary. A client that gave up
/// sooner would lose its connections during a pause of the host that causes no failover.
async fn fetch_silent_host_ms(
    cluster: &ClusterClient,
    service: &str,
    read: Option<v1::Read>,
) -> CliResult<u64> {
    let request = v1::GetServiceRequest { name: service.to_owned(), read };
    let what = format!("read the policy of {service:?}");
    let answer = cluster.call(&what, method::GET_SERVICE, &request).await?;
    let declared = service_from_proto(answer.service.unwrap_or_default())
        .or_internal(|| format!("the declaration of {service} cannot be read"))?;
    Ok(declared.spec.policy.detection.silent_host_ms)
}

/// Returns the output of `pgbouncer --version`, or an empty string if the program cannot be run.
fn version_of(pgbouncer: &Path) -> String {
    let said = Command::new(pgbouncer).arg("--version").output();
    said.map(|said| String::from_utf8_lossy(&said.stdout).into_owned()).unwrap_or_default()
}

fn invalid_name_message() -> String {
    "the coordinator returned an invalid service or instance name".to_owned()
}

fn server(one: &v1::RouteEndpoint, check_port: Option<u16>) -> CliResult<haproxy::BackendServer> {
    let host = one.address.rsplit_once(':').map_or(one.address.as_str(), |(host, _)| host);
    let health = match (one.check.is_empty(), check_port) {
        (false, _) => one.check.clone(),
        (true, Some(port)) => format!("{host}:{port}"),
        (true, None) => {
            let what = format!(
                "the agent of {} has never reported its health check address",
                one.instance
            );
            let hint =
                "start that agent, or specify the agents' health check port with --check-port";
            return Err(CliError::refused(what).hint(hint));
        }
    };
    let name = parse_instance_name("instance", &one.instance).or_internal(invalid_name_message)?;
    Ok(haproxy::BackendServer { name, address: one.address.clone(), health })
}
