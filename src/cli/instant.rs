//! Instants as people type them. A time without a zone is refused: the hosts of a cluster seldom share one.

use jiff::Timestamp;
use regent_rpc::convert::windows::time_zone;

use crate::duration;
use crate::error::{CliError, Outcome};

/// Now, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().unsigned_abs()
}

/// Reads `+2h`, which counts from `base_ms`, a time with an offset, or a date and time in `zone`.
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
    let at = text.parse::<Timestamp>().or_else(|_| {
        let local: jiff::civil::DateTime = text.parse().map_err(|_| String::new())?;
        let zone =
            time_zone(zone.ok_or("it names no time zone")?).map_err(|invalid| invalid.problem)?;
        let at = zone.to_ambiguous_timestamp(local).unambiguous();
        at.map_err(|_| "the clocks there skip this time, or show it twice".to_owned())
    });
    Ok(at.map_err(wrong)?.as_millisecond().try_into().unwrap_or(0))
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
        for (text, zone) in
            [("2027-03-06 03:00", None), ("2027-03-28 02:30", berlin), ("03:00", berlin)]
        {
            assert!(parse(text, zone, 0).is_err(), "{text}");
        }
    }
}
