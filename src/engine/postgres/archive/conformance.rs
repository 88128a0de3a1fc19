//! Tests a backup program against its contract (docs/backups.md), with clusters of the test's own.
//!
//! It must never touch the service's data or archive: the program gets another name and other directories.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use regent_core::role::Lsn;

use super::backup::Backup;
use super::catalog::Catalog;
use super::histories::BACKUP_SLACK_MS;
use super::{LONG, SHORT};
use crate::error::DiskError;
use crate::postgres::instance::Postgres;
use crate::postgres::options::{Archive, Options};
use crate::postgres::pgdata::pg_control;
use crate::postgres::programs::Programs;

/// The name of the socket. No server of the test listens on a network.
const PORT: u16 = 5432;
const ARCHIVER_WITHIN: Duration = Duration::from_secs(60);
const CLUSTERS: [&str; 3] = ["first", "restored", "upgraded"];

/// The rule of the contract that a program has broken.
#[derive(Debug, thiserror::Error)]
#[error("{rule}: {why}")]
pub struct Breach {
    /// The rule.
    pub rule: &'static str,
    /// What the test saw.
    pub why: String,
}

/// What the test saw instead of the expected result.
struct Seen(String);
type Tried<T = ()> = Result<T, Seen>;

impl<E: std::error::Error> From<E> for Seen {
    fn from(error: E) -> Self {
        let causes =
            std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
        Self(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    }
}

fn demand(holds: bool, or: impl Into<String>) -> Tried {
    if holds { Ok(()) } else { Err(Seen(or.into())) }
}

async fn rule<T>(
    rule: &'static str,
    passed: &impl Fn(&'static str),
    test: impl Future<Output = Tried<T>>,
) -> Result<T, Breach> {
    let value = Box::pin(test).await.map_err(|Seen(why)| Breach { rule, why })?;
    passed(rule);
    Ok(value)
}

/// The test's directory. A drop stops its servers, and removes it.
struct Bench<'a> {
    dir: PathBuf,
    archive: Archive,
    usual: &'a Options,
    programs: &'a Programs,
}

impl Drop for Bench<'_> {
    fn drop(&mut self) {
        for name in CLUSTERS {
            let (program, before) = self.programs.line("pg_ctl");
            let mut stop = std::process::Command::new(program);
            stop.args(before).args(["stop", "-m", "immediate", "-D"]).arg(self.dir.join(name));
            // Most of them do not run.
            let _ = stop.current_dir("/").output();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Postgres {
    /// Tests the backup program in the new archive `name`. `passed` hears each rule that the program keeps.
    ///
    /// # Errors
    /// The first rule that the program breaks.
    pub async fn test_backup_program(
        &self,
        name: &str,
        passed: impl Fn(&'static str),
    ) -> Result<(), Breach> {
        let begun = async {
            let archive = Archive { service: name.to_owned(), ..self.archive()?.clone() };
            let (dir, programs) =
                (std::env::temp_dir().join(name.replace('/', "_")), self.programs());
            let mkdir = ["-m700".as_ref(), dir.as_os_str()];
            run(programs, "/bin/mkdir", &mkdir).await?;
            let bench = Bench { dir, archive, usual: &self.options, programs };
            Ok((bench.make("first").await?, bench))
        };
        let (system, it) =
            rule("a temporary PostgreSQL cluster starts for the test", &passed, begun).await?;
        rule(
            "`check` succeeds, and `list` shows a new archive as empty",
            &passed,
            it.begins_empty(),
        )
        .await?;
        rule("`prepare` can be repeated", &passed, it.prepares("first")).await?;
        let listed = "`list` shows a new `backup` with its system identifier, time and LSNs";
        let backup = rule(listed, &passed, it.backs_up("first", system)).await?;
        let last =
            rule("`list` shows every segment stored by `archive`", &passed, it.archives(&backup))
                .await?;
        let twice = "`archive` accepts the same file twice, but rejects different content";
        rule(twice, &passed, it.keeps_the_first(&last)).await?;
        rule(
            "`fetch` returns the stored bytes, and fails for a missing file",
            &passed,
            it.fetches(&last),
        )
        .await?;
        rule("`restore` and the fetched WAL bring the rows back", &passed, it.restores(&backup))
            .await?;
        rule("`list` shows the history file of a new timeline", &passed, it.lists_history(system))
            .await?;
        let heir = "backups work after a major upgrade, and the old archive stays readable";
        rule(heir, &passed, it.takes_a_second_system(&backup, &last)).await
    }
}

async fn run(programs: &Programs, program: &str, args: &[&OsStr]) -> Result<String, DiskError> {
    let ended = programs.run(program, args, &[], "", SHORT).await?;
    if ended.ok { Ok(ended.out.trim().to_owned()) } else { Err(ended.failure(program)) }
}

impl Bench<'_> {
    fn options(&self, cluster: &str) -> Options {
        let (data_dir, socket_dir) = (self.dir.join(cluster), Some(self.dir.clone()));
        Options { data_dir, socket_dir, port: PORT, ..self.usual.clone() }
    }

    async fn verb(&self, cluster: &str, words: &[&OsStr]) -> Result<(), DiskError> {
        self.archive.run(&self.options(cluster), self.programs, words, LONG).await.map(drop)
    }

    async fn list(&self) -> Tried<Catalog> {
        let catalog = self.archive.list(&self.options("first"), self.programs).await?;
        demand(catalog.unreadable.is_empty(), catalog.caveats().join("; "))?;
        Ok(catalog)
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Tried {
        let owner = fs::metadata(&self.dir)?;
        fs::write(path, bytes)?;
        Ok(chown(path, Some(owner.uid()), Some(owner.gid()))?)
    }

    /// Makes a cluster, and returns its system identifier.
    async fn make(&self, cluster: &str) -> Tried<u64> {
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

    fn log(&self) -> String {
        let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
        let last: Vec<_> = log.lines().rev().take(6).collect();
        format!(
            "last lines of PostgreSQL's log:\n{}",
            last.into_iter().rev().collect::<Vec<_>>().join("\n")
        )
    }

    async fn control(&self, cluster: &str, verb: &str) -> Tried {
        // By its whole path, a program gets the whole environment, which the backup program may need.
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
        demand(done.is_ok(), format!("pg_ctl {verb} failed; {}", self.log()))
    }

    async fn sql(&self, text: &str) -> Tried<String> {
        let port = format!("-p{PORT}");
        let words = ["-XAtq", "-dpostgres", &port, "-c", text, "-h"].map(OsStr::new);
        Ok(run(self.programs, "psql", &[&words[..], &[self.dir.as_os_str()]].concat()).await?)
    }

    async fn until(&self, question: &str, or: &str) -> Tried {
        let began = tokio::time::Instant::now();
        while self.sql(question).await? != "t" {
            demand(began.elapsed() < ARCHIVER_WITHIN, format!("{or}; {}", self.log()))?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Ends the present segment, waits for the archiver, and returns the segment's name.
    async fn switch(&self) -> Tried<String> {
        let name = self.sql("SELECT pg_walfile_name(pg_switch_wal()) FROM txid_current()").await?;
        let is_done =
            "SELECT count(*) = 0 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
        self.until(is_done, "`archive` does not succeed").await?;
        Ok(name)
    }

    async fn position(&self) -> Tried<Lsn> {
        let text = self.sql("SELECT pg_current_wal_insert_lsn()").await?;
        text.parse().map_err(|_| Seen(format!("{text} is not a valid LSN")))
    }

    async fn begins_empty(&self) -> Tried {
        self.verb("first", &["check".as_ref()]).await?;
        let has_some = "the archive is not empty: the program must keep a separate archive for \
            each REGENT_SERVICE";
        demand(self.list().await?.systems().is_empty(), has_some)
    }

    async fn prepares(&self, cluster: &str) -> Tried {
        self.verb(cluster, &["prepare".as_ref()]).await?;
        Ok(self.verb(cluster, &["prepare".as_ref()]).await?)
    }

    async fn backs_up(&self, cluster: &str, system: u64) -> Tried<Backup> {
        let now = || SystemTime::UNIX_EPOCH.elapsed().map(|it| it.as_millis() as u64);
        self.control(cluster, "start").await?;
        self.sql("CREATE TABLE t AS SELECT 1 AS n").await?;
        let (before, began) = (self.position().await?, now()?);
        self.verb(cluster, &["backup".as_ref()]).await?;
        let (after, ended) = (self.position().await?, now()?);
        let catalog = self.list().await?;
        let found = catalog.backups.iter().find(|it| it.system == system).cloned();
        let it =
            found.ok_or(Seen(format!("no backup with system identifier {system} is listed")))?;
        let version = self.programs.version;
        demand(
            it.version == version,
            format!("the listed version is {}, but should be {version}", it.version),
        )?;
        let is_timely = (began - 1_000..ended + BACKUP_SLACK_MS).contains(&it.ended.0);
        demand(
            is_timely,
            format!(
                "the listed time is {}, but should be close to {}",
                it.ended.0 / 1_000,
                ended / 1_000
            ),
        )?;
        let are_inside = before <= it.start && it.start <= it.stop && it.stop <= after;
        demand(
            are_inside,
            format!(
                "the listed LSN range {} to {} is outside {before} to {after}",
                it.start, it.stop
            ),
        )?;
        demand(
            it.segment_bytes(None).is_some(),
            "the listed first WAL segment does not contain the backup's start LSN",
        )?;
        demand(
            it.space_count == 0,
            "the backup is listed with a tablespace, but the cluster has none",
        )?;
        demand(
            it.bytes > 10 << 20,
            format!("the listed size of {} bytes is less than a restore needs", it.bytes),
        )?;
        demand(
            catalog.has(system, &it.first_segment),
            "`backup` ended before its WAL was archived",
        )?;
        Ok(it)
    }

    /// Returns the last segment.
    async fn archives(&self, backup: &Backup) -> Tried<String> {
        self.sql("INSERT INTO t VALUES (2)").await?;
        let (last, catalog) = (self.switch().await?, self.list().await?);
        let names = self.sql("SELECT name FROM pg_ls_waldir() WHERE length(name) = 24").await?;
        for name in names.lines().filter(|name| (&*backup.first_segment..=&*last).contains(name)) {
            let at = catalog
                .archived_at(backup.system, name)
                .ok_or(Seen(format!("`list` does not show {name}")))?;
            let is_timely = at.0.abs_diff(backup.ended.0) < SHORT.as_millis() as u64;
            demand(is_timely, format!("{name} is listed with the wrong time {}", at.0 / 1_000))?;
        }
        Ok(last)
    }

    fn segment(&self, name: &str) -> PathBuf {
        self.dir.join("first/pg_wal").join(name)
    }

    async fn keeps_the_first(&self, name: &str) -> Tried {
        let (own, other) = (self.segment(name), self.dir.join(name));
        self.verb("first", &["archive".as_ref(), own.as_ref()]).await?;
        let mut bytes = fs::read(own)?;
        bytes.iter_mut().rev().take(1).for_each(|byte| *byte ^= 1);
        self.write(&other, &bytes)?;
        let is_refused = self.verb("first", &["archive".as_ref(), other.as_ref()]).await.is_err();
        demand(is_refused, "`archive` accepted a modified copy of an archived segment")
    }

    async fn fetches(&self, name: &str) -> Tried {
        let (options, to) = (self.options("first"), self.dir.join("fetched"));
        self.archive.fetch(&options, self.programs, name, &to).await?;
        demand(
            fs::read(&to)? == fs::read(self.segment(name))?,
            format!("the content of {name} has changed in the archive"),
        )?;
        fs::remove_file(&to)?;
        // A standby archives the end of its old timeline under such a name.
        let (missing, partial) =
            ("0000000100000000000000F0", self.dir.join("0000000100000000000000F0.partial"));
        self.write(&partial, &fs::read(self.segment(name))?)?;
        self.verb("first", &["archive".as_ref(), partial.as_ref()]).await?;
        let is_refused = self.archive.fetch(&options, self.programs, missing, &to).await.is_err();
        demand(
            is_refused,
            format!("`fetch` returned {missing}, although the archive has only its .partial file"),
        )
    }

    async fn restores(&self, backup: &Backup) -> Tried {
        self.control("first", "stop").await?;
        let data = self.dir.join("restored");
        run(self.programs, "/bin/mkdir", &["-m700".as_ref(), data.as_ref()]).await?;
        self.archive.restore(&self.options("restored"), self.programs, &backup.id).await?;
        demand(data.join("backup_label").exists(), "the restored directory has no backup_label")?;
        let automatic = fs::read_to_string(data.join("postgresql.auto.conf")).unwrap_or_default();
        // Regent writes `recovery.signal` itself.
        let has_signal = data.join("standby.signal").exists();
        let has_setting = automatic.contains("recovery_") || automatic.contains("restore_command");
        demand(
            !has_signal && !has_setting,
            "`restore` must not write recovery settings, but it did",
        )?;
        self.write(&data.join("recovery.signal"), b"")?;
        self.control("restored", "start").await?;
        self.until(
            "SELECT NOT pg_is_in_recovery()",
            "recovery of the restored data does not finish",
        )
        .await?;
        demand(
            self.sql("SELECT count(*) FROM t").await? == "2",
            "a row written after the backup is missing",
        )
    }

    async fn lists_history(&self, system: u64) -> Tried {
        self.switch().await?;
        let catalog = self.list().await?;
        let line = catalog
            .histories
            .get(&(system, 2))
            .ok_or(Seen("`list` does not show 00000002.history".into()))?;
        demand(
            line.ancestors.len() == 1,
            "the listed text of 00000002.history does not show exactly one timeline switch",
        )
    }

    async fn takes_a_second_system(&self, old: &Backup, last: &str) -> Tried {
        self.control("restored", "stop").await?;
        let system = self.make("upgraded").await?;
        self.verb("upgraded", &["check".as_ref()]).await?;
        self.prepares("upgraded").await?;
        self.backs_up("upgraded", system).await?;
        let (catalog, to) = (self.list().await?, self.dir.join("fetched"));
        // Retention may have removed the old backup.
        if catalog.backups.iter().any(|it| it.system == old.system) {
            self.archive.fetch(&self.options("first"), self.programs, last, &to).await?;
            demand(
                fs::read(to)? == fs::read(self.segment(last))?,
                format!("the fetched {last} differs from the original"),
            )?;
        }
        Ok(())
    }
}
