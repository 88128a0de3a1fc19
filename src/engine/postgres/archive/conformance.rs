//! Tests a backup program against its contract (docs/backups.md), using temporary PostgreSQL
//! clusters.
//!
//! The program is given a different service name and different directories, so that the test cannot
//! touch the service's data or archive.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use regent_core::backup::BackupType;
use regent_core::role::Lsn;

use super::backup::{ArchivedBackup, RetentionMode};
use super::catalog::ArchiveCatalog;
use super::histories::BACKUP_SLACK_MS;
use super::{COMMAND_TIMEOUT, TRANSFER_TIMEOUT};
use crate::error::DiskError;
use crate::postgres::instance::Postgres;
use crate::postgres::options::{BackupArchiveOptions, PostgresOptions};
use crate::postgres::pgdata::pg_control;
use crate::postgres::programs::PostgresPrograms;

/// The port only determines the name of the Unix socket. The test's servers do not listen on TCP.
const PORT: u16 = 5432;
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTERS: [&str; 3] = ["first", "restored", "upgraded"];

/// A violation of the backup program contract.
#[derive(Debug, thiserror::Error)]
#[error("{rule}: {why}")]
pub struct BackupContractViolation {
    /// The contract rule that was violated.
    pub rule: &'static str,
    /// The behavior that the test observed.
    pub why: String,
}

/// Describes what the test observed instead of the expected result.
struct TestFailure(String);
type TestResult<T = ()> = Result<T, TestFailure>;

impl<E: std::error::Error> From<E> for TestFailure {
    fn from(error: E) -> Self {
        let causes =
            std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
        Self(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    }
}

fn ensure(holds: bool, or: impl Into<String>) -> TestResult {
    if holds { Ok(()) } else { Err(TestFailure(or.into())) }
}

async fn check_rule<T>(
    rule: &'static str,
    passed: &impl Fn(&'static str),
    test: impl Future<Output = TestResult<T>>,
) -> Result<T, BackupContractViolation> {
    let value =
        Box::pin(test).await.map_err(|TestFailure(why)| BackupContractViolation { rule, why })?;
    passed(rule);
    Ok(value)
}

/// The test's temporary directory and archive. Dropping it stops the test's servers and removes the
/// directory.
struct ConformanceFixture<'a> {
    dir: PathBuf,
    archive: BackupArchiveOptions,
    service_options: &'a PostgresOptions,
    programs: &'a PostgresPrograms,
}

impl Drop for ConformanceFixture<'_> {
    fn drop(&mut self) {
        for name in CLUSTERS {
            let (program, before) = self.programs.command_line("pg_ctl");
            let mut stop = std::process::Command::new(program);
            stop.args(before).args(["stop", "-m", "immediate", "-D"]).arg(self.dir.join(name));
            // Errors are ignored, because most of these clusters are not running.
            let _ = stop.current_dir("/").output();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Postgres {
    /// Tests the backup program against a new archive called `name`. Calls `passed` for each rule
    /// that the program satisfies.
    ///
    /// # Errors
    /// Returns the first rule that the program violates.
    pub async fn test_backup_program(
        &self,
        name: &str,
        passed: impl Fn(&'static str),
    ) -> Result<(), BackupContractViolation> {
        let begun = async {
            let archive =
                BackupArchiveOptions { service: name.to_owned(), ..self.archive()?.clone() };
            let (dir, programs) =
                (std::env::temp_dir().join(name.replace('/', "_")), self.programs());
            let mkdir = ["-m700".as_ref(), dir.as_os_str()];
            run(programs, "/bin/mkdir", &mkdir).await?;
            let bench =
                ConformanceFixture { dir, archive, service_options: &self.options, programs };
            Ok((bench.create_cluster("first").await?, bench))
        };
        let (system, it) =
            check_rule("a temporary PostgreSQL cluster starts for the test", &passed, begun)
                .await?;
        check_rule(
            "`check` succeeds, and `list` shows a new archive as empty",
            &passed,
            it.check_starts_empty(),
        )
        .await?;
        check_rule("`prepare` can be repeated", &passed, it.check_prepare_repeats("first")).await?;
        let listed = "`list` shows a new `backup` with its system identifier, time and LSNs";
        let backup = check_rule(listed, &passed, it.check_backup("first", system)).await?;
        let mut restored = backup.clone();
        for kind in it.list().await.map(|it| it.other_types).unwrap_or_default() {
            let rule = match kind {
                BackupType::Incremental => "an incremental `backup` is listed with its parent",
                _ => "a differential `backup` is listed with its parent",
            };
            restored = check_rule(rule, &passed, it.check_dependent_backup(kind, &backup)).await?;
        }
        let last = check_rule(
            "`list` shows every segment stored by `archive`",
            &passed,
            it.check_archiving(&backup),
        )
        .await?;
        let twice = "`archive` accepts the same file twice, but rejects different content";
        check_rule(twice, &passed, it.check_rejects_overwrite(&last)).await?;
        check_rule(
            "`fetch` returns the stored bytes, and fails for a missing file",
            &passed,
            it.check_fetch(&last),
        )
        .await?;
        check_rule(
            "`restore` and the fetched WAL bring the rows back",
            &passed,
            it.check_restore(&restored),
        )
        .await?;
        check_rule(
            "`list` shows the history file of a new timeline",
            &passed,
            it.check_history_listed(system),
        )
        .await?;
        let heir = "backups work after a major upgrade, and the old archive stays readable";
        check_rule(heir, &passed, it.check_second_system(&backup, &last)).await
    }
}

async fn run(
    programs: &PostgresPrograms,
    program: &str,
    args: &[&OsStr],
) -> Result<String, DiskError> {
    let ended = programs.run(program, args, &[], "", COMMAND_TIMEOUT).await?;
    if ended.ok { Ok(ended.stdout.trim().to_owned()) } else { Err(ended.failure(program)) }
}

impl ConformanceFixture<'_> {
    fn options(&self, cluster: &str) -> PostgresOptions {
        let (data_dir, socket_dir) = (self.dir.join(cluster), Some(self.dir.clone()));
        PostgresOptions { data_dir, socket_dir, port: PORT, ..self.service_options.clone() }
    }

    async fn run_backup_command(&self, cluster: &str, words: &[&OsStr]) -> Result<(), DiskError> {
        self.archive
            .run(&self.options(cluster), self.programs, words, TRANSFER_TIMEOUT)
            .await
            .map(drop)
    }

    async fn list(&self) -> TestResult<ArchiveCatalog> {
        let catalog = self.archive.list(&self.options("first"), self.programs).await?;
        ensure(catalog.unreadable.is_empty(), catalog.listing_warnings().join("; "))?;
        Ok(catalog)
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> TestResult {
        let owner = fs::metadata(&self.dir)?;
        fs::write(path, bytes)?;
        Ok(chown(path, Some(owner.uid()), Some(owner.gid()))?)
    }

    /// Creates a cluster with `initdb`, and returns its system identifier.
    async fn create_cluster(&self, cluster: &str) -> TestResult<u64> {
        let options = self.options(cluster);
        let data = &options.data_dir;
        run(self.programs, "initdb", &["-kNAtrust".as_ref(), data.as_ref()]).await?;
        let quoted = |text: &str| text.replace('\\', "\\\\").replace('\'', "''");
        let (command, sockets) =
            (quoted(&self.archive.command(&options)), self.dir.to_string_lossy());
        let settings = format!(
            "listen_addresses = ''\nunix_socket_directories = '{}'\nport = {PORT}\nshared_buffers = 16MB\n\
             wal_keep_size = 1GB\narchive_mode = on\narchive_command = '{command} archive %p'\n\
             restore_command = '{command} fetch %f \"$PWD\"/%p'\n",
            quoted(&sockets)
        );
        self.write(&data.join("postgresql.conf"), settings.as_bytes())?;
        Ok(pg_control::read(data, self.programs).await?.system_identifier)
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
        let last: Vec<_> = log.lines().rev().take(6).collect();
        format!(
            "last lines of PostgreSQL's log:\n{}",
            last.into_iter().rev().collect::<Vec<_>>().join("\n")
        )
    }

    async fn run_pg_ctl(&self, cluster: &str, verb: &str) -> TestResult {
        // A program that is started by its full path inherits the whole environment, which the
        // backup program may need.
        let pg_ctl = self.programs.path("pg_ctl").display().to_string();
        let (data, log) = (self.dir.join(cluster), self.dir.join("log"));
        let words = [
            verb.as_ref(),
            "-t600".as_ref(),
            "-D".as_ref(),
            data.as_ref(),
            "-l".as_ref(),
            log.as_ref(),
        ];
        let done = run(self.programs, &pg_ctl, &words).await;
        ensure(done.is_ok(), format!("pg_ctl {verb} failed; {}", self.log_tail()))
    }

    async fn sql(&self, text: &str) -> TestResult<String> {
        let port = format!("-p{PORT}");
        let words = ["-XAtq", "-dpostgres", &port, "-c", text, "-h"].map(OsStr::new);
        Ok(run(self.programs, "psql", &[&words[..], &[self.dir.as_os_str()]].concat()).await?)
    }

    async fn wait_until_true(&self, question: &str, or: &str) -> TestResult {
        let began = tokio::time::Instant::now();
        while self.sql(question).await? != "t" {
            ensure(began.elapsed() < ARCHIVER_TIMEOUT, format!("{or}; {}", self.log_tail()))?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Switches to a new WAL segment, waits for the archiver, and returns the name of the finished
    /// segment.
    async fn switch_wal_segment(&self) -> TestResult<String> {
        let name = self.sql("SELECT pg_walfile_name(pg_switch_wal()) FROM txid_current()").await?;
        let is_done =
            "SELECT count(*) = 0 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
        self.wait_until_true(is_done, "`archive` does not succeed").await?;
        Ok(name)
    }

    async fn insert_lsn(&self) -> TestResult<Lsn> {
        let text = self.sql("SELECT pg_current_wal_insert_lsn()").await?;
        text.parse().map_err(|_| TestFailure(format!("{text} is not a valid LSN")))
    }

    async fn check_starts_empty(&self) -> TestResult {
        self.run_backup_command("first", &["check".as_ref()]).await?;
        let has_some = "the archive is not empty: the program must keep a separate archive for \
            each REGENT_SERVICE";
        ensure(self.list().await?.system_identifiers().is_empty(), has_some)
    }

    async fn check_prepare_repeats(&self, cluster: &str) -> TestResult {
        self.run_backup_command(cluster, &["prepare".as_ref()]).await?;
        Ok(self.run_backup_command(cluster, &["prepare".as_ref()]).await?)
    }

    async fn check_backup(&self, cluster: &str, system: u64) -> TestResult<ArchivedBackup> {
        let now = || SystemTime::UNIX_EPOCH.elapsed().map(|it| it.as_millis() as u64);
        self.run_pg_ctl(cluster, "start").await?;
        self.sql("CREATE TABLE t AS SELECT 1 AS n").await?;
        let (before, began) = (self.insert_lsn().await?, now()?);
        self.run_backup_command(cluster, &["backup".as_ref()]).await?;
        let (after, ended) = (self.insert_lsn().await?, now()?);
        let catalog = self.list().await?;
        let found = catalog.backups.iter().find(|it| it.system == system).cloned();
        let it = found
            .ok_or(TestFailure(format!("no backup with system identifier {system} is listed")))?;
        let version = self.programs.version;
        ensure(
            it.version == version,
            format!("the listed version is {}, but should be {version}", it.version),
        )?;
        let is_timely = (began - 1_000..ended + BACKUP_SLACK_MS).contains(&it.finished_at.0);
        ensure(
            is_timely,
            format!(
                "the listed time is {}, but should be close to {}",
                it.finished_at.0 / 1_000,
                ended / 1_000
            ),
        )?;
        let are_inside = before <= it.start && it.start <= it.stop && it.stop <= after;
        ensure(
            are_inside,
            format!(
                "the listed LSN range {} to {} is outside {before} to {after}",
                it.start, it.stop
            ),
        )?;
        ensure(
            it.segment_bytes(None).is_some(),
            "the listed first WAL segment does not contain the backup's start LSN",
        )?;
        ensure(
            it.tablespace_count == 0,
            "the backup is listed with a tablespace, but the cluster has none",
        )?;
        ensure(
            it.bytes > 10 << 20,
            format!("the listed size of {} bytes is less than a restore needs", it.bytes),
        )?;
        ensure(
            catalog.has_segment(system, &it.first_segment),
            "`backup` ended before its WAL was archived",
        )?;
        Ok(it)
    }

    /// Changes the table, and takes a backup that must build on `full`.
    async fn check_dependent_backup(
        &self,
        kind: BackupType,
        full: &ArchivedBackup,
    ) -> TestResult<ArchivedBackup> {
        let (before, options) = (self.list().await?.backups, self.options("first"));
        self.sql("UPDATE t SET n = n + 10").await?;
        self.archive.back_up(&options, self.programs, (kind, RetentionMode::Skip), |_| {}).await?;
        let new = self.list().await?.backups.into_iter().find(|it| !before.contains(it));
        let it = new.ok_or(TestFailure("no new backup with a complete chain is listed".into()))?;
        let newest = before.iter().max_by_key(|it| it.start).unwrap_or(full);
        let parent = if kind == BackupType::Incremental { newest } else { full };
        ensure(
            it.kind == kind && it.parent.as_ref() == Some(&parent.id),
            format!("the `chain` line should have {} and {}", kind.as_str(), parent.id),
        )?;
        ensure(it.bytes > full.bytes / 2, "the listed size is less than a restore needs")?;
        Ok(it)
    }

    /// Checks that `list` shows every segment archived since the backup. Returns the name of the
    /// last segment.
    async fn check_archiving(&self, backup: &ArchivedBackup) -> TestResult<String> {
        self.sql("INSERT INTO t VALUES (2)").await?;
        let (last, catalog) = (self.switch_wal_segment().await?, self.list().await?);
        let names = self.sql("SELECT name FROM pg_ls_waldir() WHERE length(name) = 24").await?;
        for name in names.lines().filter(|name| (&*backup.first_segment..=&*last).contains(name)) {
            let at = catalog
                .archived_at(backup.system, name)
                .ok_or(TestFailure(format!("`list` does not show {name}")))?;
            let is_timely =
                at.0.abs_diff(backup.finished_at.0) < COMMAND_TIMEOUT.as_millis() as u64;
            ensure(is_timely, format!("{name} is listed with the wrong time {}", at.0 / 1_000))?;
        }
        Ok(last)
    }

    fn segment_path(&self, name: &str) -> PathBuf {
        self.dir.join("first/pg_wal").join(name)
    }

    async fn check_rejects_overwrite(&self, name: &str) -> TestResult {
        let (own, other) = (self.segment_path(name), self.dir.join(name));
        self.run_backup_command("first", &["archive".as_ref(), own.as_ref()]).await?;
        let mut bytes = fs::read(own)?;
        bytes.iter_mut().rev().take(1).for_each(|byte| *byte ^= 1);
        self.write(&other, &bytes)?;
        let is_refused =
            self.run_backup_command("first", &["archive".as_ref(), other.as_ref()]).await.is_err();
        ensure(is_refused, "`archive` accepted a modified copy of an archived segment")
    }

    async fn check_fetch(&self, name: &str) -> TestResult {
        let (options, to) = (self.options("first"), self.dir.join("fetched"));
        self.archive.fetch(&options, self.programs, name, &to).await?;
        ensure(
            fs::read(&to)? == fs::read(self.segment_path(name))?,
            format!("the content of {name} has changed in the archive"),
        )?;
        fs::remove_file(&to)?;
        // A promoted standby archives the last segment of its old timeline as a `.partial` file.
        let (missing, partial) =
            ("0000000100000000000000F0", self.dir.join("0000000100000000000000F0.partial"));
        self.write(&partial, &fs::read(self.segment_path(name))?)?;
        self.run_backup_command("first", &["archive".as_ref(), partial.as_ref()]).await?;
        let is_refused = self.archive.fetch(&options, self.programs, missing, &to).await.is_err();
        ensure(
            is_refused,
            format!("`fetch` returned {missing}, although the archive has only its .partial file"),
        )
    }

    async fn check_restore(&self, backup: &ArchivedBackup) -> TestResult {
        let rows = "SELECT count(*), sum(n) FROM t";
        let expected = self.sql(rows).await?;
        self.run_pg_ctl("first", "stop").await?;
        let data = self.dir.join("restored");
        run(self.programs, "/bin/mkdir", &["-m700".as_ref(), data.as_ref()]).await?;
        self.archive.restore(&self.options("restored"), self.programs, &backup.id).await?;
        ensure(data.join("backup_label").exists(), "the restored directory has no backup_label")?;
        let automatic = fs::read_to_string(data.join("postgresql.auto.conf")).unwrap_or_default();
        // Regent writes `recovery.signal` itself.
        let has_signal = data.join("standby.signal").exists();
        let has_setting = automatic.contains("recovery_") || automatic.contains("restore_command");
        ensure(
            !has_signal && !has_setting,
            "`restore` must not write recovery settings, but it did",
        )?;
        self.write(&data.join("recovery.signal"), b"")?;
        self.run_pg_ctl("restored", "start").await?;
        self.wait_until_true(
            "SELECT NOT pg_is_in_recovery()",
            "recovery of the restored data does not finish",
        )
        .await?;
        ensure(
            self.sql(rows).await? == expected,
            "a row that was written before or after the backup is missing",
        )
    }

    async fn check_history_listed(&self, system: u64) -> TestResult {
        self.switch_wal_segment().await?;
        let catalog = self.list().await?;
        let line = catalog
            .histories
            .get(&(system, 2))
            .ok_or(TestFailure("`list` does not show 00000002.history".into()))?;
        ensure(
            line.ancestors.len() == 1,
            "the listed text of 00000002.history does not show exactly one timeline switch",
        )
    }

    async fn check_second_system(&self, old: &ArchivedBackup, last: &str) -> TestResult {
        self.run_pg_ctl("restored", "stop").await?;
        let system = self.create_cluster("upgraded").await?;
        self.run_backup_command("upgraded", &["check".as_ref()]).await?;
        self.check_prepare_repeats("upgraded").await?;
        self.check_backup("upgraded", system).await?;
        let (catalog, to) = (self.list().await?, self.dir.join("fetched"));
        // Retention may have removed the old backup.
        if catalog.backups.iter().any(|it| it.system == old.system) {
            self.archive.fetch(&self.options("first"), self.programs, last, &to).await?;
            ensure(
                fs::read(to)? == fs::read(self.segment_path(last))?,
                format!("the fetched {last} differs from the original"),
            )?;
        }
        Ok(())
    }
}
