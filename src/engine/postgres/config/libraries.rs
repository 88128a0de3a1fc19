//! The libraries that a start or a login loads. PostgreSQL's own program tries them, in an empty directory.
//!
//! A minor upgrade replaces the libraries on disk while the old server runs, and a new library may need a
//! symbol that the old server lacks. So the postmaster loads each library that Regent uses, and its children
//! inherit it.

use regent_core::spec::Parameters;

use super::trial_start;
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::Programs;

pub(crate) const STARTUP_LIBRARIES_SETTING: &str = "shared_preload_libraries";
pub(crate) const LOGIN_LIBRARY_SETTINGS: [&str; 2] =
    ["session_preload_libraries", LOCAL_PRELOAD_SETTING];
const LOCAL_PRELOAD_SETTING: &str = "local_preload_libraries";
/// The `session_preload_libraries` of Regent's roles, which keeps the site's list out of their logins. It
/// cannot be empty, because `pg_dump` writes an empty list as SQL that cannot be restored. Each installation
/// has this library. It runs no code when it is loaded, and needs only five functions of the server.
pub(crate) const ROLE_PRELOAD_LIBRARY: &str = "$libdir/utf8_and_iso8859_1";
/// That setting in the roles that earlier releases made.
pub(crate) const LEGACY_ROLE_PRELOAD_LIBRARY: &str = "plpgsql";
/// For logins; for Regent's functions and triggers; for each new stream of a standby; and for that of a site.
/// The third cannot be left out: that of 15.20 does not load into 15.18.
const REGENT_LIBRARIES: [&str; 4] =
    [ROLE_PRELOAD_LIBRARY, "$libdir/plpgsql", "$libdir/libpqwalreceiver", "$libdir/pgoutput"];
/// How PostgreSQL says that a file is missing or of another version. Other faults may be those of the try.
const LOAD_ERROR_MESSAGES: [&str; 3] =
    ["could not access file", "could not load library", "incompatible library"];

/// The value of [`AT_START`] for a start: the site's list, and then Regent's libraries.
pub(crate) fn with_regent_libraries(of_site: &str) -> String {
    let all: Vec<_> =
        [of_site.trim()].into_iter().filter(|it| !it.is_empty()).chain(REGENT_LIBRARIES).collect();
    all.join(",")
}

/// The site's part of a value of [`with_own`]. `None` for any other value.
pub(crate) fn without_regent_libraries(in_force: &str) -> Option<&str> {
    let of_site = in_force.strip_suffix(&REGENT_LIBRARIES.join(","))?;
    Some(of_site.strip_suffix(',').unwrap_or(of_site))
}

/// The directory `$libdir`, in the layouts of the usual packages and of a build from source.
pub(crate) fn find_libdir(programs: &Programs) -> Option<std::path::PathBuf> {
    let root = programs.bin.canonicalize().ok()?.parent()?.to_owned();
    let places = ["lib", "lib/postgresql", "lib64/pgsql", "lib/pgsql"].map(|it| root.join(it));
    places.into_iter().find(|dir| dir.join("plpgsql.so").is_file())
}

/// Why the server cannot load `list`, the value of the setting `key`. `asked` are the site's settings.
pub(crate) async fn load_error(
    (options, programs): (&PostgresOptions, &Programs),
    asked: &Parameters,
    (key, list): (&str, &str),
) -> Result<Option<String>, DiskError> {
    let names =
        list.split(',').map(|name| name.trim().trim_matches('"')).filter(|it| !it.is_empty());
    let place = |name: &str| match key == LOCAL_PRELOAD_SETTING && !name.contains('/') {
        true => format!("\"$libdir/plugins/{name}\""),
        false => format!("\"{name}\""),
    };
    let names: Vec<_> = names
        .filter(|name| ![ROLE_PRELOAD_LIBRARY, LEGACY_ROLE_PRELOAD_LIBRARY].contains(name))
        .map(place)
        .collect();
    if names.is_empty() {
        return Ok(None);
    }
    let mut tried = Parameters::from([(STARTUP_LIBRARIES_SETTING.to_owned(), names.join(","))]);
    tried.extend(
        asked.get_key_value("dynamic_library_path").map(|(key, it)| (key.clone(), it.clone())),
    );
    let why = trial_start::validate_parameters(options, programs, &tried).await?.err();
    Ok(why
        .filter(|why| LOAD_ERROR_MESSAGES.iter().any(|it| why.contains(it)))
        .map(|why| format!("{key}: {why}")))
}

/// Why a start would fail for its libraries.
pub(crate) async fn startup_load_error(
    options: &PostgresOptions,
    programs: &Programs,
) -> Result<Option<String>, DiskError> {
    let own = options.clone();
    let asked = crate::postgres::task::run_blocking(move || {
        crate::postgres::config::alter_system::requested_settings(&own)
    })
    .await?;
    let list = asked.get(STARTUP_LIBRARIES_SETTING).map_or("", String::as_str);
    load_error((options, programs), &asked, (STARTUP_LIBRARIES_SETTING, list)).await
}
