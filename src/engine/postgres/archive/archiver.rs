//! Checks that PostgreSQL's archiver works, and that its WAL reaches the repository of `[backup]`.

use std::sync::LazyLock;

use tokio::time::Instant;

use super::backup::segment_of;
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::maintenance::QUERY_TIMEOUT;
use crate::error::{DiskError, SqlError};
use crate::postgres::config::archiving::{self, DeclaredArchiving};
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::names::ARCHIVE_COMMAND_MARKER;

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
