//! Runs `pg_upgrade` on a staged copy of the data. `pg_upgrade` never touches the instance's own
//! data directory.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use super::error::refused;
use super::sandbox::{self, KernelSupport, NetworkAccess, Sandbox};
use super::server::{Psql, RuntimeDir, StagedServer};
use super::staged_copy::StagedCopy;
use super::{bundle, dirs};
use crate::capability::CutoverPhaseError;
use crate::postgres::basebackup::{layout, paths};
use crate::postgres::config::alter_system::AUTO_CONF_FILE;
use crate::postgres::config::host_files;
use crate::postgres::connection::link;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::{durable, marker, pg_control, start};
use crate::postgres::programs::PostgresPrograms;

/// Time after which an upgrade program is considered hung. It is long because a million tables take
/// hours.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of lines from the reports of a failed `pg_upgrade` that are shown to the
/// operator.
const MAX_LINES: usize = 12;
const LOCALE_OPTIONS_SQL: &str =
    "SELECT '--encoding=' || pg_encoding_to_char(encoding) || E'\\n--lc-collate=' || datcollate
  || E'\\n--lc-ctype=' || datctype FROM pg_database WHERE datname = 'template0'";

/// SQL that recreates those of Regent's tables whose OID is in the range reserved for system
/// objects, keeping their privileges.
pub(super) const REASSIGN_TABLE_OIDS_SQL: &str = "DO $$ DECLARE t record; g record; BEGIN
  FOR t IN SELECT relname, relacl FROM pg_class
      WHERE relnamespace = 'regent'::regnamespace AND relkind = 'r' AND oid < 16384 LOOP
    EXECUTE format('CREATE TABLE regent.%2$I (LIKE regent.%1$I INCLUDING ALL); DROP TABLE regent.%1$I;
      ALTER TABLE regent.%2$I RENAME TO %1$I', t.relname, t.relname || '_new');
    FOR g IN SELECT * FROM aclexplode(t.relacl) LOOP
      EXECUTE format('GRANT %s ON regent.%I TO %s', g.privilege_type, t.relname,
        CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE g.grantee::regrole::text END);
    END LOOP;
  END LOOP;
END $$";

impl StagedCopy {
    /// Stops this copy's server and upgrades the copy to the version of `new`. If `packs` is true,
    /// also builds the `bundle` that standbys need to upgrade their own prepared copies.
    pub(super) async fn upgrade(
        self,
        server: StagedServer,
        new: &PostgresPrograms,
        packs: bool,
    ) -> Result<Self, CutoverPhaseError> {
        let (dir, user) = (&self.options.data_dir, server.psql.user.clone());
        let locale = server.psql.run("postgres", LOCALE_OPTIONS_SQL).await?;
        server.stop().await?;
        let old = paths::sibling_path(dir, ".old");
        durable::rename(dir, &old)?;
        let stop = bundle::FinalCheckpoint::of(&pg_control::read(&old, &self.programs).await?);
        let fields = pg_control::fields(&old, &self.programs).await?;
        let number = |key: &str| fields.get(key).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
        let mut args: Vec<OsString> =
            ["-N", "-A", "reject", "-U", &user, "-D"].map(Into::into).into();
        args.extend([
            dir.into(),
            format!("--wal-segsize={}", number("Bytes per WAL segment") >> 20).into(),
        ]);
        args.extend(locale.lines().map(Into::into));
        if number("Data page checksum version") > 0 {
            args.push("-k".into());
        } else if new.version >= 18 {
            args.push("--no-data-checksums".into());
        }
        if let Some(wal) = layout::create_initial_wal_dir(&self.options, new.owner)? {
            args.extend(["--waldir".into(), wal.into()]);
        }
        init_new_cluster(&self.options, new, &args).await?;
        start::write_lockout_config(&self.options, new)?;
        // The old cluster is removed afterwards, so only the new one needs its limit back.
        lift_slot_wal_limit(&old, &self.programs)?;
        let original_auto_conf = lift_slot_wal_limit(dir, new)?;
        run_pg_upgrade(&self.programs, new, (&old, dir), &user).await?;
        if let Some(original) = original_auto_conf {
            durable::rename(&original, &dir.join(AUTO_CONF_FILE))?;
        }
        if packs {
            let (old, dir, owner) = (old.clone(), dir.clone(), new.owner);
            crate::postgres::task::run_blocking(move || bundle::pack(stop, (&old, &dir), owner))
                .await?;
        }
        dirs::remove(&old)?;
        layout::remove_unlinked_dirs(&self.options, new.owner)?;
        start::remove_start_options(&self.options)?;
        marker::new_generation(dir, new.owner)?;
        Ok(Self { programs: new.clone(), ..self })
    }
}

/// Sets `max_slot_wal_keep_size` to -1 in a PostgreSQL 17 cluster, and returns the path to which it
/// has moved the original `postgresql.auto.conf`.
///
/// Under `pg_upgrade`, versions 17.0 to 17.5 refuse to start if their files set any other value,
/// even though the command line overrides it. They check only the last value, so one line in
/// `postgresql.auto.conf` hides both Regent's limit and the operator's.
fn lift_slot_wal_limit(
    dir: &Path,
    programs: &PostgresPrograms,
) -> Result<Option<PathBuf>, CutoverPhaseError> {
    if programs.version != 17 {
        return Ok(None);
    }
    let (path, original) = (dir.join(AUTO_CONF_FILE), dir.join("regent.auto.conf"));
    let text = durable::read(&path)?.unwrap_or_default();
    // Move the file instead of editing it, because it may be a link to the live server's file.
    if path.symlink_metadata().is_ok() {
        durable::rename(&path, &original)?;
    } else {
        durable::write(&original, "", programs.owner)?;
    }
    durable::write(&path, &format!("{text}\nmax_slot_wal_keep_size = -1\n"), programs.owner)?;
    Ok(Some(original))
}

/// Runs `initdb` with `args`, and applies this host's settings to the new cluster.
pub(super) async fn init_new_cluster(
    options: &PostgresOptions,
    new: &PostgresPrograms,
    args: &[OsString],
) -> Result<(), CutoverPhaseError> {
    let args: Vec<_> = args.iter().map(OsString::as_os_str).collect();
    let ended = new.run("initdb", &args, &[], "", UPGRADE_TIMEOUT).await?;
    if !ended.ok {
        return Err(ended.failure("initdb").into());
    }
    // Check the archive with the new version. Otherwise the new primary might archive nothing and
    // fill its disk.
    if let Some(archive) = &options.archive {
        archive.check(options, new).await.map_err(|why| {
            refused(format!(
                "the backup program cannot back up PostgreSQL {} ({why}); install a version of the \
                 program that supports it",
                new.version
            ))
        })?;
    }
    host_files::carry_over(options, new, &options.data_dir).await?.map_err(|why| {
        refused(format!("PostgreSQL {} rejects this host's settings: {why}", new.version))
    })
}

async fn run_pg_upgrade(
    old: &PostgresPrograms,
    new: &PostgresPrograms,
    (from, to): (&Path, &Path),
    user: &str,
) -> Result<(), CutoverPhaseError> {
    let home = RuntimeDir::new(new, "")?;
    // Some extensions need their library preloaded. Allowing no worker processes keeps those
    // libraries from running jobs.
    let settings = |dir, programs: &PostgresPrograms| {
        let mut all = home.staged_server_settings(dir, programs.version);
        all.insert("max_worker_processes", "0".to_owned());
        // Quote the values, because `pg_upgrade` passes these options through a shell.
        let word =
            |(key, value): (_, String)| format!("-c {key}='{}'", value.replace('\'', "'\\''"));
        all.into_iter().map(word).collect::<Vec<_>>().join(" ")
    };
    let (theirs, ours) = (settings(from, old), settings(to, new));
    let jobs =
        std::thread::available_parallelism().map_or(1, |it| it.get().div_ceil(2)).to_string();
    let pairs: [(&str, &OsStr); 9] = [
        ("-b", old.bin.as_ref()),
        ("-B", new.bin.as_ref()),
        ("-d", from.as_ref()),
        ("-D", to.as_ref()),
        ("-o", theirs.as_ref()),
        ("-O", ours.as_ref()),
        ("-U", user.as_ref()),
        ("-j", jobs.as_ref()),
        ("--socketdir", home.0.as_ref()),
    ];
    let writable =
        [sandbox::confine_directory(from)?, sandbox::confine_directory(to)?, vec![home.0.clone()]]
            .concat();
    let sandbox = Sandbox {
        kernel: KernelSupport::detect(),
        writable,
        network_access: NetworkAccess::Nothing,
    };
    let mut command = sandbox.command(new, "pg_upgrade");
    command
        .arg("--link")
        .args(pairs.into_iter().flat_map(|(flag, value)| [OsStr::new(flag), value]));
    // `pg_upgrade` writes its reports into its working directory.
    command.current_dir(&home.0).env("TZ", "UTC").process_group(0);
    // Override per-role and per-database defaults, which would apply to the sessions of
    // `pg_upgrade` in both clusters.
    command.env("PGOPTIONS", link::session_options(old.version));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let failed =
        |source| crate::DiskError::Io { what: "run", path: new.path("pg_upgrade"), source };
    let (child, _parent) = sandbox.spawn(command).await.map_err(failed)?;
    let turn = Arc::new(Mutex::new(())).lock_owned().await;
    let ended = new.wait_exclusive(turn, "pg_upgrade", child, UPGRADE_TIMEOUT).await?;
    if ended.ok {
        return Ok(());
    }
    let mut places = vec![home.0.clone()];
    let runs = to.join("pg_upgrade_output.d");
    for run in durable::list_dir(&runs)? {
        places.extend([runs.join(&run), runs.join(run).join("log")]);
    }
    let (mut why, mut objects) = (Vec::new(), Vec::new());
    for place in places {
        for name in durable::list_dir(&place).unwrap_or_default() {
            let text = durable::read(&place.join(&name)).ok().flatten().unwrap_or_default();
            objects.extend(describe_restore_failure(&text));
            let tells = |line: &&str| {
                name.ends_with(".txt") || line.contains("ERROR:") || line.contains("FATAL:")
            };
            why.extend(text.lines().filter(tells).map(str::to_owned));
        }
    }
    if !objects.is_empty() {
        why = objects;
    }
    why.truncate(MAX_LINES);
    let first = describe_failed_check(&ended.stdout)
        .or((!why.is_empty()).then(|| "pg_upgrade has failed".to_owned()));
    why.insert(0, first.unwrap_or_else(|| ended.failure("pg_upgrade").to_string()));
    Err(CutoverPhaseError::Refused(why))
}

/// Describes the object, database and error at which a `pg_restore` log ends, or returns `None` if
/// the log shows no such failure.
fn describe_restore_failure(log: &str) -> Option<String> {
    let (before, error) = log.split_once("pg_restore: error: ")?;
    let last = |words: &str| {
        before.lines().rev().find_map(|line| line.strip_prefix("pg_restore: ")?.strip_prefix(words))
    };
    let (object, error) = (last("creating ")?, error.lines().next()?);
    let error = error.split_once("ERROR:").map_or(error, |(_, words)| words.trim());
    let place = last("connecting to new database ").map(|it| format!("in database {it}, "));
    Some(format!(
        "{}the new PostgreSQL version rejects {object}: {error}; change it, or drop it",
        place.unwrap_or_default()
    ))
}

/// Extracts the failed check and its advice from the output of `pg_upgrade`. The last sentence is
/// dropped, because it refers to a file that is deleted with the copy.
fn describe_failed_check(out: &str) -> Option<String> {
    let mut lines = out.lines().skip_while(|line| !line.ends_with("fatal"));
    let check = lines.next()?.trim_end_matches("fatal").trim();
    let words: Vec<_> = lines.flat_map(str::split_whitespace).collect();
    let text = words.join(" ");
    let advice = text.split_inclusive(". ").take_while(|it| it.ends_with(". ")).collect::<String>();
    Some(format!("a pg_upgrade check failed: {check}. {advice}").trim_end().to_owned())
}

/// Gathers planner statistics, which `pg_upgrade` carries over only from version 18 on. Set
/// `is_quick` when clients are waiting.
///
/// Missing statistics do not justify aborting an upgrade, so failures are returned as notes. The
/// usual cause is an index on a function that calls another function without specifying its schema.
pub(super) async fn analyze(psql: &Psql, is_quick: bool) -> Result<Vec<String>, CutoverPhaseError> {
    let target = match is_quick {
        true if psql.programs.version >= 18 => return Ok(Vec::new()),
        true => "SET default_statistics_target = 10;",
        false => "",
    };
    let sql = format!(
        "{target} DO $$ DECLARE it regclass; failed text[] := '{{}}'; BEGIN
           FOR it IN SELECT oid FROM pg_class WHERE relkind IN ('r', 'm', 'p') AND relpersistence <> 't'
               AND NOT relispartition LOOP
             BEGIN
               EXECUTE 'ANALYZE ' || it;
             EXCEPTION WHEN OTHERS THEN failed := failed || format('%s has no statistics: %s', it, SQLERRM);
             END;
             COMMIT;
           END LOOP;
           PERFORM set_config('regent.failed', array_to_string(failed[:{MAX_LINES}], E'\\n'), false);
         END $$;
         SELECT current_setting('regent.failed')"
    );
    let failed = psql.run_in_each_database(&sql).await?.into_iter();
    Ok(failed.map(|(database, it)| format!("in database {database}, {it}")).collect())
}

/// Returns a warning for each collation in use whose version differs under the new PostgreSQL
/// binaries.
pub(super) async fn changed_collations(psql: &Psql) -> Result<Vec<String>, CutoverPhaseError> {
    let mut sql = "SELECT collname::text FROM pg_collation WHERE CASE WHEN oid IN
        (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass)
        THEN collversion <> pg_collation_actual_version(oid) END"
        .to_owned();
    if psql.programs.version >= 15 {
        sql += " UNION SELECT 'default' FROM pg_database WHERE datname = current_database()
            AND datcollversion <> pg_database_collation_actual_version(oid)";
    }
    let note = |(database, name)| {
        format!(
            "in database {database}, the collation {name} changes its version and may sort differently: \
             after the upgrade, REINDEX the indexes that use it"
        )
    };
    Ok(psql.run_in_each_database(&sql).await?.into_iter().take(MAX_LINES).map(note).collect())
}

/// Returns the names of the extensions installed in any database.
pub(super) async fn extensions(psql: &Psql) -> Result<Vec<String>, CutoverPhaseError> {
    let all = psql.run_in_each_database("SELECT extname FROM pg_extension").await?;
    let names: std::collections::BTreeSet<_> = all.into_iter().map(|(_, name)| name).collect();
    Ok(names.into_iter().collect())
}

/// Finds the installation directory that contains `file`, by running `pg_config` with `option`.
/// Some packages lack `pg_config`, so `near` lists fallback paths relative to the binaries.
pub(super) async fn find_install_dir(
    programs: &PostgresPrograms,
    (option, file): (&str, &str),
    near: &[&str],
) -> Option<PathBuf> {
    let asked = programs.run("pg_config", &[option.as_ref()], &[], "", UPGRADE_TIMEOUT).await;
    let reported = asked.ok().map(|ended| PathBuf::from(ended.stdout.trim()));
    let mut dirs = reported.into_iter().chain(near.iter().map(|it| programs.bin.join(it)));
    dirs.find(|dir| dir.join(file).exists())
}

/// Returns an error message for each of `extensions` that this PostgreSQL installation lacks.
pub(super) async fn missing_extensions(
    programs: &PostgresPrograms,
    extensions: &[String],
) -> Vec<String> {
    let version = programs.version;
    let near =
        [&format!("../../../../share/postgresql/{version}"), "../share", "../share/postgresql"];
    let Some(dir) =
        find_install_dir(programs, ("--sharedir", "extension/plpgsql.control"), &near).await
    else {
        return vec![format!(
            "the extensions of PostgreSQL {version} cannot be found: install pg_config"
        )];
    };
    let absent =
        extensions.iter().filter(|name| !dir.join(format!("extension/{name}.control")).exists());
    absent
        .map(|name| {
            format!(
                "the extension {name} is not installed for PostgreSQL {version} on this host: \
                 install it, or drop it"
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_keeps_the_advice_and_not_the_name_of_the_file() {
        let out = "Checking versions   ok\nChecking types   fatal\n\nSome columns have\nold types.  \
          Drop them.\nThey are in the file:\n    /data/pg_upgrade_output.d/list.txt\n\
          Failure, exiting\n";
        let expected =
            "a pg_upgrade check failed: Checking types. Some columns have old types. Drop them.";
        assert_eq!(describe_failed_check(out).as_deref(), Some(expected));
        assert_eq!(describe_failed_check("Checking versions   ok\n"), None);
    }

    #[test]
    fn a_failed_restore_names_the_object_and_its_database() {
        let log = "pg_restore: creating DATABASE \"app\"\npg_restore: connecting to new database \"app\"\n\
          pg_restore: creating TABLE \"public.t\"\npg_restore: creating VIEW \"public.v\"\n\
          pg_restore: while PROCESSING TOC:\n\
          pg_restore: error: could not execute query: ERROR:  column x does not exist\nLINE 1: x\n";
        let expected = "in database \"app\", the new PostgreSQL version rejects VIEW \"public.v\": \
          column x does not exist; change it, or drop it";
        assert_eq!(describe_restore_failure(log).as_deref(), Some(expected));
        assert_eq!(describe_restore_failure("pg_restore: creating TABLE \"public.t\"\n"), None);
    }
}
