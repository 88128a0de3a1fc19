//! `postgresql.auto.conf`, where `ALTER SYSTEM` writes. The server reads it last, so a value that Regent
//! needs is in force only without a line there.
//!
//! No value is lost. One that must give way for a while gets the prefix `regent_suspended.`, and loses it
//! afterwards: PostgreSQL keeps such a name through each further `ALTER SYSTEM`. One that must give way for
//! good becomes a comment, which the agent reports until the next `ALTER SYSTEM` drops it. A suspended
//! value is visible to each role, so only values without secrets are suspended.

use regent_core::spec::Parameters;

use super::conf_files;
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;

pub(crate) const AUTO_CONF_FILE: &str = "postgresql.auto.conf";
const SUSPENDED_PREFIX: &str = "regent_suspended.";
const REMOVED_PREFIX: &str = "# removed by Regent: ";

/// What becomes of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AutoConfAction {
    Stays,
    Suspended,
    /// It becomes a comment.
    Removed,
    /// It goes without a trace.
    Dropped,
}

/// The file with each setting as `fate` wants it, which gets the name and the value.
pub(crate) fn rewritten(text: &str, fate: impl Fn(&str, &str) -> AutoConfAction) -> String {
    let in_force = conf_files::parse_settings([text]);
    let mut lines = String::with_capacity(text.len());
    for whole in text.lines() {
        let line = whole.strip_prefix(SUSPENDED_PREFIX).unwrap_or(whole);
        let prefix = match conf_files::parse_setting(line) {
            None => "",
            // The operator has set the value again meanwhile.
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

/// The values that the operator wants: those in force, and the suspended ones.
pub(crate) fn operator_values(text: &str) -> Parameters {
    conf_files::parse_settings([rewritten(text, |_, _| AutoConfAction::Stays).as_str()])
}

/// The values that were removed since the last `ALTER SYSTEM`.
pub(crate) fn removed_values(text: &str) -> Parameters {
    conf_files::parse_settings(text.lines().filter_map(|line| line.strip_prefix(REMOVED_PREFIX)))
}

/// What the site asks for: the host's files, then the declaration, then `ALTER SYSTEM`.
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
