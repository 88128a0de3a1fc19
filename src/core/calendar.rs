//! Times that people choose: once, or each week in a time zone.
//!
//! A zone carries its own table of offsets, so all nodes agree whatever their time zone databases say. No
//! safety rule rests on a wall clock.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::limits::MAX_NAME_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::time::WallMs;

/// The days of the week, as people write them. Bit 0 of [`Weekly::days`] is Monday.
pub const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
/// One day.
pub const DAY_MS: u64 = 86_400_000;
/// Changes of offset that a zone carries: 32 years of summer time.
pub const MAX_OFFSETS: usize = 64;
/// The year 9999. Later instants are refused, so that no sum overflows.
pub const MAX_INSTANT: WallMs = WallMs(253_370_764_800_000);
const DAY_MINUTES: u32 = 1_440;
/// The longest time whose openings are listed.
const MAX_DAYS: usize = 4_000;

/// From one instant until just before another.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub struct TimeSpan {
    /// The first instant.
    #[n(0)]
    pub from: WallMs,
    /// The first instant after it.
    #[n(1)]
    pub until: WallMs,
}

impl TimeSpan {
    /// The span of this length that begins at `from`.
    pub fn starting_at(from: WallMs, length_ms: u64) -> Self {
        Self { from, until: WallMs(from.0.saturating_add(length_ms)) }
    }

    /// Its length.
    pub fn length_ms(self) -> u64 {
        self.until.0.saturating_sub(self.from.0)
    }

    /// The part that is in `other` too.
    pub fn intersection(self, other: Self) -> Option<Self> {
        let both = Self { from: self.from.max(other.from), until: self.until.min(other.until) };
        (both.from < both.until).then_some(both)
    }

    /// How much of it is in at least one of `others`.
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

/// A time zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TimeZone {
    /// Its name, for people.
    #[n(0)]
    pub name: String,
    /// From each of these instants on, its clocks are so many seconds ahead of UTC.
    #[n(1)]
    pub offsets: Vec<(WallMs, i32)>,
}

impl TimeZone {
    fn offset_ms(&self, at: u64) -> i64 {
        let newest = self.offsets.iter().rev().find(|(since, _)| since.0 <= at);
        newest.or(self.offsets.first()).map_or(0, |(_, seconds)| i64::from(*seconds) * 1_000)
    }

    /// A time that clocks show twice means the first one. A time that they skip comes as much later.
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
    /// The days on which it opens, one bit for each of [`DAYS`].
    #[n(0)]
    pub days: u8,
    /// When it opens, in minutes after midnight.
    #[n(1)]
    pub from_minute: u32,
    /// When it closes. A time before `from_minute` is on the next day.
    #[n(2)]
    pub to_minute: u32,
    /// Whose clocks count.
    #[n(3)]
    pub zone: TimeZone,
}

impl WeeklySchedule {
    /// The names of its days.
    pub fn day_names(&self) -> Vec<&'static str> {
        (0..DAYS.len()).filter(|day| self.days >> day & 1 == 1).map(|day| DAYS[day]).collect()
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

/// An instant as in RFC 3339, with milliseconds.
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

/// Minutes after midnight, as a clock shows them.
pub fn format_time_of_day(minute: u32) -> String {
    format!("{:02}:{:02}", minute / 60, minute % 60)
}

impl fmt::Display for WeeklySchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, to) = (format_time_of_day(self.from_minute), format_time_of_day(self.to_minute));
        write!(f, "{} {from} to {to} {}", self.day_names().join(","), self.zone.name)
    }
}

/// When a window is open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum WindowSchedule {
    /// One time.
    #[n(0)]
    Once(#[n(0)] TimeSpan),
    /// Each week.
    #[n(1)]
    Weekly(#[n(0)] WeeklySchedule),
}

impl WindowSchedule {
    /// Each opening that reaches into `span`, whole and in order.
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

    /// The opening that holds `now`.
    pub fn open_at(&self, now: WallMs) -> Option<TimeSpan> {
        self.openings(TimeSpan::starting_at(now, 1)).first().copied()
    }

    /// That opening, or else the next one.
    pub fn current_or_next_opening(&self, now: WallMs) -> Option<TimeSpan> {
        let reach = if matches!(self, Self::Once(_)) { MAX_INSTANT.0 } else { 15 * DAY_MS };
        self.openings(TimeSpan::starting_at(now, reach)).first().copied()
    }

    /// Whether it can be kept, and is open now or later.
    ///
    /// # Errors
    /// What is wrong, and the fix.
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
                if zone.offsets.len() > MAX_OFFSETS || zone.name.len() > MAX_NAME_BYTES =>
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
