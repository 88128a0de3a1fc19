//! Formats small values as text: epochs, localities, timestamps, hashes and enum names.

use jiff::Timestamp;
use regent_rpc::pb::v1;

/// Formats an epoch as `<incarnation>.<revision>`, the form used in logs and in `REGENT_EPOCH`.
pub fn epoch(epoch: &v1::Epoch) -> String {
    format!("{}.{}", epoch.incarnation, epoch.revision)
}

/// Formats a locality as `region/zone/host`, omitting empty parts.
pub fn locality(locality: &Option<v1::Locality>) -> String {
    let Some(place) = locality else { return String::new() };
    let parts = [&place.region, &place.zone, &place.host];
    let known: Vec<&str> =
        parts.into_iter().map(String::as_str).filter(|p| !p.is_empty()).collect();
    known.join("/")
}

/// Formats a Unix time in milliseconds as a UTC timestamp.
pub fn timestamp(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| format!("{at_ms} ms since 1970"), |at| at.to_string())
}

/// Formats a Unix time in milliseconds as a UTC timestamp, truncated to whole seconds.
pub fn timestamp_to_second(at_ms: u64) -> String {
    timestamp(at_ms / 1_000 * 1_000)
}

/// Formats a weekly time window: its days, start time, end time and time zone.
pub fn weekly_window(it: &v1::Weekly) -> String {
    format!("{} {} to {} {}", it.days.join(","), it.from, it.to, it.time_zone)
}

/// Formats bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes a hexadecimal string, or returns `None` if it is invalid.
pub fn unhex(text: &str) -> Option<Vec<u8>> {
    if !text.is_ascii() || !text.len().is_multiple_of(2) {
        return None;
    }
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok()).collect()
}

/// Formats the value published by an election's leader: as text if it is UTF-8, and otherwise as
/// its first 16 bytes in hexadecimal.
pub fn election_value(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => format!("0x{}", hex(&bytes[..bytes.len().min(16)])),
    }
}

/// Converts a protobuf enum value's name to kebab case, so that `ACTIVE_PASSIVE` becomes
/// `active-passive`.
pub fn kebab_case(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instant_is_written_in_utc_and_a_nonsense_one_does_not_panic() {
        assert_eq!(timestamp(0), "1970-01-01T00:00:00Z");
        assert!(timestamp(u64::MAX).contains("ms since 1970"));
    }

    #[test]
    fn parts_of_a_locality_that_nobody_gave_are_left_out() {
        let place = v1::Locality { region: "eu".into(), zone: "a".into(), host: String::new() };
        assert_eq!(locality(&Some(place)), "eu/a");
        assert_eq!(locality(&None), "");
    }

    #[test]
    fn an_instant_is_rfc_3339_without_trailing_zeros() {
        assert_eq!(timestamp(60_000), "1970-01-01T00:01:00Z");
        assert_eq!(timestamp(1_800_000_000_120), "2027-01-15T08:00:00.12Z");
        assert_eq!(timestamp(u64::MAX), format!("{} ms since 1970", u64::MAX));
    }
}
