//! Plans the route of a restore: the timeline history, base backup and WAL segments that reach the
//! target, under the exact recovery target rule (R7).
//!
//! Unless an operator specifies the backup, a damaged backup is never used, and a partly readable
//! archive is never treated as complete.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use regent_core::calendar::format_utc;
use regent_core::cutover::ArchiveTimelineSelector;
use regent_core::time::WallMs;

use super::backup::{ArchivedBackup, segment_of, timeline_of};
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::chains;
use super::histories::{self, TimelineBranch, WalEventReader};
use crate::postgres::wal::timeline_history::TimelineHistory;

/// Maximum number of backups listed in one message.
const MAX_LISTED_BACKUPS: usize = 5;

/// The target of a restore and the operator's choices for it.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::postgres) struct RestoreTargetSpec<'w> {
    /// The target time, or `None` for the end of the archive.
    pub to: Option<WallMs>,
    /// The timeline history that the operator selected, if any.
    pub history: Option<ArchiveTimelineSelector>,
    pub backup: Option<&'w str>,
}

/// The base backup and the WAL segments that a restore uses to reach its target.
#[derive(Clone, Debug)]
pub(in crate::postgres) struct RestoreRoute {
    pub backup: ArchivedBackup,
    /// Id of the undamaged older backup to try if this one fails.
    pub fallback_backup: Option<String>,
    /// Id of the backup to try if the full backup that this one depends on fails.
    pub fallback_chain: Option<String>,
    pub line: TimelineHistory,
    pub segment_bytes: u64,
    /// The first segment to replay, and the last archived segment that the target is expected to
    /// need.
    pub segments: (u64, u64),
    /// The last usable archived segment of this history. It precedes the next gap if
    /// `may_end_with_backup` is set, and the foreign WAL if `foreign_wal_error` is set.
    pub last_archived: u64,
    /// True if the target is the end of the backup, so the WAL may end before the next commit. The
    /// restore then replays all WAL that follows the backup without a gap.
    pub may_end_with_backup: bool,
    /// The error to report if replay needs the segment after `last_archived`. Set only if another
    /// server wrote that segment.
    pub foreign_wal_error: Option<String>,
    /// The highest archived timeline of this system identifier.
    pub newest_timeline: u32,
    /// The reason for choosing this timeline history, if there were several.
    pub history_reason: Option<String>,
    /// Warnings about damaged backups, and those of the backup program.
    pub caveats: Vec<String>,
}

impl RestoreRoute {
    /// Returns advice for the operator after a failure that the backup may have caused.
    pub fn failure_advice(&self) -> String {
        let ArchivedBackup { id, full_id, .. } = &self.backup;
        let Some(next) = &self.fallback_backup else {
            return format!("no undamaged backup older than {id} can reach the target time");
        };
        let advice = format!("if backup {id} is damaged, try the next one: --backup {next}");
        match &self.fallback_chain {
            Some(other) if other == next => advice,
            Some(other) => format!(
                "{advice}; if the damage is in {full_id}, which both need, try --backup {other}"
            ),
            None => format!("{advice}; every backup that can reach the target needs {full_id}"),
        }
    }
}

impl ArchivedBackup {
    /// The first and the last segment that the backup needs in order to become consistent.
    pub(super) fn segments(&self, segment_bytes: u64) -> (u64, u64) {
        (self.start.0 / segment_bytes, self.stop.0.saturating_sub(1) / segment_bytes)
    }

    /// Returns the reason why no restore can use this backup regardless of the archived WAL, or
    /// `None` if it is usable.
    pub(super) fn restore_blocker(&self) -> Option<String> {
        (self.tablespace_count > 0).then(|| {
            format!(
                "backup {} has tablespaces, which Regent cannot restore: use the backup program directly",
                self.id
            )
        })
    }
}

impl ArchiveCatalog {
    /// Returns the number of the last archived segment on a timeline history.
    pub(super) fn last_archived(
        &self,
        (system, line, size): (u64, &TimelineHistory, u64),
    ) -> Option<u64> {
        let names = self.segments.keys().filter(|(of, _)| *of == system).map(|(_, name)| name);
        let on_line = |name: &String| {
            segment_of(name, size).filter(|it| line.segment_file_name(*it, size) == *name)
        };
        names.filter_map(on_line).max()
    }

    /// Returns the first of these segments that was archived after `to`. A restore to `to` needs
    /// the WAL up to that segment. This is an estimate, because the segment's records may still end
    /// before `to`.
    pub(super) fn first_archived_after(
        &self,
        (system, line, size): (u64, &TimelineHistory, u64),
        mut numbers: RangeInclusive<u64>,
        to: WallMs,
    ) -> Option<u64> {
        numbers.find(|it| {
            self.archived_at(system, &line.segment_file_name(*it, size)).is_some_and(|at| at > to)
        })
    }

    /// Plans a clone from the archive: the newest undamaged backup plus the WAL up to segment
    /// `oldest`, where the WAL of the primary on `line` begins. The backup, and every backup
    /// that it depends on, must have ended after `newer_than`.
    ///
    /// # Errors
    /// Returns the reason why `pg_basebackup` is the better way to clone.
    pub fn plan_clone_from_archive(
        &self,
        (system, line): (u64, TimelineHistory),
        segment_bytes: u64,
        oldest: u64,
        newer_than: Option<WallMs>,
    ) -> Result<RestoreRoute, String> {
        let clean =
            self.backups.iter().filter(|it| it.damage.is_none() && it.is_on_history(system, &line));
        let backup = clean
            .max_by_key(|it| it.start)
            .ok_or("no undamaged backup is on the primary's timeline history")?;
        if let Some(repair) = newer_than.filter(|repair| backup.full_finished_at <= *repair) {
            return Err(format!(
                "backup {} may contain wrong data, because the instances' data differed and was \
                 repaired at some time before {}; take a new full backup",
                backup.full_id,
                format_utc(repair)
            ));
        }
        let first = backup.start.0 / segment_bytes;
        let count = (first..)
            .take_while(|it| self.has_segment(system, &line.segment_file_name(*it, segment_bytes)))
            .count() as u64;
        if backup.tablespace_count > 0 {
            return Err("the backup has tablespaces".to_owned());
        }
        if count == 0 || first + count < oldest {
            return Err(format!(
                "the archive lacks WAL segment {}",
                line.segment_file_name(first + count, segment_bytes)
            ));
        }
        // WAL replay is several times slower than copying files.
        if count * segment_bytes > backup.bytes.max(1 << 30) {
            return Err(format!(
                "the WAL since backup {} is larger than the database, so replaying \
                it would be slower than pg_basebackup",
                backup.id
            ));
        }
        let last_archived = first + count - 1;
        Ok(RestoreRoute {
            backup: backup.clone(),
            fallback_backup: None,
            fallback_chain: None,
            newest_timeline: line.timeline,
            line,
            segment_bytes,
            segments: (first, last_archived),
            last_archived,
            may_end_with_backup: false,
            foreign_wal_error: None,
            history_reason: None,
            caveats: Vec::new(),
        })
    }

    /// Plans the route to the requested target. If the archive has several timeline histories,
    /// `reader` reads a few segments to choose one.
    ///
    /// # Errors
    /// Returns messages for the operator that explain why the target cannot be reached.
    pub(super) async fn route(
        &self,
        requested: RestoreTargetSpec<'_>,
        live: Option<&LiveCluster>,
        reader: &mut dyn WalEventReader,
    ) -> Result<RestoreRoute, Vec<String>> {
        let all = self.timelines(live);
        let found = async {
            self.ensure_backup_before(requested.to)
                .map_err(|history_reason| vec![history_reason])?;
            let (branch, history_reason) = match requested.history {
                Some(history) => (
                    histories::find_requested_branch(&all, history)
                        .map_err(|history_reason| vec![history_reason])?,
                    None,
                ),
                None => match histories::choose_branch(&all, &self.backups, requested.to, reader)
                    .await
                {
                    Ok(chosen) => chosen,
                    Err(question) => {
                        (self.branch_of_lone_backup(&all, requested, live).ok_or(question)?, None)
                    }
                },
            };
            Ok(RestoreRoute { history_reason, ..self.route_along_branch(branch, requested, live)? })
        };
        let mut route = found
            .await
            .map_err(|history_reason: Vec<_>| [history_reason, self.listing_warnings()].concat())?;
        // Replay to a target time proves that it got there. The end of a partly readable archive
        // may not be the real end.
        if !self.unreadable.is_empty() && requested.to.is_none() && requested.backup.is_none() {
            let history_reason = format!(
                "part of the archive is unreadable, so its end is unknown. Repair that part, or \
                 restore from the readable part with --backup {}",
                route.backup.id
            );
            return Err([self.listing_warnings(), vec![history_reason]].concat());
        }
        route.caveats.extend(self.listing_warnings());
        Ok(route)
    }

    /// Returns the local instance's branch if the target is the end of one of its backups and no
    /// WAL follows that backup. Such a backup's WAL may contain no commit by which to choose a
    /// history.
    fn branch_of_lone_backup<'b>(
        &self,
        all: &'b [TimelineBranch],
        requested: RestoreTargetSpec<'_>,
        live: Option<&LiveCluster>,
    ) -> Option<&'b TimelineBranch> {
        let own = all.iter().find(|it| it.is_live)?;
        let route = self.route_along_branch(own, requested, live).ok()?;
        let (_, stop) = route.backup.segments(route.segment_bytes);
        (route.may_end_with_backup && route.last_archived == stop).then_some(own)
    }

    /// Fails if no backup ended at or before the target time.
    fn ensure_backup_before(&self, to: Option<WallMs>) -> Result<(), String> {
        let first = self.backups.iter().map(|it| it.finished_at).min();
        let first =
            first.ok_or("the archive has no backup: take one with `regent database backup`")?;
        to.filter(|to| *to < first).map_or(Ok(()), |to| {
            Err(format!(
                "the target time {} is before the end of the first backup, at {}",
                format_utc(to),
                format_utc(first)
            ))
        })
    }

    /// Plans the route along one branch, from the requested backup or else from the newest
    /// undamaged one.
    fn route_along_branch(
        &self,
        branch: &TimelineBranch,
        requested: RestoreTargetSpec<'_>,
        live: Option<&LiveCluster>,
    ) -> Result<RestoreRoute, Vec<String>> {
        let is_usable = |it: &&ArchivedBackup| {
            requested.to.is_none_or(|to| it.finished_at <= to)
                && it.is_on_history(branch.system, &branch.line)
        };
        let mut usable: Vec<_> = self.backups.iter().filter(is_usable).collect();
        usable.sort_by_key(|it| Reverse((it.finished_at, it.start)));
        let Some(newest) = usable.first() else {
            let why = "no backup can reach the target time: none was taken between the last \
                upgrade or restore and that time";
            return Err(vec![why.to_owned()]);
        };
        let way = |backup| self.route_from_backup(backup, branch, requested.to, live);
        let with_damage =
            |why: String| match newest.damage_description().filter(|_| way(newest).is_ok()) {
                Some(damage) => {
                    vec![why, damage, format!("to restore it anyway, add --backup {}", newest.id)]
                }
                None => vec![why],
            };
        let at =
            match requested.backup {
                Some(id) => usable.iter().position(|it| it.id == id).ok_or_else(|| {
                    let ids: Vec<_> =
                        usable.iter().take(MAX_LISTED_BACKUPS).map(|it| it.id.as_str()).collect();
                    vec![
                        self.unusable_backup_message(id, requested.to),
                        format!("these backups can reach the target: {}", ids.join(", ")),
                    ]
                })?,
                None => usable.iter().position(|it| it.damage.is_none()).ok_or_else(|| {
                    let why = way(newest).err();
                    with_damage(why.unwrap_or_else(|| {
                        "no undamaged backup can reach the target time".to_owned()
                    }))
                })?,
            };
        let mut route = way(usable[at]).map_err(with_damage)?;
        // Skip entries with the same id, which come from a copy of the repository.
        let older =
            usable[at..].iter().filter(|it| it.damage.is_none() && it.id != route.backup.id);
        let fallback = |found: Option<&&ArchivedBackup>| {
            found
                .filter(|it| self.route_from_backup(it, branch, requested.to, live).is_ok())
                .map(|it| it.id.clone())
        };
        let fallback_chain = fallback(older.clone().find(|it| it.full_id != route.backup.full_id));
        let fallback_backup = fallback(older.clone().next());
        let mut caveats = match requested.backup {
            Some(_) => Vec::from_iter(
                route
                    .backup
                    .damage_description()
                    .map(|it| it + "; the restored data will be damaged too"),
            ),
            None => {
                let damaged = usable[..at]
                    .iter()
                    .take(MAX_LISTED_BACKUPS)
                    .filter_map(|it| it.damage_description());
                damaged.map(|it| it + "; an older backup is used instead").collect()
            }
        };
        caveats.append(&mut route.caveats);
        Ok(RestoreRoute { fallback_backup, fallback_chain, caveats, ..route })
    }

    /// Explains why the backup that an operator requested cannot be used.
    fn unusable_backup_message(&self, id: &str, to: Option<WallMs>) -> String {
        match self.backups.iter().find(|it| it.id == id) {
            None => match self.incomplete.iter().find(|(it, _)| it.id == id) {
                Some((_, why)) => chains::cannot_restore(id, why),
                None => format!("the archive has no backup {id}"),
            },
            Some(it) if to.is_some_and(|to| it.finished_at > to) => {
                format!(
                    "backup {id} ended at {}, which is after the target time",
                    format_utc(it.finished_at)
                )
            }
            Some(_) => format!(
                "backup {id} belongs to a different timeline history; choose a timeline with \
                 --timeline"
            ),
        }
    }

    /// Plans the route from a backup to the time `to`, or to the end of the branch's archived WAL
    /// if `to` is `None`.
    fn route_from_backup(
        &self,
        backup: &ArchivedBackup,
        branch: &TimelineBranch,
        to: Option<WallMs>,
        live: Option<&LiveCluster>,
    ) -> Result<RestoreRoute, String> {
        backup.restore_blocker().map_or(Ok(()), Err)?;
        let (system, line) = (branch.system, branch.line.clone());
        let live = live.filter(|live| live.system == system);
        let size = backup.segment_bytes(live.map(|live| live.segment_bytes));
        let size = size.ok_or(format!(
            "backup {} cannot be used, because the backup program lists LSNs for it that do not \
             match its first WAL segment",
            backup.id
        ))?;
        let archived = |number| self.archived_at(system, &line.segment_file_name(number, size));
        let ours = self.segments.keys().filter(|(of, _)| *of == system);
        let (start, stop) = backup.segments(size);
        let mut last_archived =
            self.last_archived((system, &line, size)).map_or(stop, |last| last.max(stop));
        let beyond = to.and_then(|to| {
            self.first_archived_after((system, &line, size), stop..=last_archived, to)
        });
        let mut last = beyond.unwrap_or(last_archived);
        let is_here = |number| {
            live.is_some_and(|live| live.files.contains(&line.segment_file_name(number, size)))
        };
        let gap = (start..=last_archived).find(|it| archived(*it).is_none() && !is_here(*it));
        let may_end_with_backup =
            to == Some(backup.finished_at) && gap.is_none_or(|gap| gap > stop);
        let mut caveats = Vec::new();
        match gap {
            Some(gap) if may_end_with_backup => {
                caveats.extend((gap <= last).then(|| {
                    format!(
                        "the WAL after backup {} is missing, so the restore stops at the end of \
                         that backup",
                        backup.id
                    )
                }));
                (last, last_archived) = (last.min(gap - 1), gap - 1);
            }
            Some(gap) if gap <= last => {
                return Err(missing_segment_message(
                    backup,
                    &line.segment_file_name(gap, size),
                    gap > stop,
                ));
            }
            _ => {}
        }
        let timelines = ours.filter_map(|(_, name)| timeline_of(name));
        let histories = self.histories.keys().filter(|(of, _)| *of == system).map(|it| it.1);
        Ok(RestoreRoute {
            backup: backup.clone(),
            fallback_backup: None,
            fallback_chain: None,
            newest_timeline: timelines.chain(histories).fold(line.timeline, u32::max),
            line,
            segment_bytes: size,
            segments: (start, last),
            last_archived,
            may_end_with_backup,
            foreign_wal_error: None,
            history_reason: None,
            caveats,
        })
    }
}

/// Builds the error message for a missing WAL segment. `is_later` is true if the backup itself does
/// not need that segment.
fn missing_segment_message(backup: &ArchivedBackup, segment: &str, is_later: bool) -> String {
    let (id, ended) = (&backup.id, format_utc(backup.finished_at));
    if is_later {
        format!(
            "the archive lacks the WAL segment {segment}, which is needed between backup {id} and \
             the target. Choose a time that `regent status` shows as restorable. The target \
             time {ended} restores that backup without later WAL"
        )
    } else {
        format!("the archive lacks the WAL segment {segment}, which backup {id} needs")
    }
}
