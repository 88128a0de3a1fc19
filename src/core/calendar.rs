//! Schedules that operators choose: a single time span, or weekly hours in a time zone.
//!
//! A time zone carries its own table of UTC offsets, so all coordinators agree even if their time
//! zone databases differ. No safety rule depends on a wall clock.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::limits::MAX_NAME_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::time::WallMs;

/// The abbreviated names of the weekdays. Bit 0 of [`WeeklySchedule::days`] is Monday.
pub const WEEKDAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
pub const DAY_MS: u64 = 86_400_000;
/// Maximum number of UTC offset changes in a time zone, enough for 32 years of daylight saving
/// time.
pub const MAX_UTC_OFFSET_CHANGES: usize = 64;
/// The latest supported instant, in the year 9999. Later instants are refused, so that no sum
/// overflows.
pub const MAX_INSTANT: WallMs = WallMs(253_370_764_800_000);
const DAY_MINUTES: u32 = 1_440;
/// Maximum number of days for which the occurrences of a weekly schedule are listed.
const MAX_DAYS: usize = 4_000;

/// A half-open interval of wall-clock time.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub struct TimeSpan {
    /// The start, inclusive.
    #[n(0)]
    pub from: WallMs,
    /// The end, exclusive.
    #[n(1)]
    pub until: WallMs,
}

impl TimeSpan {
    /// The span of this length that begins at `from`.
    pub fn starting_at(from: WallMs, length_ms: u64) -> Self {
        Self { from, until: WallMs(from.0.saturating_add(length_ms)) }
    }

    pub fn length_ms(self) -> u64 {
        self.until.0.saturating_sub(self.from.0)
    }

    /// Returns the overlap with `other`, or `None` if there is none.
    pub fn intersection(self, other: Self) -> Option<Self> {
        let both = Self { from: self.from.max(other.from), until: self.until.min(other.until) };
        (both.from < both.until).then_some(both)
    }

    /// Returns how many milliseconds of this span lie within at least one of `others`.
    pub fn covered_ms(self, mut others: Vec<Self>) -> u64 {
        others.sort();
        let (mut rest, mut sum) = (self, 0);
        for other in others {
            if let Some(part) = rest.intersection(other) {
                (rest.from, sum) = (part.until, sum + part.length_ms());
            }
        }
        sum
    }
}

/// A time zone with its own table of UTC offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TimeZone {
    /// The zone's name, used only for display.
    #[n(0)]
    pub name: String,
    /// Each instant at which the offset changes, with the new offset in seconds ahead of UTC.
    #[n(1)]
    pub offsets: Vec<(WallMs, i32)>,
}

impl TimeZone {
    fn offset_ms(&self, at: u64) -> i64 {
        let newest = self.offsets.iter().rev().find(|(since, _)| since.0 <= at);
        newest.or(self.offsets.first()).map_or(0, |(_, seconds)| i64::from(*seconds) * 1_000)
    }

    /// Converts a local time to an instant. A local time that occurs twice means its first
    /// occurrence, and a skipped one moves forward by the length of the gap.
    fn instant_of(&self, local: u64) -> WallMs {
        let around = [local.saturating_sub(DAY_MS), local + DAY_MS].map(|at| self.offset_ms(at));
        let by = |offset: i64| local.saturating_add_signed(-offset);
        let fits = around.into_iter().find(|offset| self.offset_ms(by(*offset)) == *offset);
        WallMs(by(fits.unwrap_or(around[0])))
    }
}

/// The same hours on some days of each week.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct WeeklySchedule {
    /// The days on which the window opens, with one bit for each of [`WEEKDAY_NAMES`].
    #[n(0)]
    pub days: u8,
    /// When the window opens, in minutes after midnight.
    #[n(1)]
    pub from_minute: u32,
    /// When the window closes, in minutes after midnight. A value below `from_minute` means the
    /// next day.
    #[n(2)]
    pub to_minute: u32,
    /// The time zone of the days and times.
    #[n(3)]
    pub zone: TimeZone,
}

impl WeeklySchedule {
    pub fn day_names(&self) -> Vec<&'static str> {
        (0..WEEKDAY_NAMES.len())
            .filter(|day| self.days >> day & 1 == 1)
            .map(|day| WEEKDAY_NAMES[day])
            .collect()
    }

    fn opening_on_day(&self, day: u64) -> Option<TimeSpan> {
        let to = u64::from(self.to_minute)
            + u64::from(if self.to_minute < self.from_minute { DAY_MINUTES } else { 0 });
        let at = |minute: u64| self.zone.instant_of(day * DAY_MS + minute * 60_000);
        // The first day of 1970 was a Thursday.
        (self.days >> ((day + 3) % 7) & 1 == 1)
            .then(|| TimeSpan { from: at(self.from_minute.into()), until: at(to) })
    }
}

/// Formats an instant in UTC according to RFC 3339, with milliseconds.
pub fn format_utc(at: WallMs) -> String {
    let (days, ms) = (at.0 / 86_400_000, at.0 % 86_400_000);
    // Years that begin in March have their leap day last, and repeat after 146,097 days.
    let (era, day) = ((days + 719_468) / 146_097, (days + 719_468) % 146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (year, month) = (era * 400 + year + month / 10, (month + 2) % 12 + 1);
    let (hour, minute, second) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", ms % 1_000)
}

/// Formats minutes after midnight as `HH:MM`.
pub fn format_time_of_day(minute: u32) -> String {
    format!("{:02}:{:02}", minute / 60, minute % 60)
}

impl fmt::Display for WeeklySchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, to) = (format_time_of_day(self.from_minute), format_time_of_day(self.to_minute));
        write!(f, "{} {from} to {to} {}", self.day_names().join(","), self.zone.name)
    }
}

/// The times at which a window, such as a maintenance window, is open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum WindowSchedule {
    #[n(0)]
    Once(#[n(0)] TimeSpan),
    #[n(1)]
    Weekly(#[n(0)] WeeklySchedule),
}

impl WindowSchedule {
    /// Returns, in order, each period in which the window is open and that overlaps `span`. The
    /// periods are not clipped to `span`.
    pub fn openings(&self, span: TimeSpan) -> Vec<TimeSpan> {
        let day = |at: WallMs| at.min(MAX_INSTANT).0 / DAY_MS;
        let mut all = match self {
            Self::Once(once) => vec![*once],
            Self::Weekly(weekly) => {
                let days = day(span.from).saturating_sub(2)..=day(span.until) + 1;
                days.take(MAX_DAYS).filter_map(|day| weekly.opening_on_day(day)).collect()
            }
        };
        all.retain(|opening| opening.intersection(span).is_some());
        all
    }

    /// Returns the open period that contains `now`, or `None` if the window is closed.
    pub fn opening_containing(&self, now: WallMs) -> Option<TimeSpan> {
        self.openings(TimeSpan::starting_at(now, 1)).first().copied()
    }

    /// Returns the open period that contains `now`, or else the next one.
    pub fn current_or_next_opening(&self, now: WallMs) -> Option<TimeSpan> {
        let reach = if matches!(self, Self::Once(_)) { MAX_INSTANT.0 } else { 15 * DAY_MS };
        self.openings(TimeSpan::starting_at(now, reach)).first().copied()
    }

    /// Checks that the schedule is valid, and that the window is open now or will open later.
    ///
    /// # Errors
    /// Returns the problem and its fix.
    pub fn check(&self, now: WallMs) -> Result<(), (Reason, Reason)> {
        match self {
            Self::Once(once) if once.until > MAX_INSTANT => {
                Err((reason!(window_ends_too_late), reason!(fix_end_sooner)))
            }
            Self::Once(_) if self.current_or_next_opening(now).is_none() => {
                Err((reason!(window_never_opens), reason!(fix_window_end)))
            }
            Self::Weekly(it) if it.from_minute >= DAY_MINUTES || it.to_minute > DAY_MINUTES => {
                Err((reason!(time_outside_day), reason!(fix_time_of_day)))
            }
            Self::Weekly(WeeklySchedule { zone, .. })
                if zone.offsets.len() > MAX_UTC_OFFSET_CHANGES
                    || zone.name.len() > MAX_NAME_BYTES =>
            {
                Err((reason!(time_zone_too_large), reason!(fix_time_zone)))
            }
            Self::Weekly(_) if self.current_or_next_opening(now).is_none() => {
                Err((reason!(window_never_opens), reason!(fix_weekly_window)))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_is_written_in_utc() {
        assert_eq!(format_utc(WallMs(0)), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_utc(WallMs(951_868_799_999)), "2000-02-29T23:59:59.999Z");
        assert_eq!(format_utc(WallMs(4_107_542_400_001)), "2100-03-01T00:00:00.001Z");
    }

    #[test]
    fn time_that_two_spans_cover_counts_once() {
        let span = |from, until| TimeSpan { from: WallMs(from), until: WallMs(until) };
        let others = vec![span(90, 200), span(15, 30), span(0, 20), span(16, 17)];
        assert_eq!(span(10, 100).covered_ms(others), 30);
    }
}
