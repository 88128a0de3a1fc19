//! Fetches WAL segments from the archive and reads them with `pg_waldump`. The commit times in them
//! are used to choose among timeline histories for a restore, and to find where a restorable time
//! range ends.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::PathBuf;

use super::COMMAND_TIMEOUT;
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::histories::{TimelineBranch, WalEvent, WalEventReader, WalTimestamp};
use super::route::{RestoreRoute, RestoreTargetSpec};
use super::window::ArchiveCoverage;
use crate::error::DiskError;
use crate::postgres::basebackup::layout;
use crate::postgres::instance::Postgres;
use crate::postgres::options::{BackupArchiveOptions, PostgresOptions};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::{OLDEST_TESTED_VERSION, PostgresPrograms};
use crate::postgres::staging::CutoverPhaseError;

/// Fetches WAL segments into a temporary directory and caches the events found in them.
struct WalScanner<'s> {
    archive: &'s BackupArchiveOptions,
    options: &'s PostgresOptions,
    catalog: &'s ArchiveCatalog,
    live: Option<&'s LiveCluster>,
    dir: PathBuf,
    /// For each system identifier, the matching PostgreSQL programs and a data directory by which
    /// the backup program recognizes that system.
    systems: HashMap<u64, (PostgresPrograms, PostgresOptions)>,
    event_cache: HashMap<(u64, String), Vec<WalEvent>>,
}

impl BackupArchiveOptions {
    /// Lists the archive and plans the restore route to the requested target. Also returns the
    /// listing, because reading it again can take minutes.
    pub(in crate::postgres) async fn route(
        &self,
        (options, programs): (&PostgresOptions, &PostgresPrograms),
        live: Option<&LiveCluster>,
        requested: RestoreTargetSpec<'_>,
    ) -> Result<(RestoreRoute, ArchiveCatalog), CutoverPhaseError> {
        let catalog = self.list(options, programs).await?;
        let mut scanner = WalScanner {
            archive: self,
            options,
            catalog: &catalog,
            live,
            dir: options.state_dir.join("survey"),
            systems: HashMap::new(),
            event_cache: HashMap::new(),
        };
        let mut route = catalog
            .route(requested, live, &mut scanner)
            .await
            .map_err(CutoverPhaseError::Refused)?;
        let own = live.filter(|_| requested.history.is_none());
        catalog
            .reject_reused_timelines(&mut route, own)
            .map_err(|why| CutoverPhaseError::Refused(vec![why]))?;
        drop(scanner);
        Ok((route, catalog))
    }
}

impl Postgres {
    /// Computes [`ArchiveCatalog::coverage`], and reads the WAL to find where each restorable time
    /// range ends.
    pub(super) async fn read_coverage(
        &self,
        catalog: &ArchiveCatalog,
        live: &LiveCluster,
        due: u64,
    ) -> Result<ArchiveCoverage, DiskError> {
        let mut known = self.last_commits.lock().await;
        let mut scanner = WalScanner {
            archive: self.archive()?,
            options: &self.options,
            catalog,
            live: Some(live),
            dir: self.options.state_dir.join("window"),
            systems: HashMap::new(),
            event_cache: HashMap::new(),
        };
        let mut coverage = catalog.coverage(live, due);
        catalog.read_window_ends(&mut coverage, live, (&mut scanner, &mut known)).await;
        Ok(coverage)
    }
}

/// Parses the first timestamp in `pg_waldump`'s description of a record.
fn parse_timestamp(what: &str) -> Option<WalTimestamp> {
    let mut words = what.split_once(" UTC")?.0.rsplit(' ');
    let (time, day) = (words.next()?, words.next()?);
    Some(WalTimestamp(format!("{day}T{time}Z")))
}

/// Parses an end-of-recovery record. PostgreSQL writes this record only for a requested promotion;
/// other recoveries end with a checkpoint.
fn parse_promotion(line: &str) -> Option<WalEvent> {
    let what = line.split_once("desc: ")?.1.strip_prefix("END_OF_RECOVERY tli ")?;
    Some(WalEvent::Promotion(what.split_once(';')?.0.parse().ok()?, parse_timestamp(what)?))
}

/// Parses a transaction end or a server stop from a line of `pg_waldump` output.
fn parse_event(line: &str) -> Option<WalEvent> {
    let (head, what) = line.split_once("desc: ")?;
    match (head.split_whitespace().nth(1)?, what.split([' ', '_']).next()?) {
        ("Transaction", "COMMIT" | "ABORT") => parse_timestamp(what).map(WalEvent::Commit),
        ("XLOG", _)
            if what.starts_with("CHECKPOINT_SHUTDOWN") || what.starts_with("END_OF_RECOVERY") =>
        {
            Some(WalEvent::Stop)
        }
        _ => None,
    }
}

/// Replaces the system identifier in a control file and updates the checksum. The checksum must be
/// searched for, because its offset differs between PostgreSQL versions.
fn set_system_identifier(control: &mut [u8], system: u64) -> Option<()> {
    let is_sum = |at: &usize| {
        control.get(*at..*at + 4) == Some(&crc32c::crc32c(&control[..*at]).to_ne_bytes()[..])
    };
    let end = (64..control.len().min(512)).step_by(4).find(is_sum)?;
    control[..8].copy_from_slice(&system.to_ne_bytes());
    let sum = crc32c::crc32c(&control[..end]).to_ne_bytes();
    control[end..end + 4].copy_from_slice(&sum);
    Some(())
}

impl WalScanner<'_> {
    /// Returns options whose data directory has the given system identifier, because a backup
    /// program locates a system's WAL through the control file. If no such directory exists, as
    /// after the loss of all hosts, creates an empty cluster as a placeholder.
    async fn options_for_system(
        &self,
        system: u64,
        programs: &PostgresPrograms,
    ) -> Result<PostgresOptions, DiskError> {
        if self.live.is_some_and(|live| live.system == system) {
            return Ok(self.options.clone());
        }
        let data_dir = self.dir.join(format!("{system}-{}", programs.version));
        layout::remove_tree(&data_dir)?;
        let args = ["-N", "-A", "reject", "--wal-segsize=1", "-D"].map(OsStr::new);
        let args = [&args[..], &[data_dir.as_os_str()]].concat();
        let ended = programs.run("initdb", &args, &[], "", COMMAND_TIMEOUT).await?;
        if !ended.ok {
            return Err(ended.failure("initdb"));
        }
        let path = data_dir.join("global/pg_control");
        let mut control = tokio::fs::read(&path).await.unwrap_or_default();
        match set_system_identifier(&mut control, system) {
            Some(()) if tokio::fs::write(&path, control).await.is_ok() => {
                Ok(PostgresOptions { data_dir, ..self.options.clone() })
            }
            _ => Err(DiskError::Unreadable { what: "the checksum".to_owned(), path }),
        }
    }

    /// Fetches a segment, and returns the PostgreSQL programs that can read it. If no backup
    /// reveals the system's major version, tries each installed version until the backup program
    /// finds the WAL.
    async fn fetch(
        &mut self,
        branch: &TimelineBranch,
        name: &str,
    ) -> Result<PostgresPrograms, DiskError> {
        let to = self.dir.join(name);
        if let Some((programs, options)) = self.systems.get(&branch.system) {
            return self
                .archive
                .fetch(options, programs, name, &to)
                .await
                .map(|()| programs.clone());
        }
        let mut error = DiskError::Setting(
            "the PostgreSQL version that wrote this WAL is not installed on this host".to_owned(),
        );
        for version in (OLDEST_TESTED_VERSION..=self.options.newest_version())
            .rev()
            .filter(|it| branch.version.is_none_or(|own| own == *it))
        {
            let Ok(programs) = self.options.programs(version) else { continue };
            durable::make_dir(&self.dir, programs.owner)?;
            let options = self.options_for_system(branch.system, &programs).await?;
            match self.archive.fetch(&options, &programs, name, &to).await {
                Ok(()) => {
                    self.systems.insert(branch.system, (programs.clone(), options));
                    return Ok(programs);
                }
                Err(failed) => error = failed,
            }
        }
        Err(error)
    }

    async fn dump_segment(
        &mut self,
        branch: &TimelineBranch,
        name: &str,
    ) -> Result<Vec<WalEvent>, DiskError> {
        let is_archived = self.catalog.has_segment(branch.system, name);
        let (programs, path) = match branch.version.filter(|_| !is_archived) {
            Some(version) => {
                (self.options.programs(version)?, self.options.data_dir.join("pg_wal").join(name))
            }
            None => (self.fetch(branch, name).await?, self.dir.join(name)),
        };
        let (mut marks, args) = (Vec::new(), [path.as_os_str()]);
        let take =
            |line: &str| marks.extend(parse_event(line).into_iter().chain(parse_promotion(line)));
        let ended = programs.run_lines("pg_waldump", &args, &[], COMMAND_TIMEOUT, take).await?;
        // Only an archived segment must be fully readable. The local instance's WAL normally ends
        // in the middle of a file.
        if is_archived {
            marks.extend((!ended.ok).then_some(WalEvent::Hole));
            durable::remove(&path)?;
        }
        Ok(marks)
    }
}

#[regent_boxed::boxed]
impl WalEventReader for WalScanner<'_> {
    async fn read_events(
        &mut self,
        branch: &TimelineBranch,
        number: u64,
    ) -> Result<Vec<WalEvent>, String> {
        let key = (branch.system, branch.line.segment_file_name(number, branch.segment_bytes));
        if !self.event_cache.contains_key(&key) {
            let marks = self.dump_segment(branch, &key.1).await;
            let marks = marks
                .map_err(|error| format!("the WAL segment {} cannot be read: {error}", key.1))?;
            self.event_cache.insert(key.clone(), marks);
        }
        Ok(self.event_cache[&key].clone())
    }
}

impl Drop for WalScanner<'_> {
    fn drop(&mut self) {
        let _ = layout::remove_tree(&self.dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_and_stops_are_found_in_the_words_of_pg_waldump() {
        let of = |manager, what| {
            parse_event(&format!("rmgr: {manager:<11} len (rec/tot): 34/ 34, desc: {what}"))
        };
        let commit = Some(WalEvent::Commit(WalTimestamp("2027-03-06T09:41:00.000017Z".to_owned())));
        assert_eq!(
            of("Transaction", "COMMIT 2027-03-06 09:41:00.000017 UTC; inval msgs: 1"),
            commit
        );
        assert_eq!(of("Transaction", "COMMIT_PREPARED 7: 2027-03-06 09:41:00.000017 UTC"), commit);
        assert_eq!(of("XLOG", "CHECKPOINT_SHUTDOWN redo 0/1; tli 1"), Some(WalEvent::Stop));
        let line = "rmgr: XLOG desc: END_OF_RECOVERY tli 12; prev tli 1; time 2027-03-06 09:41:00.000017 UTC";
        let time = WalTimestamp("2027-03-06T09:41:00.000017Z".to_owned());
        assert_eq!(
            (parse_event(line), parse_promotion(line)),
            (Some(WalEvent::Stop), Some(WalEvent::Promotion(12, time)))
        );
        assert_eq!(of("XLOG", "CHECKPOINT_ONLINE redo 0/1; tli 1"), None);
        assert_eq!(of("Transaction", "PREPARE gid COMMIT: 2027-03-06 09:41:00.000017 UTC"), None);
    }
}
