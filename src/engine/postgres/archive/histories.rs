//! Which history of an archive a restore follows (R7).
//!
//! Failovers, restores, upgrades and `database back` leave several histories in one archive. Only the times
//! of the commits in the WAL tell which of them the service had at a moment. An agent commits on its primary
//! every few seconds, so the history with the last commit before the moment is the one. Where the commits do
//! not decide, an operator does.

use async_trait::async_trait;
use regent_core::calendar::format_utc;
use regent_core::cutover::ArchiveHistory;
use regent_core::time::WallMs;

use super::backup::ArchivedBackup;
use crate::postgres::times;
use crate::postgres::wal::timeline_history::TimelineHistory;

/// The end of a backup is rounded to seconds, and follows the last commit in it.
pub(super) const BACKUP_SLACK_MS: u64 = 60_000;

/// The staged copy of a restore commits no more often than this between the stop of the service and its own.
const HANDOVER_COMMITS: usize = 3;
/// The service commits every few seconds until it stops. So its last commit can precede those that set up
/// the staged copy, but by no more than this.
const HANDOVER_SETUP_MS: u64 = 10_000;
/// The staged copy writes at most this many segments before it stops. Each standby's clone ends two of them.
const HANDOVER_SEGMENTS: usize = 64;

/// A primary that is cut off can write commits until its lease ends, although a standby has been promoted.
/// A server that commits for longer than this after a promotion was not replaced by it.
const REPLACED_WITHIN_MS: u64 = 600_000;
/// A server has stopped if another one has archived commits for this much longer. The margin allows for an
/// `archive_timeout` of five minutes.
const STOPPED_FOR_MS: u64 = 360_000;

/// A timeline with its ancestors.
#[derive(Clone, Debug)]
pub(in crate::postgres) struct TimelineBranch {
    pub system: u64,
    pub line: TimelineHistory,
    pub segment_bytes: u64,
    /// Its major version, if a backup or the instance tells.
    pub version: Option<u32>,
    /// The segments of the line that the archive or the instance has, in order.
    pub segment_numbers: Vec<u64>,
    /// The last archived segment of the timeline itself.
    pub last_own_segment: Option<u64>,
    /// The instance's own data is on this timeline.
    pub is_live: bool,
    /// When the newest segment of its system was archived, if the times of the files can be trusted.
    pub last_archived_at: Option<WallMs>,
}

/// An instant as RFC 3339 with microseconds. Its text sorts as its time does.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WalTimestamp(pub String);

/// A record of the WAL that tells when a server ran.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WalEvent {
    /// A transaction ended.
    Commit(WalTimestamp),
    /// The server stopped, or ended its recovery.
    Stop,
    /// Follows a [`Mark::Stop`]: a standby was promoted to this timeline. A restore writes no such mark.
    Promotion(u32, WalTimestamp),
    /// Records cannot be read here.
    Hole,
}

/// Reads segments.
#[async_trait]
pub(super) trait WalEventReader: Send {
    /// The marks of one segment of a branch.
    async fn read_events(
        &mut self,
        branch: &TimelineBranch,
        number: u64,
    ) -> Result<Vec<WalEvent>, String>;
}

/// A history around a moment.
#[derive(Clone, Debug, Default)]
struct BranchActivity {
    /// The last commit up to the moment, and the first one after it.
    before: Option<WalTimestamp>,
    after: Option<WalTimestamp>,
    /// Between these two.
    has_stop: bool,
    has_hole: bool,
    /// The server of `before` started and stopped within one segment of the commits around the moment.
    /// So it may be the staged copy of a restore, which commits a few times while the service is still on
    /// its former history.
    is_brief: bool,
    /// The marks that follow `after` in its segment, and the place of the next segment in `numbers`.
    remaining: (Vec<WalEvent>, usize),
}

impl From<WallMs> for WalTimestamp {
    fn from(at: WallMs) -> Self {
        Self(format_utc(at).replace('Z', "000Z"))
    }
}

impl BranchActivity {
    /// Whether one server committed before the moment and after it.
    fn was_running(&self) -> bool {
        self.before.is_some() && self.after.is_some() && !self.has_stop && !self.has_hole
    }
}

impl TimelineBranch {
    fn has_wal(&self) -> bool {
        self.last_own_segment.is_some() || self.is_live
    }

    /// `initdb` puts its time into the upper half of a system identifier.
    fn created_at(&self) -> WallMs {
        WallMs((self.system >> 32) * 1_000)
    }

    /// The later of two branches has the higher rank.
    fn rank(&self) -> (u64, u32) {
        (self.system, self.line.timeline)
    }

    /// Whether another branch has all of this one, or this one is older than the archive's oldest WAL.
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

    /// Whether the service has left this branch's system for that of `winner`. It judges a system whose WAL
    /// cannot be read, as on a host with one version of PostgreSQL. The order of the systems proves nothing,
    /// because `database back` returns to the older one. But the agent then takes a backup.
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

    /// Its name for `--timeline`.
    fn name(&self, all: &[Self]) -> ArchiveHistory {
        let system = all.iter().any(|it| it.system != self.system).then_some(self.system);
        ArchiveHistory { system, timeline: self.line.timeline }
    }

    /// Finds the segment with the last commit up to `to`, and reads on from there. Most branches end before
    /// the moment, so the search begins at the end.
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

    /// Whether the server stopped soon after `moment`, and then started again. The staged copy of a restore
    /// does that when it replaces the service, whereas a second service keeps running.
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

    /// Whether this branch was running when `rival` made its last commit before the moment, so that either of
    /// them may be a copy that archives under the service's name.
    async fn overlaps(
        &self,
        (rival, theirs): (&Self, &BranchActivity),
        is_to_end: bool,
        reader: &mut dyn WalEventReader,
    ) -> bool {
        // A later history that ended while this one ran may be the service's, on a slow clock.
        let is_later_end = is_to_end && rival.rank() > self.rank();
        // The instance's own history needs no proof. The copy of an upgrade always runs beside the service.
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
            // The staged copy of a restore to before an upgrade always runs beside a later system.
            true => then.is_brief && rival.system != self.system,
            false => self.restarts_after(last, then.remaining, reader).await,
        };
        !is_staged && !self.has_replaced(rival, reader).await
    }

    /// Whether this branch left the history of `rival` by a failover, and `rival` stopped soon afterwards.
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

    /// Whether a server may have started or stopped in the segment at this place of `numbers`. A restore may
    /// not need that segment, so damage there is only a doubt.
    async fn may_stop_in(&self, at: usize, reader: &mut dyn WalEventReader) -> bool {
        let Some(number) = self.segment_numbers.get(at) else { return false };
        let marks = reader.read_events(self, *number).await;
        !marks.is_ok_and(|marks| marks.iter().all(|it| matches!(it, WalEvent::Commit(_))))
    }
}

/// The branch that an operator has named.
pub(super) fn find_requested_branch(
    all: &[TimelineBranch],
    requested: ArchiveHistory,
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

/// The branch that the service had at `to`, or had last. With it comes the reason, if there was a choice.
///
/// # Errors
/// A question to the operator, and one line for each history.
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

/// Fails if a rival may have had the moment, although the winner has the last commit before it.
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
