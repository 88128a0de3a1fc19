//! Chooses the timeline history that a restore follows, for the exact recovery target rule (R7).
//!
//! Failovers, restores, upgrades and `database back` leave several histories in one archive. Only
//! the commit timestamps in the WAL show which of them the service was on at a given time. The
//! agent commits on its primary every few seconds, so the right history is the one with the last
//! commit before the target time. If the commits are ambiguous, an operator must choose.

use async_trait::async_trait;
use regent_core::calendar::format_utc;
use regent_core::cutover::ArchiveTimelineSelector;
use regent_core::time::WallMs;

use super::backup::ArchivedBackup;
use crate::postgres::times;
use crate::postgres::wal::timeline_history::TimelineHistory;

/// Tolerance for a backup's end time, which is rounded to seconds and is later than the last commit
/// in the backup.
pub(super) const BACKUP_SLACK_MS: u64 = 60_000;

/// Maximum number of commits that a restore's staged copy makes between the service's shutdown and
/// its own.
const HANDOVER_COMMITS: usize = 3;
/// Maximum time by which the service's last commit can precede the commits that set up a restore's
/// staged copy. The gap is short because the service commits every few seconds until it stops.
const HANDOVER_SETUP_MS: u64 = 10_000;
/// Maximum number of WAL segments that a restore's staged copy writes before it stops. Cloning each
/// standby ends two segments.
const HANDOVER_SEGMENTS: usize = 64;

/// A partitioned primary can keep writing commits until its lease expires, even after a standby was
/// promoted. A server that commits for longer than this after a promotion was not replaced by that
/// promotion.
const REPLACED_WITHIN_MS: u64 = 600_000;
/// A server is considered stopped if another server's archived commits continue for this much
/// longer. The margin allows for an `archive_timeout` of five minutes.
const STOPPED_FOR_MS: u64 = 360_000;

/// A timeline with its ancestors.
#[derive(Clone, Debug)]
pub(in crate::postgres) struct TimelineBranch {
    pub system: u64,
    pub line: TimelineHistory,
    pub segment_bytes: u64,
    /// PostgreSQL major version, if a backup or the local instance reveals it.
    pub version: Option<u32>,
    /// Numbers of the segments on this history that the archive or the local instance has, in
    /// ascending order.
    pub segment_numbers: Vec<u64>,
    /// Number of the last archived segment on the timeline itself, not counting its ancestors.
    pub last_own_segment: Option<u64>,
    /// True if the local instance's data is on this timeline.
    pub is_live: bool,
    /// Time at which the newest segment of this system was archived, or `None` if the file times
    /// cannot be trusted.
    pub last_archived_at: Option<WallMs>,
}

/// A timestamp in RFC 3339 format with microseconds. The text sorts in chronological order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WalTimestamp(pub String);

/// A WAL record that shows when a server was running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WalEvent {
    /// A transaction committed or aborted.
    Commit(WalTimestamp),
    /// The server stopped, or ended its recovery.
    Stop,
    /// A standby was promoted to this timeline. This follows a [`WalEvent::Stop`]. A restore writes
    /// no such record.
    Promotion(u32, WalTimestamp),
    /// The WAL cannot be read at this point.
    Hole,
}

/// Reads the commits, shutdowns and promotions in WAL segments.
#[async_trait]
pub(super) trait WalEventReader: Send {
    /// Returns the events in segment `number` of a branch.
    async fn read_events(
        &mut self,
        branch: &TimelineBranch,
        number: u64,
    ) -> Result<Vec<WalEvent>, String>;
}

/// The WAL activity of one timeline history around a target time.
#[derive(Clone, Debug, Default)]
struct BranchActivity {
    /// Time of the last commit at or before the target time. `after` is the first later commit.
    before: Option<WalTimestamp>,
    after: Option<WalTimestamp>,
    /// True if the server stopped between the commits `before` and `after`.
    has_stop: bool,
    has_hole: bool,
    /// True if the server that committed `before` started and stopped within one segment of the
    /// commits around the target time. It may then be a restore's staged copy, which commits a few
    /// times while the service is still on its former history.
    is_brief: bool,
    /// The events that follow `after` in its segment, and the index of the next segment in
    /// `numbers`.
    remaining: (Vec<WalEvent>, usize),
}

impl From<WallMs> for WalTimestamp {
    fn from(at: WallMs) -> Self {
        Self(format_utc(at).replace('Z', "000Z"))
    }
}

impl BranchActivity {
    /// Returns true if one server committed both before and after the target time, without a stop
    /// or unreadable WAL in between.
    fn was_running(&self) -> bool {
        self.before.is_some() && self.after.is_some() && !self.has_stop && !self.has_hole
    }
}

impl TimelineBranch {
    fn has_wal(&self) -> bool {
        self.last_own_segment.is_some() || self.is_live
    }

    /// Returns the cluster's creation time, which `initdb` stores in the upper half of the system
    /// identifier.
    fn created_at(&self) -> WallMs {
        WallMs((self.system >> 32) * 1_000)
    }

    /// Returns a sort key that is higher for the later of two branches.
    fn rank(&self) -> (u64, u32) {
        (self.system, self.line.timeline)
    }

    /// Returns true if another branch contains all of this one, or if this one is older than the
    /// archive's oldest WAL.
    fn is_outdated(&self, all: &[Self]) -> bool {
        let mut same = all.iter().filter(|it| it.system == self.system && it.has_wal());
        let continues = |other: &Self| {
            let fork = other.line.ancestors.iter().find(|it| it.timeline == self.line.timeline);
            fork.is_some_and(|it| {
                self.last_own_segment.is_none_or(|last| last < it.end.0 / self.segment_bytes)
            })
        };
        !self.is_live && (self.segment_numbers.is_empty() && !self.has_wal() || same.any(continues))
    }

    /// Returns true if the service has moved from this branch's system to that of `winner`. This is
    /// used when the branch's WAL cannot be read, for example because its PostgreSQL version is not
    /// installed. It compares backups, because `database back` returns to the older system and the
    /// agent then takes a backup.
    fn was_left_for(&self, winner: &Self, backups: &[ArchivedBackup]) -> bool {
        let newest = |of: &Self| {
            backups.iter().filter(|it| it.system == of.system).map(|it| it.finished_at).max()
        };
        let times = self.last_archived_at.zip(winner.last_archived_at);
        let is_older = match newest(self) {
            Some(own) => Some(own) < newest(winner),
            None => self.system < winner.system,
        };
        is_older && times.is_none_or(|(own, theirs)| own <= theirs)
    }

    /// Returns the value that selects this branch with `--timeline`.
    fn name(&self, all: &[Self]) -> ArchiveTimelineSelector {
        let system = all.iter().any(|it| it.system != self.system).then_some(self.system);
        ArchiveTimelineSelector { system, timeline: self.line.timeline }
    }

    /// Searches for the segment with the last commit at or before `to`, and reads forward from
    /// there. Most branches end before the target time, so the search begins at the last segment.
    async fn activity(
        &self,
        to: Option<&WalTimestamp>,
        reader: &mut dyn WalEventReader,
    ) -> Result<BranchActivity, String> {
        let is_before = |time: &WalTimestamp| to.is_none_or(|to| time <= to);
        let (mut low, mut high, mut found) = (0, self.segment_numbers.len(), 0);
        while low < high {
            let probe = if high == self.segment_numbers.len() && low == 0 {
                high - 1
            } else {
                low.midpoint(high)
            };
            let mut first = None;
            for at in (low..=probe).rev() {
                let marks = reader.read_events(self, self.segment_numbers[at]).await?;
                first = marks.into_iter().find_map(|mark| match mark {
                    WalEvent::Commit(time) => Some((at, time)),
                    WalEvent::Stop | WalEvent::Promotion(..) | WalEvent::Hole => None,
                });
                if first.is_some() {
                    break;
                }
            }
            match first {
                Some((at, time)) if !is_before(&time) => high = at,
                other => (low, found) = (probe + 1, other.map_or(found, |(at, _)| at)),
            }
        }
        let (mut seen, mut last, mut has_started) = (BranchActivity::default(), None, false);
        let (mut later, mut next) = (Vec::new(), self.segment_numbers.len());
        'read: for (at, number) in self.segment_numbers.iter().enumerate().skip(found) {
            seen.has_hole |= last.replace(*number).is_some_and(|last| last + 1 != *number);
            let mut marks = reader.read_events(self, *number).await?.into_iter();
            while let Some(mark) = marks.next() {
                match mark {
                    WalEvent::Commit(time) if is_before(&time) => {
                        has_started |= seen.has_stop;
                        seen = BranchActivity { before: Some(time), ..BranchActivity::default() };
                    }
                    WalEvent::Commit(time) => {
                        seen.after = Some(time);
                        (later, next) = (marks.collect(), at + 1);
                        break 'read;
                    }
                    WalEvent::Stop => seen.has_stop = true,
                    WalEvent::Promotion(..) => {}
                    WalEvent::Hole => seen.has_hole = true,
                }
            }
        }
        seen.is_brief = (seen.has_stop
            || later.contains(&WalEvent::Stop)
            || self.may_stop_in(next, reader).await)
            && (has_started || found > 0 && self.may_stop_in(found - 1, reader).await);
        seen.remaining = (later, next);
        Ok(seen)
    }

    /// Returns true if the server stopped soon after `moment` and then started again. A restore's
    /// staged copy does that when it replaces the service, whereas a second service keeps running.
    async fn restarts_after(
        &self,
        moment: &WalTimestamp,
        (mut marks, next): (Vec<WalEvent>, usize),
        reader: &mut dyn WalEventReader,
    ) -> bool {
        let Some(moment) = times::from_rfc_3339(&moment.0) else { return false };
        let setup_ends = WalTimestamp::from(WallMs(moment.0 + HANDOVER_SETUP_MS));
        let is_late =
            |mark: &&WalEvent| !matches!(mark, WalEvent::Commit(time) if *time <= setup_ends);
        let mut numbers = self.segment_numbers.iter().skip(next).take(HANDOVER_SEGMENTS);
        loop {
            let stop = marks.iter().position(|it| *it == WalEvent::Stop).unwrap_or(marks.len());
            let (running, stopped) = marks.split_at(stop);
            if running.iter().filter(is_late).count() > HANDOVER_COMMITS {
                return false;
            }
            if stopped.iter().any(|it| matches!(it, WalEvent::Commit(_))) {
                return true;
            }
            let Some(number) = numbers.next() else { return false };
            let Ok(more) = reader.read_events(self, *number).await else { return false };
            marks.extend(more);
        }
    }

    /// Returns true if this branch was running when `rival` made its last commit before the target
    /// time. Either of them may then be a copy that archives under the service's name.
    async fn overlaps(
        &self,
        (rival, theirs): (&Self, &BranchActivity),
        is_to_end: bool,
        reader: &mut dyn WalEventReader,
    ) -> bool {
        // A later history that ended while this one was running may be the service's own, on a host
        // with a slow clock.
        let is_later_end = is_to_end && rival.rank() > self.rank();
        // The local instance's history is trusted. So is another system's, because an upgrade's
        // copy always runs alongside the service.
        let may_be_foreign = !self.is_live
            && rival.system == self.system
            && (rival.rank() < self.rank() || theirs.after.is_none());
        let Some(last) = theirs.before.as_ref().filter(|_| is_later_end || may_be_foreign) else {
            return false;
        };
        let Ok(then) = self.activity(Some(last), reader).await else { return true };
        if !then.was_running() || then.before == theirs.before {
            return false;
        }
        let is_staged = match is_later_end {
            // When a restore goes back to before an upgrade, its staged copy always runs alongside
            // a later system.
            true => then.is_brief && rival.system != self.system,
            false => self.restarts_after(last, then.remaining, reader).await,
        };
        !is_staged && !self.has_replaced(rival, reader).await
    }

    /// Returns true if this branch forked from `rival` in a failover, and `rival` stopped soon
    /// afterwards.
    async fn has_replaced(&self, rival: &Self, reader: &mut dyn WalEventReader) -> bool {
        if rival.is_live || rival.system != self.system || rival.rank() > self.rank() {
            return false;
        }
        let is_shared = |timeline: u32| {
            timeline == rival.line.timeline
                || rival.line.ancestors.iter().any(|it| it.timeline == timeline)
        };
        let children = self.line.ancestors.iter().skip(1).map(|it| it.timeline);
        let mut forks = children.chain([self.line.timeline]).zip(&self.line.ancestors);
        let Some((child, parent)) = forks.find(|(child, _)| !is_shared(*child)) else {
            return false;
        };
        let marks =
            reader.read_events(self, parent.end.0 / self.segment_bytes).await.unwrap_or_default();
        let promoted = marks.iter().find_map(|mark| match mark {
            WalEvent::Promotion(timeline, time) if *timeline == child => {
                times::from_rfc_3339(&time.0)
            }
            _ => None,
        });
        let Some(promoted) = promoted else { return false };
        let (Some(theirs), Some(own)) =
            (rival.last_commit(reader).await, self.last_commit(reader).await)
        else {
            return false;
        };
        theirs.0 <= promoted.0 + REPLACED_WITHIN_MS && theirs.0 + STOPPED_FOR_MS < own.0
    }

    async fn last_commit(&self, reader: &mut dyn WalEventReader) -> Option<WallMs> {
        times::from_rfc_3339(&self.activity(None, reader).await.ok()?.before?.0)
    }

    /// Returns true if a server may have started or stopped in the segment at index `at` of
    /// `numbers`. An unreadable segment gives true instead of an error, because the restore may not
    /// need it.
    async fn may_stop_in(&self, at: usize, reader: &mut dyn WalEventReader) -> bool {
        let Some(number) = self.segment_numbers.get(at) else { return false };
        let marks = reader.read_events(self, *number).await;
        !marks.is_ok_and(|marks| marks.iter().all(|it| matches!(it, WalEvent::Commit(_))))
    }
}

/// Returns the branch that an operator selected with `--timeline`.
pub(super) fn find_requested_branch(
    all: &[TimelineBranch],
    requested: ArchiveTimelineSelector,
) -> Result<&TimelineBranch, String> {
    let usable = all.iter().filter(|it| it.has_wal());
    let fits = |it: &&TimelineBranch| {
        it.line.timeline == requested.timeline
            && requested.system.is_none_or(|system| system == it.system)
    };
    match usable.clone().filter(fits).collect::<Vec<_>>()[..] {
        [one] => Ok(one),
        _ => {
            let names: Vec<_> = usable.map(|it| it.name(all).to_string()).collect();
            Err(format!(
                "--timeline {requested} does not identify exactly one of these timelines; specify one \
                 as it is written here: {}",
                names.join(", ")
            ))
        }
    }
}

type InspectedBranch<'b> = (&'b TimelineBranch, Result<BranchActivity, String>);

/// Chooses the branch that the service was on at time `to`, or its last branch if `to` is `None`.
/// If there were several candidates, also returns the reason for the choice.
///
/// # Errors
/// If the choice is ambiguous, returns a message that tells the operator to choose, followed by one
/// line per history.
pub(super) async fn choose_branch<'b>(
    all: &'b [TimelineBranch],
    backups: &[ArchivedBackup],
    to: Option<WallMs>,
    reader: &mut dyn WalEventReader,
) -> Result<(&'b TimelineBranch, Option<String>), Vec<String>> {
    let counts = |it: &&TimelineBranch| {
        !it.is_outdated(all) && to.map_or(it.has_wal(), |to| it.created_at() <= to)
    };
    let branches: Vec<_> = all.iter().filter(counts).collect();
    if let [one] = branches[..] {
        return Ok((one, None));
    }
    let (moment, mut seen) = (to.map(WalTimestamp::from), Vec::<InspectedBranch<'_>>::new());
    for branch in branches {
        seen.push(match branch.has_wal() {
            true => (branch, branch.activity(moment.as_ref(), reader).await),
            false => (branch, Err("no WAL of this timeline is archived".to_owned())),
        });
    }
    let ask = |why: &str| {
        let question = format!("{why}: choose a timeline with --timeline");
        [question].into_iter().chain(seen.iter().map(|it| describe(it, all))).collect::<Vec<_>>()
    };
    let read = seen.iter().filter_map(|(branch, seen)| Some((*branch, seen.as_ref().ok()?)));
    let best = read.max_by_key(|(branch, it)| {
        (it.before.clone(), it.after.is_some(), !it.has_hole, branch.is_live, branch.rank())
    });
    let Some((winner, own @ BranchActivity { before: Some(last), .. })) = best else {
        return Err(ask("no timeline is known to have a commit before the target time"));
    };
    for (rival, theirs) in seen.iter().filter(|(rival, _)| rival.rank() != winner.rank()) {
        match (theirs, to) {
            (Ok(theirs), _) if theirs.before == own.before => {}
            (Ok(theirs), _) => {
                if to.is_some() {
                    check_unambiguous(own, theirs).map_err(ask)?;
                }
                if winner.overlaps((rival, theirs), to.is_none(), reader).await {
                    return Err(ask("two timelines were being written at the same time"));
                }
            }
            (Err(_), Some(_)) if own.was_running() => {}
            (Err(_), None) if rival.was_left_for(winner, backups) => {}
            (Err(_), _) => {
                return Err(ask(
                    "the WAL of another timeline, such as that of the last upgrade or restore, \
                     cannot be read",
                ));
            }
        }
    }
    let is_newer = |it: &&ArchivedBackup| {
        to.is_none_or(|to| it.finished_at <= to)
            && WalTimestamp::from(WallMs(it.finished_at.0.saturating_sub(BACKUP_SLACK_MS))) > *last
            && !it.is_on_history(winner.system, &winner.line)
    };
    if let Some(backup) = backups.iter().find(is_newer) {
        return Err(ask(&format!(
            "the newer backup {} belongs to a different timeline history",
            backup.id
        )));
    }
    let (name, count) = (winner.name(all), seen.len());
    Ok((
        winner,
        Some(format!(
            "the archive has {count} timeline histories; using timeline {name}, which has the \
             latest commit, at {}",
            last.0
        )),
    ))
}

/// Fails if the service may have been on the rival history at the target time, although the winner
/// has the last commit before that time.
fn check_unambiguous(winner: &BranchActivity, rival: &BranchActivity) -> Result<(), &'static str> {
    if rival.was_running() {
        Err("two timelines were active at the target time")
    } else if !winner.was_running() && (rival.has_hole || rival.before.is_none()) {
        Err("another timeline's WAL for the target time is missing from the archive")
    } else if winner.after.is_none() && rival.after.is_some() {
        Err("the matching timeline ends before the target time. Specify an earlier time, or \
             restore to the timeline's end with --to end")
    } else if winner.is_brief && rival.after.is_none() && !rival.has_stop {
        Err("the target time may fall within an earlier restore: the matching timeline's primary \
            ran only briefly, so it may have been that restore's temporary copy")
    } else {
        Ok(())
    }
}

fn describe((branch, seen): &InspectedBranch<'_>, all: &[TimelineBranch]) -> String {
    let time =
        |time: &Option<WalTimestamp>| time.as_ref().map_or("none".to_owned(), |it| it.0.clone());
    let what = match seen {
        Ok(it) => format!("last commit {}, next commit {}", time(&it.before), time(&it.after)),
        Err(why) => why.clone(),
    };
    let ran = if seen.as_ref().is_ok_and(BranchActivity::was_running) {
        "; it ran at that moment"
    } else {
        ""
    };
    let live = if branch.is_live { "; this host's data is on it" } else { "" };
    format!("--timeline {}: {what}{ran}{live}", branch.name(all))
}
