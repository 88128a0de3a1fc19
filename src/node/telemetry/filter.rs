//! Parses log filters such as `info`, `debug,h2=warn` or `regent_node::watch=trace,info`.
//!
//! The syntax only sets a level per target prefix. It has no regular expressions or span matching,
//! so that a typing error can be explained in one line.

use std::str::FromStr;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// The environment variable that overrides the configured log filter.
pub const LOG_ENV: &str = "REGENT_LOG";

/// Crates that log only at `warn` and above unless the filter mentions them, because their other
/// messages do not help an operator.
const NOISY_CRATES: [&str; 6] = ["h2", "hyper", "hyper_util", "rustls", "tower", "openraft"];

/// A log filter could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{directive:?} is not a valid log filter: use a level (off, error, warn, info, debug, trace) \
     or target=level, separated by commas"
)]
pub struct LogFilterError {
    /// The invalid part of the filter.
    pub directive: String,
}

/// Parses a comma-separated log filter. Later parts override earlier ones.
///
/// # Errors
/// [`LogFilterError`] contains the invalid part.
pub fn parse(directives: &str) -> Result<Targets, LogFilterError> {
    let mut default = LevelFilter::INFO;
    let mut targets = Targets::new();
    for quiet in NOISY_CRATES {
        targets = targets.with_target(quiet, LevelFilter::WARN);
    }
    // Suppress the warning for each retry, because the Raft heartbeat already reports an
    // unreachable coordinator once.
    if !directives.contains("openraft") {
        targets = targets
            .with_targets(regent_raft::RETRY_LOG_TARGETS.map(|noisy| (noisy, LevelFilter::ERROR)));
    }
    for directive in directives.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let wrong = || LogFilterError { directive: directive.to_owned() };
        match directive.split_once('=') {
            None => default = parse_level(directive).ok_or_else(wrong)?,
            Some((target, name)) => {
                let target = target.trim();
                if target.is_empty() || target.contains(char::is_whitespace) {
                    return Err(wrong());
                }
                let level = parse_level(name.trim()).ok_or_else(wrong)?;
                targets = targets.with_target(target, level);
            }
        }
    }
    Ok(targets.with_default(default))
}

fn parse_level(name: &str) -> Option<LevelFilter> {
    // `LevelFilter` also takes numbers as levels, but an operator means something else by a number.
    if name.chars().any(|c| c.is_ascii_digit()) {
        return None;
    }
    LevelFilter::from_str(name).ok()
}

/// Returns the log filter from the environment if it is set, and otherwise the configured filter.
/// An invalid environment variable must not prevent startup, so it is ignored and its error is
/// returned as the second value.
///
/// # Errors
/// [`LogFilterError`] if the configured filter is invalid.
pub fn from_env_or_config(
    configured: &str,
) -> Result<(Targets, Option<LogFilterError>), LogFilterError> {
    let fallback = parse(configured)?;
    match std::env::var(LOG_ENV) {
        Err(_) => Ok((fallback, None)),
        Ok(text) => match parse(&text) {
            Ok(targets) => Ok((targets, None)),
            Err(error) => Ok((fallback, Some(error))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn directives_set_a_default_and_levels_by_target() {
        let targets = parse("warn, regent_node::watch=trace").expect("good directives");
        assert!(targets.would_enable("regent_node::watch::hub", &Level::TRACE));
        assert!(targets.would_enable("regent_raft", &Level::WARN));
        assert!(!targets.would_enable("regent_raft", &Level::INFO));
    }

    #[test]
    fn noisy_crates_stay_quiet_unless_they_are_named() {
        assert!(!parse("debug").expect("good").would_enable("h2::codec", &Level::DEBUG));
        assert!(parse("debug,h2=debug").expect("good").would_enable("h2::codec", &Level::DEBUG));
    }

    #[test]
    fn a_directive_that_cannot_be_read_is_named() {
        for (text, wrong) in [("info,regent=loud", "regent=loud"), ("3", "3"), ("=info", "=info")] {
            assert_eq!(parse(text).expect_err("bad").directive, wrong);
        }
    }

    #[test]
    fn nothing_said_is_info() {
        let targets = parse("").expect("empty is fine");
        assert!(targets.would_enable("regent_node", &Level::INFO));
        assert!(!targets.would_enable("regent_node", &Level::DEBUG));
    }
}
