//! Reads and writes timeline history files, and finds where two timelines diverge.
//!
//! The history file of timeline T lists T's ancestors, each with the LSN at which its successor
//! forks from it. T itself continues from the last of these LSNs.
//!
//! PostgreSQL records the *target* timeline of a recovery as the parent, even if replay stopped on
//! an ancestor of that target. The LSNs in such a file decrease:
//!
//! ```text
//! as written        as meant
//! 1  0/58000A0      1  0/2420D20
//! 2  0/2420D20
//! ```
//!
//! A restore corrects its own file, but archives may contain such files from release 0.2.0 and from
//! other tools. `TimelineHistory::parse` therefore normalizes every file, so that no other code
//! sees decreasing LSNs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use regent_core::role::Lsn;

use crate::error::DiskError;
use crate::facts::{TimelineHistoryEntry, TimelineHistoryFile};
use crate::postgres::pgdata::durable::{self, FileOwner};

/// A timeline with its ancestors, oldest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TimelineHistory {
    pub timeline: u32,
    pub ancestors: Vec<TimelineHistoryEntry>,
}

/// Parses the entries of a history file as written, each with the rest of its line. Like
/// PostgreSQL, it skips lines that are not entries.
fn raw_entries(text: &str) -> impl Iterator<Item = (TimelineHistoryEntry, &str)> {
    text.lines().filter_map(|line| {
        let (timeline, rest) = line.trim_start().split_once(char::is_whitespace)?;
        let end = rest.split_whitespace().next()?.parse().ok()?;
        Some((TimelineHistoryEntry { timeline: timeline.parse().ok()?, end }, rest))
    })
}

/// Parses the entries of a history file, dropping the timelines that replay never reached.
fn normalized_entries(text: &str) -> Vec<(TimelineHistoryEntry, &str)> {
    let mut all: Vec<(TimelineHistoryEntry, &str)> = Vec::new();
    for (mut entry, rest) in raw_entries(text) {
        while let Some((older, _)) = all.pop_if(|(older, _)| older.end > entry.end) {
            entry.timeline = older.timeline;
        }
        all.push((entry, rest));
    }
    all
}

/// Rewrites the text of a history file so that its LSNs never decrease. Returns `None` if no
/// correction is needed.
pub(crate) fn corrected_text(text: &str) -> Option<String> {
    let entries = normalized_entries(text);
    let lines = entries.iter().map(|(it, rest)| format!("{}\t{rest}\n", it.timeline));
    (entries.len() < raw_entries(text).count()).then(|| lines.collect::<Vec<_>>().join("\n"))
}

impl TimelineHistory {
    /// Parses the text of a history file. The LSNs in the result never decrease.
    pub(crate) fn parse(timeline: u32, text: &str) -> Self {
        Self {
            timeline,
            ancestors: normalized_entries(text).into_iter().map(|(entry, _)| entry).collect(),
        }
    }

    /// Formats this history as the contents of a history file.
    pub(crate) fn to_file_text(&self) -> String {
        let one = |it: &TimelineHistoryEntry| {
            format!("{}\t{}\tno reason is known\n", it.timeline, it.end)
        };
        self.ancestors.iter().map(one).collect::<Vec<_>>().join("\n")
    }

    /// Returns the ancestors and the timeline itself, oldest first, each with its end LSN. The last
    /// entry ends at `end`.
    fn entries_until(&self, end: Lsn) -> Vec<TimelineHistoryEntry> {
        let last = TimelineHistoryEntry { timeline: self.timeline, end };
        self.ancestors.iter().copied().chain([last]).collect()
    }

    /// Returns the last LSN that both histories share, given that this one's WAL ends at `end`, or
    /// `None` if they share no timeline. Comparing timeline numbers is not enough, because two
    /// instances that fork independently at different LSNs both choose the next number.
    pub(crate) fn last_common_lsn(&self, end: Lsn, other: &Self) -> Option<Lsn> {
        let (mine, theirs) = (self.entries_until(end), other.entries_until(Lsn(u64::MAX)));
        // If a history file is missing, that history starts in the middle of the other one, so
        // align them first.
        let begin =
            |line: &[TimelineHistoryEntry], at: u32| line.iter().position(|s| s.timeline == at);
        let (mine, theirs) =
            match (begin(&theirs, mine[0].timeline), begin(&mine, theirs[0].timeline)) {
                (Some(skip), _) => (&mine[..], &theirs[skip..]),
                (None, Some(skip)) => (&mine[skip..], &theirs[..]),
                (None, None) => return None,
            };
        let mut shared = None;
        for (here, there) in mine.iter().zip(theirs) {
            if here.timeline != there.timeline {
                break;
            }
            shared = Some(here.end.min(there.end));
            if here.end != there.end {
                break;
            }
        }
        shared
    }

    /// Splits the range `from..to` by timeline, and returns the timeline, start LSN and end LSN of
    /// each part.
    pub(crate) fn ranges_by_timeline(&self, from: Lsn, to: Lsn) -> Vec<(u32, Lsn, Lsn)> {
        let mut begin = Lsn(0);
        let mut pieces = Vec::new();
        for entry in self.entries_until(to) {
            let (a, b) = (begin.max(from), entry.end.min(to));
            if a < b {
                pieces.push((entry.timeline, a, b));
            }
            begin = entry.end;
        }
        pieces
    }
}

fn wal_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("pg_wal")
}

pub(crate) fn file_name(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

/// Reads all history files in `pg_wal`.
pub(crate) fn read_all(data_dir: &Path) -> Result<Vec<TimelineHistoryFile>, DiskError> {
    let dir = wal_dir(data_dir);
    let mut files = Vec::new();
    for name in durable::list_dir(&dir)? {
        let Some(timeline) = name.strip_suffix(".history") else { continue };
        let Ok(timeline) = u32::from_str_radix(timeline, 16) else { continue };
        if let Some(text) = durable::read(&dir.join(&name))? {
            files.push(TimelineHistoryFile { timeline, text });
        }
    }
    Ok(files)
}

/// Reads the history of `timeline`. If its history file is missing, the result has no ancestors.
pub(crate) fn read_history(data_dir: &Path, timeline: u32) -> Result<TimelineHistory, DiskError> {
    let text = durable::read(&wal_dir(data_dir).join(file_name(timeline)))?.unwrap_or_default();
    Ok(TimelineHistory::parse(timeline, &text))
}

/// Corrects the history file of a `timeline` that a recovery has just created, so that its parent
/// is the timeline on which replay stopped. Must run before an archiver or a standby reads the
/// file.
pub(crate) fn correct_history_file(
    data_dir: &Path,
    timeline: u32,
    owner: FileOwner,
) -> Result<TimelineHistory, DiskError> {
    let path = wal_dir(data_dir).join(file_name(timeline));
    let text = durable::read(&path)?.unwrap_or_default();
    corrected_text(&text).map_or(Ok(()), |text| durable::write(&path, &text, owner))?;
    Ok(TimelineHistory::parse(timeline, &text))
}

/// Contents of a placeholder history file, which only keeps PostgreSQL from choosing that timeline
/// number. PostgreSQL reads it as a timeline unrelated to any other.
const PLACEHOLDER_TEXT: &str = "# regent: this number may be taken by another instance\n";

/// Maximum number of timeline numbers that a promotion may skip. Each needs a placeholder file.
const MAX_SKIPPED_TIMELINES: u32 = 10_000;
/// Maximum number of timelines below the server's own for which missing history files are written.
/// Each file costs an fsync.
const MAX_BACKFILLED_TIMELINES: u32 = 1_000;

/// Writes placeholder history files so that a promotion cannot choose a timeline below `least`.
/// PostgreSQL chooses the first number after its own that has no history file.
///
/// # Errors
/// Returns `DiskError::TimelineMade` if `least` or a higher timeline already has a real history
/// file here, and `DiskError::TimelineFar` if `least` is implausibly far from `own`.
pub(crate) fn reserve(
    data_dir: &Path,
    own: u32,
    least: u32,
    owner: FileOwner,
) -> Result<(), DiskError> {
    if least.saturating_sub(own) > MAX_SKIPPED_TIMELINES {
        return Err(DiskError::TimelineFar { own, least });
    }
    let taken = read_all(data_dir)?;
    if let Some(made) =
        taken.iter().find(|file| file.timeline >= least && file.text != PLACEHOLDER_TEXT)
    {
        return Err(DiskError::TimelineMade(made.timeline));
    }
    // Start from the parent timeline, because a server that has replayed no record of `own` is
    // still on the parent.
    let parent =
        read_history(data_dir, own)?.ancestors.last().map_or(own, |parent| parent.timeline);
    for timeline in
        parent.max(own.saturating_sub(MAX_BACKFILLED_TIMELINES)).saturating_add(1)..least
    {
        if !taken.iter().any(|file| file.timeline == timeline) {
            durable::write(&wal_dir(data_dir).join(file_name(timeline)), PLACEHOLDER_TEXT, owner)?;
        }
    }
    Ok(())
}

/// Returns the newest timeline up to `most` whose history file is not a placeholder, or 0 if there
/// is none.
pub(crate) fn newest_real_timeline(data_dir: &Path, most: u32) -> Result<u32, DiskError> {
    let made = read_all(data_dir)?.into_iter().filter(|file| file.text != PLACEHOLDER_TEXT);
    Ok(made.map(|file| file.timeline).filter(|timeline| *timeline <= most).max().unwrap_or(0))
}

/// Prepares for a start on `timeline`: ensures that the lower timelines have history files, and
/// removes placeholders for higher ones.
///
/// PostgreSQL probes timeline numbers one by one. A starting standby stops at the first gap and
/// uses the preceding file as its target. A streaming standby requests every file from its
/// upstream, and gives up if one is missing. A fresh clone has only the file of its own timeline.
pub(crate) fn backfill_history_files(
    data_dir: &Path,
    timeline: u32,
    owner: FileOwner,
) -> Result<(), DiskError> {
    remove_placeholders(data_dir, timeline)?;
    let there = read_all(data_dir)?;
    let own = there.iter().find(|file| file.timeline == timeline);
    let ancestors = own.map(|own| ancestor_histories(&own.text)).unwrap_or_default();
    for number in timeline.saturating_sub(MAX_BACKFILLED_TIMELINES).max(2)..timeline {
        let present = there.iter().find(|file| file.timeline == number);
        if present.is_none_or(|file| file.text == PLACEHOLDER_TEXT) {
            let text = ancestors.get(&number).copied().unwrap_or(PLACEHOLDER_TEXT);
            durable::write_if_changed(&wal_dir(data_dir).join(file_name(number)), text, owner)?;
        }
    }
    Ok(())
}

/// Removes the history files of later timelines that fork from `own` before `end`, which streaming
/// may have fetched. Otherwise a starting standby would choose the newest as its target, and then
/// refuse to start or skip its own WAL.
pub(crate) fn remove_forks(
    data_dir: &Path,
    own: &TimelineHistory,
    end: Lsn,
) -> Result<(), DiskError> {
    for file in read_all(data_dir)?.into_iter().filter(|file| file.timeline > own.timeline) {
        if own.last_common_lsn(end, &TimelineHistory::parse(file.timeline, &file.text)) != Some(end)
        {
            remove(data_dir, file.timeline)?;
        }
    }
    Ok(())
}

/// Removes the history file of `timeline`, if it exists.
pub(crate) fn remove(data_dir: &Path, timeline: u32) -> Result<(), DiskError> {
    durable::remove(&wal_dir(data_dir).join(file_name(timeline)))
}

/// Reconstructs the ancestors' history files from the text of one history file. This works because
/// a promotion copies the parent's file and appends an empty line and one entry.
fn ancestor_histories(text: &str) -> BTreeMap<u32, &str> {
    let (mut histories, mut at) = (BTreeMap::new(), 0);
    for line in text.split_inclusive('\n') {
        let before = &text[..at];
        if let Some(entry) = TimelineHistory::parse(0, line).ancestors.first()
            && !TimelineHistory::parse(0, before).ancestors.is_empty()
        {
            let parent = before.strip_suffix('\n').filter(|rest| rest.ends_with('\n'));
            histories.insert(entry.timeline, parent.unwrap_or(before));
        }
        at += line.len();
    }
    histories
}

/// Removes the placeholder history files from `timeline` upward, including those copied from
/// another instance. Otherwise a starting standby would choose the newest placeholder as its
/// target, and find that it does not descend from its own timeline.
pub(crate) fn remove_placeholders(data_dir: &Path, timeline: u32) -> Result<(), DiskError> {
    for file in read_all(data_dir)? {
        if file.text == PLACEHOLDER_TEXT && file.timeline >= timeline {
            remove(data_dir, file.timeline)?;
        }
    }
    Ok(())
}

/// Copies all history files into another directory.
pub(crate) fn copy_all(data_dir: &Path, into: &Path, owner: FileOwner) -> Result<(), DiskError> {
    for file in read_all(data_dir)? {
        durable::write(&into.join(file_name(file.timeline)), &file.text, owner)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn line(timeline: u32, text: &str) -> TimelineHistory {
        TimelineHistory::parse(timeline, text)
    }

    #[test]
    fn two_lines_part_where_the_first_of_them_leaves_the_last_common_timeline() {
        let old = line(1, "");
        let new = line(2, "1\t0/500\tno recovery target specified\n");
        assert_eq!(old.last_common_lsn(Lsn(0x600), &new), Some(Lsn(0x500)));
        assert_eq!(old.last_common_lsn(Lsn(0x400), &new), Some(Lsn(0x400)));
        assert_eq!(new.last_common_lsn(Lsn(0x900), &new), Some(Lsn(0x900)));
        let third = line(3, "1\t0/500\tx\n2\t0/800\ty\n");
        assert_eq!(new.last_common_lsn(Lsn(0x900), &third), Some(Lsn(0x800)));
        let side = line(4, "1\t0/450\tx\n");
        assert_eq!(third.last_common_lsn(Lsn(0x900), &side), Some(Lsn(0x450)));
        assert_eq!(line(7, "").last_common_lsn(Lsn(1), &new), None);
        // Timeline 2 was made twice, from two places of 1.
        let twin = line(2, "1\t0/700\tno recovery target specified\n");
        assert_eq!(new.last_common_lsn(Lsn(0x900), &twin), Some(Lsn(0x500)));
        assert_eq!(twin.last_common_lsn(Lsn(0x900), &third), Some(Lsn(0x500)));
        // The history file of one is gone.
        assert_eq!(line(2, "").last_common_lsn(Lsn(0x900), &third), Some(Lsn(0x800)));
        assert_eq!(third.last_common_lsn(Lsn(0x900), &line(2, "")), Some(Lsn(0x800)));
    }

    #[test]
    fn numbers_are_kept_until_the_next_start_and_never_given_twice() {
        let name = format!("regent-timelines-{}", std::process::id());
        let dir = std::env::temp_dir().join(name);
        std::fs::create_dir_all(wal_dir(&dir)).unwrap();
        let owner = FileOwner::default();
        let known = |dir: &Path| {
            let files = read_all(dir).unwrap();
            files.into_iter().map(|file| file.timeline).collect::<Vec<_>>()
        };
        durable::write(&wal_dir(&dir).join(file_name(3)), "1\t0/500\tx\n", owner).unwrap();
        reserve(&dir, 1, 6, owner).unwrap();
        assert_eq!(known(&dir), [2, 3, 4, 5]);
        reserve(&dir, 4, 6, owner).unwrap();
        remove_placeholders(&dir, 0).unwrap();
        assert_eq!(known(&dir), [3]);
        reserve(&dir, 3, 4, owner).unwrap();
        assert_eq!(known(&dir), [2, 3], "the server may still be on the parent of 3");
        remove_placeholders(&dir, 0).unwrap();
        let far = reserve(&dir, 3, 3_000_000, owner);
        assert!(matches!(far, Err(DiskError::TimelineFar { .. })), "{far:?}");
        let again = reserve(&dir, 1, 3, owner);
        assert!(matches!(again, Err(DiskError::TimelineMade(3))), "{again:?}");
        assert_eq!(known(&dir), [3]);
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_start_has_a_file_for_each_lower_number_and_the_true_one_for_each_ancestor() {
        let dir = std::env::temp_dir().join(format!("regent-laid-{}", std::process::id()));
        std::fs::create_dir_all(wal_dir(&dir)).unwrap();
        let (third, sixth) = ("1\t0/500\tx\n", "1\t0/500\tx\n\n3\t0/800\ty\n");
        for (timeline, text) in
            [(3, PLACEHOLDER_TEXT), (4, "1\t0/400\tz\n"), (6, sixth), (7, PLACEHOLDER_TEXT)]
        {
            durable::write(&wal_dir(&dir).join(file_name(timeline)), text, FileOwner::default())
                .unwrap();
        }
        backfill_history_files(&dir, 6, FileOwner::default()).unwrap();
        let files = read_all(&dir).unwrap();
        let files: Vec<_> = files.iter().map(|file| (file.timeline, file.text.as_str())).collect();
        assert_eq!(
            files,
            [
                (2, PLACEHOLDER_TEXT),
                (3, third),
                (4, "1\t0/400\tz\n"),
                (5, PLACEHOLDER_TEXT),
                (6, sixth)
            ]
        );
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_history_that_runs_backwards_is_read_as_the_replay_went() {
        for (text, expected) in [
            ("1\t0/500\tx\n\n2\t0/200\tbefore noon\n", "1\t0/200\tbefore noon\n"),
            ("1\t0/500\tx\n\n2\t0/800\ty\n\n3\t0/200\tz\n", "1\t0/200\tz\n"),
            ("1\t0/500\tx\n\n2\t0/800\ty\n\n3\t0/600\tz\n", "1\t0/500\tx\n\n2\t0/600\tz\n"),
            ("1\t0/500\tx\n\n2\t0/200\ty\n\n3\t0/300\tz\n", "1\t0/200\ty\n\n3\t0/300\tz\n"),
        ] {
            assert_eq!(corrected_text(text).as_deref(), Some(expected));
            assert_eq!(line(9, text), line(9, expected));
            assert_eq!(line(9, &line(9, text).to_file_text()), line(9, expected));
        }
        // A timeline without a record stays an ancestor.
        assert_eq!(corrected_text("# a note\n1\t0/500\tx\n\n2\t0/500\ty\n"), None);
        let restored = line(3, "1\t0/500\tx\n\n2\t0/200\ty\n");
        assert_eq!(
            restored.ranges_by_timeline(Lsn(0x100), Lsn(0x600)),
            [(1, Lsn(0x100), Lsn(0x200)), (3, Lsn(0x200), Lsn(0x600))]
        );
        assert_eq!(line(1, "").last_common_lsn(Lsn(0x400), &restored), Some(Lsn(0x200)));
    }

    #[test]
    fn a_range_is_cut_at_the_switches() {
        let third = line(3, "1\t0/500\tx\n\n2\t0/800\ty\n");
        assert_eq!(
            third.ranges_by_timeline(Lsn(0x480), Lsn(0x900)),
            [(1, Lsn(0x480), Lsn(0x500)), (2, Lsn(0x500), Lsn(0x800)), (3, Lsn(0x800), Lsn(0x900))]
        );
        assert_eq!(third.ranges_by_timeline(Lsn(0x850), Lsn(0x900)), [(3, Lsn(0x850), Lsn(0x900))]);
    }
}
