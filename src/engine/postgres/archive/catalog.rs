//! Parses the backup program's listing of an archive: base backups, WAL segments and timeline
//! history files.
//!
//! File times come from the storage, and copying a repository resets them. They are therefore used
//! only to estimate how much WAL a target time needs and to rule out a timeline history, never to
//! choose one.

use std::collections::{BTreeMap, BTreeSet};

use regent_core::backup::BackupType;
use regent_core::role::Lsn;
use regent_core::time::WallMs;

use super::backup::{ArchivedBackup, ChainLink, segment_of, timeline_of};
use super::histories::{BACKUP_SLACK_MS, TimelineBranch};
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::wal::pg_wal;
use crate::postgres::wal::timeline_history::{self, TimelineHistory};

/// The parsed output of the backup program's `list` command.
#[derive(Clone, Debug, Default)]
pub(in crate::postgres) struct ArchiveCatalog {
    /// The backups whose chain is complete.
    pub backups: Vec<ArchivedBackup>,
    /// The other backups, each with the reason why it cannot be restored.
    pub(super) incomplete: Vec<(ArchivedBackup, String)>,
    /// The reasons in the `unusable` lines, keyed by backup id.
    pub(super) unusable: BTreeMap<String, String>,
    /// The `chain` lines, keyed by backup id.
    pub(super) links: BTreeMap<String, ChainLink>,
    /// The types besides `Full` that the backup program can take.
    pub(super) other_types: Vec<BackupType>,
    /// Time at which each WAL segment was archived, keyed by system identifier and file name.
    pub(super) segments: BTreeMap<(u64, String), WallMs>,
    /// Timeline histories, keyed by system identifier and timeline.
    pub(super) histories: BTreeMap<(u64, u32), TimelineHistory>,
    /// Reported damage, keyed by backup id.
    damage: BTreeMap<String, String>,
    /// The parts of the archive that the backup program could not list, each with the cause.
    pub unreadable: Vec<String>,
    /// Other warnings of the backup program.
    pub warnings: Vec<String>,
    /// True if the backup program supports the `update` command.
    pub can_update: bool,
}

/// State of this instance's current data directory, whose WAL is newer than the archive's.
#[derive(Clone, Debug, Default)]
pub(in crate::postgres) struct LiveCluster {
    pub system: u64,
    pub timeline: u32,
    pub segment_bytes: u64,
    pub checkpoint: Lsn,
    pub version: u32,
    pub histories: BTreeMap<u32, String>,
    pub files: BTreeSet<String>,
}

fn parse_unix_seconds(word: &str) -> Option<WallMs> {
    word.parse::<u64>().ok()?.checked_mul(1_000).map(WallMs)
}

impl TimelineHistory {
    /// Returns the name of the WAL file that holds segment `number`. A segment that contains a
    /// timeline switch belongs to the newer timeline.
    pub(in crate::postgres) fn segment_file_name(&self, number: u64, segment_bytes: u64) -> String {
        let older = self.ancestors.iter().find(|it| number < it.end.0 / segment_bytes);
        let timeline = older.map_or(self.timeline, |it| it.timeline);
        format!(
            "{timeline:08X}{}",
            pg_wal::segment_number(Lsn(number * segment_bytes), segment_bytes)
        )
    }
}

impl LiveCluster {
    /// Reads the state of the data directory. Returns `None` if it contains no readable cluster.
    pub async fn read(
        options: &PostgresOptions,
        programs: &PostgresPrograms,
    ) -> Result<Option<Self>, DiskError> {
        let dir = &options.data_dir;
        let Ok(cluster) = pg_control::read(dir, programs).await else { return Ok(None) };
        let histories =
            timeline_history::read_all(dir)?.into_iter().map(|it| (it.timeline, it.text)).collect();
        Ok(Some(Self {
            system: cluster.system_identifier,
            timeline: pg_wal::newest_timeline(dir, cluster.timeline)?,
            segment_bytes: cluster.segment_bytes,
            checkpoint: cluster.checkpoint,
            version: cluster.version,
            histories,
            files: durable::list_dir(&dir.join("pg_wal"))?.into_iter().collect(),
        }))
    }

    pub fn timeline_history(&self) -> TimelineHistory {
        TimelineHistory::parse(
            self.timeline,
            self.histories.get(&self.timeline).map_or("", String::as_str),
        )
    }
}

impl ArchiveCatalog {
    /// Parses one line of `list` output, and returns `None` if the line is malformed. Unknown line
    /// types are ignored, because they belong to a later version of the backup program contract.
    pub fn parse_line(&mut self, line: &str) -> Option<()> {
        let words: Vec<_> = line.split_whitespace().collect();
        match words[..] {
            ["backup", id, system, version, ended, bytes, spaces, first, start, stop, ..] => {
                self.backups.push(ArchivedBackup {
                    id: id.to_owned(),
                    system: system.parse().ok()?,
                    version: version.parse().ok()?,
                    finished_at: parse_unix_seconds(ended)?,
                    bytes: bytes.parse().ok()?,
                    tablespace_count: spaces.parse().ok()?,
                    kind: BackupType::Full,
                    parent: None,
                    stored_bytes: None,
                    started_at: None,
                    full_id: id.to_owned(),
                    full_finished_at: parse_unix_seconds(ended)?,
                    damage: self.damage.get(id).cloned(),
                    warnings: Vec::new(),
                    first_segment: timeline_of(first).map(|_| first.to_owned())?,
                    start: start.parse().ok()?,
                    stop: stop.parse().ok()?,
                });
            }
            ["wal", system, name, at, ..] => {
                self.segments
                    .insert((system.parse().ok()?, name.to_owned()), parse_unix_seconds(at)?);
            }
            ["history", system, name, at, ref text @ ..] => {
                parse_unix_seconds(at)?;
                let line =
                    TimelineHistory::parse(timeline_of(name)?, &text.join(" ").replace(';', "\n"));
                self.histories.insert((system.parse().ok()?, line.timeline), line);
            }
            ["damaged", id, ref why @ ..] => {
                self.damage.insert(id.to_owned(), why.join(" "));
                let named = self.backups.iter_mut().filter(|it| it.id == id);
                named.for_each(|it| it.damage = Some(why.join(" ")));
            }
            ["chain", id, kind, parent, stored, started, ..] => {
                let (kind, parent) = (BackupType::parse(kind)?, (parent != "-").then_some(parent));
                if (kind == BackupType::Full) != parent.is_none() {
                    return None;
                }
                let link = ChainLink {
                    kind,
                    parent: parent.map(str::to_owned),
                    stored_bytes: stored.parse().ok()?,
                    started_at: parse_unix_seconds(started)?,
                };
                self.links.insert(id.to_owned(), link);
            }
            ["unusable", id, ref why @ ..] => {
                drop(self.unusable.insert(id.to_owned(), why.join(" ")))
            }
            ["can", "update"] => self.can_update = true,
            ["can", kind] => self.other_types.extend(BackupType::parse(kind)),
            ["unreadable", ref why @ ..] => self.unreadable.push(why.join(" ")),
            ["warning", ref why @ ..] => self.warnings.push(why.join(" ")),
            ["backup" | "wal" | "history" | "damaged" | "chain", ..] => return None,
            _ => {}
        }
        Some(())
    }

    /// Returns true if the segment is missing although an earlier one is archived. That is a real
    /// gap, because retention removes only the oldest segments.
    pub fn has_gap_at(&self, system: u64, name: &str) -> bool {
        let key = (system, name.to_owned());
        !self.segments.contains_key(&key)
            && self.segments.range((system, String::new())..key).next().is_some()
    }

    /// Returns the time at which a segment was archived, or `None` if the archive lacks it.
    pub fn archived_at(&self, system: u64, name: &str) -> Option<WallMs> {
        self.segments.get(&(system, name.to_owned())).copied()
    }

    /// Returns the system identifiers for which the archive has a backup or WAL.
    pub fn system_identifiers(&self) -> BTreeSet<u64> {
        let of_wal = self.segments.keys().map(|(system, _)| *system);
        let backups = self.backups.iter().chain(self.incomplete.iter().map(|(it, _)| it));
        of_wal.chain(backups.map(|it| it.system)).collect()
    }

    /// Returns a message for each unreadable part of the archive, each incomplete chain, and each
    /// warning of the backup program.
    pub fn listing_warnings(&self) -> Vec<String> {
        let parts =
            self.unreadable.iter().map(|it| format!("a part of the archive cannot be read: {it}"));
        parts
            .chain(self.incomplete_chain_warnings())
            .chain(self.warnings.iter().map(|it| format!("warning from the backup program: {it}")))
            .collect()
    }

    /// Returns the time at which the newest segment of a system was archived. Returns `None` if the
    /// file times cannot be trusted: if the newest backup's first segment is dated after that
    /// backup, the repository may have been copied.
    fn last_archived_at(&self, system: u64) -> Option<WallMs> {
        let backup =
            self.backups.iter().filter(|it| it.system == system).max_by_key(|it| it.finished_at)?;
        let first = self.archived_at(system, &backup.first_segment)?;
        let times = self.segments.iter().filter(|((of, _), _)| *of == system).map(|(_, at)| *at);
        times.max().filter(|_| first.0 <= backup.finished_at.0 + BACKUP_SLACK_MS)
    }

    /// Returns true if the archive lists this WAL segment.
    pub fn has_segment(&self, system: u64, name: &str) -> bool {
        self.segments.contains_key(&(system, name.to_owned()))
    }

    fn timeline_history(
        &self,
        system: u64,
        timeline: u32,
        live: Option<&LiveCluster>,
    ) -> TimelineHistory {
        let own = live
            .filter(|live| live.system == system && live.timeline == timeline)
            .map(LiveCluster::timeline_history);
        let of_descendant = || {
            let mut all = self.histories.iter().filter(|((of, _), _)| *of == system);
            let ancestors = all.find_map(|(_, line)| {
                let at = line.ancestors.iter().position(|it| it.timeline == timeline)?;
                Some(line.ancestors[..at].to_vec())
            });
            TimelineHistory { timeline, ancestors: ancestors.unwrap_or_default() }
        };
        self.histories.get(&(system, timeline)).cloned().or(own).unwrap_or_else(of_descendant)
    }

    fn branch(&self, system: u64, timeline: u32, live: Option<&LiveCluster>) -> TimelineBranch {
        let own = live.filter(|live| live.system == system);
        let backup = self.backups.iter().find(|it| it.system == system);
        // A major upgrade keeps the WAL segment size.
        let likely = live.map(|live| live.segment_bytes);
        let size = backup.or(self.backups.first()).and_then(|it| it.segment_bytes(likely));
        let (line, size) =
            (self.timeline_history(system, timeline, live), size.unwrap_or(16 << 20));
        let on = |line: &TimelineHistory, name: &str| {
            segment_of(name, size).filter(|it| line.segment_file_name(*it, size) == name)
        };
        let archived = self.segments.keys().filter(|(of, _)| *of == system).map(|(_, name)| name);
        let own_line = own.map(LiveCluster::timeline_history);
        let is_current =
            |name: &&String| own_line.as_ref().is_some_and(|line| on(line, name).is_some());
        let here = own.into_iter().flat_map(|live| &live.files).filter(is_current);
        let numbers: BTreeSet<_> =
            archived.clone().chain(here).filter_map(|name| on(&line, name)).collect();
        let is_own = |name: &String| timeline_of(name) == Some(timeline);
        let is_live = own.is_some_and(|live| live.timeline == timeline);
        TimelineBranch {
            system,
            segment_bytes: size,
            version: backup.map(|it| it.version).or(own.map(|live| live.version)),
            segment_numbers: numbers.into_iter().collect(),
            last_own_segment: archived
                .filter(|name| is_own(name))
                .filter_map(|it| segment_of(it, size))
                .max(),
            is_live,
            last_archived_at: self.last_archived_at(system),
            line,
        }
    }

    /// Returns every timeline that the archive or this instance knows, each with its ancestors.
    pub fn timelines(&self, live: Option<&LiveCluster>) -> Vec<TimelineBranch> {
        let named = |(system, name): (u64, &str)| Some((system, timeline_of(name)?));
        let segments = self.segments.keys().map(|(system, name)| (*system, name.as_str()));
        let backups = self.backups.iter().map(|it| (it.system, it.first_segment.as_str()));
        let mut all: BTreeSet<_> = segments.chain(backups).filter_map(named).collect();
        all.extend(
            self.histories.keys().copied().chain(live.map(|live| (live.system, live.timeline))),
        );
        all.into_iter().map(|(system, timeline)| self.branch(system, timeline, live)).collect()
    }
}
