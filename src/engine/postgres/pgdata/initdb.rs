//! Creates a new cluster: runs `initdb`, creates Regent's roles and tables, and leaves the
//! directory configured to reject clients.
//!
//! The roles are created in single-user mode, which listens nowhere. Passwords are passed as SCRAM
//! verifiers on standard input, never as arguments.

use std::ffi::OsStr;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;

use super::{durable, marker, pg_control};
use crate::error::{DiskError, RebuildError};
use crate::facts::DataGenerationId;
use crate::orders::{RolePasswords, Secret};
use crate::postgres::auth::{passfile, scram};
use crate::postgres::basebackup::{layout, owned, paths};
use crate::postgres::config::{libraries, reserved_connections};
use crate::postgres::connection::link;
use crate::postgres::connection::loopback;
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::wal::checkpoint;

/// Selects 4 MiB WAL segments instead of the usual 16 MiB, to shorten failovers. Clients wait while
/// a promotion copies a whole segment, and while a standby streams that segment from its beginning
/// before it acknowledges anything.
const WAL_SEGMENT_SIZE_ARG: &str = "--wal-segsize=4";
/// Content of the marker file while a cluster is being initialized.
const INIT_MARKER: &str = "init";
/// Time limit for `initdb`, which syncs about 50 MB, and for a run in single-user mode.
const INIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Resets the settings that an installation may have changed for the superuser or the database.
const RESET_SETTINGS_SQL: &str = "SET search_path = pg_catalog;\nSET default_transaction_read_only = off;\n\
     SET default_transaction_isolation = 'read committed';\nSET default_tablespace = '';\n\
     SET standard_conforming_strings = on;\nSET role = none;\n";
/// Advances the OID counter to 16384. Single-user mode would otherwise assign OIDs from
/// PostgreSQL's own range, and `pg_upgrade` preserves them, so they would collide with the new
/// version's.
const SKIP_SYSTEM_OIDS_SQL: &str = "DO $$ BEGIN WHILE pg_nextoid('pg_class', 'oid', \
    'pg_class_oid_index') < 16384 \
     LOOP END LOOP; END $$;\n";
/// Superuser-only settings that are fixed on Regent's roles, because their sessions cannot set
/// them. Other values could block a login, hide session activity or translate log messages.
const ROLE_SETTINGS: [(&str, &str); 4] = [
    ("session_preload_libraries", libraries::ROLE_PRELOAD_LIBRARY),
    ("session_replication_role", "origin"),
    ("track_activities", "on"),
    ("lc_messages", "C"),
];

/// Returns the idempotent SQL that creates Regent's roles, privileges and tables. It has one
/// statement per line, as single-user mode requires. The SQL fails if another role owns the schema
/// `regent`.
pub(crate) fn create_roles_sql(secrets: &RolePasswords, version: u32) -> String {
    const DENIED_ATTRIBUTES: &str = "NOSUPERUSER NOCREATEDB NOCREATEROLE NOBYPASSRLS";
    let login = |role: &str, with: &str, secret: &Secret| {
        let absent = format!("NOT EXISTS (SELECT FROM pg_roles WHERE rolname = '{role}')");
        let make = format!("DO $$ BEGIN IF {absent} THEN CREATE ROLE {role}; END IF; END $$;\n");
        let password = scram::verifier(secret);
        let mut sql = make
            + &format!(
                "ALTER ROLE {role} LOGIN {with} {DENIED_ATTRIBUTES} \
                 CONNECTION LIMIT -1 VALID UNTIL 'infinity' \
                 PASSWORD '{password}';\n"
            );
        // From version 17 on, an event trigger can reject a login.
        let events = (version >= 17).then_some(("event_triggers", "off"));
        for (key, value) in ROLE_SETTINGS.into_iter().chain(events) {
            sql += &format!("ALTER ROLE {role} IN DATABASE postgres SET {key} = '{value}';\n");
        }
        sql
    };
    let strange = format!(
        "EXISTS (SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = n.nspowner \
         WHERE n.nspname = 'regent' AND r.rolname <> '{AGENT_ROLE}')"
    );
    let what = "RAISE EXCEPTION 'the schema regent belongs to another role'";
    let mut sql =
        format!("{RESET_SETTINGS_SQL}DO $$ BEGIN IF {strange} THEN {what}; END IF; END $$;\n");
    sql += SKIP_SYSTEM_OIDS_SQL;
    sql += &login(AGENT_ROLE, "NOREPLICATION", &secrets.agent);
    sql += &login(REPLICATION_ROLE, "REPLICATION", &secrets.replication);
    sql += &login(REWIND_ROLE, "NOREPLICATION", &secrets.rewind);
    sql += &format!("GRANT pg_monitor, pg_signal_backend TO {AGENT_ROLE};\n");
    sql += &crate::postgres::compare::grant_privileges_sql(version);
    if version >= reserved_connections::RESERVED_CONNECTIONS_VERSION {
        sql += &format!(
            "GRANT pg_use_reserved_connections TO {AGENT_ROLE}, {REPLICATION_ROLE}, {REWIND_ROLE};\n"
        );
        sql += &format!("GRANT EXECUTE ON FUNCTION pg_log_standby_snapshot() TO {REWIND_ROLE};\n");
    }
    for function in ["pg_promote(boolean, integer)", "pg_wal_replay_resume()"] {
        sql += &format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {AGENT_ROLE};\n");
    }
    for function in [
        "pg_switch_wal()",
        "pg_ls_dir(text, boolean, boolean)",
        "pg_stat_file(text, boolean)",
        "pg_read_binary_file(text)",
        "pg_read_binary_file(text, bigint, bigint, boolean)",
    ] {
        sql += &format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {REWIND_ROLE};\n");
    }
    sql += &format!("CREATE SCHEMA IF NOT EXISTS regent AUTHORIZATION {AGENT_ROLE};\n");
    sql += "CREATE TABLE IF NOT EXISTS regent.epoch (incarnation bigint NOT NULL, \
            revision bigint NOT NULL, at timestamptz NOT NULL DEFAULT now(), \
            PRIMARY KEY (incarnation, revision));\n";
    sql += "CREATE TABLE IF NOT EXISTS regent.canary \
            (id integer PRIMARY KEY, n bigint NOT NULL);\n";
    sql += "INSERT INTO regent.canary VALUES (1, 0), (2, 0), (3, 0) ON CONFLICT DO NOTHING;\n";
    sql += &checkpoint::grant_privilege_sql(version);
    for table in ["regent.epoch", "regent.canary"] {
        sql += &format!("ALTER TABLE {table} OWNER TO {AGENT_ROLE};\n");
    }
    sql
}

/// Runs SQL in single-user mode. No server may be using the directory.
async fn run_single_user(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    sql: &str,
) -> Result<(), RebuildError> {
    run_single_user_with(options, programs, None, sql).await
}

/// Runs SQL in single-user mode, optionally with a configuration file outside the data directory.
pub(crate) async fn run_single_user_with(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    config: Option<&Path>,
    sql: &str,
) -> Result<(), RebuildError> {
    // Commits must not wait for a synchronous standby, because none can connect in single-user mode
    // and the configured names match none.
    let own = ["exit_on_error=on", "synchronous_commit=local"].map(str::to_owned);
    let config = config.map(|path| format!("config_file={}", path.display()));
    let settings: Vec<_> = link::assignments(programs.version).chain(own).chain(config).collect();
    let mut args = vec![OsStr::new("--single")];
    args.extend(settings.iter().flat_map(|it| ["-c", it].map(OsStr::new)));
    args.extend(["-D".as_ref(), options.data_dir.as_os_str(), "postgres".as_ref()]);
    let ended = programs.run("postgres", &args, &[], sql, INIT_TIMEOUT).await?;
    if ended.ok && !ended.stderr.contains("ERROR:") && !ended.stderr.contains("FATAL:") {
        Ok(())
    } else {
        Err(ended.failure("postgres --single").into())
    }
}

fn refuse_in_use(dir: &Path) -> Result<(), RebuildError> {
    match pg_control::pid_file(dir)? {
        Some(pid) => Err(RebuildError::InUse { path: dir.to_owned(), pid }),
        None => Ok(()),
    }
}

/// Lists a data directory without `lost+found`, which a new file system already has.
fn list_contents(dir: &Path) -> Result<Vec<String>, DiskError> {
    let mut names = durable::list_dir(dir)?;
    names.retain(|name| name != paths::LOST_AND_FOUND);
    Ok(names)
}

/// Makes the root of a new file system acceptable to `initdb`, which must own the directory and
/// refuses one that contains `lost+found`. `fsck` recreates `lost+found` when it needs it.
fn prepare_file_system(dir: &Path, owner: durable::FileOwner) -> Result<(), DiskError> {
    let Ok(meta) = dir.metadata() else { return Ok(()) };
    let me = rustix::process::geteuid();
    if !me.is_root() && meta.uid() != me.as_raw() {
        return Err(DiskError::Setting(format!(
            "{0} belongs to another user, but PostgreSQL must own its data directory; run \
             `chown {1} {0}` as root",
            dir.display(),
            me.as_raw()
        )));
    }
    let lost = dir.join(paths::LOST_AND_FOUND);
    match std::fs::remove_dir(&lost) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            return Err(DiskError::Setting(format!(
                "{} contains files that fsck has recovered; move them away or delete them",
                lost.display()
            )));
        }
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(paths::io_error_at("remove", &lost)(error));
        }
        _ => {}
    }
    if paths::is_mount(dir) { layout::fix_mount_permissions(dir, owner) } else { Ok(()) }
}

/// The users that a new cluster gets in addition to Regent's roles.
#[derive(Debug, Default)]
pub struct InitialUsers {
    /// An application's user, its password, and its database.
    pub app: Option<(String, Secret, String)>,
    /// Name and password of a superuser for administrators.
    pub admin: Option<(String, Secret)>,
}

impl PostgresOptions {
    /// Removes the files of an interrupted initialization. If the data directory is then empty,
    /// returns a lock that keeps other callers from removing the next initialization's files.
    ///
    /// # Errors
    /// Fails if another initialization or a server is running, or on a disk error.
    pub fn clear_for_init(&self) -> Result<Option<File>, RebuildError> {
        let dir = &self.data_dir;
        let is_free = || -> Result<bool, DiskError> {
            Ok(match marker::interrupted(self)? {
                Some(what) => what == INIT_MARKER,
                None => list_contents(dir)?.is_empty(),
            })
        };
        if !is_free()? {
            return Ok(None);
        }
        let owner = self.any_programs()?.owner;
        durable::make_dir(&self.state_dir, owner)?;
        let lock =
            File::open(&self.state_dir).map_err(paths::io_error_at("open", &self.state_dir))?;
        lock.try_lock()
            .map_err(|error| paths::io_error_at("lock", &self.state_dir)(error.into()))?;
        // Another init may have finished before the lock was taken.
        if !is_free()? {
            return Ok(None);
        }
        if let Some(running) = pg_control::running_server(dir)? {
            return Err(RebuildError::InUse { path: dir.clone(), pid: running.pid });
        }
        if marker::interrupted(self)?.is_some() {
            tracing::warn!(
                dir = %dir.display(),
                "an earlier initialization was interrupted; removing its files"
            );
            list_contents(dir)?.iter().try_for_each(|name| owned::remove_entry(&dir.join(name)))?;
            if dir.is_dir() {
                durable::sync_dir(dir)?;
            }
            layout::remove_unlinked_dirs(self, owner)?;
            marker::end(self)?;
        }
        Ok(Some(lock))
    }
}

/// Creates a cluster with Regent's roles and the initial users, and returns its generation ID.
pub(crate) async fn init(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    secrets: &RolePasswords,
    users: &InitialUsers,
) -> Result<DataGenerationId, RebuildError> {
    let dir = &options.data_dir;
    if !list_contents(dir)?.is_empty() {
        return Err(RebuildError::NotEmpty(dir.clone()));
    }
    loopback::check_port_free(options).await?;
    prepare_file_system(dir, programs.owner)?;
    passfile::create(&options.passfile, secrets, programs.owner)?;
    durable::make_dir(dir, programs.owner)?;
    // The marker makes an interrupted initialization start over, so that a partial cluster is never
    // used.
    marker::begin(options, INIT_MARKER, programs.owner)?;
    // The superuser gets no password, and initdb's own access rules refuse every login.
    let args = ["-k", "-U", "postgres", "-A", "reject", "-E", "UTF8"];
    let mut args = args.map(OsStr::new).to_vec();
    args.extend([
        OsStr::new("--locale=C.UTF-8"),
        WAL_SEGMENT_SIZE_ARG.as_ref(),
        "-D".as_ref(),
        dir.as_os_str(),
    ]);
    let wal = layout::create_initial_wal_dir(options, programs.owner)?.map(|wal| {
        let mut word = std::ffi::OsString::from("--waldir=");
        word.push(wal);
        word
    });
    args.extend(wal.as_deref());
    let ended = programs.run("initdb", &args, &[], "", INIT_TIMEOUT).await?;
    if !ended.ok {
        return Err(ended.failure("initdb").into());
    }
    run_single_user(options, programs, &create_roles_sql(secrets, programs.version)).await?;
    if let Some((user, password, database)) = &users.app {
        create_app(options, programs, user, password, database).await?;
    }
    if let Some((user, password)) = &users.admin {
        create_admin(options, programs, user, password).await?;
    }
    crate::postgres::pgdata::start::write_lockout_config(options, programs)?;
    let generation = marker::new_generation(dir, programs.owner)?;
    marker::end(options)?;
    Ok(generation)
}

/// Makes a superuser with a password, for administrators. Call it only before the first start, or
/// while no server runs on the directory.
pub(crate) async fn create_admin(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    user: &str,
    password: &Secret,
) -> Result<(), RebuildError> {
    refuse_in_use(&options.data_dir)?;
    let (user, password) = (escape_identifier(user), scram::standard_verifier(password));
    let sql = format!("CREATE ROLE {user} LOGIN SUPERUSER PASSWORD '{password}'\n");
    run_single_user(options, programs, &sql).await
}

/// Creates a login role and a database that it owns. No server may be running on the directory.
pub(crate) async fn create_app(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    user: &str,
    password: &Secret,
    database: &str,
) -> Result<(), RebuildError> {
    refuse_in_use(&options.data_dir)?;
    let (user, database) = (escape_identifier(user), escape_identifier(database));
    let sql = format!(
        "CREATE ROLE {user} LOGIN PASSWORD '{}'\nCREATE DATABASE {database} OWNER {user}\n",
        scram::standard_verifier(password)
    );
    run_single_user(options, programs, &sql).await
}
