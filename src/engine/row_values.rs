//! Removes the value of a row from an error message of PostgreSQL.
//!
//! The agent reports such messages to the coordinators. From there they reach the status, support
//! bundles and the audit log, where personal data could not be deleted on request.

const PLACEHOLDER: &str = "\"...\"";

/// Replaces the value in the two forms in which PostgreSQL's English messages quote one:
/// `invalid input syntax for type integer: "VALUE"` and `value "VALUE" is out of range for type
/// integer`. Quoted names, as in `violates unique constraint "users_email"`, are kept.
pub fn hide_row_value(message: &str) -> String {
    // These messages end with the names of columns.
    if message.starts_with("logical replication target relation ") {
        return message.to_owned();
    }
    if let Some((before, rest)) = message.split_once('"')
        && let Some((_, problem)) = rest.rsplit_once("\" is out of range")
    {
        let before = if before.is_empty() { "value " } else { before };
        return format!("{before}{PLACEHOLDER} is out of range{problem}");
    }
    match message.split_once(": \"") {
        Some((problem, _)) => format!("{problem}: {PLACEHOLDER}"),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::hide_row_value;

    #[test]
    fn a_quoted_value_is_removed_but_a_quoted_name_is_kept() {
        for (message, expected) in [
            (
                r#"invalid input syntax for type integer: "ann: "x" y""#,
                r#"invalid input syntax for type integer: "...""#,
            ),
            // A line of the log ends at a line break in the value.
            (r#"malformed array literal: "first line"#, r#"malformed array literal: "...""#),
            (
                r#"value "4111111111111111" is out of range for type integer"#,
                r#"value "..." is out of range for type integer"#,
            ),
            // With `log_error_verbosity = verbose`, the log has the SQLSTATE before the message.
            (r#"22003: value "41" is out of range"#, r#"22003: value "..." is out of range"#),
            (
                r#""1e999" is out of range for type real"#,
                r#"value "..." is out of range for type real"#,
            ),
        ] {
            assert_eq!(hide_row_value(message), expected);
        }
        for names in [
            r#"null value in column "email" of relation "users" violates a constraint"#,
            r#"logical replication target relation "users" is missing replicated column: "email""#,
        ] {
            assert_eq!(hide_row_value(names), names);
        }
    }
}
