//! Edits `postgresql.auto.conf`, the file that `ALTER SYSTEM` writes. PostgreSQL reads it last, so
//! a line there would override a value that Regent needs.
//!
//! The operator's values are preserved. A value that must be overridden temporarily gets the prefix
//! `regent_suspended.`, which survives later `ALTER SYSTEM` commands and is removed afterwards. A
//! value that must be overridden permanently becomes a comment, which the agent reports until the
//! next `ALTER SYSTEM` drops it. Every role can see a suspended value, so values with secrets are
//! never suspended.

use regent_core::spec::Parameters;

use super::{conf_files, preload_list};
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;

pub(crate) const AUTO_CONF_FILE: &str = "postgresql.auto.conf";
const SUSPENDED_PREFIX: &str = "regent_suspended.";
const REMOVED_PREFIX: &str = "# removed by Regent: ";

/// What to do with a line of `postgresql.auto.conf`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AutoConfAction {
    Stays,
    Suspended,
    /// The line is commented out.
    Removed,
    /// The line is deleted.
    Dropped,
}

/// Returns the file's text with each setting treated as `fate` decides, given the setting's name
/// and value. Regent's preloaded libraries are removed from the operator's list.
pub(crate) fn rewritten(text: &str, fate: impl Fn(&str, &str) -> AutoConfAction) -> String {
    let text =
        &*preload_list::change_altered_list(text, |it| preload_list::operator_list(it).to_owned());
    let in_force = conf_files::parse_settings([text]);
    let mut lines = String::with_capacity(text.len());
    for whole in text.lines() {
        let line = whole.strip_prefix(SUSPENDED_PREFIX).unwrap_or(whole);
        let prefix = match conf_files::parse_setting(line) {
            None => "",
            // Drop the suspended line, because the operator has set the value again since.
            Some((key, _)) if line != whole && in_force.contains_key(&key) => continue,
            Some((key, value)) => match fate(&key, &value) {
                AutoConfAction::Stays => "",
                AutoConfAction::Suspended => SUSPENDED_PREFIX,
                AutoConfAction::Removed => REMOVED_PREFIX,
                AutoConfAction::Dropped => continue,
            },
        };
        lines += &format!("{prefix}{}\n", if prefix.is_empty() { line } else { line.trim_start() });
    }
    lines
}

/// Returns the values that the operator has set with `ALTER SYSTEM`, including suspended ones.
pub(crate) fn operator_values(text: &str) -> Parameters {
    conf_files::parse_settings([rewritten(text, |_, _| AutoConfAction::Stays).as_str()])
}

/// Returns the values that Regent has commented out since the last `ALTER SYSTEM`.
pub(crate) fn removed_values(text: &str) -> Parameters {
    conf_files::parse_settings(text.lines().filter_map(|line| line.strip_prefix(REMOVED_PREFIX)))
}

/// Returns the operator's settings. In increasing precedence, they come from the host's files, the
/// declaration, the agent's configuration and `ALTER SYSTEM`.
pub(crate) fn requested_settings(options: &PostgresOptions) -> Result<Parameters, DiskError> {
    let mut all =
        conf_files::read_settings_with_includes(&options.data_dir.join("postgresql.conf"))?;
    all.extend(options.declared.current().parameters);
    all.extend(options.settings.clone());
    all.extend(operator_values(&read_auto_conf(options)?));
    Ok(all)
}

pub(crate) fn read_auto_conf(options: &PostgresOptions) -> Result<String, DiskError> {
    Ok(durable::read(&options.data_dir.join(AUTO_CONF_FILE))?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspended_value_comes_back_unless_the_operator_has_set_another_one() {
        let text =
            "# Do not edit\ndelay = '15min'\n  FSYNC off\nconninfo = 'x'\nwork_mem = '8MB'\n";
        let fate = |key: &str, _: &str| match key {
            "delay" => AutoConfAction::Suspended,
            "fsync" => AutoConfAction::Removed,
            "conninfo" => AutoConfAction::Dropped,
            _ => AutoConfAction::Stays,
        };
        let during = rewritten(text, fate);
        assert_eq!(rewritten(&during, fate), during);
        let keys = |all: Parameters| all.into_keys().collect::<Vec<_>>();
        assert_eq!(
            keys(conf_files::parse_settings([&*during])),
            ["regent_suspended.delay", "work_mem"]
        );
        assert_eq!(keys(removed_values(&during)), ["fsync"]);
        assert_eq!(operator_values(&during)["delay"], "15min");
        let newer = rewritten(&format!("{during}delay = '1h'\n"), fate);
        assert_eq!((&*operator_values(&newer)["delay"], newer.contains("15min")), ("1h", false));
    }
}
