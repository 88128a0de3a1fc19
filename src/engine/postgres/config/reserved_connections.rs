//! Connections that the server keeps for Regent's roles, from version 16 on.
//!
//! PostgreSQL refuses to start if it reserves as many connections as it has. That must never happen
//! because of Regent. So connections are reserved only where the settings are known and leave room.

use std::path::Path;

use regent_core::spec::Parameters;

use super::conf_files;
use crate::postgres::pgdata::{durable, pg_control};

/// The first version that can.
pub(crate) const RESERVED_CONNECTIONS_VERSION: u32 = 16;
/// The setting.
pub(crate) const SETTING_NAME: &str = "reserved_connections";
/// A new agent's sessions, one of a standby that returns, one of a rewind.
const RESERVED_COUNT: u32 = 8;
/// Fewer connections than this are too few to take some away.
const MIN_AVAILABLE_CONNECTIONS: u32 = 2 * RESERVED_COUNT;

/// How many to reserve in this directory; `None`: whatever the site says, in its files or in what the
/// service declares.
pub(crate) fn connections_to_reserve(data_dir: &Path, declared: &Parameters) -> Option<u32> {
    if pg_control::data_version(data_dir).ok()?? < RESERVED_CONNECTIONS_VERSION {
        return None;
    }
    let read = |name: &str| durable::read(&data_dir.join(name)).ok()?;
    let (config, auto) = (read("postgresql.conf")?, read("postgresql.auto.conf"));
    reservation_for_config(&config, auto.as_deref().unwrap_or_default(), declared)
}

fn reservation_for_config(config: &str, auto: &str, declared: &Parameters) -> Option<u32> {
    let includes = |line: &str| {
        line.trim_start().starts_with("include") && line != crate::postgres::names::INCLUDE_LINE
    };
    if config.lines().any(includes) {
        return None;
    }
    let mut theirs = conf_files::parse_settings([config, auto]);
    theirs.extend(declared.clone());
    let of = |key: &str, default: u32| match theirs.get(key) {
        Some(value) => value.parse().ok(),
        None => Some(default),
    };
    let free = of("max_connections", 100)?.saturating_sub(of("superuser_reserved_connections", 3)?);
    (free > MIN_AVAILABLE_CONNECTIONS && !theirs.contains_key(SETTING_NAME))
        .then_some(RESERVED_COUNT)
}

#[cfg(test)]
mod tests {
    use super::Parameters;

    fn fitting(config: &str, auto: &str) -> Option<u32> {
        crate::postgres::config::reserved_connections::reservation_for_config(
            config,
            auto,
            &Parameters::new(),
        )
    }

    #[test]
    fn connections_are_reserved_only_where_the_server_surely_starts_with_them() {
        assert_eq!(fitting("", ""), Some(8));
        assert_eq!(fitting("max_connections = 40\ninclude_if_exists = 'regent.conf'", ""), Some(8));
        assert_eq!(fitting("max_connections = 40", "max_connections = '12'\n"), None);
        assert_eq!(fitting("superuser_reserved_connections = 90", ""), None);
        assert_eq!(fitting("include_dir 'conf.d'", ""), None, "it may say anything");
        let few = [("max_connections".to_owned(), "11".to_owned())].into();
        assert_eq!(
            crate::postgres::config::reserved_connections::reservation_for_config(
                "max_connections = 40",
                "",
                &few
            ),
            None,
            "the service says less"
        );
        assert_eq!(fitting("reserved_connections = 2", ""), None, "the site's own word counts");
    }
}
