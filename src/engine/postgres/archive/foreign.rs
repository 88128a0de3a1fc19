//! Classifies WAL that another server has written into the service's archive, for the single
//! archive writer rule (R11).
//!
//! A restored copy shares the service's system identifier and its `archive_command`. It leaves one
//! of two traces:
//!
//! ```text
//! a foreign timeline                      a conflict: its files have the names that ours need
//! 1 ──────┬───────────┬── 3  service      1 ──────┬───────────┬── 2  service
//!         └── 2  copy                             └── 2  copy
//! ```
//!
//! A timeline above the primary's is foreign, unless the service returned from it with
//! `database back`. After the next promotion it would look like any abandoned timeline, so the
//! primary records it in the database for all later primaries. A conflicting file is never treated
//! as the service's WAL.
//!
//! A copy can also take a lower number that the service left unused. The service begins its
//! timelines in increasing order, so the primary records its own timelines too, and a lower one
//! that appears afterwards is foreign. A lower one that existed before may be left from a failover
//! or a restore, and is not reported.

use std::collections::{BTreeMap, BTreeSet};

use regent_core::limits::MAX_SKIPPED_TIMELINES;

use super::backup::{segment_of, timeline_of};
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::route::RestoreRoute;
use crate::postgres::wal::timeline_history::TimelineHistory;

/// For each timeline, the first segment number from which the archived files are not the service's
/// own.
pub(super) type WalConflicts = BTreeMap<u32, u64>;

/// Records who wrote a timeline in the archive, and where any conflict on it begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TimelineFinding {
    /// The first conflicting segment, if the service's own history has the same timeline number.
    pub conflict_from: Option<u64>,
    pub kind: TimelineWriter,
}

/// The writer of a timeline, or of its conflicting segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TimelineWriter {
    /// Another server wrote the WAL.
    #[default]
    Foreign,
    /// Another server wrote the WAL, and an operator has acknowledged this. It is no longer
    /// reported, but is still foreign.
    Acknowledged,
    /// The service itself wrote the WAL, as far as it can tell.
    Own,
}

impl TimelineWriter {
    /// Returns the string that is stored in the database.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Foreign => "foreign",
            Self::Acknowledged => "acknowledged",
            Self::Own => "own",
        }
    }

    /// Parses the stored string. An unknown value from a later release is treated as foreign, so
    /// that it is reported.
    pub fn from_stored(word: &str) -> Self {
        [Self::Acknowledged, Self::Own]
            .into_iter()
            .find(|it| it.as_str() == word)
            .unwrap_or_default()
    }
}

/// Findings keyed by timeline.
pub(super) type TimelineFindings = BTreeMap<u32, TimelineFinding>;

/// Returns the conflicts among the findings. Acknowledged conflicts are included, because their
/// files remain unusable.
pub(super) fn conflicts(findings: &TimelineFindings) -> WalConflicts {
    findings.iter().filter_map(|(timeline, it)| Some((*timeline, it.conflict_from?))).collect()
}

/// Marks the foreign WAL as acknowledged by an operator.
pub(super) fn acknowledge(findings: &mut TimelineFindings) {
    for finding in findings.values_mut().filter(|it| it.kind == TimelineWriter::Foreign) {
        finding.kind = TimelineWriter::Acknowledged;
    }
}

/// Records that the archive has different content from segment `first` onward. Returns true if that
/// was not known yet.
pub(super) fn add_conflict(findings: &mut TimelineFindings, timeline: u32, first: u64) -> bool {
    let known = findings.get(&timeline).and_then(|it| it.conflict_from);
    let is_new = known.is_none_or(|known| first < known);
    if is_new {
        findings.insert(
            timeline,
            TimelineFinding { conflict_from: Some(first), kind: TimelineWriter::Foreign },
        );
    }
    is_new
}

/// Returns true if the WAL segment `name` lies within a conflict.
pub(super) fn is_conflict(conflicts: &WalConflicts, name: &str, segment_bytes: u64) -> bool {
    let first = timeline_of(name).and_then(|timeline| conflicts.get(&timeline));
    first.zip(segment_of(name, segment_bytes)).is_some_and(|(first, number)| number >= *first)
}

impl ArchiveCatalog {
    /// Returns the timelines of a system that have an archived segment or history file.
    pub(super) fn timeline_numbers(&self, system: u64) -> BTreeSet<u32> {
        let segments = self.segments.keys().filter(|(of, _)| *of == system);
        let histories = self.histories.iter();
        // A history file without ancestors only reserves its timeline number.
        let begun = histories.filter(|((of, _), line)| *of == system && !line.ancestors.is_empty());
        let of_segments = segments.filter_map(|(_, name)| timeline_of(name));
        of_segments.chain(begun.map(|(_, line)| line.timeline)).collect()
    }

    /// Returns the highest archived timeline, which the next promotion must exceed under the unique
    /// timeline rule (D9).
    pub(super) fn highest_timeline(&self, live: &LiveCluster) -> Option<u32> {
        let limit = live.timeline.saturating_add(MAX_SKIPPED_TIMELINES);
        self.timeline_numbers(live.system).range(..=limit).next_back().copied()
    }

    /// Returns the timelines of `line` whose archived history file shows a different switch point,
    /// which means that another server used the same number.
    pub(super) fn reused_timelines(&self, system: u64, line: &TimelineHistory) -> WalConflicts {
        let children = line.ancestors.iter().skip(1).map(|it| it.timeline).chain([line.timeline]);
        let differs = |(timeline, fork): &(u32, _)| {
            let archived = self.histories.get(&(system, *timeline));
            archived.and_then(|it| it.ancestors.last()).is_some_and(|theirs| theirs != *fork)
        };
        children.zip(&line.ancestors).filter(differs).map(|(timeline, _)| (timeline, 0)).collect()
    }

    /// Returns this listing without the conflicting segments and the backups that need them.
    pub(super) fn without_conflicts(
        mut self,
        system: u64,
        conflicts: &WalConflicts,
        segment_bytes: u64,
    ) -> Self {
        self.segments
            .retain(|(of, name), _| *of != system || !is_conflict(conflicts, name, segment_bytes));
        self.backups.retain(|it| {
            let first = timeline_of(&it.first_segment).and_then(|it| conflicts.get(&it));
            let last = it.stop.0.saturating_sub(1) / segment_bytes;
            it.system != system || first.is_none_or(|first| last < *first)
        });
        self
    }

    /// Returns this listing without the files that another server has stored under a timeline
    /// number of `line`.
    pub fn without_reused_timelines(self, system: u64, line: &TimelineHistory) -> Self {
        let reused = self.reused_timelines(system, line);
        // These conflicts cover whole timelines, so the size of a segment does not matter.
        self.without_conflicts(system, &reused, 16 << 20)
    }

    /// Returns the findings that are not yet in `known`. `abandoned` contains the timelines of the
    /// old data directories that restores and upgrades have retained.
    pub(super) fn new_findings(
        &self,
        live: &LiveCluster,
        known: &TimelineFindings,
        abandoned: &BTreeSet<u32>,
    ) -> TimelineFindings {
        let line = live.timeline_history();
        // When the newest own timeline was recorded, all of the service's lower timelines were
        // already in the archive.
        let newest_own =
            known.range(..=live.timeline).rev().find(|(_, it)| it.kind == TimelineWriter::Own);
        let may_be_own = newest_own.map_or(0, |(timeline, _)| *timeline)..=live.timeline;
        let listed = self.timeline_numbers(live.system).into_iter().map(|timeline| {
            let is_own = may_be_own.contains(&timeline)
                || abandoned.contains(&timeline)
                || line.ancestors.iter().any(|it| it.timeline == timeline);
            let kind = if is_own { TimelineWriter::Own } else { TimelineWriter::Foreign };
            (timeline, TimelineFinding { conflict_from: None, kind })
        });
        // Record own timelines only from a complete listing. Otherwise those that were left out
        // would appear later and look foreign.
        let listed =
            listed.filter(|(_, it)| it.kind != TimelineWriter::Own || self.unreadable.is_empty());
        let reused = self.reused_timelines(live.system, &line).into_iter();
        let reused = reused.map(|(timeline, first)| {
            (
                timeline,
                TimelineFinding { conflict_from: Some(first), kind: TimelineWriter::Foreign },
            )
        });
        let is_new = |(timeline, found): &(u32, TimelineFinding)| {
            let known = known.get(timeline);
            known.is_none_or(|it| it.conflict_from.is_none() && found.conflict_from.is_some())
        };
        listed.chain(reused).filter(is_new).collect()
    }

    /// Returns the message for the condition `archive_foreign`, or `None` if there is nothing to
    /// report.
    pub(super) fn describe_findings(
        &self,
        live: &LiveCluster,
        findings: &TimelineFindings,
    ) -> Option<String> {
        if findings.get(&live.timeline).is_some_and(|it| it.conflict_from.is_some()) {
            return Some(format!(
                "another server has archived different WAL on the primary's timeline {}, so new \
                 commits cannot be archived. Run `regent switchover` to start a new timeline",
                live.timeline
            ));
        }
        let listed = self.timeline_numbers(live.system);
        let open = findings.iter().filter(|(timeline, it)| {
            it.kind == TimelineWriter::Foreign && listed.contains(timeline)
        });
        let (timeline, finding) = open.max_by_key(|(_, it)| it.conflict_from.is_some())?;
        Some(match finding.conflict_from {
            Some(_) => format!(
                "on timeline {timeline}, the archive contains another server's WAL instead of \
                 this service's, so the service's commits from that period cannot be restored"
            ),
            None => format!(
                "another server, such as a restored copy, has written timeline {timeline} into this \
                 service's archive"
            ),
        })
    }

    /// Prevents the restore from replaying WAL that another server stored under timeline numbers of
    /// the restored history. `own` is this instance's cluster, or `None` if an operator chose the
    /// history.
    pub(super) fn reject_reused_timelines(
        &self,
        route: &mut RestoreRoute,
        own: Option<&LiveCluster>,
    ) -> Result<(), String> {
        let (system, line) = (route.backup.system, &route.line);
        let own = own.filter(|it| it.system == system && it.timeline == line.timeline);
        let mut reused = self.reused_timelines(system, line);
        reused.extend(
            own.iter().flat_map(|it| self.reused_timelines(system, &it.timeline_history())),
        );
        reject_conflicts(route, &reused)
    }
}

/// Prevents the restore from replaying a conflicting segment.
pub(super) fn reject_conflicts(
    route: &mut RestoreRoute,
    conflicts: &WalConflicts,
) -> Result<(), String> {
    truncate_before_foreign(route, conflicts, |name| {
        format!(
            "WAL segment {name} in the archive was written by another server. Choose an earlier \
             target time, or a time after a later backup"
        )
    })
}

/// Prevents the restore from following a timeline that another server began.
pub(super) fn reject_foreign_timelines(
    route: &mut RestoreRoute,
    findings: &TimelineFindings,
) -> Result<(), String> {
    let others = findings
        .iter()
        .filter(|(_, it)| it.conflict_from.is_none() && it.kind != TimelineWriter::Own);
    let others: WalConflicts = others.map(|(timeline, _)| (*timeline, 0)).collect();
    // Only the final timeline is checked. A foreign ancestor of the service's own timeline was
    // chosen by an operator in an earlier restore.
    let timeline = route.line.timeline;
    if !others.contains_key(&timeline) {
        return Ok(());
    }
    truncate_before_foreign(route, &others, |_| {
        format!(
            "the target time is on timeline {timeline}, which another server wrote. Choose a \
             timeline with --timeline"
        )
    })
}

/// Truncates the restore route before its first segment in `foreign`, and fails if the target is
/// known to need that segment. Replay may need more WAL than was estimated, so the route also
/// stores the error message for that case.
fn truncate_before_foreign(
    route: &mut RestoreRoute,
    foreign: &WalConflicts,
    refusal: impl FnOnce(&str) -> String,
) -> Result<(), String> {
    let ((first, last), size) = (route.segments, route.segment_bytes);
    let mut names =
        (first..=route.last_archived).map(|it| (it, route.line.segment_file_name(it, size)));
    let Some((number, name)) = names.find(|(_, name)| is_conflict(foreign, name, size)) else {
        return Ok(());
    };
    let needed = if route.may_end_with_backup { route.backup.segments(size).1 } else { last };
    if number <= needed {
        return Err(refusal(&name));
    }
    route.last_archived = number - 1;
    route.segments.1 = last.min(route.last_archived);
    route.foreign_wal_error = Some(refusal(&name));
    Ok(())
}
