//! Whether another server is still writing into the archive that a new service is about to continue (R11).
//!
//! A recent segment proves nothing, because a service is often restored seconds after its loss. A primary
//! archives at least once a minute, so the builder watches until the archive either grows or has been quiet
//! for longer than that. The time of the restore itself counts, so a long restore does not wait at all.

use std::time::{Duration, UNIX_EPOCH};

use regent_core::cutover::{CutoverOrder, Depth, Goal};
use regent_core::time::WallMs;
use tokio::time::Instant;

use super::catalog::{Catalog, Live};
use crate::capability::{Progress, StageError};
use crate::error::DiskError;
use crate::postgres::instance::Postgres;

/// Regent's `archive_timeout`.
const USUAL_INTERVAL: Duration = Duration::from_secs(60);
/// A service may declare a longer `archive_timeout`. A recovery never waits for more than this one.
const LONGEST_INTERVAL: Duration = Duration::from_secs(900);
/// Allows for the upload of a segment, and for a small difference between the clocks of host and storage.
const MARGIN: Duration = Duration::from_secs(30);
/// A service that is being deleted still archives its last segments for this long.
const LAST_SEGMENTS_WITHIN: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    InUse,
    Quiet,
    /// It is quiet if nothing arrives for this much longer.
    Undecided(Duration),
}

/// Successive lists of one archive.
#[derive(Debug, Default)]
struct Watch {
    previous: Option<Catalog>,
    /// When a new segment last appeared, since the first list.
    grew_after: Option<Duration>,
}

impl Watch {
    /// Judges a list that was made `elapsed` after the first one.
    fn judge(&mut self, catalog: Catalog, elapsed: Duration, now: WallMs) -> Verdict {
        let has_grown = self.previous.as_ref().is_some_and(|previous| {
            catalog.segments.keys().any(|key| !previous.segments.contains_key(key))
        });
        if has_grown && elapsed > LAST_SEGMENTS_WITHIN {
            return Verdict::InUse;
        }
        self.grew_after = has_grown.then_some(elapsed).or(self.grew_after);
        let mut times: Vec<_> = catalog.segments.values().map(|at| at.0).collect();
        times.sort_unstable();
        self.previous = Some(catalog);
        let Some(newest) = times.last() else { return Verdict::Quiet };
        // The storage's clock may be ahead, and a copied repository has new times, so the watch itself
        // counts too.
        let quiet_for = match self.grew_after {
            Some(grew_after) => elapsed - grew_after,
            None => Duration::from_millis(now.0.saturating_sub(*newest)).max(elapsed),
        };
        let intervals =
            times.windows(2).rev().take(3).map(|it| Duration::from_millis(it[1] - it[0]));
        let interval = intervals.min().unwrap_or(USUAL_INTERVAL);
        match (interval.clamp(USUAL_INTERVAL, LONGEST_INTERVAL) + MARGIN).checked_sub(quiet_for) {
            Some(left) => Verdict::Undecided(left),
            None => Verdict::Quiet,
        }
    }
}

impl Postgres {
    /// The list of the archive, if this restore makes the service a new writer of it. An in-place restore
    /// does not. The source of the restore does not matter, because the service archives under its own name.
    async fn archive_to_join(&self, order: &CutoverOrder) -> Result<Option<Catalog>, DiskError> {
        let (Goal::Restore { of, delayed: None, .. }, Some(archive)) =
            (&order.goal, &self.options.archive)
        else {
            return Ok(None);
        };
        let catalog = match archive.list(&self.options, self.programs()).await {
            // The archive of a new name may not exist yet.
            Err(_) if archive.service != of.as_str() => return Ok(None),
            listed => listed?,
        };
        if catalog.segments.is_empty() {
            return Ok(None);
        }
        let is_in_place = match Live::read(&self.options, self.programs()).await? {
            // A new service may have started with an empty database.
            Some(live) if catalog.systems().contains(&live.system) => true,
            Some(_) => {
                !self.archived_systems().await.unwrap_or_default().is_disjoint(&catalog.systems())
            }
            None => order.had_primary == Some(true),
        };
        Ok((!is_in_place).then_some(catalog))
    }

    /// A line for the plan of a restore that may have to wait for the archive, or for an approval.
    pub(in crate::postgres) async fn archive_writer_note(
        &self,
        order: &CutoverOrder,
    ) -> Result<Option<String>, DiskError> {
        let note = "the restored service will write into this archive. If another server is still writing \
                    into it, the restore waits for approval";
        Ok(self.archive_to_join(order).await?.map(|_| note.to_owned()))
    }

    /// The value of `Staged::is_archive_in_use`.
    ///
    /// # Errors
    /// When the archive cannot be listed, or is in use and the coordinators cannot ask for approval.
    pub(in crate::postgres) async fn is_archive_in_use(
        &self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<Option<bool>, StageError> {
        if order.depth != Depth::Whole {
            return Ok(None);
        }
        let Some(mut catalog) = self.archive_to_join(order).await? else { return Ok(None) };
        let (mut watch, begun) = (Watch::default(), Instant::now());
        let is_in_use = loop {
            let now = WallMs(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
            match watch.judge(catalog, begun.elapsed(), now) {
                Verdict::InUse => break true,
                Verdict::Quiet => break false,
                Verdict::Undecided(left) => progress(format!(
                    "checks that no other server writes into the archive: {} s left",
                    left.as_secs()
                )),
            }
            tokio::time::sleep(LOOK_AGAIN).await;
            catalog = self.archive()?.list(&self.options, self.programs()).await?;
        };
        match order.had_primary {
            Some(_) => Ok(Some(is_in_use)),
            None if is_in_use => Err(StageError::Refused(vec![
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
    fn watch(archived_at_s: &[u64], ahead_s: u64) -> (Verdict, u64) {
        let mut watch = Watch::default();
        for elapsed_s in 0.. {
            let (mut catalog, now_s) = (Catalog::default(), 10_000 + elapsed_s);
            for at_s in archived_at_s.iter().filter(|at_s| **at_s <= now_s) {
                catalog.take(&format!("wal 7 {at_s:024X} {}", at_s + ahead_s)).expect("a line");
            }
            match watch.judge(catalog, Duration::from_secs(elapsed_s), WallMs(now_s * 1_000)) {
                Verdict::Undecided(_) => {}
                verdict => return (verdict, elapsed_s),
            }
        }
        unreachable!("the loop has no end")
    }

    #[test]
    fn an_archive_that_keeps_growing_is_in_use() {
        assert_eq!(watch(&[9_930, 9_990, 10_050], 0), (Verdict::InUse, 50));
        assert_eq!(watch(&[9_950, 10_010, 10_070], 0), (Verdict::InUse, 70));
        assert_eq!(watch(&[9_200, 9_500, 9_800, 10_100], 0), (Verdict::InUse, 100), "every 5 min");
    }

    #[test]
    fn the_archive_of_a_lost_service_becomes_quiet() {
        assert_eq!(watch(&[9_740, 9_800], 0), (Verdict::Quiet, 0));
        assert_eq!(watch(&[9_930, 9_990], 0), (Verdict::Quiet, 81));
        assert_eq!(watch(&[9_990, 10_005, 10_006], 0), (Verdict::Quiet, 97), "its last segments");
        assert_eq!(watch(&[9_740, 9_800], 86_400), (Verdict::Quiet, 91), "a wrong clock");
    }
}
