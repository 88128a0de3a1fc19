//! Converts windows (freezes, maintenance windows, scheduled switchovers and drill schedules) to
//! and from protobuf.

use regent_core::calendar::{TimeSpan, WindowSchedule};
use regent_core::id::{InstanceName, Revision, ServiceName};
use regent_core::state::drills::schedule::DrillSchedule;
use regent_core::state::moves::ZoneOrRegion;
use regent_core::state::windows::{
    MAX_SWITCHOVER_DELAY_MS, Window, WindowKind, WindowSelector, WindowSpec,
};
use regent_core::time::WallMs;

use super::InvalidField;
use super::common::parse_service_name;
use super::drills::{plan_from_proto, plan_to_proto};
use super::schedule::{
    destination_from_proto, destination_to_proto, span_to_proto, weekly_to_proto,
};
pub use super::schedule::{time_zone, weekly_schedule_from_proto};
use crate::pb::v1;

/// The longest time between two runs of a drill.
const MAX_EVERY_DAYS: u32 = 366;
/// A requested time may be this far in the past, to allow for clock skew between the caller and the
/// coordinator.
const CLOCK_SKEW_TOLERANCE_MS: u64 = 60_000;

/// Parses a requested window. `primary_of` returns the current primary of a service.
///
/// # Errors
/// [`InvalidField`].
pub fn window_from_proto(
    spec: v1::WindowSpec,
    now: WallMs,
    primary_of: impl Fn(&ServiceName) -> Option<InstanceName>,
) -> Result<WindowSpec, InvalidField> {
    if spec.kind == "drill" {
        return drill_schedule_from_proto(spec, now);
    }
    let services: Vec<_> = spec
        .services
        .iter()
        .map(|name| parse_service_name("services", name))
        .collect::<Result<_, _>>()?;
    let mut when = match (spec.once, &spec.weekly) {
        (Some(once), None) => WindowSchedule::Once(TimeSpan {
            from: WallMs(once.from_ms),
            until: WallMs(once.until_ms),
        }),
        (None, Some(weekly)) => {
            weekly_schedule_from_proto(weekly, now).map_err(|invalid| invalid.within("window"))?
        }
        _ => {
            return Err(InvalidField::new(
                "window",
                "exactly one of once and weekly must be set",
                "set one of the two",
            ));
        }
    };
    let kind = match (spec.kind.as_str(), &mut when) {
        ("freeze", _) => WindowKind::Freeze,
        ("maintenance", _) => WindowKind::Maintenance,
        ("switchover", WindowSchedule::Once(once))
            if once.from.0 >= now.0.saturating_sub(CLOCK_SKEW_TOLERANCE_MS) =>
        {
            *once = TimeSpan::starting_at(once.from, MAX_SWITCHOVER_DELAY_MS);
            let missing = || {
                InvalidField::new(
                    "service",
                    "it is not declared, or has no primary",
                    "see `regent status`",
                )
            };
            let from = services.first().and_then(primary_of).ok_or_else(missing)?;
            WindowKind::Switchover {
                from,
                to: destination_from_proto(&spec.to, &spec.to_region)?,
                overrides_freeze: spec.override_freeze,
            }
        }
        ("switchover", _) => {
            return Err(InvalidField::new(
                "at",
                "it is not a time in the future",
                "check the date and the time zone",
            ));
        }
        _ => {
            return Err(InvalidField::new(
                "kind",
                "there is no such kind",
                "use freeze, maintenance, switchover or drill",
            ));
        }
    };
    let selector = WindowSelector {
        services,
        tiers: spec.tiers,
        tags: spec.tags,
        area: ZoneOrRegion { region: spec.region, zone: spec.zone },
    };
    Ok(WindowSpec { kind, selector, when, reason: spec.reason })
}

fn drill_schedule_from_proto(
    spec: v1::WindowSpec,
    now: WallMs,
) -> Result<WindowSpec, InvalidField> {
    let plan = plan_from_proto(&spec.drill.unwrap_or_default(), now)?;
    let missing = || {
        InvalidField::new(
            "window",
            "a drill schedule needs a time window",
            "specify its days and hours in the drill plan",
        )
    };
    let when = plan.window.clone().ok_or_else(missing)?;
    if spec.every_days > MAX_EVERY_DAYS {
        return Err(InvalidField::new("every_days", "it is more than a year", "use at most 366"));
    }
    let selector =
        WindowSelector { services: vec![plan.service.clone()], ..WindowSelector::default() };
    let schedule = DrillSchedule { plan, every_days: spec.every_days, since: now, ran_at: None };
    Ok(WindowSpec {
        kind: WindowKind::Drill(Box::new(schedule)),
        selector,
        when,
        reason: spec.reason,
    })
}

/// Converts a window with its status at `now`.
pub fn window_to_proto(id: Revision, row: &Window, now: WallMs) -> v1::Window {
    let WindowSpec { kind, selector, when, reason } = row.spec.clone();
    let ((to, to_region), override_freeze) = match &kind {
        WindowKind::Switchover { to, overrides_freeze, .. } => {
            (destination_to_proto(to), *overrides_freeze)
        }
        _ => Default::default(),
    };
    let schedule = if let WindowKind::Drill(it) = &kind { Some(it) } else { None };
    let (covers, next) = (selector.to_string(), row.current_or_next_open_period(now));
    let spec = v1::WindowSpec {
        kind: kind.name().to_owned(),
        services: selector.services.iter().map(ToString::to_string).collect(),
        tiers: selector.tiers,
        tags: selector.tags,
        region: selector.area.region,
        zone: selector.area.zone,
        once: if let WindowSchedule::Once(once) = when { Some(span_to_proto(once)) } else { None },
        weekly: weekly_to_proto(&when),
        reason,
        to,
        to_region,
        override_freeze,
        drill: schedule.map(|it| plan_to_proto(&it.plan)),
        every_days: schedule.map_or(0, |it| it.every_days),
    };
    v1::Window {
        id: id.0,
        spec: Some(spec),
        by: row.by.clone(),
        covers,
        next: next.map(span_to_proto),
        ran_at_ms: schedule.and_then(|it| it.ran_at).map(|at| at.0),
        missed: row.missed_drill_opening(now).map(span_to_proto),
        open: next.is_some_and(|it| it.from <= now),
        end: row.end.as_ref().map(|(_, why)| why.clone()).unwrap_or_default().to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use jiff::{Timestamp, ToSpan as _};
    use regent_core::calendar::DAY_MS;

    use super::*;

    fn wall(at: Timestamp) -> WallMs {
        WallMs(at.as_millisecond().unsigned_abs())
    }

    #[test]
    fn a_night_opens_when_the_zone_database_says_so_through_ten_years_of_summer_time() {
        let first = jiff::civil::date(2027, 1, 2);
        for name in
            ["", "Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "Pacific/Kiritimati"]
        {
            let local = |day: jiff::civil::Date, hour| {
                wall(
                    day.at(hour, 15, 0, 0)
                        .to_zoned_datetime(time_zone(name).unwrap())
                        .unwrap()
                        .timestamp(),
                )
            };
            let weekly = v1::Weekly {
                days: vec!["Sat".into()],
                from: "23:15".into(),
                to: "02:15".into(),
                time_zone: name.into(),
            };
            let when = weekly_schedule_from_proto(&weekly, local(first, 0)).unwrap();
            for day in first.series(1.week()).take(520) {
                let night =
                    TimeSpan { from: local(day, 23), until: local(day.tomorrow().unwrap(), 2) };
                assert_eq!(
                    when.current_or_next_opening(WallMs(night.from.0 - 3 * DAY_MS)),
                    Some(night),
                    "{name} {day}"
                );
                assert_eq!(when.opening_containing(WallMs(night.until.0 - 1)), Some(night));
                assert_eq!(when.opening_containing(night.until), None);
            }
        }
    }
}
