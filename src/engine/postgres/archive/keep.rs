//! What the primary does for its archive: it prepares it, closes the gap of a failover, and takes backups.

use std::time::Duration;

use tokio::time::Instant;

use super::backup::{Backup, segment_of};
use super::catalog::Live;
use super::{LONG, SHORT};
use crate::error::{ChangeError, DiskError, SqlError};
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::options::Archive;
use crate::postgres::pgdata::{durable, pg_control};

const QUESTION: Duration = Duration::from_secs(5);
/// A command that hangs counts no failure. An archiver that saves nothing for so long is stuck.
const STUCK: &str = "2 min";

impl Postgres {
    fn archive(&self) -> Result<&Archive, DiskError> {
        let missing = || DiskError::Setting("the agent's file has no [backup] table".to_owned());
        self.options.archive.as_ref().ok_or_else(missing)
    }

    /// Makes the archive ready for this primary, and returns how many segments of former primaries it lacked.
    ///
    /// A standby marks each segment as archived, also one that its primary had no time to archive. Without
    /// that segment no backup from before the failover reaches beyond it.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn prepare_archive(&self) -> Result<usize, DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        archive.run(options, programs, &["prepare".as_ref()], SHORT).await?;
        let catalog = archive.list(options, programs).await?;
        let Some(live) = Live::read(options, programs).await? else { return Ok(0) };
        let (wal, line) = (options.data_dir.join("pg_wal"), live.line());
        let fork = line.ancestors.last().map_or(0, |it| it.end.0 / live.segment_bytes);
        let mut count = 0;
        for name in durable::names(&wal)? {
            let number = segment_of(&name, live.segment_bytes).filter(|number| *number < fork);
            let is_ours = number.is_some_and(|it| line.file_of(it, live.segment_bytes) == name);
            if is_ours && catalog.lacks(live.system, &name) {
                let path = wal.join(name);
                archive.run(options, programs, &["archive".as_ref(), path.as_ref()], SHORT).await?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Why the server's WAL does not reach the archive; `None`: it does.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn archive_trouble(&self) -> Result<Option<String>, SqlError> {
        let by = Instant::now() + QUESTION;
        let sql = format!(
            "SELECT current_setting('archive_mode') <> 'off' AS is_on,
               current_setting('archive_command') LIKE '%{}' AS is_ours,
               CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity')
                 THEN last_failed_wal END AS failed,
               CASE WHEN coalesce(last_archived_time, '-infinity') < now() - '{STUCK}'::interval
                 THEN (SELECT min(split_part(name, '.', 1)) FROM pg_ls_archive_statusdir()
                   WHERE name LIKE '%.ready' AND modification < now() - '{STUCK}'::interval)
               END AS waiting FROM pg_stat_archiver",
            crate::postgres::names::MARK
        );
        let row = self.monitor(by).await?.row("look at the archiver", &sql, by).await?;
        let is_on = get::<bool>(&row, "is_on")?;
        if self.options.archive.is_some() && !(is_on && get(&row, "is_ours")?) {
            return Ok(Some("the server archives nothing until `regent restart`".to_owned()));
        }
        let failed = get::<Option<String>>(&row, "failed")?.map(|name| {
            format!("{name} cannot be archived, so WAL fills the disk: PostgreSQL's log says why")
        });
        let waiting = get::<Option<String>>(&row, "waiting")?.map(|name| {
            format!("{name} has waited {STUCK} for the archive: archive_command hangs, or is empty")
        });
        Ok(failed.or(waiting).filter(|_| is_on))
    }

    /// The backups of the archive, oldest first, and whether each leads to the present data.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn backups(&self) -> Result<Vec<(Backup, bool)>, DiskError> {
        let (options, programs) = (&self.options, self.programs());
        let catalog = self.archive()?.list(options, programs).await?;
        let live = Live::read(options, programs).await?;
        let leads =
            |it: &Backup| live.as_ref().is_some_and(|live| it.leads_to(live.system, &live.line()));
        let mut all: Vec<_> = catalog.backups.iter().map(|it| (it.clone(), leads(it))).collect();
        all.sort_by_key(|(backup, _)| backup.ended);
        Ok(all)
    }

    /// Whether a primary runs on the data directory.
    ///
    /// # Errors
    /// When a server runs and does not answer.
    pub async fn is_primary(&self) -> Result<bool, ChangeError> {
        if self.options.data_dir.join("standby.signal").exists() {
            return Ok(false);
        }
        if pg_control::pid_file(&self.options.data_dir)?.is_none() {
            return Ok(false);
        }
        let by = Instant::now() + QUESTION;
        let sql = "SELECT NOT pg_is_in_recovery() AS is";
        Ok(get(&self.monitor(by).await?.row("read the state", sql, by).await?, "is")?)
    }

    /// Takes a base backup.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn back_up(&self) -> Result<(), DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        archive.run(options, programs, &["prepare".as_ref()], SHORT).await?;
        archive.run(options, programs, &["backup".as_ref()], LONG).await
    }
}
