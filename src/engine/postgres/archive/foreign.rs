//! WAL in the service's archive that another server has written (R11).
//!
//! A restored copy shares the service's system identifier and its `archive_command`. It leaves one of two
//! traces:
//!
//! ```text
//! a foreign timeline                      a conflict: its files have the names that ours need
//! 1 ──────┬───────────┬── 3  service      1 ──────┬───────────┬── 2  service
//!         └── 2  copy                             └── 2  copy
//! ```
//!
//! A timeline above the primary's own is foreign, unless the service has returned from it with `database
//! back`. After the next promotion it looks like any abandoned timeline. So the primary records it in the
//! data, where each later primary finds it. A conflicting file must never count as the service's WAL.
//!
//! A copy can also take a lower number that the service has left unused. The service itself begins its
//! timelines in rising order, so the primary records its own timelines too. A lower one that appears after
//! them is foreign. One that was there before may be left from a failover or a restore, and is not reported.

use std::collections::{BTreeMap, BTreeSet};

use regent_core::limits::MAX_SKIPPED_TIMELINES;

use super::backup::{segment_of, timeline_of};
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::route::RestoreRoute;
use crate::postgres::wal::timeline_history::TimelineHistory;

/// By timeline: the first segment from which the archive's files are not those of the service.
pub(super) type WalConflicts = BTreeMap<u32, u64>;

/// What the service knows about a timeline of its archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TimelineFinding {
    /// The first conflicting segment, if the service's own history has the same timeline number.
    pub conflict_from: Option<u64>,
    pub kind: TimelineWriter,
}

/// Who has written a timeline, or its conflicting segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TimelineWriter {
    /// Another server.
    #[default]
    Foreign,
    /// Another server. An operator has acknowledged that, which ends only the report.
    Acknowledged,
    /// The service, as far as it can tell.
    Own,
}

impl TimelineWriter {
    /// Its stored form.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Foreign => "foreign",
            Self::Acknowledged => "acknowledged",
            Self::Own => "own",
        }
    }

    /// A word of a later release is reported.
    pub fn from_stored(word: &str) -> Self {
        [Self::Acknowledged, Self::Own]
            .into_iter()
            .find(|it| it.as_str() == word)
            .unwrap_or_default()
    }
}

/// By timeline.
pub(super) type TimelineFindings = BTreeMap<u32, TimelineFinding>;

/// The conflicts among the findings. An acknowledgement does not make the files usable.
pub(super) fn conflicts(findings: &TimelineFindings) -> WalConflicts {
    findings.iter().filter_map(|(timeline, it)| Some((*timeline, it.conflict_from?))).collect()
}

/// Marks the foreign WAL as acknowledged by an operator.
pub(super) fn acknowledge(findings: &mut TimelineFindings) {
    for finding in findings.values_mut().filter(|it| it.kind == TimelineWriter::Foreign) {
        finding.kind = TimelineWriter::Acknowledged;
    }
}

/// Adds that the archive has other content from the segment `first` on. Returns whether that is new.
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

/// Whether the segment of this name is among the conflicts.
pub(super) fn is_conflict(conflicts: &WalConflicts, name: &str, segment_bytes: u64) -> bool {
    let first = timeline_of(name).and_then(|timeline| conflicts.get(&timeline));
    first.zip(segment_of(name, segment_bytes)).is_some_and(|(first, number)| number >= *first)
}

impl ArchiveCatalog {
    /// The timelines of a system that have a segment or a history file.
    pub(super) fn timeline_numbers(&self, system: u64) -> BTreeSet<u32> {
        let segments = self.segments.keys().filter(|(of, _)| *of == system);
        let histories = self.histories.iter();
        // A file without ancestors only reserves its number.
        let begun = histories.filter(|((of, _), line)| *of == system && !line.ancestors.is_empty());
        let of_segments = segments.filter_map(|(_, name)| timeline_of(name));
        of_segments.chain(begun.map(|(_, line)| line.timeline)).collect()
    }

    /// The timeline that the next promotion must exceed (D9).
    pub(super) fn highest_timeline(&self, live: &LiveCluster) -> Option<u32> {
        let limit = live.timeline.saturating_add(MAX_SKIPPED_TIMELINES);
        self.timeline_numbers(live.system).range(..=limit).next_back().copied()
    }

    /// The timelines of `line` that begin at another position in the archive's history file of that number.
    pub(super) fn reused_timelines(&self, system: u64, line: &TimelineHistory) -> WalConflicts {
        let children = line.ancestors.iter().skip(1).map(|it| it.timeline).chain([line.timeline]);
        let differs = |(timeline, fork): &(u32, _)| {
            let archived = self.histories.get(&(system, *timeline));
            archived.and_then(|it| it.ancestors.last()).is_some_and(|theirs| theirs != *fork)
        };
        children.zip(&line.ancestors).filter(differs).map(|(timeline, _)| (timeline, 0)).collect()
    }

    /// The archive without the conflicting segments, and without the backups that need them.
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

    /// The archive without the files that another server has stored under a timeline number of `line`.
    pub fn without_reused_timelines(self, system: u64, line: &TimelineHistory) -> Self {
        let reused = self.reused_timelines(system, line);
        // These conflicts cover whole timelines, so the size of a segment does not matter.
        self.without_conflicts(system, &reused, 16 << 20)
    }

    /// The findings that `known` lacks. `abandoned` has the timelines of the data that cutovers have kept.
    pub(super) fn new_findings(
        &self,
        live: &LiveCluster,
        known: &TimelineFindings,
        abandoned: &BTreeSet<u32>,
    ) -> TimelineFindings {
        let line = live.timeline_history();
        // When this timeline was recorded, the archive had the service's lower ones already.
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
        // A partial list may lack some of the service's own timelines, which would seem to appear later.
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

    /// The detail of the condition `archive_foreign`; `None`: there is nothing to report.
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

    /// Keeps the route from replaying another server's WAL under the names of its own history. `own` is the
    /// instance's data, unless an operator has chosen the history.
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

/// Keeps the route from replaying a conflicting segment.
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

/// Keeps the route from following a timeline that another server has begun.
pub(super) fn reject_foreign_timelines(
    route: &mut RestoreRoute,
    findings: &TimelineFindings,
) -> Result<(), String> {
    let others = findings
        .iter()
        .filter(|(_, it)| it.conflict_from.is_none() && it.kind != TimelineWriter::Own);
    let others: WalConflicts = others.map(|(timeline, _)| (*timeline, 0)).collect();
    // A foreign ancestor of the service's own timeline is one that an operator has chosen for a restore.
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

/// Ends the route before its first segment that is among `foreign`, and fails if the target is known to need
/// that segment. Only the replay finds out whether it needs a later segment than the route has estimated, so
/// the route keeps the refusal.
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
