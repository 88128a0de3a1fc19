//! Adoption: a cluster that was made without Regent gets Regent's roles, settings and access rules.
//!
//! The roles are made in the server while it still runs, or by a server in single mode. All else
//! waits for an orderly stop. An adoption must never leave a directory that both Regent and an
//! operator could start (protocol.md E3). It throws nothing away: what it replaces is kept in
//! `state_dir/adopted`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::spec::Bypass;
use regent_core::spec::Setting;

use super::pg_control::{self, Running};
use super::{durable, initdb, marker, start};
use crate::error::{DiskError, RebuildError};
use crate::facts::{ClusterState, Discovery, GenerationId};
use crate::orders::Secrets;
use crate::postgres::auth::{hba_rules, passfile, rule_files};
use crate::postgres::config::conf_files::{self, Files};
use crate::postgres::config::managed::Managed;
use crate::postgres::connection::{link, loopback};
use crate::postgres::options::Options;
use crate::postgres::programs::Programs;
use crate::postgres::replication::slots;

/// Most clusters checkpoint in seconds; a large one may take minutes.
const CHECKPOINT: Duration = Duration::from_secs(600);
/// Questions of a server that answers.
const QUESTION: Duration = Duration::from_secs(10);
/// The ending of an old configuration file, which no server may be started with any more.
const ASIDE: &str = ".before-regent";

/// Asked with the superuser's rights; one line each.
const FACTS: &str = "SELECT name || '=' || setting FROM pg_settings WHERE name IN \
  ('config_file', 'hba_file', 'ident_file', 'listen_addresses', 'max_wal_senders', 'max_replication_slots');
SELECT 'superuser=' || rolsuper FROM pg_roles WHERE rolname = current_user;
SELECT 'recovery=' || pg_is_in_recovery();
SELECT 'md5=' || count(*) FROM pg_authid WHERE rolcanlogin AND rolpassword LIKE 'md5%';
SELECT 'slots=' || coalesce(string_agg(slot_name, ', '), '') FROM pg_replication_slots;
SELECT 'standbys=' || coalesce(string_agg(application_name, ', '), '') FROM pg_stat_replication;
";

/// What the operator says beside the agent's file.
#[derive(Clone, Debug)]
pub struct AdoptChoices {
    /// The superuser that makes Regent's roles.
    pub superuser: String,
    /// `postgresql.conf`, where it is not found by itself.
    pub config_file: Option<PathBuf>,
    /// The present access rules may be replaced by those of the agent's file.
    pub replace_access: bool,
}

/// A cluster before its adoption.
#[derive(Clone, Debug)]
pub struct Survey {
    /// Its system identifier.
    pub system_identifier: u64,
    /// Its major version.
    pub version: u32,
    /// The server that runs on it.
    pub running: Option<Running>,
    /// Whether it is a standby.
    pub is_standby: bool,
    /// What speaks against the adoption.
    pub obstacles: Vec<String>,
    /// Settings that Regent sets otherwise, and access rules that go out of force.
    pub replaced: Vec<String>,
    /// What else is worth knowing.
    pub notes: Vec<String>,
    files: Files,
}

/// Runs SQL as the superuser and returns its output lines. psql gets no password, so no error can
/// show one.
async fn psql(
    programs: &Programs,
    running: &Running,
    ask: &AdoptChoices,
    sql: &str,
    within: Duration,
) -> Result<String, RebuildError> {
    let port = running.port.to_string();
    let args = ["-X", "-q", "-A", "-t", "-w", "-v", "ON_ERROR_STOP=1", "-d", "postgres", "-p"];
    let mut args = args.map(OsStr::new).to_vec();
    args.extend([OsStr::new(&port), "-U".as_ref(), OsStr::new(&ask.superuser)]);
    args.extend(["-h".as_ref(), OsStr::new(&running.host), "-f".as_ref(), "-".as_ref()]);
    let plain = link::settings(programs.version);
    let env = [("PGOPTIONS", OsStr::new(&plain)), ("PGCLIENTENCODING", OsStr::new("UTF8"))];
    let ended = programs.run("psql", &args, &env, sql, within).await?;
    if ended.ok { Ok(ended.out) } else { Err(ended.failure("psql").into()) }
}

async fn facts(
    programs: &Programs,
    running: &Running,
    ask: &AdoptChoices,
) -> Result<BTreeMap<String, String>, RebuildError> {
    let out = psql(programs, running, ask, FACTS, QUESTION).await?;
    let lines = out.lines().filter_map(|line| line.split_once('='));
    Ok(lines.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
}

/// Looks at everything that an adoption depends on.
pub(crate) async fn survey(
    options: &Options,
    programs: &Programs,
    ask: &AdoptChoices,
) -> Result<Survey, DiskError> {
    let dir = &options.data_dir;
    let mut survey = Survey {
        system_identifier: 0,
        version: programs.version,
        running: pg_control::running(dir)?,
        is_standby: dir.join("standby.signal").exists(),
        obstacles: Vec::new(),
        replaced: Vec::new(),
        notes: Vec::new(),
        files: conf_files::files(dir, ask.config_file.as_deref())?,
    };
    let cluster = match pg_control::discover(options, programs).await? {
        Discovery::Cluster(cluster) => cluster,
        Discovery::Empty => {
            survey.obstacles.push(format!("{} contains no PostgreSQL cluster", dir.display()));
            return Ok(survey);
        }
        Discovery::Unsafe { why } => {
            survey.obstacles.push(why);
            return Ok(survey);
        }
        Discovery::Quarantined { interrupted } => {
            survey.obstacles.push(format!("{interrupted} was interrupted in this data directory"));
            return Ok(survey);
        }
        Discovery::Foreign { found, wanted } => {
            survey.obstacles.push(format!(
                "the data directory belongs to cluster {found}, but cluster {wanted} is expected \
                 (these are PostgreSQL system identifiers)"
            ));
            return Ok(survey);
        }
    };
    survey.system_identifier = cluster.system_identifier;
    if cluster.generation.is_some() {
        survey
            .obstacles
            .push("Regent already manages this data directory: start its agent".to_owned());
        return Ok(survey);
    }
    let fields = pg_control::fields(dir, programs).await?;
    survey.disk(options, cluster.state, &fields)?;
    let mut has_port = survey.running.as_ref().is_some_and(|it| it.port == options.port);
    if let Some(running) = survey.running.clone() {
        match facts(programs, &running, ask).await {
            Ok(facts) => {
                let listen = facts.get("listen_addresses").map_or("", String::as_str);
                has_port &= listen.split(',').any(loopback::is_covered_by);
                survey.server(options, ask, &facts);
            }
            Err(error) => {
                let user = &ask.superuser;
                let how = "specify a superuser that can log in, or stop the server first";
                survey.obstacles.push(format!(
                    "{user} cannot log in at {}, port {}: {error}; {how}",
                    running.host, running.port
                ));
            }
        }
    }
    if !has_port && let Err(error) = loopback::check_free(options).await {
        survey.obstacles.push(error.to_string());
    }
    survey.settings(options, programs)?;
    survey.access(options, ask)?;
    let verdict = hba_rules::judge(options, programs).await?;
    survey.obstacles.extend(verdict.refused());
    survey.obstacles.extend(verdict.tls.iter().map(|why| format!("postgres.tls: {why}")));
    Ok(survey)
}

impl Survey {
    /// The configuration that it was started with.
    pub fn config_file(&self) -> PathBuf {
        self.files.config.clone()
    }

    /// What the files say.
    fn disk(
        &mut self,
        options: &Options,
        state: ClusterState,
        fields: &std::collections::HashMap<String, String>,
    ) -> Result<(), DiskError> {
        let dir = &options.data_dir;
        if self.running.is_none() && !state.is_shut_down() {
            let how = "start it the way you did before, then stop it cleanly";
            self.obstacles.push(format!("PostgreSQL was not shut down cleanly: {how}"));
        }
        if self.running.is_none() && (state == ClusterState::ShutDownInRecovery) != self.is_standby
        {
            let what =
                "PostgreSQL was stopped as a primary but would start as a standby, or the reverse";
            self.obstacles.push(format!("{what} (check standby.signal)"));
        }
        if dir.join("recovery.signal").exists() {
            self.obstacles
                .push("recovery.signal exists: a requested recovery has not finished".to_owned());
        }
        let spaces = durable::names(&dir.join("pg_tblspc"))?;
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
        self.senders(options, fields.get("max_wal_senders setting"), "max_wal_senders");
        if self.is_standby && durable::read(&options.passfile)?.is_none() {
            self.obstacles.push(format!(
                "{} is missing: adopt the primary first, then copy this file from its host",
                options.passfile.display()
            ));
        }
        if durable::read(&self.files.config)?.is_none() {
            let path = self.files.config.display();
            self.obstacles
                .push(format!("{path} does not exist: specify its location with --config-file"));
        }
        Ok(())
    }

    /// A standby must not have fewer than its primary had.
    fn senders(&mut self, options: &Options, found: Option<&String>, key: &str) {
        let found = found.and_then(|number| number.parse::<u32>().ok()).unwrap_or(0);
        if found > options.max_senders {
            let how = format!("set max_senders = {found} in the agent's config file");
            self.obstacles.push(format!("the server's {key} is {found}: {how}"));
        }
    }

    /// What the server says.
    fn server(&mut self, options: &Options, ask: &AdoptChoices, facts: &BTreeMap<String, String>) {
        let fact = |key: &str| facts.get(key).map(String::as_str).unwrap_or_default();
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
            self.obstacles.push(format!("{} is not a superuser", ask.superuser));
        }
        self.is_standby = fact("recovery") == "true";
        self.senders(options, facts.get("max_replication_slots"), "max_replication_slots");
        let md5 = fact("md5");
        let scram_only = options.client_hba.iter().all(|line| !line.contains("md5"));
        if md5 != "0" && scram_only {
            self.notes.push(format!(
                "{md5} roles have md5 passwords, which no rule in client_hba accepts: set these \
                 passwords again as scram-sha-256, or add a rule with the md5 method"
            ));
        }
        if !fact("slots").is_empty() {
            let slots = fact("slots");
            self.notes.push(format!(
                "these replication slots remain, and retain WAL until you drop them: {slots}"
            ));
        }
        if !fact("standbys").is_empty() {
            let standbys = fact("standbys");
            self.notes.push(format!(
                "the server streams to the standbys {standbys}: adopt them too, or give their \
                 agents empty data directories"
            ));
        }
    }

    /// Settings in force that Regent sets otherwise.
    fn settings(&mut self, options: &Options, programs: &Programs) -> Result<(), DiskError> {
        let mut theirs = conf_files::settings_below(&self.files.config)?;
        let auto = durable::read(&options.data_dir.join("postgresql.auto.conf"))?;
        theirs.extend(conf_files::settings([auto.unwrap_or_default().as_str()]));
        for Bypass { name, effect, .. } in Bypass::in_force(&theirs) {
            self.obstacles.push(format!("{name} is set: {effect}"));
        }
        let mut ours = Managed::afresh(&options.data_dir, programs.owner);
        ours.base(options);
        ours.no_upstream(options);
        ours.names_of_standby();
        // Regent overrides the others only during a role change, or not at all.
        let is_replaced = |key: &str| {
            !matches!(ours.need(key), crate::postgres::config::required::Need::ForNow(None))
        };
        for (key, value) in ours.all().filter(|(key, _)| is_replaced(key)) {
            if let Some(found) = theirs.get(key).filter(|found| *found != value) {
                self.replaced.push(format!("{key} = '{}'", shown(key, found)));
            }
        }
        if !self.files.config.starts_with(&options.data_dir) {
            let (from, dir) = (self.files.config.display(), options.data_dir.display());
            self.replaced
                .push(format!("{from}: moves to {dir}; the original is kept as {from}{ASIDE}"));
        }
        Ok(())
    }

    /// Rules that go out of force, or lose their place.
    fn access(&mut self, options: &Options, ask: &AdoptChoices) -> Result<(), DiskError> {
        let new = options.client_hba.iter().flat_map(|line| rule_files::rules(line, self.version));
        let new: Vec<_> = new.map(|rule| rule_files::anchored(rule, &options.data_dir)).collect();
        let old = rule_files::read(&self.files.hba, self.version)?;
        let gone: Vec<_> = old.iter().filter(|rule| !new.contains(rule)).collect();
        if !gone.is_empty() && !ask.replace_access {
            self.obstacles.push(format!(
                "{} rules of {} are not in client_hba in the agent's config file: add the rules \
                 that you need, then use --replace-access to drop the rest",
                gone.len(),
                self.files.hba.display()
            ));
        }
        let overtaken = rule_files::overtaken(&old, &new);
        if !overtaken.is_empty() && !ask.replace_access {
            self.obstacles.push(format!(
                "client_hba puts other rules before {} rules of {}, and the first matching rule \
                 wins: keep the original order, or accept the new one with --replace-access",
                overtaken.len(),
                self.files.hba.display()
            ));
        }
        let shown = |rule: &rule_files::Rule| Setting::Rule.hide(&rule.join(" "));
        self.replaced.extend(gone.into_iter().map(|rule| format!("access: {}", shown(rule))));
        let order =
            |(kept, first)| format!("order: `{}` comes before `{}`", shown(first), shown(kept));
        self.replaced.extend(overtaken.into_iter().map(order));
        Ok(())
    }
}

/// A connection string may hold a password.
fn shown(key: &str, value: &str) -> String {
    match key {
        crate::postgres::config::managed::CONNINFO => "...".to_owned(),
        key => Setting::Parameter(key).hide(value),
    }
}

/// The passwords: those that are there, or new ones.
fn secrets(options: &Options, programs: &Programs) -> Result<Secrets, DiskError> {
    let secrets = passfile::existing(&options.passfile)?.unwrap_or_else(Secrets::random);
    passfile::create(&options.passfile, &secrets, programs.owner)?;
    Ok(secrets)
}

/// Roles and a checkpoint in the server that runs.
pub(crate) async fn make_ready(
    options: &Options,
    programs: &Programs,
    survey: &Survey,
    ask: &AdoptChoices,
) -> Result<(), RebuildError> {
    let Some(running) = &survey.running else { return Ok(()) };
    if !survey.is_standby {
        // The server's log must not show these, and they must not wait for an absent standby.
        let quiet = "SET log_statement = 'none';\nSET log_min_duration_statement = -1;\n\
                     SET log_min_error_statement = 'panic';\nSET synchronous_commit = 'local';\n";
        let sql =
            format!("{quiet}{}", initdb::roles(&secrets(options, programs)?, programs.version));
        psql(programs, running, ask, &sql, QUESTION).await?;
    }
    psql(programs, running, ask, "CHECKPOINT;\n", CHECKPOINT).await?;
    Ok(())
}

/// Keeps a file as it was before the first adoption.
fn keep(options: &Options, programs: &Programs, file: &Path, name: &str) -> Result<(), DiskError> {
    let Some(text) = durable::read(file)? else { return Ok(()) };
    let kept = options.state_dir.join("adopted").join(name);
    if durable::read(&kept)?.is_some() {
        return Ok(());
    }
    durable::make_dir(durable::parent(&kept), programs.owner)?;
    durable::write(&kept, &text, programs.owner)
}

/// The whole of it, for a cluster that was stopped in order.
pub(crate) async fn adopt(
    options: &Options,
    programs: &Programs,
    ask: &AdoptChoices,
) -> Result<GenerationId, RebuildError> {
    let survey = survey(options, programs, ask).await?;
    let dir = &options.data_dir;
    if let Some(running) = &survey.running {
        return Err(RebuildError::InUse { path: dir.clone(), pid: running.pid });
    }
    if !survey.obstacles.is_empty() {
        return Err(RebuildError::CannotAdopt(survey.obstacles));
    }
    let Files { config, hba: rules, ident } = &survey.files;
    let auto = dir.join("postgresql.auto.conf");
    for (file, name) in [
        (config, "postgresql.conf"),
        (&auto, "postgresql.auto.conf"),
        (rules, "pg_hba.conf"),
        (ident, "pg_ident.conf"),
    ] {
        keep(options, programs, file, name)?;
    }
    if !survey.is_standby {
        let sql = initdb::roles(&secrets(options, programs)?, programs.version);
        initdb::single_with(options, programs, Some(config), &sql).await?;
    }
    if survey.is_standby {
        durable::write(&dir.join("standby.signal"), "", programs.owner)?;
    }
    let inside = dir.join("postgresql.conf");
    if *config != inside {
        let text = durable::read(config)?.unwrap_or_default();
        durable::write(&inside, &conf_files::moved_in(&text, config), programs.owner)?;
        if let Some(text) = rule_files::self_contained(ident, survey.version)? {
            durable::write_if_other(&dir.join("pg_ident.conf"), &text, programs.owner)?;
        }
    } else {
        let text = durable::read(config)?.unwrap_or_default();
        durable::write_if_other(&inside, &conf_files::moved_in(&text, config), programs.owner)?;
    }
    start::lay_closed(options, programs)?;
    start::after(options)?;
    // The slots that are there are the operators' own, whatever their names.
    slots::note(options, &std::collections::BTreeSet::new(), programs.owner)?;
    if !config.starts_with(dir) {
        // The old file would open what Regent closed, so no start may find it any more (E3).
        let mut aside = config.clone().into_os_string();
        aside.push(ASIDE);
        // An earlier adoption may have left a file of that name.
        while std::fs::symlink_metadata(&aside).is_ok() {
            aside.push("~");
        }
        std::fs::rename(config, &aside).map_err(|source| DiskError::Io {
            what: "move aside",
            path: config.clone(),
            source,
        })?;
        durable::sync_dir(durable::parent(config))?;
    }
    Ok(marker::new_generation(dir, programs.owner)?)
}
