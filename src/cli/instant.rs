//! Parses points in time that users type on the command line. A time without a time zone is
//! refused, because the hosts of a cluster are often in different zones.

use jiff::Timestamp;
use jiff::civil::DateTime;
use regent_rpc::convert::windows::time_zone;

use crate::duration;
use crate::error::{CliError, CliResult};

const BAD_FORMAT_MESSAGE: &str =
    "it does not start with a date and a time of the form YYYY-MM-DD HH:MM";

/// Returns the current time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().unsigned_abs()
}

/// Parses a time into Unix milliseconds. Accepts a duration after `base_ms` such as `+2h`, a time
/// with a UTC offset, a timestamp from PostgreSQL's log, or a local date and time in `zone`.
///
/// # Errors
/// Fails if `text` has none of these forms.
pub fn parse(text: &str, zone: Option<&str>, base_ms: u64) -> CliResult<u64> {
    let wrong = |why: String| {
        CliError::usage(format!("{text:?} is not a valid time")).with_cause_text(why).hint(
            "write +2h, 2027-03-06T03:00Z, or '2027-03-06 03:00' with --time-zone Europe/Berlin",
        )
    };
    if let Some(later) = text.strip_prefix('+') {
        return Ok(base_ms.saturating_add(duration::parse_ms(later).map_err(wrong)?));
    }
    // Ignore an empty zone name, which usually comes from an unset shell variable.
    let zone = zone.filter(|name| !name.is_empty());
    let text = &with_two_digit_hour(text);
    let at = text.parse::<Timestamp>().or_else(|_| {
        if let Some((local, name)) = split_zone(text) {
            return resolve_log_timestamp(local, name, zone);
        }
        let local: DateTime = text.parse().map_err(|_| BAD_FORMAT_MESSAGE.to_owned())?;
        // A zone in the text, as in `05:00[America/New_York]`, overrides `zone`, as a UTC offset
        // does.
        let own = text.strip_suffix(']').and_then(|it| it.split_once('[')).map(|(_, name)| name);
        let zone = own.or(zone).ok_or("it does not specify a time zone")?;
        let zone = time_zone(zone).map_err(|invalid| invalid.problem)?;
        let at = zone.to_ambiguous_timestamp(local).unambiguous();
        at.map_err(|_| {
            "this time does not exist or occurs twice in that time zone, because the clocks \
             change; add a UTC offset, such as +01:00"
                .to_owned()
        })
    });
    Ok(at.map_err(wrong)?.as_millisecond().try_into().unwrap_or(0))
}

/// Returns a warning if `--time-zone` is not a known zone. [`parse`] rejects an unknown zone only
/// when the time needs one, and scripts may rely on that.
pub fn unknown_time_zone_warning(zone: Option<&str>) -> Option<String> {
    let problem = time_zone(zone?).err()?.problem;
    Some(format!("warning: {problem}; --time-zone takes a name such as Europe/Berlin"))
}

/// Pads a one-digit hour with a zero, so that `2027-03-06 3:00` can be parsed.
fn with_two_digit_hour(text: &str) -> String {
    match text.split_once([' ', 'T']) {
        Some((date, time)) if time.find(':') == Some(1) => format!("{date} 0{time}"),
        _ => text.to_owned(),
    }
}

/// Splits a timestamp in PostgreSQL's log format, such as `2027-03-06 09:41:00.123 CET`, into the
/// local time and the zone abbreviation.
fn split_zone(text: &str) -> Option<(DateTime, &str)> {
    let (local, name) = text.trim().rsplit_once(' ')?;
    Some((local.parse().ok().filter(|_| local.contains(':'))?, name))
}

/// Resolves a local time with a zone abbreviation or offset (`name`) from PostgreSQL's log. An
/// abbreviation such as `CST` is ambiguous, so it requires `zone`. The abbreviation then also
/// selects between the two occurrences of an hour that repeats when the clocks go back.
fn resolve_log_timestamp(
    local: DateTime,
    name: &str,
    zone: Option<&str>,
) -> Result<Timestamp, String> {
    let offset = if matches!(name, "UTC" | "GMT") { "Z" } else { name };
    if offset == "Z" || offset.starts_with(['+', '-']) {
        return format!("{local}{offset}")
            .parse()
            .map_err(|_| format!("{name} is not a valid UTC offset"));
    }
    let zone_name = zone.ok_or_else(|| {
        format!("the abbreviation {name} can mean several time zones: add --time-zone")
    })?;
    let zone = time_zone(zone_name).map_err(|invalid| invalid.problem)?;
    let at = zone.to_ambiguous_timestamp(local);
    let fits = |at: &Timestamp| {
        zone.to_datetime(*at) == local && zone.to_offset_info(*at).abbreviation() == name
    };
    let mut passes = [at.earlier(), at.later()].into_iter().flatten().filter(fits);
    match (passes.next(), passes.next()) {
        (Some(first), second) if second.is_none_or(|second| second == first) => Ok(first),
        (Some(_), _) => {
            Err("this time occurs twice in that time zone, because the clocks change; replace \
                the abbreviation with a UTC offset, such as +01:00"
                .to_owned())
        }
        (None, _) => {
            Err(format!("this time does not occur in {zone_name} with the abbreviation {name}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_is_never_guessed() {
        let berlin = Some("Europe/Berlin");
        assert_eq!(parse("+2s", None, 5), Ok(2_005));
        assert_eq!(parse("1970-01-01T00:01Z", berlin, 0), Ok(60_000));
        assert_eq!(parse("1970-01-01 01:01", berlin, 0), Ok(60_000));
        assert_eq!(parse("1970-01-01 1:01", berlin, 0), Ok(60_000));
        assert_eq!(parse("1970-01-01 00:01[America/New_York]", berlin, 0), Ok(18_060_000));
        for (text, zone) in [
            ("2027-03-06 03:00", None),
            ("2027-03-06 03:00", Some("")),
            ("2027-03-28 02:30", berlin),
            ("03:00", berlin),
        ] {
            assert!(parse(text, zone, 0).is_err(), "{text}");
        }
    }

    #[test]
    fn each_form_of_an_instant_reads_as_that_instant() {
        const ZONES: [&str; 5] =
            ["UTC", "Europe/Berlin", "America/St_Johns", "Asia/Kathmandu", "Australia/Lord_Howe"];
        for seed in 0..2_000 {
            let mut dice = regent_formats::fuzz::Dice::new(seed);
            let (ms, name) =
                (1_600_000_000_000 + dice.below(500_000_000_000) as u64, dice.pick(&ZONES));
            let zone = time_zone(name).expect("a zone");
            let at =
                Timestamp::from_millisecond(ms as i64).expect("in range").to_zoned_datetime(zone);
            for form in ["%FT%T%.3f%:z", "%F %T%.3f %z", "%F %T%.3f %Z", "%F %-H:%M:%S%.3f %z"] {
                let text = at.strftime(form).to_string();
                assert_eq!(parse(&text, Some(name), 0), Ok(ms), "{text} in {name}");
            }
        }
    }

    #[test]
    fn fuzzed_instants_are_read_or_refused_with_a_cause() {
        let samples = [
            "+1h30m",
            "2027-03-06T03:00Z",
            "2026-10-25 02:30:00.123 CEST",
            "9999-12-30 3:00[Asia/Tokyo]",
            "2027-03-06 10:00 +0100",
        ];
        regent_formats::fuzz::texts(&samples, |text| {
            for zone in [None, Some("Europe/Berlin")] {
                assert!(parse(text, zone, 1).err().is_none_or(|error| !error.causes.is_empty()));
            }
        });
    }

    #[test]
    fn a_time_of_postgresqls_log_is_read_with_its_zone() {
        let berlin = Some("Europe/Berlin");
        for (text, zone, same) in [
            ("2026-12-29 09:44:50.123 UTC", None, "2026-12-29T09:44:50.123Z"),
            ("2026-12-29 09:44:50 GMT", berlin, "2026-12-29T09:44:50Z"),
            ("2026-12-29 09:44:50.123 -03", None, "2026-12-29T12:44:50.123Z"),
            ("2026-12-29 09:44:50.123 +0545", None, "2026-12-29T03:59:50.123Z"),
            ("2026-10-25 02:30:00.000 CEST", berlin, "2026-10-25T00:30Z"),
            ("2026-10-25 02:30:00.000 CET", berlin, "2026-10-25T01:30Z"),
        ] {
            assert_eq!(parse(text, zone, 0), Ok(parse(same, None, 0).expect("valid")), "{text}");
        }
        for (text, zone) in [
            ("2026-12-29 09:44:50.123 CET", None),
            ("2026-12-29 09:44:50.123 CEST", berlin),
            ("2027-03-28 02:30:00 CEST", berlin),
            ("2014-10-26 01:30:00 MSK", Some("Europe/Moscow")),
            ("2026-12-29 UTC", None),
        ] {
            assert!(parse(text, zone, 0).is_err(), "{text}");
        }
    }

    #[test]
    fn an_unknown_zone_is_a_warning_where_no_time_needs_it() {
        assert_eq!(parse("+2s", Some("CEST"), 0), Ok(2_000));
        assert!(parse("2027-07-06 03:00", Some("CEST"), 0).is_err());
        assert!(unknown_time_zone_warning(Some("CEST")).is_some());
        assert_eq!([None, Some("Europe/Berlin")].map(unknown_time_zone_warning), [None, None]);
    }
}
