//! Runs a PostgreSQL server on a staged copy of the data, and queries it through `psql` as the
//! superuser.
//!
//! This server runs next to the instance's own server and is not supervised by the fencer, so it
//! must never accept application clients. The superuser connects through a socket in a private
//! directory, and only Regent's database roles may connect over the network. The server starts none
//! of the application's workers and runs in a `Sandbox`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;

use super::error::refused;
use super::feed;
use super::sandbox::{self, KernelSupport, NetworkAccess, ParentThreadGuard, Sandbox};
use super::wait::{NO_PROGRESS_TIMEOUT, StagedServerStatus};
use crate::capability::CutoverPhaseError;
use crate::error::DiskError;
use crate::postgres::auth::pg_hba;
use crate::postgres::config::bypass;
use crate::postgres::connection::link;
use crate::postgres::names::AGENT_ROLE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::programs::{MAX_OUTPUT, PostgresPrograms};

/// Time after which a statement is considered hung. It is long because `ANALYZE` of a large
/// database takes hours.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Time limit for a login followed by a trivial query.
const QUICK_QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial interval between two polls of a staged server.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of bytes to read from the end of the server log.
const TAIL_BYTES: u64 = 16 << 10;

/// PostgreSQL settings that are passed on the command line, and so apply only to one run of the
/// server.
pub(super) type CommandLineSettings = BTreeMap<&'static str, String>;

/// Connection parameters for running `psql` against a server as its superuser.
#[derive(Clone, Debug)]
pub(super) struct Psql {
    pub programs: PostgresPrograms,
    pub socket_dir: PathBuf,
    pub port: u16,
    pub user: String,
}

/// A temporary directory for a server's Unix socket and `pg_hba` rules. It is under `/tmp` because
/// a socket path must be short.
pub(super) struct RuntimeDir(pub PathBuf);

/// A running server on a staged copy. The server is shut down when this value is dropped or the
/// agent dies.
pub(super) struct StagedServer {
    child: Child,
    data_dir: PathBuf,
    log: PathBuf,
    pub psql: Psql,
    _runtime_dir: RuntimeDir,
    _parent_thread: ParentThreadGuard,
}

impl Psql {
    /// Returns the name of the first superuser that may log in. That name can be anything, so the
    /// lookup logs in as a known role and omits the settings that only a superuser may send.
    async fn find_superuser(&self) -> Result<String, String> {
        let sql = "SELECT rolname FROM pg_catalog.pg_roles WHERE rolsuper AND rolcanlogin
            ORDER BY oid LIMIT 1";
        let (plain, mut errors) = (link::session_options(self.programs.version), Vec::new());
        for user in ["postgres", AGENT_ROLE] {
            let (args, mut env) =
                Self { user: user.to_owned(), ..self.clone() }.args_and_env("postgres");
            env[0].1 = plain.clone().into();
            let args: Vec<_> =
                args.iter().map(OsString::as_os_str).chain(["-c", sql].map(OsStr::new)).collect();
            let env: Vec<_> = env.iter().map(|(key, value)| (*key, value.as_os_str())).collect();
            match self.programs.run("psql", &args, &env, "", QUICK_QUERY_TIMEOUT).await {
                Ok(ended) if !ended.ok => {
                    errors.push(
                        ended
                            .stderr
                            .rsplit("failed: ")
                            .next()
                            .unwrap_or_default()
                            .trim()
                            .to_owned(),
                    );
                }
                Ok(ended) if ended.stdout.trim().is_empty() => {
                    return Err("the data has no superuser that may log in".to_owned());
                }
                Ok(ended) => return Ok(ended.stdout.trim_end_matches('\n').to_owned()),
                Err(error) => errors.push(error.to_string()),
            }
        }
        Err(format!("cannot log in: {}", errors.join("; ")))
    }

    /// Returns the arguments and environment for `psql`. They keep commits from waiting for a
    /// standby, and keep the application's ordinary event triggers from firing.
    fn args_and_env(&self, database: &str) -> (Vec<OsString>, [(&'static str, OsString); 4]) {
        let port = self.port.to_string();
        let args = ["-XqAtw", "-v", "ON_ERROR_STOP=1", "-p", &port, "-U", &self.user, "-h"];
        let mut args = args.map(OsString::from).to_vec();
        args.push(self.socket_dir.clone().into());
        let version = self.programs.version;
        let plain = format!(
            "{} -c synchronous_commit=local -c client_min_messages=error \
             -c session_replication_role=replica {}",
            link::session_options(version),
            if version >= 17 { "-c event_triggers=off" } else { "" }
        );
        let env = [
            ("PGOPTIONS", &*plain),
            ("PGDATABASE", database),
            ("PGCLIENTENCODING", "UTF8"),
            ("PGAPPNAME", "regent cutover"),
        ];
        (args, env.map(|(key, value)| (key, value.into())))
    }

    /// Runs a query and passes each output line to `line`. The output may be of any length.
    pub async fn for_each_line(
        &self,
        database: &str,
        query: &str,
        line: impl FnMut(&str),
    ) -> Result<(), CutoverPhaseError> {
        let (args, env) = self.args_and_env(database);
        let args: Vec<_> =
            args.iter().map(OsString::as_os_str).chain(["-c", query].map(OsStr::new)).collect();
        let env: Vec<_> = env.iter().map(|(key, value)| (*key, value.as_os_str())).collect();
        let ended = self.programs.run_lines("psql", &args, &env, STATEMENT_TIMEOUT, line).await?;
        if ended.ok { Ok(()) } else { Err(ended.failure("psql").into()) }
    }

    /// Runs a script, and returns what it prints.
    pub async fn run(&self, database: &str, sql: &str) -> Result<String, CutoverPhaseError> {
        let (args, env) = self.args_and_env(database);
        let args: Vec<_> =
            args.iter().map(OsString::as_os_str).chain(["-f", "-"].map(OsStr::new)).collect();
        let env: Vec<_> = env.iter().map(|(key, value)| (*key, value.as_os_str())).collect();
        let ended = self.programs.run("psql", &args, &env, sql, STATEMENT_TIMEOUT).await?;
        if !ended.ok {
            return Err(ended.failure("psql").into());
        }
        if ended.stdout.len() as u64 >= MAX_OUTPUT {
            return Err(refused(format!(
                "database {database} has more objects than Regent can list"
            )));
        }
        Ok(ended.stdout.trim_end_matches('\n').to_owned())
    }

    /// Returns the OID and name of each database that accepts connections. Databases with
    /// connection limit -2, which an unfinished `DROP DATABASE` leaves behind, are
    /// skipped.
    pub async fn databases(&self) -> Result<Vec<(u32, String)>, CutoverPhaseError> {
        let sql = "SELECT oid, datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER \
          BY oid";
        let one = |line: &str| {
            let (oid, name) = line.split_once('|')?;
            Some((oid.parse().ok()?, name.to_owned()))
        };
        Ok(self.run("postgres", sql).await?.lines().filter_map(one).collect())
    }

    /// Runs a script in every database, and returns each output line paired with the database name.
    pub async fn run_in_each_database(
        &self,
        sql: &str,
    ) -> Result<Vec<(String, String)>, CutoverPhaseError> {
        let mut all = Vec::new();
        for (_, name) in self.databases().await? {
            all.extend(self.run(&name, sql).await?.lines().map(|it| (name.clone(), it.to_owned())));
        }
        Ok(all)
    }
}

impl RuntimeDir {
    pub fn new(programs: &PostgresPrograms, rules: &str) -> Result<Self, DiskError> {
        let home = Self(format!("/tmp/regent-staged-{:016x}", rand::random::<u64>()).into());
        durable::make_dir(&home.0, programs.owner)?;
        durable::write_unsynced(
            &home.hba_path(),
            &format!("local all all trust\n{rules}"),
            programs.owner,
        )?;
        Ok(home)
    }

    fn hba_path(&self) -> PathBuf {
        self.0.join("hba")
    }

    /// Returns the settings common to all staged servers. They keep memory use low, because the
    /// instance's own server runs on the same host.
    pub fn staged_server_settings(&self, dir: &Path, version: u32) -> CommandLineSettings {
        let mut all = CommandLineSettings::from(
            [
                ("archive_cleanup_command", ""),
                ("archive_mode", "off"),
                ("dynamic_shared_memory_type", "mmap"),
                ("huge_pages", "off"),
                ("local_preload_libraries", ""),
                ("max_logical_replication_workers", "0"),
                ("recovery_end_command", ""),
                ("session_preload_libraries", ""),
                ("lc_messages", "C"),
                ("log_destination", "stderr"),
                ("log_min_messages", "warning"),
                ("logging_collector", "off"),
                ("recovery_min_apply_delay", "0"),
                ("shared_buffers", "128MB"),
                ("synchronous_standby_names", ""),
            ]
            .map(|(key, value)| (key, value.to_owned())),
        );
        all.extend((version >= 15).then(|| ("archive_library", String::new())));
        all.extend((version >= 17).then(|| ("event_triggers", "off".to_owned())));
        all.extend((version < 15).then(|| ("stats_temp_directory", "pg_stat_tmp".to_owned())));
        // Override these paths, because the host's configuration files may point to the instance's
        // own data directory.
        all.insert("data_directory", dir.display().to_string());
        all.insert("external_pid_file", self.0.join("pid").display().to_string());
        all.insert("hba_file", self.hba_path().display().to_string());
        all
    }
}

impl Drop for RuntimeDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl StagedServer {
    /// Starts a server on the data directory in `options`, without waiting until it accepts
    /// connections.
    pub async fn start(
        options: &PostgresOptions,
        programs: &PostgresPrograms,
        network_access: NetworkAccess,
        more: CommandLineSettings,
    ) -> Result<Self, CutoverPhaseError> {
        crate::postgres::pgdata::lock_files::remove_stale_pid_file(&options.data_dir)?;
        let mut writable = sandbox::confine_directory(&options.data_dir)?;
        let home = RuntimeDir::new(programs, &pg_hba::rules_rejecting_clients(options))?;
        writable.extend([home.0.clone(), feed::pipe_dir(options)]);
        let (port, listen) = match network_access {
            NetworkAccess::Port(port) | NetworkAccess::Between(_, port) => {
                (port, options.listen.join(","))
            }
            NetworkAccess::Upstream(_) | NetworkAccess::Nothing => (options.port, String::new()),
        };
        let mut all = home.staged_server_settings(&options.data_dir, programs.version);
        all.extend([
            ("port", port.to_string()),
            ("listen_addresses", listen),
            ("unix_socket_directories", home.0.display().to_string()),
            ("shared_preload_libraries", String::new()),
        ]);
        // Disable TLS unless the server listens on the network, because a backup's certificate may
        // exist only on another host.
        all.extend(
            (!matches!(network_access, NetworkAccess::Port(_) | NetworkAccess::Between(..)))
                .then(|| ("ssl", "off".to_owned())),
        );
        if options.data_dir.join("standby.signal").exists() {
            all.extend(standby_minimum_settings(&options.data_dir, programs).await?);
        }
        all.extend(more);
        let log = options.state_dir.with_extension("log");
        let failed =
            |source| DiskError::Io { what: "start a server with", path: log.clone(), source };
        let file = std::fs::File::create(&log).map_err(failed)?;
        let sandbox = Sandbox { kernel: KernelSupport::detect(), writable, network_access };
        let mut command = sandbox.command(programs, "postgres");
        command.arg("-D").arg(&options.data_dir);
        let emptied = bypass::settings_to_clear(&options.data_dir).map(|key| (key, String::new()));
        let pairs = emptied.chain(all).map(|(key, value)| format!("{key}={value}"));
        command.args(pairs.flat_map(|pair| ["-c".to_owned(), pair]));
        command.stdout(Stdio::null()).stderr(file);
        let (child, parent) = sandbox.spawn(command).await.map_err(failed)?;
        let (programs, socket_dir) = (programs.clone(), home.0.clone());
        Ok(Self {
            child,
            data_dir: options.data_dir.clone(),
            log,
            psql: Psql { programs, socket_dir, port, user: String::new() },
            _runtime_dir: home,
            _parent_thread: parent,
        })
    }

    /// Returns the end of the server log.
    pub fn log_tail(&self) -> String {
        self.log_tail_with_offset().1
    }

    /// Returns the file offset and the text of the end of the server log.
    fn log_tail_with_offset(&self) -> (u64, String) {
        let (mut offset, mut bytes) = (0, Vec::new());
        let _ = std::fs::File::open(&self.log).and_then(|mut file| {
            offset =
                file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
            file.read_to_end(&mut bytes)
        });
        (offset, String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the last three errors in the server log, followed by the log's path.
    pub fn recent_errors(&self) -> String {
        let tail = self.log_tail();
        let lines: Vec<_> = tail.lines().filter(is_error).collect();
        format!(
            "{} (see {})",
            lines[lines.len().saturating_sub(3)..].join(" | "),
            self.log.display()
        )
    }

    /// True if the server has exited successfully by itself, for example on reaching its recovery
    /// target.
    pub fn has_shut_down(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(status)) if status.success())
    }

    /// Returns an error if the server process has exited.
    pub fn ensure_running(&mut self) -> Result<(), CutoverPhaseError> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            _ if self.log_tail().contains("for Tablespace/CREATE") => Err(refused(
                "the WAL creates a tablespace, but the copy is not allowed to write to that \
                 tablespace's directory",
            )),
            _ => Err(refused(format!(
                "PostgreSQL exited on the staged copy: {}",
                self.recent_errors()
            ))),
        }
    }

    /// Polls the server once, and reports whether it accepts connections and the SQL expression
    /// `condition` is true.
    pub async fn poll_status(
        &mut self,
        condition: &str,
    ) -> Result<StagedServerStatus, CutoverPhaseError> {
        self.ensure_running()?;
        let answer = match pg_control::has_ready_status(&self.data_dir)? {
            true => self.query_condition(condition).await,
            false => Ok(String::new()),
        };
        let ((offset, tail), control) =
            (self.log_tail_with_offset(), self.data_dir.join("global/pg_control"));
        let restored = tail.lines().rfind(|line| line.contains("restored log file"));
        let written = std::fs::metadata(control).and_then(|it| it.modified()).ok();
        let logged = tail.lines().rfind(|line| is_error(line) || line.contains("WARNING:"));
        let place = |line: &str| offset + tail.rfind(line).unwrap_or(0) as u64;
        Ok(StagedServerStatus {
            is_condition_met: answer.as_ref().is_ok_and(|it| it.starts_with('t')),
            progress_marker: format!(
                "{restored:?} {written:?} {}",
                answer.as_deref().unwrap_or_default()
            ),
            last_logged_problem: logged.map(str::to_owned),
            last_error_offset: tail.lines().rfind(is_error).map(place),
            query_error: answer.err(),
        })
    }

    /// Queries the value of the SQL expression `condition` and the last replayed LSN.
    async fn query_condition(&mut self, condition: &str) -> Result<String, String> {
        if self.psql.user.is_empty() {
            self.psql.user = self.psql.find_superuser().await?;
        }
        let sql = format!("SELECT {condition}, pg_last_wal_replay_lsn()");
        let answer =
            tokio::time::timeout(QUICK_QUERY_TIMEOUT, self.psql.run("postgres", &sql)).await;
        answer.map_err(|_| "the server does not respond".to_owned())?.map_err(|it| it.with_causes())
    }

    /// Stops the server with a fast shutdown, and fails unless it exits cleanly.
    pub async fn stop(mut self) -> Result<(), CutoverPhaseError> {
        self.ensure_running()?;
        self.signal(Signal::SIGINT);
        match tokio::time::timeout(NO_PROGRESS_TIMEOUT, self.child.wait()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            _ => Err(refused(format!(
                "PostgreSQL did not shut down cleanly on the staged copy: {}",
                self.recent_errors()
            ))),
        }
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.child.id().and_then(|id| i32::try_from(id).ok()) {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }
}

impl Drop for StagedServer {
    fn drop(&mut self) {
        self.signal(Signal::SIGQUIT);
    }
}

/// True if the log line is an error that was not caused by the agent's own login attempts.
fn is_error(line: &&str) -> bool {
    let own = ["the database system is", "SCRAM-", "role \"postgres\" "];
    ["FATAL:", "PANIC:", "ERROR:", "unrecognized"].iter().any(|word| line.contains(word))
        && !own.iter().any(|words| line.contains(words))
}

/// Settings that must be at least as high on a standby as on its primary, each paired with its name
/// in the control file.
pub(super) const STANDBY_MINIMUM_SETTINGS: [(&str, &str); 5] = [
    ("max_connections", "max_connections"),
    ("max_worker_processes", "max_worker_processes"),
    ("max_wal_senders", "max_wal_senders"),
    ("max_prepared_transactions", "max_prepared_xacts"),
    ("max_locks_per_transaction", "max_locks_per_xact"),
];

async fn standby_minimum_settings(
    dir: &Path,
    programs: &PostgresPrograms,
) -> Result<CommandLineSettings, DiskError> {
    let fields = pg_control::fields(dir, programs).await?;
    let value = |field| fields.get(&format!("{field} setting")).cloned();
    Ok(STANDBY_MINIMUM_SETTINGS
        .into_iter()
        .filter_map(|(key, field)| Some((key, value(field)?)))
        .collect())
}
