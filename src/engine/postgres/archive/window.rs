//! Computes the time ranges (windows) to which the current data can be restored from the archive,
//! and finds WAL gaps.
//!
//! A window must contain only times that a restore accepts, so it follows the rules in
//! [`super::route`]. Each undamaged backup covers the time from its own end to the end of the next
//! backup, as far as its WAL continues without a gap.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use regent_core::role::observe::{MAX_RESTORE_WINDOWS, RestorableRanges};
use regent_core::time::WallMs;

use super::backup::ArchivedBackup;
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::histories::{TimelineBranch, WalEvent, WalEventReader};
use crate::postgres::times;

/// Maximum number of segments before a gap that are searched for a commit. The agent commits every
/// few seconds, so a segment has no commit only if the server was stopped.
const SEARCHED_SEGMENTS: usize = 4;

/// Cache of the newest commit time in each segment that was read, keyed by system identifier and
/// file name. `None` means that the segment has no commit.
pub(super) type LastCommits = BTreeMap<(u64, String), Option<WallMs>>;

/// Describes how much of one timeline history the archive can restore.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ArchiveCoverage {
    /// The restorable time ranges. Until [`ArchiveCatalog::read_window_ends`] has run, a range
    /// before a gap ends at its backup's end time.
    pub restorable: RestorableRanges,
    /// The first segment that the archive lacks after its newest backup.
    pub gap: Option<String>,
    /// The backups from which WAL replay reaches the current data.
    pub usable_backups: Vec<ArchivedBackup>,
    /// True if no backup is on the current timeline history, or if the archive's newest backup
    /// belongs to another system identifier. The latter matters because a host that cannot read
    /// both systems' WAL restores the one with the newest backup.
    pub lacks_backup: bool,
    /// Describes the damage of the newest backup on the current timeline history, if it is damaged,
    /// or the reason why the newest backup cannot be restored at all.
    pub damage: Option<String>,
    spans: Vec<BackupSpan>,
}

/// The range of target times that a restore can reach from one backup.
#[derive(Debug, PartialEq, Eq)]
struct BackupSpan {
    from: WallMs,
    to: WallMs,
    /// End time of the next undamaged backup, which a restore uses for later targets.
    next_backup: Option<WallMs>,
    /// The segments from the backup's last segment up to a WAL gap. Only their commit times show
    /// how far `to` extends.
    before_gap: Option<RangeInclusive<u64>>,
}

fn just_before(at: WallMs) -> WallMs {
    WallMs(at.0.saturating_sub(1))
}

impl ArchiveCoverage {
    /// Joins adjacent spans into windows.
    fn join_spans(&mut self) {
        let mut windows: Vec<(WallMs, WallMs)> = Vec::new();
        for span in &self.spans {
            let to = span.next_backup.map_or(span.to, |next| span.to.min(just_before(next)));
            let to = to.max(span.from);
            match windows.last_mut() {
                Some((_, end)) if just_before(span.from) <= *end => *end = to.max(*end),
                _ => windows.push((span.from, to)),
            }
        }
        windows.drain(..windows.len().saturating_sub(MAX_RESTORE_WINDOWS));
        self.restorable.windows = windows;
    }
}

impl ArchiveCatalog {
    /// Computes what the archive can restore of the local cluster's history. `due` is the first
    /// segment that the archiver has not processed, so its absence is not a gap.
    pub(super) fn coverage(&self, live: &LiveCluster, due: u64) -> ArchiveCoverage {
        let (line, size) = (live.timeline_history(), live.segment_bytes);
        let archived =
            |number| self.archived_at(live.system, &line.segment_file_name(number, size));
        let mut backups: Vec<_> =
            self.backups.iter().filter(|it| it.is_on_history(live.system, &line)).collect();
        backups.sort_by_key(|it| it.start);
        let (mut found, mut missing) = (ArchiveCoverage::default(), 0);
        let newest =
            self.backups.iter().max_by_key(|it| (it.finished_at, it.system == live.system));
        found.lacks_backup =
            backups.is_empty() || newest.is_some_and(|it| it.system != live.system);
        found.damage =
            self.incomplete_newest_backup().or_else(|| backups.last()?.damage_description());
        let last_archived = self.last_archived((live.system, &line, size));
        for backup in backups.iter().copied() {
            let (start, stop) = backup.segments(size);
            missing = missing.max(start);
            while archived(missing).is_some() {
                missing += 1;
            }
            found.gap = (missing < due).then(|| line.segment_file_name(missing, size));
            if missing <= stop {
                continue;
            }
            found.restorable.newest_backup = Some(backup.finished_at);
            found.usable_backups.extend(found.gap.is_none().then(|| backup.clone()));
            if backup.damage.is_some() || backup.restore_blocker().is_some() {
                continue;
            }
            let later = backups
                .iter()
                .filter(|it| it.damage.is_none() && it.finished_at > backup.finished_at);
            let next = later.min_by_key(|it| it.finished_at);
            let (from, next_backup) = (backup.finished_at, next.map(|it| it.finished_at));
            let mut span = BackupSpan { from, to: from, next_backup, before_gap: None };
            // `due` is too low when the server has recycled all archived segments with their status files.
            let is_lost = Some(missing) < last_archived
                && !live.files.contains(&line.segment_file_name(missing, size));
            if next.is_some_and(|it| it.restore_blocker().is_some()) {
                // The WAL creates a tablespace at an unknown time, and replay cannot continue past
                // that, so the span is not extended.
            } else if found.gap.is_some() || is_lost {
                span.before_gap = (missing - 1 > stop).then(|| stop..=missing - 1);
            } else {
                // This host has the WAL that is not yet archived, including the commit at which
                // replay would stop.
                span.to = next_backup.or(archived(missing - 1)).unwrap_or(from);
            }
            found.spans.push(span);
        }
        found.spans.sort_by_key(|span| span.from);
        found.join_spans();
        found
    }

    /// Extends each window that precedes a gap to its last commit. A restore needs a commit after
    /// its target, and a segment may have been archived long after its last commit. `known` caches
    /// the segments that were already read.
    pub(super) async fn read_window_ends(
        &self,
        coverage: &mut ArchiveCoverage,
        live: &LiveCluster,
        (reader, known): (&mut dyn WalEventReader, &mut LastCommits),
    ) {
        if coverage.spans.iter().all(|span| span.before_gap.is_none()) {
            return;
        }
        let Some(branch) = self.timelines(Some(live)).into_iter().find(|it| it.is_live) else {
            return;
        };
        known.retain(|(system, name), _| self.has_segment(*system, name));
        let (system, line, size) = (branch.system, &branch.line, branch.segment_bytes);
        for span in &mut coverage.spans {
            let Some(numbers) = span.before_gap.clone() else { continue };
            let Some(commit) = last_commit(&branch, numbers.clone(), reader, known).await else {
                continue;
            };
            let archived = self.archived_at(system, &line.segment_file_name(*numbers.end(), size));
            let is_accepted = |to: &WallMs| {
                self.first_archived_after((system, line, size), numbers.clone(), *to).is_some()
            };
            let end = archived.map(|archived| just_before(commit.min(archived)));
            span.to = end.filter(is_accepted).unwrap_or(span.from);
        }
        coverage.join_spans();
    }
}

/// Returns the time of the newest commit in these segments, or `None` if it is unknown.
async fn last_commit(
    branch: &TimelineBranch,
    numbers: RangeInclusive<u64>,
    reader: &mut dyn WalEventReader,
    known: &mut LastCommits,
) -> Option<WallMs> {
    for number in numbers.rev().take(SEARCHED_SEGMENTS) {
        let key = (branch.system, branch.line.segment_file_name(number, branch.segment_bytes));
        if !known.contains_key(&key) {
            let marks = match reader.read_events(branch, number).await {
                Ok(marks) => marks,
                Err(why) => {
                    tracing::warn!(
                        why,
                        "cannot determine the latest time to which the archived WAL can be \
                         restored; reporting a shorter point-in-time recovery range"
                    );
                    return None;
                }
            };
            let commits = marks.iter().filter_map(|mark| match mark {
                WalEvent::Commit(time) => times::from_rfc_3339(&time.0),
                WalEvent::Stop | WalEvent::Promotion(..) | WalEvent::Hole => None,
            });
            known.insert(key.clone(), commits.max());
        }
        if let Some(commit) = known[&key] {
            return Some(commit);
        }
    }
    None
}
