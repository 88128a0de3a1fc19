//! Decides which PostgreSQL parameters may hold a secret.
//!
//! No pattern finds every secret, so a value that can hold arbitrary text is treated as a secret as a
//! whole, whether or not it looks like one.

use regent_core::spec::SettingQuotingContext;

use super::archiving::is_archive_placeholder;

/// Extensions whose parameters hold no credentials.
#[rustfmt::skip]
const PLAIN_EXTENSIONS: [&str; 11] = [
    "auto_explain", "cron", "pg_hint_plan", "pg_partman_bgw", "pg_prewarm", "pg_qualstats",
    "pg_stat_kcache", "pg_stat_statements", "pg_wait_sampling", "pgaudit", "plpgsql",
];
const BOOLEANS: [&str; 6] = ["on", "off", "true", "false", "yes", "no"];
/// A longer number in the parameter of an unknown extension could be a key.
const MAX_PLAIN_NUMBER_BYTES: usize = 6;

/// True if this parameter can hold arbitrary text: a shell command, a connection string, or a
/// parameter of an extension that is not known to be harmless.
pub fn is_free_text_parameter(name: &str) -> bool {
    name.ends_with("_command")
        || name.ends_with("conninfo")
        || name.split_once('.').is_some_and(|(prefix, _)| !PLAIN_EXTENSIONS.contains(&prefix))
}

/// True if this value has a secret after a keyword such as `password=`, or is arbitrary text. A
/// boolean, a short number and a command that does nothing are not secret.
pub fn may_hold_secret(name: &str, value: &str) -> bool {
    let is_plain = if name.contains('.') {
        BOOLEANS.iter().any(|word| value.eq_ignore_ascii_case(word)) || is_short_number(value)
    } else {
        is_bare_placeholder(value)
    };
    let has_keyword = !SettingQuotingContext::Parameter(name).secrets(value).is_empty();
    !value.is_empty() && (has_keyword || is_free_text_parameter(name) && !is_plain)
}

/// True for a number with an optional unit, such as `100ms`.
fn is_short_number(value: &str) -> bool {
    value.len() <= MAX_PLAIN_NUMBER_BYTES
        && value.trim_end_matches(char::is_alphabetic).parse::<f64>().is_ok()
}

/// A comment or the arguments of `true` can contain a command that was disabled.
fn is_bare_placeholder(command: &str) -> bool {
    is_archive_placeholder(command)
        && !command.contains('#')
        && command.split_whitespace().count() <= 2
}

#[cfg(test)]
mod tests {
    use super::may_hold_secret;

    #[test]
    fn arbitrary_text_and_long_numbers_may_be_secret_but_ordinary_settings_are_not() {
        for (name, value, expected) in [
            ("archive_command", "put %p", true),
            ("archive_command", "true # put -p hunter2", true),
            ("archive_command", "/bin/true", false),
            ("primary_conninfo", "host=db1", true),
            ("app.signing", "hunter2", true),
            ("app.signing", "8461937502", true),
            ("app.signing", "", false),
            ("app.delay", "100ms", false),
            ("app.enabled", "On", false),
            ("app.password", "1234", true),
            ("pg_stat_statements.track", "all", false),
            ("cluster_name", "password=hunter2", true),
            ("work_mem", "4MB", false),
        ] {
            assert_eq!(may_hold_secret(name, value), expected, "{name} = '{value}'");
        }
    }
}
