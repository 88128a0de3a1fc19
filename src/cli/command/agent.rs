//! Implements `regent agent`, which manages one database instance until SIGTERM or Ctrl-C, and its
//! subcommands. When the agent exits, the database server keeps running under its fencer (the
//! watchdog process).

mod adoption;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use regent_agent::{
    AgentConfig, AgentConfigError, AgentSupervisor, AnyAgentConfig, BootstrapOutcome, InitOptions,
    NonPostgresConfig, StartError,
};
use regent_node::telemetry::{self, TelemetryConfig};
use regent_rpc::hook;
use regent_rpc::tls::{Tls, TlsFiles};
use serde_json::json;

use self::adoption::{adopt, release};
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult, ErrorContext as _};

/// Options of `agent`.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  regent agent --config agent.toml --check
  regent agent --config agent.toml
  regent agent init --config agent.toml   # the first instance of a new service

A small configuration:
  service = \"orders\"
  instance = \"pg1\"
  nodes = [\"10.0.0.1:7400\", \"10.0.1.1:7400\", \"10.0.2.1:7400\"]
  state_dir = \"/var/lib/regent-agent/state\"
  [tls]
  cert = \"/etc/regent/agent.crt\"   # agent/orders/pg1
  key = \"/etc/regent/agent.key\"
  ca = \"/etc/regent/bundle.crt\"
  trust_domain = \"example.org\"
  [http]
  address = \"10.0.0.5:8008\"
  [postgres]
  data_dir = \"/var/lib/postgresql/15/orders\"
  listen_host = \"10.0.0.5\"
  port = 5432
  passfile = \"/var/lib/regent-agent/pgpass\"

If you stop the agent, PostgreSQL keeps running (a primary only until its lease expires), and a
restarted agent takes it over. Send SIGUSR1 before a shutdown of the host: the agent then hands the
primary role to another instance, stops PostgreSQL, and exits.
"
)]
pub struct AgentArgs {
    #[command(subcommand)]
    verb: Option<AgentCommand>,
    /// The agent's configuration file
    #[arg(long, value_name = "AGENT.TOML", required = true)]
    config: Option<PathBuf>,
    /// Check the configuration, certificates and pg_hba rules, then exit without starting anything
    #[arg(long)]
    check: bool,
    /// Run as the first process of a container: restart the agent when it exits or its files
    /// change, and stop PostgreSQL on SIGTERM
    #[arg(long, conflicts_with = "check")]
    container: bool,
    /// Log level (info, debug), or a filter such as info,regent_agent=debug
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
}

/// Verbs below `agent`.
#[derive(Debug, clap::Subcommand)]
pub enum AgentCommand {
    /// Create the first data directory of a new service, closed to clients
    Init(InitArgs),
    /// Bring an existing PostgreSQL server under Regent's control (a dry run without --yes)
    #[command(after_help = "\
Examples:
  regent agent adopt --config agent.toml   # dry run
  regent agent adopt --config agent.toml --yes --prepare   # primary keeps running
  regent agent adopt --config agent.toml --yes --interrupt

First run --prepare on the primary. Then adopt the standbys and start their agents. Finally, adopt
the primary and start its agent. Adopting a server stops it. Clients cannot connect from the moment
the primary stops until Regent assigns the primary role, which it does once the agents of all
declared instances have reported.
")]
    Adopt(AdoptArgs),
    /// Turn an instance back into an unmanaged PostgreSQL server (a dry run without --yes)
    #[command(after_help = "\
Examples:
  regent pause orders --reason \"release\"           # then stop the agents, standbys first
  regent agent release --config agent.toml --yes   # on every host: stops PostgreSQL
  regent services delete orders --yes              # after the primary's lease has expired
  regent agent release --config agent.toml --yes   # on every host again: allows client logins
")]
    Release(ReleaseArgs),
    /// Take a base backup with the configured backup program, or list backups
    Backup(super::agent_backup::AgentBackupArgs),
    /// Allow a local superuser login, to repair a primary that stays closed to clients
    #[command(after_help = "\
Examples:
  regent pause orders --reason repair              # prevents a failover during the repair
  regent agent admit postgres --config agent.toml

The login is allowed until the primary opens to clients or loses its role, and for at most an hour.
Other clients still cannot connect.
")]
    Admit(AdmitArgs),
}

/// Options of `agent admit`.
#[derive(Debug, clap::Args)]
pub struct AdmitArgs {
    /// Name of the superuser role
    role: String,
    /// The agent's configuration file
    #[arg(long, value_name = "AGENT.TOML")]
    config: PathBuf,
}

/// Options of `agent release`.
#[derive(Debug, clap::Args)]
pub struct ReleaseArgs {
    /// The agent's configuration file
    #[arg(long, value_name = "AGENT.TOML")]
    config: PathBuf,
    /// Make the changes; without this flag, the command is a dry run
    #[arg(long)]
    yes: bool,
    /// Maximum time to wait for a clean shutdown of PostgreSQL
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = crate::duration::parse)]
    stop_within: std::time::Duration,
}

/// Options of `agent adopt`.
#[derive(Debug, clap::Args)]
pub struct AdoptArgs {
    /// The agent's configuration file
    #[arg(long, value_name = "AGENT.TOML")]
    config: PathBuf,
    /// Make the changes; without this flag, the command is a dry run
    #[arg(long)]
    yes: bool,
    /// Only create Regent's roles and password file. The primary keeps running, so you can adopt
    /// its standbys first
    #[arg(long, conflicts_with = "interrupt")]
    prepare: bool,
    /// Allow stopping a running server, which disconnects its clients
    #[arg(long)]
    interrupt: bool,
    /// Replace the server's pg_hba.conf rules by client_hba in the agent's configuration, or by the
    /// declared access rules, instead of keeping them
    #[arg(long)]
    replace_access: bool,
    /// Allow replacing the server's TLS certificate by the one in the agent's configuration
    #[arg(long)]
    replace_certificate: bool,
    /// For the script regent-adopt: change nothing, and do not count the distribution's systemd
    /// units as obstacles. With --yes, print only the names of those units
    #[arg(long, hide = true)]
    caller_masks_units: bool,
    /// Superuser that creates Regent's roles in a running server. It must be able to log in over
    /// the Unix socket without a password
    #[arg(long, value_name = "ROLE", default_value = "postgres")]
    superuser: String,
    /// Path of postgresql.conf, if it is not in the data directory and was not specified when the
    /// server last started
    #[arg(long, value_name = "FILE")]
    config_file: Option<PathBuf>,
    /// Maximum time to wait for a clean shutdown of PostgreSQL
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = crate::duration::parse)]
    stop_within: std::time::Duration,
}

/// Options of `agent init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// The agent's configuration file
    #[arg(long, value_name = "AGENT.TOML")]
    config: PathBuf,
    /// Create the database only if the coordinators confirm that this is the first instance of a
    /// service that has never had a primary. Safe to repeat
    #[arg(long)]
    if_new: bool,
    /// Write the data directory's PostgreSQL major version to this file, if data exists
    #[arg(long, value_name = "FILE")]
    version_file: Option<PathBuf>,
    /// Also create this user for an application
    #[arg(long, value_name = "USER", requires = "app_database", requires = "app_password_file")]
    app_user: Option<String>,
    /// Database to create, owned by --app-user
    #[arg(long, value_name = "NAME")]
    app_database: Option<String>,
    /// File whose first line is the password of --app-user
    #[arg(long, value_name = "FILE")]
    app_password_file: Option<PathBuf>,
    /// Also create this superuser, with a password, for administrators
    #[arg(long, value_name = "USER", requires = "admin_password_file")]
    admin_user: Option<String>,
    /// File whose first line is the password of --admin-user
    #[arg(long, value_name = "FILE")]
    admin_password_file: Option<PathBuf>,
    /// Role with which to replicate from a primary that Regent does not manage. With this option,
    /// the command only writes the password file, and creates no database
    #[arg(long, value_name = "USER", requires = "follow_password_file",
        conflicts_with_all = ["if_new", "app_user", "admin_user"])]
    follow_user: Option<String>,
    /// File whose first line is the password of --follow-user
    #[arg(long, value_name = "FILE", requires = "follow_user")]
    follow_password_file: Option<PathBuf>,
}

/// Runs the agent or one of its subcommands.
pub async fn run(context: &CommandContext, args: AgentArgs) -> CliResult {
    match args.verb {
        Some(AgentCommand::Init(args)) => return init(context, args).await,
        Some(AgentCommand::Adopt(args)) => return adopt(context, args).await,
        Some(AgentCommand::Release(args)) => return release(context, args).await,
        Some(AgentCommand::Backup(args)) => return super::agent_backup::run(context, args).await,
        Some(AgentCommand::Admit(args)) => return admit(context, args).await,
        None => {}
    }
    let path = args.config.expect("clap asks for it");
    let config = match AnyAgentConfig::read(&path).map_err(|error| config_error(&path, error))? {
        AnyAgentConfig::Postgres(config) => *config,
        AnyAgentConfig::Other(_) if args.container => {
            return Err(CliError::usage(
                "--container requires a [postgres] section in the agent's configuration",
            ));
        }
        AnyAgentConfig::Other(config) if args.check => {
            return check_non_postgres_config(context, &path, &config);
        }
        AnyAgentConfig::Other(config) => {
            let (tls, stop) = (load_tls(&config)?, ShutdownSignals::listen()?);
            let telemetry = init_logging(&config, args.log)?;
            super::config_checks::log_warnings(tls.defects());
            return serve(AnyAgentConfig::Other(config), tls, stop, telemetry).await;
        }
    };
    let tls = load_tls(&config)?;
    let findings = super::config_checks::check_agent(&config, &tls);
    if args.check {
        super::config_checks::fail_on_errors(context, &path, findings)?;
        return check_postgres_config(context, &path, &config).await;
    }
    if args.container {
        let _telemetry = init_logging(&config, args.log)?;
        return run_as_container_init(path).await;
    }
    let stop = ShutdownSignals::listen()?;
    let telemetry = init_logging(&config, args.log)?;
    super::config_checks::log_warnings(findings);
    serve(config.into(), tls, stop, telemetry).await
}

fn check_non_postgres_config(
    context: &CommandContext,
    path: &Path,
    config: &NonPostgresConfig,
) -> CliResult {
    let errors =
        regent_agent::check_engine(config).into_iter().map(super::config_checks::definite_error);
    super::config_checks::fail_on_errors(
        context,
        path,
        errors.chain(load_tls(config)?.defects()).collect(),
    )?;
    let instance = &config.instance;
    context.out.print(
        || json!({ "ok": true, "service": config.service, "instance": instance, "notes": [] }),
        || format!("{}: the configuration of instance {instance} is valid", path.display()),
    );
    Ok(())
}

async fn serve(
    config: AnyAgentConfig,
    tls: std::sync::Arc<Tls>,
    mut stop: ShutdownSignals,
    telemetry: telemetry::TelemetryGuard,
) -> CliResult {
    let program = std::env::current_exe()
        .or_internal(|| "cannot find the path of the regent executable".to_owned())?;
    let ended =
        regent_agent::run(config, program.clone(), tls, async move { stop.recv().await }).await;
    if matches!(ended, Err(StartError::DataReplaced | StartError::FencerOutdated)) {
        // Dropping the telemetry handle flushes the queued log lines.
        drop(telemetry);
        // Restart with `exec`, so that a service manager's restart delay does not lengthen the
        // write outage.
        let again =
            || Err(std::process::Command::new(program).args(std::env::args_os().skip(1)).exec());
        let Err(error) =
            regent_fencer::capability::with_inheritance::<std::convert::Infallible>(again);
        return Err(CliError::internal("the agent cannot restart itself").caused_by(error));
    }
    ended.map_err(|error| CliError::refused("the agent cannot run").caused_by(error))
}

fn init_logging<P>(
    config: &AgentConfig<P>,
    directives: String,
) -> CliResult<telemetry::TelemetryGuard> {
    let node = format!("{}/{}", config.service, config.instance);
    telemetry::init(&TelemetryConfig { directives, node, ..TelemetryConfig::default() })
        .map_err(|error| CliError::usage("cannot set up logging").caused_by(error))
}

async fn run_as_container_init(config: PathBuf) -> CliResult {
    let program = std::env::current_exe()
        .or_internal(|| "cannot find the path of the regent executable".to_owned())?;
    let args = std::env::args_os().skip(1).filter(|word| word != "--container").collect();
    let ended = AgentSupervisor { program, args, config }.run().await;
    match ended.or_internal(|| "cannot start the agent".to_owned())? {
        true => Ok(()),
        false => {
            Err(CliError::refused("the agent has failed")
                .hint("see the log lines above for the cause"))
        }
    }
}

async fn admit(context: &CommandContext, AdmitArgs { role, config }: AdmitArgs) -> CliResult {
    let config = read_config(&config)?;
    regent_agent::allow_superuser_login(&config, &role).await.map_err(|why| {
        CliError::refused(format!("cannot allow {role} to log in")).with_cause_text(why)
    })?;
    let (port, socket_dir) = (config.postgres.port, &config.postgres.socket_dir);
    let text = || {
        let psql = |host: &str| format!("psql -h {host} -p {port} -U {role} postgres");
        let local = socket_dir.as_ref().map(|dir| psql(&dir.display().to_string()));
        let local =
            local.map(|it| format!("\n  as root or as the OS user that runs PostgreSQL: {it}"));
        format!(
            "{role} can now log in on this host:{}\n  with its password: {}\nCommits wait for \
             the standbys. To commit without them, run: SET synchronous_commit = local",
            local.unwrap_or_default(),
            psql("127.0.0.1")
        )
    };
    context.out.print(|| json!({ "role": role, "port": port, "socket_dir": socket_dir }), text);
    Ok(())
}

async fn check_postgres_config(
    context: &CommandContext,
    path: &Path,
    config: &AgentConfig,
) -> CliResult {
    let found = regent_agent::check(config).await;
    let found = found.map_err(|error| {
        CliError::usage("cannot run PostgreSQL's programs to check the configuration")
            .caused_by(error)
    })?;
    let mut causes: Vec<String> = found.errors().into_iter().map(str::to_owned).collect();
    // Only `--check` rejects a missing program. A real start must proceed without its hook, because
    // the primary would otherwise stop.
    let backup = config.backup.as_ref().and_then(|it| it.program.first());
    for (key, program) in [("hooks.role", config.hooks.role.first()), ("backup.program", backup)] {
        if let Some(program) = program.filter(|it| !hook::is_absolute_executable(Path::new(it))) {
            causes
                .push(format!("{key}: {program:?} is not the absolute path of an executable file"));
        }
    }
    let tls_error = config
        .http
        .tls
        .as_ref()
        .and_then(|it| regent_rpc::tls::PublicTls::config_error(&it.cert, &it.key));
    causes.extend(tls_error.map(|error| format!("http.tls: {error}")));
    if !causes.is_empty() {
        let what = format!("the configuration in {} has errors", path.display());
        return Err(CliError { causes, ..CliError::usage(what) });
    }
    let low: Vec<String> = found.too_low_settings.iter().map(ToString::to_string).collect();
    let others = [found.ignored.as_slice(), found.untested.as_slice()].concat();
    let notes = [low.as_slice(), &others].concat();
    let instance = &config.instance;
    let value =
        json!({ "ok": true, "service": config.service, "instance": instance, "notes": notes });
    let text = || {
        let how = "Regent uses the required value when it starts this instance as a standby, but \
            not when it starts it as a primary";
        let notes = low.iter().map(|note| format!("{note}; {how}")).chain(others.clone());
        let notes: String = notes.map(|note| format!("note: {note}\n")).collect();
        format!("{notes}{}: the configuration of instance {instance} is valid", path.display())
    };
    context.out.print(|| value, text);
    Ok(())
}

pub(super) fn read_config(path: &Path) -> CliResult<AgentConfig> {
    AgentConfig::read(path).map_err(|error| config_error(path, error))
}

fn config_error(path: &Path, error: AgentConfigError) -> CliError {
    CliError::usage(format!("cannot use {} as an agent's configuration", path.display()))
        .caused_by(error)
}

fn load_tls<P>(config: &AgentConfig<P>) -> CliResult<std::sync::Arc<Tls>> {
    let files = TlsFiles {
        cert: config.tls.cert.clone(),
        key: config.tls.key.clone(),
        ca: config.tls.ca.clone(),
        revoked: None,
        trust: Some(config.tls.trust_domain.clone()),
    };
    Tls::load(files)
        .map_err(|error| CliError::usage("cannot use the agent's certificate").caused_by(error))
}

/// Reads a password from the first line of `file`.
fn read_password(file: &Path) -> CliResult<String> {
    let text = regent_rpc::text::read(file)
        .or_usage(|| format!("cannot read the password in {}", file.display()))?;
    let first = text.lines().next().unwrap_or_default();
    if first.is_empty() {
        return Err(CliError::usage(format!("the first line of {} is empty", file.display())));
    }
    Ok(first.to_owned())
}

async fn init(context: &CommandContext, args: InitArgs) -> CliResult {
    let config = read_config(&args.config)?;
    if let Some((user, file)) = args.follow_user.zip(args.follow_password_file) {
        let written = regent_agent::init_passfile(&config, user, &read_password(&file)?).await;
        written.map_err(|error| {
            CliError::refused("cannot write the password file").caused_by(error)
        })?;
        let path = config.postgres.passfile.display().to_string();
        context.out.print(
            || json!({ "passfile": path }),
            || format!("wrote {path}; copy it to the other hosts"),
        );
        return Ok(());
    }
    let app = match (args.app_user, args.app_database, args.app_password_file) {
        (Some(user), Some(database), Some(file)) => Some((user, read_password(&file)?, database)),
        _ => None,
    };
    let admin = match (args.admin_user, args.admin_password_file) {
        (Some(user), Some(file)) => Some((user, read_password(&file)?)),
        _ => None,
    };
    let options = InitOptions { app, admin };
    let made = if args.if_new {
        // Install signal handlers, because PID 1 in a container ignores every signal that it does
        // not handle.
        let (mut stop, tls) = (ShutdownSignals::listen()?, load_tls(&config)?);
        let _telemetry = init_logging(&config, "info".to_owned())?;
        tokio::select! {
            made = regent_agent::init_if_new(&config, tls, options) => made,
            () = stop.recv() => return Err(CliError::refused("the initialization was interrupted")),
        }
    } else {
        regent_agent::init(&config, options).await.map(|()| BootstrapOutcome::Made)
    };
    let made =
        made.map_err(|error| CliError::refused("cannot create the database").caused_by(error))?;
    let dir = config.postgres.data_dir.display().to_string();
    if let Some(file) = &args.version_file
        && let Ok(version) = std::fs::read(config.postgres.data_dir.join("PG_VERSION"))
    {
        std::fs::write(file, version).or_usage(|| format!("cannot write {}", file.display()))?;
    }
    if let BootstrapOutcome::Skipped(why) = made {
        let value = || json!({ "data_dir": dir, "to_correct": [], "skipped": why });
        context.out.print(value, || format!("skipped creating a database: {why}"));
        return Ok(());
    }
    // The database exists now, so configuration errors do not fail the command. They are listed for
    // the operator to fix before starting the agent.
    let wrong: Vec<String> = match regent_agent::check(&config).await {
        Ok(found) => found.errors().into_iter().map(str::to_owned).collect(),
        Err(error) => vec![error.to_string()],
    };
    let text = || {
        let wrong: String = wrong
            .iter()
            .map(|one| format!("fix this before you start the agent: {one}\n"))
            .collect();
        let run = format!("`regent agent --config {}`", args.config.display());
        format!(
            "{wrong}created {dir}, closed to clients; start its agent, through systemd or with {run}"
        )
    };
    context.out.print(|| json!({ "data_dir": dir, "to_correct": wrong }), text);
    Ok(())
}
