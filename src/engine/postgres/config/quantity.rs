//! Parses the sizes and durations in PostgreSQL's settings.

/// Parses a number with a unit into bytes or microseconds. A number without a unit is taken to be
/// in `unit`.
pub(crate) fn parse_quantity(text: &str, unit: &str) -> Option<f64> {
    let (number, own) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let factor = match own.trim() {
        "" if unit.is_empty() => 1.0,
        "" => parse_quantity(
            &format!("{}{unit}", if unit.starts_with(char::is_numeric) { "" } else { "1" }),
            "",
        )?,
        "B" | "us" => 1.0,
        "kB" => 1024.0,
        "MB" => 1024.0_f64.powi(2),
        "GB" => 1024.0_f64.powi(3),
        "TB" => 1024.0_f64.powi(4),
        "ms" => 1e3,
        "s" => 1e6,
        "min" => 60e6,
        "h" => 3_600e6,
        "d" => 86_400e6,
        _ => return None,
    };
    Some(number.trim().parse::<f64>().ok()? * factor)
}
