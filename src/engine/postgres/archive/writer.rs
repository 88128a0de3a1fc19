//! Detects whether another server is still writing to the archive that a restored service is about
//! to continue, for the single archive writer rule (R11).
//!
//! A recent segment proves nothing, because a service is often restored seconds after it was lost.
//! A primary archives at least once per `archive_timeout`, so the restoring agent polls until the
//! archive either grows or has been quiet for longer than that. The duration of the restore counts
//! as quiet time, so a long restore does not wait at all.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use regent_core::cutover::{CutoverGoal, CutoverMode, CutoverOrder};
use regent_core::spec::Parameters;
use regent_core::time::WallMs;
use tokio::time::Instant;

use super::catalog::{ArchiveCatalog, LiveCluster};
use crate::capability::{CutoverPhaseError, ProgressCallback};
use crate::error::DiskError;
use crate::postgres::config::{alter_system, conf_files, overridden};
use crate::postgres::instance::Postgres;
use crate::postgres::names::REGENT_CONF_FILE;
use crate::postgres::pgdata::durable;

/// Regent's default `archive_timeout`.
const DEFAULT_ARCHIVE_INTERVAL: Duration = Duration::from_secs(60);
/// Upper limit on the archiving interval that a restore waits for, even if the service declares a
/// longer `archive_timeout`.
const MAX_ARCHIVE_INTERVAL: Duration = Duration::from_secs(900);
/// Allows for the upload of a segment, and for a small difference between the clocks of host and storage.
const MARGIN: Duration = Duration::from_secs(30);
/// A service that is being deleted still archives its last segments for this long.
const LAST_SEGMENTS_WITHIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Only segments archived within this time before the newest one are used to estimate the archiving
/// interval.
const RECENT_MS: u64 = 24 * 3_600_000;
/// Number of consecutive long intervals needed to count as the normal rate. Fewer may be outages,
/// which must not delay a restore.
const MIN_CONSECUTIVE_INTERVALS: usize = 3;

fn archive_timeout(settings: &Parameters) -> Option<Duration> {
    let micros = overridden::parse_quantity(settings.get("archive_timeout")?, "s")?;
    Duration::try_from_secs_f64(micros / 1e6).ok()
}

/// Reads `archive_timeout` from the configuration files of the backup restored in `dir`.
pub(in crate::postgres) fn timeout_in_backup(dir: &Path) -> Result<Option<Duration>, DiskError> {
    let texts = [
        durable::read(&dir.join(REGENT_CONF_FILE))?,
        durable::read(&dir.join("postgresql.auto.conf"))?,
    ];
    Ok(archive_timeout(&conf_files::parse_settings(texts.iter().flatten().map(String::as_str))))
}

/// Returns the longest archiving interval that the writer has recently sustained, given the
/// segments' times in ascending order. The last intervals alone would be misleading, because a
/// burst of writes fills segments early.
fn sustained_interval(times_ms: &[u64]) -> Option<Duration> {
    let newest = times_ms.last()?;
    let recent = times_ms.windows(2).filter(|it| newest - it[1] <= RECENT_MS);
    let intervals: Vec<_> = recent.map(|it| it[1] - it[0]).collect();
    let runs = intervals.windows(intervals.len().clamp(1, MIN_CONSECUTIVE_INTERVALS));
    runs.filter_map(|run| run.iter().min()).max().map(|ms| Duration::from_millis(*ms))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArchiveActivity {
    InUse,
    Quiet,
    /// The archive counts as quiet if no segment arrives for this much longer.
    Undecided(Duration),
}

/// Compares successive listings of an archive to see whether it grows.
#[derive(Debug, Default)]
struct ArchiveGrowthWatch {
    /// The writer's `archive_timeout`, if a setting reveals it.
    timeout: Option<Duration>,
    previous: Option<ArchiveCatalog>,
    /// Time from the first listing until a new segment last appeared.
    grew_after: Option<Duration>,
}

impl ArchiveGrowthWatch {
    /// Evaluates a listing that was made `elapsed` after the first one.
    fn evaluate(
        &mut self,
        catalog: ArchiveCatalog,
        elapsed: Duration,
        now: WallMs,
    ) -> ArchiveActivity {
        let has_grown = self.previous.as_ref().is_some_and(|previous| {
            catalog.segments.keys().any(|key| !previous.segments.contains_key(key))
        });
        if has_grown && elapsed > LAST_SEGMENTS_WITHIN {
            return ArchiveActivity::InUse;
        }
        self.grew_after = has_grown.then_some(elapsed).or(self.grew_after);
        let mut times: Vec<_> = catalog.segments.values().map(|at| at.0).collect();
        times.sort_unstable();
        self.previous = Some(catalog);
        let Some(newest) = times.last() else { return ArchiveActivity::Quiet };
        // The time spent polling also counts, because the storage's clock may be ahead and a copied
        // repository has new file times.
        let quiet_for = match self.grew_after {
            Some(grew_after) => elapsed - grew_after,
            None => Duration::from_millis(now.0.saturating_sub(*newest)).max(elapsed),
        };
        let interval =
            sustained_interval(&times).max(self.timeout).unwrap_or(DEFAULT_ARCHIVE_INTERVAL);
        match (interval.clamp(DEFAULT_ARCHIVE_INTERVAL, MAX_ARCHIVE_INTERVAL) + MARGIN)
            .checked_sub(quiet_for)
        {
            Some(left) => ArchiveActivity::Undecided(left),
            None => ArchiveActivity::Quiet,
        }
    }
}

impl Postgres {
    /// Returns the archive listing if this restore makes the service a new writer of the archive,
    /// or `None` otherwise, as for an in-place restore. The source of the restore does not matter,
    /// because the service archives under its own name.
    async fn archive_to_join(
        &self,
        order: &CutoverOrder,
    ) -> Result<Option<ArchiveCatalog>, DiskError> {
        let (CutoverGoal::Restore { of, delayed: None, .. }, Some(archive)) =
            (&order.goal, &self.options.archive)
        else {
            return Ok(None);
        };
        let catalog = match archive.list(&self.options, self.programs()).await {
            // The archive for a new service name may not exist yet.
            Err(_) if archive.service != of.as_str() => return Ok(None),
            listed => listed?,
        };
        if catalog.segments.is_empty() {
            return Ok(None);
        }
        let is_in_place = match LiveCluster::read(&self.options, self.programs()).await? {
            // A new service may have started with an empty database.
            Some(live) if catalog.system_identifiers().contains(&live.system) => true,
            Some(_) => !self
                .archived_systems()
                .await
                .unwrap_or_default()
                .is_disjoint(&catalog.system_identifiers()),
            // Require evidence that this host has used the archive, because the lost data may have
            // been a different database.
            None => {
                order.had_primary == Some(true)
                    && catalog
                        .system_identifiers()
                        .into_iter()
                        .any(|it| self.copied_findings(it).is_some())
            }
        };
        Ok((!is_in_place).then_some(catalog))
    }

    /// Returns a note for the restore plan if the restore may have to wait for the archive to be
    /// quiet, or for an approval.
    pub(in crate::postgres) async fn archive_writer_note(
        &self,
        order: &CutoverOrder,
    ) -> Result<Option<String>, DiskError> {
        let note = "the restored service will write into this archive. If another server is still writing \
                    into it, the restore waits for approval";
        Ok(self.archive_to_join(order).await?.map(|_| note.to_owned()))
    }

    /// Polls the archive to determine `StagedCopyInfo::is_archive_in_use`. `in_backup` is the
    /// restored backup's `archive_timeout`.
    ///
    /// # Errors
    /// When the archive cannot be listed, or is in use and the coordinators cannot request an
    /// approval.
    pub(in crate::postgres) async fn is_archive_in_use(
        &self,
        order: &CutoverOrder,
        in_backup: Option<Duration>,
        progress: ProgressCallback<'_>,
    ) -> Result<Option<bool>, CutoverPhaseError> {
        if order.depth != CutoverMode::Whole {
            return Ok(None);
        }
        let Some(mut catalog) = self.archive_to_join(order).await? else { return Ok(None) };
        // Also consider the declared value: it may have changed since the backup, and another
        // service with this name often uses the same declaration.
        let declared = alter_system::requested_settings(&self.options)
            .ok()
            .and_then(|it| archive_timeout(&it));
        let timeout = in_backup.max(declared);
        let (mut watch, begun) =
            (ArchiveGrowthWatch { timeout, ..ArchiveGrowthWatch::default() }, Instant::now());
        let is_in_use = loop {
            let now = WallMs(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
            match watch.evaluate(catalog, begun.elapsed(), now) {
                ArchiveActivity::InUse => break true,
                ArchiveActivity::Quiet => break false,
                ArchiveActivity::Undecided(left) => progress(format!(
                    "checking that no other server is writing to the archive: {} s left",
                    left.as_secs()
                )),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            catalog = self.archive()?.list(&self.options, self.programs()).await?;
        };
        match order.had_primary {
            Some(_) => Ok(Some(is_in_use)),
            None if is_in_use => Err(CutoverPhaseError::Refused(vec![
                "another server is still writing into this archive. Stop it, or give this service another \
                 name"
                    .to_owned(),
            ])),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict, and the seconds that it took, if the watch begins at second 10,000 and segments are
    /// archived at these seconds. The storage's clock is `ahead_s` seconds ahead.
    fn watch(archived_at_s: &[u64], ahead_s: u64) -> (ArchiveActivity, u64) {
        judge(ArchiveGrowthWatch::default(), archived_at_s, ahead_s)
    }

    fn judge(
        mut watch: ArchiveGrowthWatch,
        archived_at_s: &[u64],
        ahead_s: u64,
    ) -> (ArchiveActivity, u64) {
        for elapsed_s in 0.. {
            let (mut catalog, now_s) = (ArchiveCatalog::default(), 10_000 + elapsed_s);
            for at_s in archived_at_s.iter().filter(|at_s| **at_s <= now_s) {
                catalog
                    .parse_line(&format!("wal 7 {at_s:024X} {}", at_s + ahead_s))
                    .expect("a line");
            }
            match watch.evaluate(catalog, Duration::from_secs(elapsed_s), WallMs(now_s * 1_000)) {
                ArchiveActivity::Undecided(_) => {}
                verdict => return (verdict, elapsed_s),
            }
        }
        unreachable!("the loop has no end")
    }

    #[test]
    fn an_archive_that_keeps_growing_is_in_use() {
        assert_eq!(watch(&[9_930, 9_990, 10_050], 0), (ArchiveActivity::InUse, 50));
        assert_eq!(watch(&[9_950, 10_010, 10_070], 0), (ArchiveActivity::InUse, 70));
        assert_eq!(
            watch(&[9_200, 9_500, 9_800, 10_100], 0),
            (ArchiveActivity::InUse, 100),
            "every 5 min"
        );
    }

    #[test]
    fn a_burst_does_not_hide_a_long_archive_timeout() {
        let burst = [9_800, 9_801, 9_802, 9_803, 10_103];
        let steady = [&[8_800, 9_100, 9_400, 9_700][..], &burst].concat();
        assert_eq!(watch(&steady, 0), (ArchiveActivity::InUse, 103));

        let timeout = archive_timeout(&conf_files::parse_settings(["archive_timeout = '5min'"]));
        assert_eq!(
            judge(ArchiveGrowthWatch { timeout, ..ArchiveGrowthWatch::default() }, &burst, 0),
            (ArchiveActivity::InUse, 103)
        );
    }

    #[test]
    fn earlier_outages_do_not_delay_a_recovery() {
        assert_eq!(watch(&[8_000, 8_060, 8_900, 9_740, 9_800], 0), (ArchiveActivity::Quiet, 0));
    }

    #[test]
    fn the_archive_of_a_lost_service_becomes_quiet() {
        assert_eq!(watch(&[9_740, 9_800], 0), (ArchiveActivity::Quiet, 0));
        assert_eq!(watch(&[9_930, 9_990], 0), (ArchiveActivity::Quiet, 81));
        assert_eq!(
            watch(&[9_990, 10_005, 10_006], 0),
            (ArchiveActivity::Quiet, 97),
            "its last segments"
        );
        assert_eq!(watch(&[9_740, 9_800], 86_400), (ArchiveActivity::Quiet, 91), "a wrong clock");
    }
}
