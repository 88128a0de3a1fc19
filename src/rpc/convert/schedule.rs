//! Converts the weekly schedules and switchover destinations that windows and drills share. A time
//! zone is resolved once, here, and is stored in the Raft log as a table of UTC offsets.

use jiff::Timestamp;
use regent_core::calendar::{
    DAY_MS, MAX_UTC_OFFSET_CHANGES, TimeSpan, TimeZone, WEEKDAY_NAMES, WeeklySchedule,
    WindowSchedule, format_time_of_day,
};
use regent_core::drill::SwitchoverDestination;
use regent_core::time::WallMs;

use super::InvalidField;
use super::common::{parse_instance_name, parse_text};
use crate::pb::v1;

/// Looks up a time zone by name. An empty name means UTC.
///
/// # Errors
/// The time zone does not exist.
pub fn time_zone(name: &str) -> Result<jiff::tz::TimeZone, InvalidField> {
    jiff::tz::TimeZone::get(if name.is_empty() { "UTC" } else { name }).map_err(|_| {
        InvalidField::new(
            "zone",
            format!("there is no time zone {name:?}"),
            "use a name such as Europe/Berlin",
        )
    })
}

fn resolve_offsets(name: &str, now: WallMs) -> Result<TimeZone, InvalidField> {
    let zone = time_zone(name)?;
    let since = Timestamp::from_millisecond(now.0.saturating_sub(4 * DAY_MS).cast_signed())
        .unwrap_or_default();
    let changes = zone.following(since).map(|it| (it.timestamp(), it.offset()));
    let all =
        [(since, zone.to_offset(since))].into_iter().chain(changes).take(MAX_UTC_OFFSET_CHANGES);
    let offsets = all
        .map(|(at, offset)| (WallMs(at.as_millisecond().unsigned_abs()), offset.seconds()))
        .collect();
    Ok(TimeZone { name: zone.iana_name().unwrap_or("UTC").to_owned(), offsets })
}

fn parse_minute_of_day(field: &str, given: &str) -> Result<u32, InvalidField> {
    let parts = given
        .split_once(':')
        .and_then(|(hour, minute)| Some((hour.parse().ok()?, minute.parse().ok()?)));
    match parts {
        Some((hour @ 0..24, minute @ 0..60) | (hour @ 24, minute @ 0)) => Ok(hour * 60 + minute),
        _ => Err(InvalidField::new(
            field,
            format!("{given:?} is not a valid time of day"),
            "use a time such as 03:00",
        )),
    }
}

/// Parses a weekly schedule: weekdays, a range of hours and a time zone.
///
/// # Errors
/// [`InvalidField`].
pub fn weekly_schedule_from_proto(
    weekly: &v1::Weekly,
    now: WallMs,
) -> Result<WindowSchedule, InvalidField> {
    let mut days = 0;
    for name in &weekly.days {
        let wrong = || {
            InvalidField::new(
                "days",
                format!("there is no day {name:?}"),
                format!("use {}", WEEKDAY_NAMES.join(", ")),
            )
        };
        days |= 1
            << WEEKDAY_NAMES
                .iter()
                .position(|day| day.eq_ignore_ascii_case(name))
                .ok_or_else(wrong)?;
    }
    let (from_minute, to_minute) =
        (parse_minute_of_day("from", &weekly.from)?, parse_minute_of_day("to", &weekly.to)?);
    Ok(WindowSchedule::Weekly(WeeklySchedule {
        days,
        from_minute,
        to_minute,
        zone: resolve_offsets(&weekly.time_zone, now)?,
    }))
}

pub(super) fn weekly_to_proto(when: &WindowSchedule) -> Option<v1::Weekly> {
    let WindowSchedule::Weekly(it) = when else { return None };
    let days = it.day_names().into_iter().map(str::to_owned).collect();
    Some(v1::Weekly {
        days,
        from: format_time_of_day(it.from_minute),
        to: format_time_of_day(it.to_minute),
        time_zone: it.zone.name.clone(),
    })
}

pub(super) fn span_to_proto(span: TimeSpan) -> v1::TimeSpan {
    v1::TimeSpan { from_ms: span.from.0, until_ms: span.until.0 }
}

pub(super) fn destination_from_proto(
    to: &str,
    region: &str,
) -> Result<SwitchoverDestination, InvalidField> {
    match (to, region) {
        ("", "") => Ok(SwitchoverDestination::Near),
        (to, "") => parse_instance_name("to", to).map(SwitchoverDestination::Instance),
        ("", region) => parse_text("to_region", region).map(SwitchoverDestination::Region),
        _ => Err(InvalidField::new(
            "to",
            "a target region is also specified",
            "specify either an instance or a region",
        )),
    }
}

pub(super) fn destination_to_proto(to: &SwitchoverDestination) -> (String, String) {
    match to {
        SwitchoverDestination::Near => Default::default(),
        SwitchoverDestination::Instance(name) => (name.to_string(), String::new()),
        SwitchoverDestination::Region(region) => (String::new(), region.clone()),
    }
}
