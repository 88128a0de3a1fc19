//! Instants as people type them. A time without a zone is refused: the hosts of a cluster seldom share one.

use jiff::Timestamp;
use jiff::civil::DateTime;
use regent_rpc::convert::windows::time_zone;

use crate::duration;
use crate::error::{CliError, Outcome};

const FORM: &str = "it does not begin with a date and a time of the form YYYY-MM-DD HH:MM";

/// Now, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().unsigned_abs()
}

/// Reads `+2h`, which counts from `base_ms`, a time with an offset, a time of PostgreSQL's log, or a date and
/// time in `zone`.
///
/// # Errors
/// It is none of these.
pub fn parse(text: &str, zone: Option<&str>, base_ms: u64) -> Outcome<u64> {
    let wrong = |why: String| {
        CliError::usage(format!("{text:?} is no instant")).because(why).hint(
            "write +2h, 2027-03-06T03:00Z, or '2027-03-06 03:00' with --time-zone Europe/Berlin",
        )
    };
    if let Some(later) = text.strip_prefix('+') {
        return Ok(base_ms.saturating_add(duration::parse_ms(later).map_err(wrong)?));
    }
    // An empty name is usually a variable that is not set.
    let zone = zone.filter(|name| !name.is_empty());
    let at = text.parse::<Timestamp>().or_else(|_| {
        if let Some((local, name)) = split_zone(text) {
            return logged(local, name, zone);
        }
        let local: DateTime = text.parse().map_err(|_| FORM.to_owned())?;
        // The zone of `05:00[America/New_York]` wins, as an offset does.
        let own = text.strip_suffix(']').and_then(|it| it.split_once('[')).map(|(_, name)| name);
        let zone = own.or(zone).ok_or("it names no time zone")?;
        let zone = time_zone(zone).map_err(|invalid| invalid.problem)?;
        let at = zone.to_ambiguous_timestamp(local).unambiguous();
        at.map_err(|_| "the clocks there skip this time, or show it twice".to_owned())
    });
    Ok(at.map_err(wrong)?.as_millisecond().try_into().unwrap_or(0))
}

/// PostgreSQL's log puts the zone behind a space: `2027-03-06 09:41:00.123 CET`.
fn split_zone(text: &str) -> Option<(DateTime, &str)> {
    let (local, name) = text.trim().rsplit_once(' ')?;
    Some((local.parse().ok().filter(|_| local.contains(':'))?, name))
}

/// An abbreviation such as `CST` has several meanings, so it needs `zone`. It then also tells the two passes
/// of a repeated hour apart.
fn logged(local: DateTime, name: &str, zone: Option<&str>) -> Result<Timestamp, String> {
    let offset = if matches!(name, "UTC" | "GMT") { "Z" } else { name };
    if offset == "Z" || offset.starts_with(['+', '-']) {
        return format!("{local}{offset}").parse().map_err(|_| format!("{name} is no offset"));
    }
    let zone_name =
        zone.ok_or_else(|| format!("{name} may mean several zones: add --time-zone"))?;
    let zone = time_zone(zone_name).map_err(|invalid| invalid.problem)?;
    let at = zone.to_ambiguous_timestamp(local);
    let fits = |at: &Timestamp| {
        zone.to_datetime(*at) == local && zone.to_offset_info(*at).abbreviation() == name
    };
    let mut passes = [at.earlier(), at.later()].into_iter().flatten().filter(fits);
    match (passes.next(), passes.next()) {
        (Some(first), second) if second.is_none_or(|second| second == first) => Ok(first),
        (Some(_), _) => Err("the clocks there show this time twice".to_owned()),
        (None, _) => Err(format!("the clocks of {zone_name} never show this time as {name}")),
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
}
