//! Parses and formats command line durations such as `250ms`, `3s`, `2m` and `1h30m`.
//!
//! A number without a unit is rejected, because some tools read "5" as seconds and others as
//! milliseconds.

use std::time::Duration;

/// Parses a duration that consists of one or more numbers with units (`ms`, `s`, `m`, `h`, `d`),
/// largest unit first.
///
/// # Errors
/// Returns a message that shows the valid format.
pub fn parse(text: &str) -> Result<Duration, String> {
    let wrong = || {
        format!(
            "{text:?} is not a valid duration; write a whole number and a unit: 250ms, 3s, 2m, \
             1h, 1h30m"
        )
    };
    let mut units =
        [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)].iter();
    let (mut rest, mut ms) = (text, 0_u64);
    loop {
        let (digits, more) =
            rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(wrong)?);
        let (unit, more) =
            more.split_at(more.find(|c: char| c.is_ascii_digit()).unwrap_or(more.len()));
        let (_, factor) = units.find(|(name, _)| *name == unit).ok_or_else(wrong)?;
        let number: u64 = digits.parse().map_err(|_| wrong())?;
        (rest, ms) = (more, ms.saturating_add(number.saturating_mul(*factor)));
        if rest.is_empty() {
            return Ok(Duration::from_millis(ms));
        }
    }
}

/// Parses a duration like `parse`, and returns it in milliseconds.
///
/// # Errors
/// Same as `parse`.
pub fn parse_ms(text: &str) -> Result<u64, String> {
    parse(text).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// Formats milliseconds as a whole number of a suitable unit, such as `45s` or `3h`.
pub fn format_rounded(ms: u64) -> String {
    match ms {
        0..=9_999 => format!("{ms}ms"),
        10_000..=119_999 => format!("{}s", ms / 1_000),
        120_000..=7_199_999 => format!("{}m", ms / 60_000),
        7_200_000..=172_799_999 => format!("{}h", ms / 3_600_000),
        _ => format!("{}d", ms / 86_400_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_needs_its_unit() {
        assert_eq!(parse("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse("3s"), Ok(Duration::from_secs(3)));
        assert_eq!(parse("1h30m0s5ms"), Ok(Duration::from_millis(5_400_005)));
        for wrong in ["1h30", "30m1h", "1h1h", "5", "s", "", "1.5s", "3 s", "3w", "-1s"] {
            let message = parse(wrong).expect_err(wrong);
            assert!(message.contains("250ms"), "{message}");
        }
    }

    #[test]
    fn a_duration_is_rounded_to_a_readable_unit() {
        assert_eq!(format_rounded(12), "12ms");
        assert_eq!(format_rounded(61_000), "61s");
        assert_eq!(format_rounded(180 * 60_000), "3h");
        assert_eq!(format_rounded(365 * 86_400_000), "365d");
    }
}
