//! Decides when a base backup is due, which type it must have, and at what age the newest backup
//! counts as old.
//!
//! A differential backup contains the changes since the newest full backup, and an incremental one
//! those since the newest backup of any type. The backup that it builds on is its *parent*.

use crate::time::WallMs;

const HOUR_MS: u64 = 3_600_000;

/// The age at which the newest backup is old if no schedule is declared. The packaged timer runs
/// daily, and the extra 12 hours allow for a slow backup.
pub const DEFAULT_AGE_LIMIT_MS: u64 = 36 * HOUR_MS;
/// The time allowed for a backup if the backup program does not list how long its backups took.
const UNKNOWN_DURATION_MS: u64 = 12 * HOUR_MS;
/// The least time allowed for a backup. It covers the interval at which the agent lists the archive.
const MIN_ALLOWANCE_MS: u64 = 300_000;

/// Whether a primary that stopped without a successor has left all of its commits restorable
/// from the archive. An agent in a
/// container leaves this as JSON in its termination message, for the Kubernetes operator.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FinalArchiveReport {
    pub is_archived: bool,
    /// The evidence, as a sentence for operators.
    pub detail: String,
}

/// The type of a base backup. A type that depends on fewer backups sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupType {
    Full,
    Differential,
    Incremental,
}

impl BackupType {
    pub const ALL: [Self; 3] = [Self::Full, Self::Differential, Self::Incremental];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Differential => "differential",
            Self::Incremental => "incremental",
        }
    }

    /// Parses the result of [`Self::as_str`].
    pub fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.as_str() == word)
    }
}

/// How a backup is related to the service's current data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupRelation {
    /// WAL replay from the backup reaches the current data.
    Current,
    /// The backup is on the current timeline history, but some later WAL is missing.
    BeforeGap,
    /// The backup is of other data, such as a timeline that a restore has abandoned.
    OtherHistory,
    /// This backup, or one that it depends on, is missing or cannot be read.
    Incomplete,
}

/// What the schedule needs to know about a backup in the archive.
#[derive(Clone, Copy, Debug)]
pub struct ScheduledBackup {
    pub kind: BackupType,
    pub finished_at: WallMs,
    pub relation: BackupRelation,
    /// True if this backup, or one that it depends on, is damaged.
    pub is_damaged: bool,
    /// True if no role change or restore has happened since the backup.
    pub is_of_current_primary: bool,
}

impl ScheduledBackup {
    fn is_on_history(&self) -> bool {
        matches!(self.relation, BackupRelation::Current | BackupRelation::BeforeGap)
    }
}

/// The reason why a backup cannot build on the backup that would be its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnusableParent {
    Missing,
    Damaged,
    OtherHistory,
}

/// Who has asked for a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupInitiator {
    Operator,
    /// A schedule, a timer, or a gap in the archive, all of which ask again and again.
    Automation,
}

/// How to take a backup that has been asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupPlan {
    pub kind: BackupType,
    /// The problem with the parent that the requested type would have. The backup must then expire
    /// no other, because an extra or damaged full backup could displace the last undamaged one.
    pub parent_problem: Option<UnusableParent>,
}

/// Chooses the type to take in place of `requested`, so that the backup program does not build on a
/// backup that no restore can use.
///
/// Automation does not replace a damaged parent that the current primary has taken. The damage is
/// probably still on its disk, so it would copy the whole database in vain at every interval.
pub fn plan_backup(
    requested: BackupType,
    initiator: BackupInitiator,
    backups: &[ScheduledBackup],
) -> BackupPlan {
    let newest = |up_to: BackupType| {
        backups.iter().filter(|it| it.kind <= up_to).max_by_key(|it| it.finished_at)
    };
    let problem = |parent: Option<&ScheduledBackup>| match parent {
        None => Some(UnusableParent::Missing),
        Some(it) if it.relation == BackupRelation::Incomplete => Some(UnusableParent::Missing),
        Some(it) if !it.is_on_history() => Some(UnusableParent::OtherHistory),
        Some(it) => it.is_damaged.then_some(UnusableParent::Damaged),
    };
    let must_avoid = |parent: Option<&ScheduledBackup>| match problem(parent) {
        Some(UnusableParent::Damaged) => {
            initiator == BackupInitiator::Operator
                || parent.is_some_and(|it| !it.is_of_current_primary)
        }
        other => other.is_some(),
    };
    let (full, last) = (newest(BackupType::Full), newest(BackupType::Incremental));
    let (kind, parent_problem) = match requested {
        BackupType::Full => (requested, None),
        _ if must_avoid(full) => (BackupType::Full, problem(full)),
        // The missing backup may be a full one, which the program may still choose as the parent.
        _ if problem(last) == Some(UnusableParent::Missing) => (BackupType::Full, problem(last)),
        BackupType::Differential => (requested, problem(full)),
        BackupType::Incremental if must_avoid(last) => (BackupType::Differential, problem(last)),
        BackupType::Incremental => (requested, problem(last)),
    };
    BackupPlan { kind, parent_problem }
}

/// The declared intervals between backups, in milliseconds. The default declares none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupSchedule {
    pub full_ms: Option<u64>,
    pub differential_ms: Option<u64>,
    pub incremental_ms: Option<u64>,
    /// If set, backups are due at this time plus multiples of their interval. Otherwise, an
    /// interval counts from the end of the previous backup.
    pub aligned_to: Option<WallMs>,
}

/// What a schedule asks for at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupDue {
    Now {
        kind: BackupType,
        /// True if the schedule has been kept, and the backup is due only because the recent ones
        /// do not lead to the current data. Such a backup must not expire older ones.
        is_extra: bool,
    },
    NotBefore(WallMs),
}

impl BackupSchedule {
    /// Returns the schedule without the types that the backup program cannot take. Full backups in
    /// their place would overload the database, and make retention delete the older ones early.
    #[must_use]
    pub fn limited_to(self, other_types: &[BackupType]) -> Self {
        let kept = |ms: Option<u64>, kind| ms.filter(|_| other_types.contains(&kind));
        Self {
            differential_ms: kept(self.differential_ms, BackupType::Differential),
            incremental_ms: kept(self.incremental_ms, BackupType::Incremental),
            ..self
        }
    }

    /// Returns the declared types with their intervals, beginning with full backups.
    fn intervals(&self) -> impl Iterator<Item = (BackupType, u64)> {
        let all = [self.full_ms, self.differential_ms, self.incremental_ms];
        BackupType::ALL.into_iter().zip(all).filter_map(|(kind, ms)| Some((kind, ms?.max(1))))
    }

    /// Returns when the next backup is due after one that ended at `finished_at`.
    fn due_after(&self, finished_at: WallMs, interval_ms: u64) -> WallMs {
        let into_period = self.aligned_to.map_or(0, |at| {
            let (end, start) = (finished_at.0 % interval_ms, at.0 % interval_ms);
            if end >= start { end - start } else { interval_ms - (start - end) }
        });
        WallMs(finished_at.0.saturating_add(interval_ms - into_period))
    }

    /// Decides whether a backup is due. A backup also counts for the types that depend on more
    /// backups, so no differential backup directly follows a full one. A full backup is also due if
    /// none has ended after `full_after`.
    ///
    /// A damaged backup counts, because the next one would have the same damage, and retention
    /// could delete an undamaged backup to keep it.
    pub fn due(&self, now: WallMs, full_after: WallMs, backups: &[ScheduledBackup]) -> BackupDue {
        let most_frequent = self.intervals().last().map(|(kind, _)| kind);
        let mut next = WallMs(u64::MAX);
        for (kind, interval_ms) in self.intervals() {
            let due_at = |counts: &dyn Fn(&ScheduledBackup) -> bool| {
                let counted = backups.iter().filter(|it| it.kind <= kind && counts(it));
                let newest = counted.map(|it| it.finished_at).max();
                let newest = newest.filter(|at| kind != BackupType::Full || *at > full_after);
                newest.map_or(WallMs(0), |at| self.due_after(at, interval_ms))
            };
            // After a gap in the WAL, the quickest declared type is enough to start a new window.
            let at = match Some(kind) == most_frequent {
                true => due_at(&|it| it.relation == BackupRelation::Current),
                false => due_at(&ScheduledBackup::is_on_history),
            };
            if at <= now {
                return BackupDue::Now { kind, is_extra: due_at(&|_| true) > now };
            }
            next = next.min(at);
        }
        BackupDue::NotBefore(next)
    }

    /// Returns the type for a backup outside the schedule: a full one if that is due or nothing else
    /// is declared, and otherwise the declared type that depends on the fewest backups.
    pub fn default_type(&self, now: WallMs, backups: &[ScheduledBackup]) -> BackupType {
        match self.due(now, WallMs(0), backups) {
            BackupDue::Now { kind: BackupType::Full, .. } => BackupType::Full,
            _ => self.intervals().nth(1).map_or(BackupType::Full, |(kind, _)| kind),
        }
    }

    /// Returns the age at which the newest backup is old, or `None` if no interval is declared.
    /// `full_took_ms` is the duration of the newest full backup. No other backup ends while a full
    /// one runs, so the limit allows twice that time.
    pub fn age_limit_ms(&self, full_took_ms: Option<u64>) -> Option<u64> {
        let interval_ms = self.intervals().map(|(_, ms)| ms).min()?;
        let running_ms = full_took_ms.map_or(UNKNOWN_DURATION_MS, |ms| ms.saturating_mul(2));
        Some(interval_ms.saturating_add((interval_ms / 2).max(running_ms).max(MIN_ALLOWANCE_MS)))
    }
}

#[cfg(test)]
mod tests {
    use super::BackupRelation::{BeforeGap, Current, Incomplete, OtherHistory};
    use super::BackupType::{Differential, Full, Incremental};
    use super::*;

    const DAY_MS: u64 = 24 * HOUR_MS;
    const WEEKLY: BackupSchedule = BackupSchedule {
        full_ms: Some(7 * DAY_MS),
        differential_ms: Some(DAY_MS),
        incremental_ms: None,
        aligned_to: None,
    };

    fn backup(kind: BackupType, hour: u64, relation: BackupRelation) -> ScheduledBackup {
        let finished_at = WallMs(hour * HOUR_MS);
        ScheduledBackup {
            kind,
            finished_at,
            relation,
            is_damaged: false,
            is_of_current_primary: true,
        }
    }

    fn due(schedule: BackupSchedule, hour: u64, backups: &[ScheduledBackup]) -> BackupDue {
        schedule.due(WallMs(hour * HOUR_MS), WallMs(0), backups)
    }

    /// Follows the schedule for 15 days from hour 1, and returns the hour at which each backup starts.
    /// A full backup takes 20 hours. Fails if the newest backup is ever old.
    fn follow(schedule: BackupSchedule) -> Vec<(BackupType, u64)> {
        let (mut backups, mut starts, mut hour) = (Vec::<ScheduledBackup>::new(), Vec::new(), 1);
        while hour < 15 * 24 {
            match due(schedule, hour, &backups) {
                BackupDue::NotBefore(at) => hour = at.0 / HOUR_MS,
                BackupDue::Now { kind, is_extra } => {
                    starts.push((kind, hour));
                    hour += if kind == Full { 20 } else { 1 };
                    let age = backups.last().map(|it| hour * HOUR_MS - it.finished_at.0);
                    assert!(!is_extra && age < schedule.age_limit_ms(Some(20 * HOUR_MS)));
                    backups.push(backup(kind, hour, Current));
                }
            }
        }
        starts
    }

    #[test]
    fn an_aligned_schedule_starts_each_backup_at_the_same_time_of_day() {
        // The time of the alignment may be in the future.
        let aligned_to = Some(WallMs(700 * DAY_MS + HOUR_MS));
        let kind = |day| if day % 7 == 0 { Full } else { Differential };
        let expected: Vec<_> = (0..15).map(|day| (kind(day), day * 24 + 1)).collect();
        assert_eq!(follow(BackupSchedule { aligned_to, ..WEEKLY }), expected);
    }

    #[test]
    fn without_an_alignment_an_interval_counts_from_the_end_of_the_previous_backup() {
        let starts = follow(BackupSchedule { incremental_ms: Some(12 * HOUR_MS), ..WEEKLY });
        assert_eq!(starts[..3], [(Full, 1), (Incremental, 33), (Differential, 45)]);
        assert!(starts.contains(&(Full, 21 + 7 * 24)), "{starts:?}");
    }

    #[test]
    fn a_gap_needs_only_a_differential_backup_but_replaced_data_needs_a_full_one() {
        let after = |schedule, relation| due(schedule, 12, &[backup(Full, 10, relation)]);
        assert_eq!(after(WEEKLY, BeforeGap), BackupDue::Now { kind: Differential, is_extra: true });
        assert_eq!(after(WEEKLY, OtherHistory), BackupDue::Now { kind: Full, is_extra: true });
        let only_full = BackupSchedule { differential_ms: None, ..WEEKLY };
        assert_eq!(after(only_full, BeforeGap), BackupDue::Now { kind: Full, is_extra: true });
    }

    #[test]
    fn a_listed_time_makes_a_full_backup_due() {
        let (now, backups) = (WallMs(12 * HOUR_MS), [backup(Full, 10, Current)]);
        let due = WEEKLY.due(now, WallMs(11 * HOUR_MS), &backups);
        assert_eq!(due, BackupDue::Now { kind: Full, is_extra: false });
    }

    #[test]
    fn a_backup_outside_the_schedule_is_full_unless_the_schedule_has_another_type() {
        let backups = [backup(Full, 10, Current)];
        let at = |it: BackupSchedule, hour| it.default_type(WallMs(hour * HOUR_MS), &backups);
        assert_eq!(at(BackupSchedule::default(), 11), Full);
        assert_eq!(at(BackupSchedule { differential_ms: None, ..WEEKLY }, 11), Full);
        assert_eq!((at(WEEKLY, 11), at(WEEKLY, 200)), (Differential, Full));
    }

    #[test]
    fn no_backup_builds_on_one_that_a_restore_cannot_use() {
        let (full, second) = (backup(Full, 1, BeforeGap), |it| backup(Differential, 2, it));
        let damaged = |it| ScheduledBackup { is_damaged: true, ..it };
        for (backups, for_differential, for_incremental) in [
            (vec![], Full, Full),
            (vec![full], Differential, Incremental),
            (vec![full, second(Current)], Differential, Incremental),
            (vec![damaged(full), damaged(second(Current))], Full, Full),
            (vec![full, damaged(second(Current))], Differential, Differential),
            (vec![full, second(OtherHistory)], Differential, Differential),
            (vec![full, backup(Full, 2, OtherHistory)], Full, Full),
            (vec![full, second(Incomplete)], Full, Full),
        ] {
            for (requested, expected) in
                [(Full, Full), (Differential, for_differential), (Incremental, for_incremental)]
            {
                let BackupPlan { kind, parent_problem: reason } =
                    plan_backup(requested, BackupInitiator::Operator, &backups);
                assert_eq!(
                    (kind, reason.is_some()),
                    (expected, expected != requested),
                    "{backups:?}"
                );
            }
        }
    }

    #[test]
    fn a_schedule_replaces_a_damaged_full_backup_only_after_a_role_change() {
        let parent_problem = Some(UnusableParent::Damaged);
        for requested in [Differential, Incremental] {
            for (is_of_current_primary, kind) in [(true, requested), (false, Full)] {
                let full = backup(Full, 1, Current);
                let full = ScheduledBackup { is_damaged: true, is_of_current_primary, ..full };
                let plan = plan_backup(requested, BackupInitiator::Automation, &[full]);
                assert_eq!(plan, BackupPlan { kind, parent_problem });
            }
        }
    }

    #[test]
    fn a_type_that_the_program_cannot_take_is_never_due() {
        let backups = [backup(Full, 1, Current)];
        let next = BackupDue::NotBefore(WallMs(HOUR_MS + 7 * DAY_MS));
        assert_eq!(due(WEEKLY.limited_to(&[Incremental]), 48, &backups), next);
        assert_eq!(WEEKLY.limited_to(&[Differential]), WEEKLY);
    }

    #[test]
    fn the_age_limit_follows_the_shortest_interval_and_allows_for_a_full_backup() {
        let hours = |schedule: BackupSchedule, took: Option<u64>| {
            schedule.age_limit_ms(took.map(|it| it * HOUR_MS)).map(|ms| ms / HOUR_MS)
        };
        assert_eq!(hours(BackupSchedule::default(), Some(1)), None);
        assert_eq!([None, Some(1), Some(20)].map(|it| hours(WEEKLY, it)), [36, 36, 64].map(Some));
        assert_eq!(hours(BackupSchedule { differential_ms: None, ..WEEKLY }, None), Some(252));
        let hourly = BackupSchedule { incremental_ms: Some(HOUR_MS), ..WEEKLY };
        assert_eq!((hours(hourly, Some(1)), hours(hourly, None)), (Some(3), Some(13)));
    }
}
