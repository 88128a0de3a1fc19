//! Parses the timestamps that PostgreSQL's programs print. The agent runs those programs in the C
//! locale and in UTC.

use regent_core::time::WallMs;

const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// Parses a time such as `2027-03-06T09:41:00.000017Z`, rounding down to a millisecond.
pub(super) fn from_rfc_3339(text: &str) -> Option<WallMs> {
    let (date, time) = text.strip_suffix('Z')?.split_once('T')?;
    let [year, month, day] = date.split('-').collect::<Vec<_>>()[..] else { return None };
    instant(year.parse().ok()?, month.parse().ok()?, day.parse().ok()?, time)
}

/// Parses a time from `pg_controldata`, such as `Sat Mar  6 09:41:00 2027`.
pub(super) fn from_control_file(text: &str) -> Option<WallMs> {
    let [_, month, day, time, year] = text.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    let (number, _) = (1..).zip(MONTHS).find(|(_, name)| *name == month)?;
    instant(year.parse().ok()?, number, day.parse().ok()?, time)
}

fn instant(year: u16, month: u8, day: u8, time: &str) -> Option<WallMs> {
    let (clock, fraction) = time.split_once('.').unwrap_or((time, ""));
    let millisecond: u64 = format!("{fraction}000").get(..3)?.parse().ok()?;
    let number = |part: &str| part.parse::<u8>().ok().map(u64::from);
    let parts = clock.split(':').map(number).collect::<Option<Vec<_>>>()?;
    let [hour, minute, second] = parts[..] else { return None };
    // Count years from March, so that the leap day falls at the end of the year.
    let year = u64::from(year).checked_sub(u64::from(month <= 2))?;
    let day_of_year = (153 * ((u64::from(month) + 9) % 12) + 2) / 5 + u64::from(day);
    let days =
        (365 * year + year / 4 - year / 100 + year / 400 + day_of_year).checked_sub(719_469)?;
    Some(WallMs((((days * 24 + hour) * 60 + minute) * 60 + second) * 1_000 + millisecond))
}

#[cfg(test)]
mod tests {
    use regent_core::calendar::format_utc;

    use super::*;

    #[test]
    fn printed_times_are_read_back_and_other_text_is_unknown() {
        for at in (0..5_000_000_000_000).step_by(86_400_000 + 3_661_007).map(WallMs) {
            assert_eq!(from_rfc_3339(&format_utc(at)), Some(at));
        }
        let exact = from_rfc_3339("2027-03-06T09:41:00.000917Z");
        assert!(exact.is_some() && exact == from_control_file("Sat Mar  6 09:41:00 2027"));
        assert_eq!([from_rfc_3339(""), from_control_file("???")], [None, None]);
    }
}
