//! Adopts an existing PostgreSQL cluster by installing Regent's roles, settings and access rules.
//!
//! The roles are created in the running server or in single-user mode, and everything else waits
//! for a clean shutdown. Under the manual start lockout rule (E3), an adoption must not leave a
//! directory that serves clients when an operator starts it by hand. Replaced files are saved in
//! `state_dir/adopted`.

mod access;
mod certificate;
mod settings;
pub(super) mod slots;
mod standby;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use self::slots::RetiredSlots;
use super::originals::{self, OLD_CONFIG_SUFFIX};
use super::pg_control::{self, RunningServer};
use super::{durable, initdb, marker, start};
use crate::error::{DiskError, RebuildError};
use crate::facts::{ControlFileState, DataDirInspection, DataGenerationId};
use crate::orders::RolePasswords;
use crate::postgres::auth::{passfile, rule_files};
use crate::postgres::config::conf_files::{self, ConfigFilePaths};
use crate::postgres::config::review;
use crate::postgres::connection::{link, loopback};
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::options::{AdoptedAccessRules, PostgresOptions};
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::replication::slots::{record_slots, recorded_slots};

/// Time limit for a checkpoint, which may take minutes on a large cluster.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries that run as the superuser and print one `key=value` line per fact.
const SERVER_FACTS_SQL: &str = "SELECT name || '=' || setting FROM pg_settings WHERE name IN \
  ('config_file', 'hba_file', 'ident_file', 'listen_addresses', 'max_wal_senders', 'max_replication_slots');
SELECT 'superuser=' || rolsuper FROM pg_roles WHERE rolname = current_user;
SELECT 'recovery=' || pg_is_in_recovery();
SELECT 'md5=' || count(*) FROM pg_authid WHERE rolcanlogin AND rolpassword LIKE 'md5%';
SELECT 'standbys=' || coalesce(string_agg(application_name, ', '), '') FROM pg_stat_replication;
";

/// The operator's options for an adoption, in addition to the agent's config file.
#[derive(Clone, Debug)]
pub struct AdoptionOptions {
    /// The superuser that creates Regent's roles.
    pub superuser: String,
    /// Path of `postgresql.conf`. `None` means that it is found automatically.
    pub config_file: Option<PathBuf>,
    /// True to replace the existing `pg_hba.conf` rules by those in the agent's config file or the
    /// service's declaration. Otherwise the existing rules are kept.
    pub replace_access: bool,
}

/// What is known about the service that adopts a server.
#[derive(Clone, Debug, Default)]
pub struct AdoptionService {
    /// Names of the other instances.
    pub peers: Vec<String>,
    /// Names that this server may have as a member of Patroni.
    pub own_names: Vec<String>,
    /// The host name or address at which the other instances connect to this one.
    pub host: Option<String>,
    /// The declared access rules, if they apply on this host.
    pub access: Option<Vec<String>>,
}

/// A running server's replies to the queries of an inspection.
struct ServerFacts(BTreeMap<String, String>);

impl ServerFacts {
    /// Returns a fact, or an empty string if the server did not report it.
    fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }
}

/// The result of inspecting a cluster before its adoption.
#[derive(Clone, Debug)]
pub struct AdoptionReport {
    pub system_identifier: u64,
    /// The cluster's major version.
    pub version: u32,
    /// The server running on the data directory, or `None` if it is stopped.
    pub running: Option<RunningServer>,
    pub is_standby: bool,
    /// Problems that prevent the adoption.
    pub obstacles: Vec<String>,
    /// Settings and access rules that the adoption would replace or drop.
    pub replaced: Vec<String>,
    /// Remarks for the operator that do not prevent the adoption.
    pub notes: Vec<String>,
    /// True if one of the obstacles may disappear when this standby replays more WAL.
    pub awaits_replay: bool,
    /// The server's own TLS certificate, if the one in the agent's config file would replace it.
    pub replaced_certificate: Option<PathBuf>,
    files: ConfigFilePaths,
    /// The server's access rules, if they replace `client_hba`.
    kept_rules: Option<Vec<String>>,
    slots: slots::SlotInventory,
}

/// Runs SQL as the superuser and returns its output lines. psql gets no password, so no error can
/// show one.
async fn psql(
    programs: &PostgresPrograms,
    running: &RunningServer,
    choices: &AdoptionOptions,
    sql: &str,
    within: Duration,
) -> Result<String, RebuildError> {
    let port = running.port.to_string();
    let args = ["-X", "-q", "-A", "-t", "-w", "-v", "ON_ERROR_STOP=1", "-d", "postgres", "-p"];
    let mut args = args.map(OsStr::new).to_vec();
    args.extend([OsStr::new(&port), "-U".as_ref(), OsStr::new(&choices.superuser)]);
    args.extend(["-h".as_ref(), OsStr::new(&running.host), "-f".as_ref(), "-".as_ref()]);
    let plain = link::session_options(programs.version);
    let env = [("PGOPTIONS", OsStr::new(&plain)), ("PGCLIENTENCODING", OsStr::new("UTF8"))];
    let ended = programs.run("psql", &args, &env, sql, within).await?;
    if ended.ok { Ok(ended.stdout) } else { Err(ended.failure("psql").into()) }
}

async fn query_server_facts(
    programs: &PostgresPrograms,
    running: &RunningServer,
    choices: &AdoptionOptions,
) -> Result<ServerFacts, RebuildError> {
    let sql = [SERVER_FACTS_SQL, standby::FACTS_SQL, slots::FACTS_SQL].concat();
    let out = psql(programs, running, choices, &sql, QUERY_TIMEOUT).await?;
    let lines = out.lines().filter_map(|line| line.split_once('='));
    Ok(ServerFacts(lines.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()))
}

/// Inspects the data directory, its configuration and any running server, without changing them.
pub(crate) async fn inspect_cluster(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    choices: &AdoptionOptions,
    service: &AdoptionService,
) -> Result<AdoptionReport, DiskError> {
    let dir = &options.data_dir;
    let mut report = AdoptionReport {
        system_identifier: 0,
        version: programs.version,
        running: pg_control::running_server(dir)?,
        is_standby: dir.join("standby.signal").exists(),
        obstacles: Vec::new(),
        replaced: Vec::new(),
        notes: Vec::new(),
        awaits_replay: false,
        replaced_certificate: None,
        files: conf_files::locate_files(dir, choices.config_file.as_deref())?,
        kept_rules: None,
        slots: slots::SlotInventory::default(),
    };
    let cluster = match pg_control::discover(options, programs).await? {
        DataDirInspection::Cluster(cluster) => cluster,
        DataDirInspection::Empty => {
            report.obstacles.push(format!("{} contains no PostgreSQL cluster", dir.display()));
            return Ok(report);
        }
        DataDirInspection::Unsafe { why } => {
            report.obstacles.push(why);
            return Ok(report);
        }
        DataDirInspection::Quarantined { interrupted } => {
            report.obstacles.push(format!("{interrupted} was interrupted in this data directory"));
            return Ok(report);
        }
        DataDirInspection::Foreign { found, expected } => {
            report.obstacles.push(format!(
                "the data directory belongs to cluster {found}, but cluster {expected} is expected \
                 (these are PostgreSQL system identifiers)"
            ));
            return Ok(report);
        }
    };
    report.system_identifier = cluster.system_identifier;
    if cluster.generation.is_some() {
        report
            .obstacles
            .push("Regent already manages this data directory: start its agent".to_owned());
        return Ok(report);
    }
    let fields = pg_control::fields(dir, programs).await?;
    report.check_files(options, cluster.state, &fields)?;
    let facts = report.query_server(options, programs, choices).await;
    if let Some(real) = originals::forwarded_to(&report.files.config)? {
        // A running server has reported the other two paths itself.
        report.files = match report.running {
            Some(_) => ConfigFilePaths { config: real, ..report.files },
            None => conf_files::locate_files(dir, Some(&real))?,
        };
    }
    if report.is_standby {
        report.check_standby(options, facts.as_ref())?;
    }
    let settings = report.check_settings(options, programs)?;
    report.check_certificate(options, service, &settings);
    report.check_access_rules(options, choices, service.access.as_deref())?;
    report.check_slots(options, service, facts.as_ref())?;
    if let Some(facts) = facts.filter(|_| report.kept_rules.is_none()) {
        report.check_md5_passwords(service.access.as_ref().unwrap_or(&options.client_hba), &facts);
    }
    let adopted_hba = AdoptedAccessRules::default();
    adopted_hba.0.write().clone_from(&report.kept_rules);
    let adopted = PostgresOptions { adopted_hba, ..options.clone() };
    report.obstacles.extend(review::adoption_faults(&adopted, programs).await?);
    Ok(report)
}

impl AdoptionReport {
    /// Queries and checks the server if it is running, and checks that Regent's port is available.
    async fn query_server(
        &mut self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
        choices: &AdoptionOptions,
    ) -> Option<ServerFacts> {
        let mut has_port = self.running.as_ref().is_some_and(|it| it.port == options.port);
        let mut found = None;
        if let Some(running) = self.running.clone() {
            match query_server_facts(programs, &running, choices).await {
                Ok(facts) => {
                    let listen = facts.get("listen_addresses");
                    has_port &= listen.split(',').any(loopback::includes_loopback);
                    self.check_server(options, choices, &facts);
                    found = Some(facts);
                }
                Err(error) => {
                    let user = &choices.superuser;
                    let how = "specify a superuser that can log in, or stop the server first";
                    self.obstacles.push(format!(
                        "{user} cannot log in at {}, port {}: {error}; {how}",
                        running.host, running.port
                    ));
                }
            }
        }
        if !has_port && let Err(error) = loopback::check_port_free(options).await {
            self.obstacles.push(error.to_string());
        }
        found
    }

    /// Returns the path of the cluster's current `postgresql.conf`.
    pub fn config_file(&self) -> PathBuf {
        self.files.config.clone()
    }

    /// Records the obstacles and notes that follow from the files in the data directory.
    fn check_files(
        &mut self,
        options: &PostgresOptions,
        state: ControlFileState,
        fields: &std::collections::HashMap<String, String>,
    ) -> Result<(), DiskError> {
        let dir = &options.data_dir;
        if self.running.is_none() && !state.is_shut_down() {
            let how = "start it the way you did before, then stop it cleanly";
            self.obstacles.push(format!("PostgreSQL was not shut down cleanly: {how}"));
        }
        if self.running.is_none()
            && (state == ControlFileState::ShutDownInRecovery) != self.is_standby
        {
            let what =
                "PostgreSQL was stopped as a primary but would start as a standby, or the reverse";
            self.obstacles.push(format!("{what} (check standby.signal)"));
        }
        if dir.join("recovery.signal").exists() {
            self.obstacles
                .push("recovery.signal exists: a requested recovery has not finished".to_owned());
        }
        let spaces = durable::list_dir(&dir.join("pg_tblspc"))?;
        if !spaces.is_empty() {
            self.notes.push(format!(
                "{} tablespaces are outside the data directory: every host needs the same \
                 directories, or a mapping to its own in postgres.tablespaces",
                spaces.len()
            ));
        }
        if fields.get("wal_level setting").is_some_and(|level| level == "logical")
            && !options.logical_wal
        {
            let how = "set wal_level = \"logical\" in the agent's config file, or change \
                PostgreSQL's wal_level to replica";
            self.obstacles
                .push(format!("the server's wal_level is logical, but the agent's is not: {how}"));
        }
        self.check_sender_limit(options, fields.get("max_wal_senders setting"), "max_wal_senders");
        if durable::read(&self.files.config)?.is_none() {
            let path = self.files.config.display();
            self.obstacles
                .push(format!("{path} does not exist: specify its location with --config-file"));
        }
        Ok(())
    }

    /// Records an obstacle if the setting `key` exceeds the agent's `max_senders`, because a
    /// standby must not have a lower value than its primary had.
    fn check_sender_limit(&mut self, options: &PostgresOptions, found: Option<&String>, key: &str) {
        let found = found.and_then(|number| number.parse::<u32>().ok()).unwrap_or(0);
        if found > options.max_senders {
            let how = format!("set max_senders = {found} in the agent's config file");
            self.obstacles.push(format!("the server's {key} is {found}: {how}"));
        }
    }

    /// Records the file paths, obstacles and notes that follow from the running server's replies.
    fn check_server(
        &mut self,
        options: &PostgresOptions,
        choices: &AdoptionOptions,
        facts: &ServerFacts,
    ) {
        let fact = |key: &str| facts.get(key);
        for (key, path) in [
            ("config_file", &mut self.files.config),
            ("hba_file", &mut self.files.hba),
            ("ident_file", &mut self.files.ident),
        ] {
            if !fact(key).is_empty() {
                *path = PathBuf::from(fact(key));
            }
        }
        if fact("superuser") != "true" {
            self.obstacles.push(format!("{} is not a superuser", choices.superuser));
        }
        self.is_standby = fact("recovery") == "true";
        self.check_sender_limit(
            options,
            facts.0.get("max_replication_slots"),
            "max_replication_slots",
        );
        if !fact("standbys").is_empty() {
            let standbys = fact("standbys");
            self.notes.push(format!(
                "the server streams to the standbys {standbys}: adopt them too, or give their \
                 agents empty data directories"
            ));
        }
    }

    fn check_md5_passwords(&mut self, rules: &[String], facts: &ServerFacts) {
        let count = facts.get("md5");
        if count != "0" && rules.iter().all(|line| !line.contains("md5")) {
            self.notes.push(format!(
                "{count} roles have md5 passwords, which no access rule accepts: set these \
                 passwords again as scram-sha-256, or add a rule with the md5 method"
            ));
        }
    }
}

/// Returns the passwords in the passfile, creating it with random ones if necessary.
fn ensure_secrets(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<RolePasswords, DiskError> {
    let secrets =
        passfile::read_if_present(&options.passfile)?.unwrap_or_else(RolePasswords::random);
    passfile::create(&options.passfile, &secrets, programs.owner)?;
    Ok(secrets)
}

/// Returns the statements that create Regent's roles, and let them log in even if the right to
/// connect to the database `postgres` was revoked from `PUBLIC`.
fn roles_sql(options: &PostgresOptions, programs: &PostgresPrograms) -> Result<String, DiskError> {
    let roles = initdb::create_roles_sql(&ensure_secrets(options, programs)?, programs.version);
    Ok(format!(
        "{roles}DO $$ BEGIN IF NOT has_database_privilege('public', 'postgres', 'CONNECT') THEN \
         GRANT CONNECT ON DATABASE postgres TO {AGENT_ROLE}, {REPLICATION_ROLE}, {REWIND_ROLE}; \
         END IF; END $$;\n"
    ))
}

/// Creates Regent's roles if the running server is a primary, and then runs a checkpoint.
pub(crate) async fn prepare_running_server(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    report: &AdoptionReport,
    choices: &AdoptionOptions,
) -> Result<(), RebuildError> {
    let Some(running) = &report.running else { return Ok(()) };
    if !report.is_standby {
        // These statements contain password verifiers and must not be logged. They also must not
        // wait for an absent standby.
        let quiet = "SET log_statement = 'none';\nSET log_min_duration_statement = -1;\n\
                     SET log_min_error_statement = 'panic';\nSET synchronous_commit = 'local';\n";
        let sql =
            [quiet, &roles_sql(options, programs)?, &report.slots.share_members_sql()].concat();
        psql(programs, running, choices, &sql, QUERY_TIMEOUT).await?;
    }
    psql(programs, running, choices, "CHECKPOINT;\n", CHECKPOINT_TIMEOUT).await?;
    Ok(())
}

/// Saves a copy of `file` in `state_dir/adopted`, unless an interrupted attempt already did.
fn save_original(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    file: &Path,
    name: &str,
) -> Result<(), DiskError> {
    let Some(text) = durable::read(file)? else { return Ok(()) };
    let kept = options.state_dir.join("adopted").join(name);
    if durable::read(&kept)?.is_some() {
        return Ok(());
    }
    durable::make_dir(durable::parent(&kept), programs.owner)?;
    durable::write(&kept, &text, programs.owner)
}

/// Adopts a cleanly stopped cluster and returns its new generation ID.
pub(crate) async fn adopt(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    choices: &AdoptionOptions,
) -> Result<DataGenerationId, RebuildError> {
    let report = inspect_cluster(options, programs, choices, &AdoptionService::default()).await?;
    let dir = &options.data_dir;
    if let Some(running) = &report.running {
        return Err(RebuildError::InUse { path: dir.clone(), pid: running.pid });
    }
    if !report.obstacles.is_empty() {
        return Err(RebuildError::CannotAdopt(report.obstacles));
    }
    let ConfigFilePaths { config, hba: rules, ident } = &report.files;
    originals::begin_record(options, &report.files, programs.owner)?;
    let auto = dir.join("postgresql.auto.conf");
    for (file, name) in [
        (config, "postgresql.conf"),
        (&auto, "postgresql.auto.conf"),
        (rules, "pg_hba.conf"),
        (ident, "pg_ident.conf"),
    ] {
        save_original(options, programs, file, name)?;
    }
    if !report.is_standby {
        let sql = roles_sql(options, programs)?;
        initdb::run_single_user_with(options, programs, Some(config), &sql).await?;
    }
    if report.is_standby {
        durable::write(&dir.join("standby.signal"), "", programs.owner)?;
    }
    // The rules and maps come first, because the rewritten configuration no longer says where they are.
    report.store_access_rules(options, programs.owner)?;
    let own_ident = dir.join("pg_ident.conf");
    if *ident != own_ident
        && let Some(text) = rule_files::read_with_includes_inlined(ident, report.version)?
    {
        save_original(options, programs, &own_ident, "unused-pg_ident.conf")?;
        durable::write_if_changed(&own_ident, &text, programs.owner)?;
    }
    settings::move_into_data_dir(options, programs, config)?;
    start::write_lockout_config(options, programs)?;
    start::remove_start_options(options)?;
    // Without a record, the agent would assume from their names that it created existing slots.
    record_slots(options, &recorded_slots(options)?.unwrap_or_default(), programs.owner)?;
    if !config.starts_with(dir) {
        // Move the old file aside for the manual start lockout (E3). A server started with it would
        // accept clients.
        let mut aside = config.clone().into_os_string();
        aside.push(OLD_CONFIG_SUFFIX);
        // An earlier adoption may have left a file of that name.
        while std::fs::symlink_metadata(&aside).is_ok() {
            aside.push("~");
        }
        durable::rename(config, aside.as_ref())?;
    }
    let generation = marker::new_generation(dir, programs.owner)?;
    originals::finish_record(options, programs.owner)?;
    Ok(generation)
}
