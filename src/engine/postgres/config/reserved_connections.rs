//! Reserves connection slots for Regent's roles, on PostgreSQL 16 and later.
//!
//! PostgreSQL refuses to start if all its connections are reserved. So Regent reserves connections
//! only if it knows the effective settings and enough connections remain.

use std::path::Path;

use regent_core::spec::Parameters;

use super::conf_files;
use crate::postgres::pgdata::{durable, pg_control};

/// The first PostgreSQL version with `reserved_connections`.
pub(crate) const RESERVED_CONNECTIONS_VERSION: u32 = 16;
pub(crate) const SETTING_NAME: &str = "reserved_connections";
/// Number of reserved connections. It covers a new agent's sessions, a returning standby and a
/// rewind.
const RESERVED_COUNT: u32 = 8;
/// Connections are reserved only if more than this many are available to ordinary roles.
const MIN_AVAILABLE_CONNECTIONS: u32 = 2 * RESERVED_COUNT;

/// Returns the number of connections to reserve for this data directory. `None` leaves the setting
/// to the operator's files or the declaration.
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
