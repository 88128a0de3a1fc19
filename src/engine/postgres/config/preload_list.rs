//! Adds Regent's libraries to the operator's `shared_preload_libraries`, and removes them again.
//!
//! A minor upgrade replaces the libraries on disk while the old server runs, and a new library may
//! need a symbol that the old server lacks. So the postmaster preloads every library that Regent
//! uses, and its backends inherit them.
//!
//! At every reload, PostgreSQL compares the running list with the last one in its configuration
//! files, even if the command line has set it. If they differ, it sets `pending_restart` and logs
//! an error. So the files must contain Regent's libraries too: the managed file ends with the
//! complete list, and a list that was set with `ALTER SYSTEM` is extended in place.

use std::path::Path;

use regent_core::spec::Parameters;

use super::conf_files;
use super::quoting::quote;

pub(crate) const STARTUP_LIBRARIES_SETTING: &str = "shared_preload_libraries";
/// The `session_preload_libraries` value of Regent's roles, which keeps the operator's libraries
/// out of their sessions. It cannot be empty, because `pg_dump` writes an empty list as SQL that
/// cannot be restored. This library exists in every installation, runs no code when loaded, and
/// needs only five server functions.
pub(crate) const ROLE_PRELOAD_LIBRARY: &str = "$libdir/utf8_and_iso8859_1";
/// The libraries that Regent preloads: for its roles' logins, its functions and triggers, a
/// standby's WAL receiver, and logical replication in an active-active pair. `libpqwalreceiver` is
/// needed because, for example, the one from 15.20 does not load into 15.18.
const REGENT_LIBRARIES: [&str; 4] =
    [ROLE_PRELOAD_LIBRARY, "$libdir/plpgsql", "$libdir/libpqwalreceiver", "$libdir/pgoutput"];

/// Returns the value of [`STARTUP_LIBRARIES_SETTING`] for a start: the operator's list followed by
/// Regent's libraries. A list that already ends with them is returned unchanged.
pub(crate) fn with_regent_libraries(list: &str) -> String {
    let of_site = operator_list(list.trim());
    let all: Vec<_> =
        [of_site].into_iter().filter(|it| !it.is_empty()).chain(REGENT_LIBRARIES).collect();
    all.join(",")
}

/// Extracts the operator's list from a value built by [`with_regent_libraries`]. Returns `None` for
/// any other value.
pub(crate) fn without_regent_libraries(in_force: &str) -> Option<&str> {
    let of_site = in_force.strip_suffix(&REGENT_LIBRARIES.join(","))?;
    Some(of_site.strip_suffix(',').unwrap_or(of_site))
}

/// Returns the operator's part of a list, whether or not Regent has extended that list.
pub(crate) fn operator_list(list: &str) -> &str {
    without_regent_libraries(list).unwrap_or(list)
}

/// Returns the last line of the managed file, which extends the declared list, or else the list in
/// the host's files. The line is empty if the operator's list is unknown, because it would hide
/// that list.
///
/// There are no spaces around `=`, so `ManagedSettings::load` skips the line. An earlier release
/// therefore drops it after a downgrade, instead of keeping a list that it would never update.
pub(super) fn managed_line(data_dir: &Path, managed: &Parameters) -> String {
    let list = match managed.get(STARTUP_LIBRARIES_SETTING) {
        Some(list) => list.clone(),
        // A declared `include` may set the list.
        None if managed.keys().any(|key| key.starts_with("include")) => return String::new(),
        None => match conf_files::read_settings_with_includes(&data_dir.join("postgresql.conf")) {
            Ok(mut of_host) => of_host.remove(STARTUP_LIBRARIES_SETTING).unwrap_or_default(),
            Err(_) => return String::new(),
        },
    };
    format!("{STARTUP_LIBRARIES_SETTING}={}\n", quote(&with_regent_libraries(&list)))
}

/// Returns the text of `postgresql.auto.conf` with `change` applied to its list of libraries.
pub(super) fn change_altered_list(text: &str, change: impl Fn(&str) -> String) -> String {
    let changed = |line: &str| {
        let (key, list) = conf_files::parse_setting(line)?;
        let new = (key == STARTUP_LIBRARIES_SETTING).then(|| change(&list))?;
        (new != list).then(|| format!("{key} = {}\n", quote(&new)))
    };
    text.lines().map(|line| changed(line).unwrap_or_else(|| format!("{line}\n"))).collect()
}
