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
use crate::postgres::options::Options;
use crate::postgres::pgdata::durable;

pub(crate) const FILE: &str = "postgresql.auto.conf";
const SUSPENDED: &str = "regent_suspended.";
const REMOVED: &str = "# removed by Regent: ";

/// What becomes of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Stays,
    Suspended,
    /// It becomes a comment.
    Removed,
    /// It goes without a trace.
    Dropped,
}

/// The file with each setting as `fate` wants it, which gets the name and the value.
pub(crate) fn rewritten(text: &str, fate: impl Fn(&str, &str) -> Fate) -> String {
    let in_force = conf_files::settings([text]);
    let mut lines = String::with_capacity(text.len());
    for whole in text.lines() {
        let line = whole.strip_prefix(SUSPENDED).unwrap_or(whole);
        let prefix = match conf_files::setting(line) {
            None => "",
            // The operator has set the value again meanwhile.
            Some((key, _)) if line != whole && in_force.contains_key(&key) => continue,
            Some((key, value)) => match fate(&key, &value) {
                Fate::Stays => "",
                Fate::Suspended => SUSPENDED,
                Fate::Removed => REMOVED,
                Fate::Dropped => continue,
            },
        };
        lines += &format!("{prefix}{}\n", if prefix.is_empty() { line } else { line.trim_start() });
    }
    lines
}

/// The values that the operator wants: those in force, and the suspended ones.
pub(crate) fn wanted(text: &str) -> Parameters {
    conf_files::settings([rewritten(text, |_, _| Fate::Stays).as_str()])
}

/// The values that were removed since the last `ALTER SYSTEM`.
pub(crate) fn removed(text: &str) -> Parameters {
    conf_files::settings(text.lines().filter_map(|line| line.strip_prefix(REMOVED)))
}

/// What the site asks for: the host's files, then the declaration, then `ALTER SYSTEM`.
pub(crate) fn asked(options: &Options) -> Result<Parameters, DiskError> {
    let mut all = conf_files::settings_below(&options.data_dir.join("postgresql.conf"))?;
    all.extend(options.declared.now().parameters);
    all.extend(options.settings.clone());
    all.extend(wanted(&auto_conf(options)?));
    Ok(all)
}

pub(crate) fn auto_conf(options: &Options) -> Result<String, DiskError> {
    Ok(durable::read(&options.data_dir.join(FILE))?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspended_value_comes_back_unless_the_operator_has_set_another_one() {
        let text =
            "# Do not edit\ndelay = '15min'\n  FSYNC off\nconninfo = 'x'\nwork_mem = '8MB'\n";
        let fate = |key: &str, _: &str| match key {
            "delay" => Fate::Suspended,
            "fsync" => Fate::Removed,
            "conninfo" => Fate::Dropped,
            _ => Fate::Stays,
        };
        let during = rewritten(text, fate);
        assert_eq!(rewritten(&during, fate), during);
        let keys = |all: Parameters| all.into_keys().collect::<Vec<_>>();
        assert_eq!(keys(conf_files::settings([&*during])), ["regent_suspended.delay", "work_mem"]);
        assert_eq!(keys(removed(&during)), ["fsync"]);
        assert_eq!(wanted(&during)["delay"], "15min");
        let newer = rewritten(&format!("{during}delay = '1h'\n"), fate);
        assert_eq!((&*wanted(&newer)["delay"], newer.contains("15min")), ("1h", false));
    }
}
