//! Checks that PostgreSQL's archiver works, and that its WAL reaches the repository of `[backup]`.

use std::sync::LazyLock;

use tokio::time::Instant;

use super::backup::segment_of;
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::foreign::{self, TimelineWriter};
use super::maintenance::{ARCHIVE_STATUS_DIR, QUERY_TIMEOUT};
use crate::error::{DiskError, SqlError};
use crate::postgres::config::archiving::{self, DeclaredArchiving};
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::names::ARCHIVE_COMMAND_MARKER;
use crate::postgres::pgdata::durable;
use crate::postgres::wal::timeline_history;

/// The archiver is considered stuck if it stores nothing for this long. A hanging `archive_command`
/// is not counted as a failure by PostgreSQL.
const ARCHIVER_STUCK_AFTER: &str = "2 min";

/// Returns the reason why a server with `[backup]` and these effective settings archives neither
/// with the backup program nor with a declared archiver.
fn why_backup_is_unused(
    declared: &DeclaredArchiving,
    is_on: bool,
    command: &str,
) -> Option<&'static str> {
    if !is_on && declared.is_turned_off() {
        Some(archiving::TURNED_OFF)
    } else if is_on && (command.ends_with(ARCHIVE_COMMAND_MARKER) || declared.archiver().is_some())
    {
        None
    } else if is_on && !archiving::is_archive_placeholder(command) {
        Some("PostgreSQL does not archive with [backup] until you restart it with `regent restart`")
    } else {
        Some("PostgreSQL archives nothing until you restart it with `regent restart`")
    }
}

/// The last WAL file for which a declared `archive_command` or `archive_library` reported success.
pub(super) struct ReportedSegment {
    setting: &'static str,
    name: String,
}

impl ReportedSegment {
    /// Fails if the repository of `[backup]` lacks the segment, because its backups could then not
    /// be restored. A segment of an earlier timeline may have expired, and proves nothing.
    pub(super) fn check_stored(
        &self,
        live: &LiveCluster,
        catalog: &ArchiveCatalog,
    ) -> Result<(), DiskError> {
        let Self { setting, name } = self;
        let is_current = segment_of(name, live.segment_bytes).is_some()
            && name.starts_with(&format!("{:08X}", live.timeline));
        if !is_current || !catalog.unreadable.is_empty() || catalog.has_segment(live.system, name) {
            return Ok(());
        }
        Err(DiskError::Setting(format!(
            "the declared {setting} overrides [backup], and did not store {name} in the repository \
             of [backup]: make it use that repository, or remove it from the declaration"
        )))
    }
}

impl Postgres {
    /// Returns `None` if no declared archiver overrides `[backup]`, if it has stored nothing yet,
    /// or if the server does not respond.
    pub(super) async fn last_segment_of_declared_archiver(&self) -> Option<ReportedSegment> {
        let setting = DeclaredArchiving::of(&self.options).archiver()?;
        let by = Instant::now() + QUERY_TIMEOUT;
        let sql = "SELECT last_archived_wal AS name FROM pg_stat_archiver";
        let session = self.monitor(by).await.ok()?;
        let row = session.row("read the archiver's status", sql, by).await.ok()?;
        Some(ReportedSegment { setting, name: get::<Option<String>>(&row, "name").ok()?? })
    }

    /// True if the server passes its completed WAL files to the backup program or, on a host without
    /// `[backup]`, to any command or library that stores them.
    ///
    /// # Errors
    /// When the server does not respond.
    pub async fn is_archiving(&self) -> Result<bool, SqlError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        let sql = "SELECT current_setting('archive_mode') <> 'off' AS is_on,
            current_setting('archive_command') AS command,
            coalesce(current_setting('archive_library', true), '') <> '' AS has_library";
        let row = self.monitor(by).await?.row("read the archiver's settings", sql, by).await?;
        let (is_on, command) = (get(&row, "is_on")?, get(&row, "command")?);
        if self.options.archive.is_some() {
            let declared = DeclaredArchiving::of(&self.options);
            return Ok(why_backup_is_unused(&declared, is_on, command).is_none());
        }
        Ok(is_on && (get(&row, "has_library")? || !archiving::is_archive_placeholder(command)))
    }

    /// Returns the names of the completed WAL files that have not been archived, oldest first.
    ///
    /// # Errors
    /// When the data directory cannot be read.
    pub async fn unarchived_wal_files(&self) -> Result<Vec<String>, DiskError> {
        let statuses = self
            .run_file_io(|options, _| durable::list_dir(&options.data_dir.join(ARCHIVE_STATUS_DIR)))
            .await?;
        let ready = statuses.iter().filter_map(|name| name.strip_suffix(".ready"));
        Ok(ready.map(str::to_owned).collect())
    }

    /// After a clean shutdown of the primary, returns the reason why the archive of `[backup]` cannot
    /// restore all of its commits. The archiver's success does not show that, because pgBackRest
    /// also reports success for a segment that it drops from a full queue.
    ///
    /// # Errors
    /// When the archive cannot be listed completely, or has a timeline whose writer is unknown.
    pub async fn final_restore_obstacle(&self) -> Result<Option<String>, DiskError> {
        let Some(archive) = &self.options.archive else { return Ok(None) };
        let live = LiveCluster::read(&self.options, self.programs()).await?;
        let live = live.ok_or_else(|| DiskError::Setting("there is no database".to_owned()))?;
        let catalog = archive.list(&self.options, self.programs()).await?;
        if !catalog.unreadable.is_empty() {
            return Err(DiskError::Setting(catalog.unreadable.join("; ")));
        }
        let findings = self.copied_findings(live.system).unwrap_or_default();
        if let Some(foreign) = catalog.describe_findings(&live, &findings) {
            return Ok(Some(foreign));
        }
        // Only a running server can decide who wrote a timeline that the last scan did not see.
        let abandoned = self.abandoned_timelines(&live, &catalog)?;
        let unseen = catalog.new_findings(&live, &findings, &abandoned);
        if let Some((timeline, _)) = unseen.iter().find(|(_, it)| it.kind != TimelineWriter::Own) {
            let why = format!("another server may have written timeline {timeline} of the archive");
            return Err(DiskError::Setting(why));
        }
        let history = timeline_history::file_name(live.timeline);
        if live.files.contains(&history)
            && !catalog.histories.contains_key(&(live.system, live.timeline))
        {
            return Ok(Some(format!("the archive lacks the history file {history}")));
        }
        let size = live.segment_bytes;
        let catalog = catalog.without_conflicts(live.system, &foreign::conflicts(&findings), size);
        // The shutdown checkpoint begins a new segment, which has no commits and is not archived.
        let coverage = catalog.coverage(&live, live.checkpoint.0 / size);
        let mut backups = coverage.usable_backups.iter();
        let is_restorable = !coverage.lacks_backup
            && backups.any(|it| it.damage.is_none() && it.restore_blocker().is_none());
        Ok(match coverage.gap {
            Some(name) => Some(format!("the archive lacks the WAL file {name}")),
            None => (!is_restorable).then(|| "the archive has no usable base backup".to_owned()),
        })
    }

    /// Returns the reason why the server's WAL is not being archived, or `None` if archiving works.
    ///
    /// # Errors
    /// When the server does not respond.
    pub async fn archive_trouble(&self) -> Result<Option<String>, SqlError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        static SQL: LazyLock<String> = LazyLock::new(|| {
            format!(
                "SELECT current_setting('archive_mode') <> 'off' AS is_on,
               current_setting('archive_command') AS command,
               CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity')
                 THEN last_failed_wal END AS failed,
               CASE WHEN coalesce(last_archived_time, '-infinity') < now() - \
                 '{ARCHIVER_STUCK_AFTER}'::interval
                 THEN (SELECT min(split_part(name, '.', 1)) FROM pg_ls_archive_statusdir()
                   WHERE name LIKE '%.ready' AND modification < now() - '{ARCHIVER_STUCK_AFTER}'::interval)
               END AS waiting FROM pg_stat_archiver"
            )
        });
        let row =
            self.monitor(by).await?.prepared_row("read the archiver's status", &SQL, by).await?;
        let is_on = get::<bool>(&row, "is_on")?;
        let (declared, command) = (DeclaredArchiving::of(&self.options), get(&row, "command")?);
        if self.options.archive.is_some()
            && let Some(why) = why_backup_is_unused(&declared, is_on, command)
        {
            return Ok(Some(why.to_owned()));
        }
        let failed = get::<Option<String>>(&row, "failed")?.map(|name| {
            format!(
                "{name} cannot be archived, so WAL is filling the disk: see PostgreSQL's log for \
                 the cause"
            )
        });
        let waiting = get::<Option<String>>(&row, "waiting")?.map(|name| {
            let why = "check whether archive_command hangs, is empty, or refers to a missing \
                program";
            format!("{name} has been waiting {ARCHIVER_STUCK_AFTER} to be archived: {why}")
        });
        Ok(failed.or(waiting).filter(|_| is_on))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use regent_core::time::WallMs;

    use super::*;
    use crate::postgres::options::PostgresOptions;

    #[test]
    fn a_declared_command_raises_no_alarm_and_each_real_alarm_has_its_own_remedy() {
        let why = |declared: &[(&str, &str)], is_on, command| {
            let options = PostgresOptions::new("/data", 5432);
            options.declared.0.write().parameters =
                declared.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
            why_backup_is_unused(&DeclaredArchiving::of(&options), is_on, command).unwrap_or("")
        };
        let own = [("archive_command", "push %p")];
        assert_eq!(why(&own, true, "push %p"), "");
        assert_eq!(why(&[("archive_library", "push")], true, ""), "");
        assert!(why(&own, false, "(disabled)").contains("archives nothing until"));
        assert!(why(&[("archive_command", "true")], true, "true").contains("archives nothing"));
        assert!(why(&[], true, "push %p").contains("does not archive with [backup]"));
        assert!(why(&[("archive_mode", "off")], false, "").contains("from the declaration"));
    }

    #[test]
    fn a_declared_command_that_stores_wal_elsewhere_is_reported() {
        let live =
            LiveCluster { system: 7, timeline: 2, segment_bytes: 16 << 20, ..Default::default() };
        let mut catalog = ArchiveCatalog::default();
        catalog.segments.insert((7, "000000020000000000000005".to_owned()), WallMs(1));
        for (name, is_fine) in [
            ("000000020000000000000005", true),
            ("000000020000000000000006", false),
            ("000000010000000000000003", true),
            ("00000002.history", true),
            ("000000020000000000000006.00000028.backup", true),
        ] {
            let reported = ReportedSegment { setting: archiving::COMMAND, name: name.to_owned() };
            assert_eq!(reported.check_stored(&live, &catalog).is_ok(), is_fine, "{name}");
        }
    }
}
