//! Manages the shared libraries that PostgreSQL loads at start or at login, and tests them with a
//! trial start in an empty directory.

use regent_core::spec::Parameters;

pub(crate) use super::preload_list::{
    ROLE_PRELOAD_LIBRARY, STARTUP_LIBRARIES_SETTING, operator_list, with_regent_libraries,
    without_regent_libraries,
};
use super::trial_start;
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;

pub(crate) const LOGIN_LIBRARY_SETTINGS: [&str; 2] =
    ["session_preload_libraries", LOCAL_PRELOAD_SETTING];
const LOCAL_PRELOAD_SETTING: &str = "local_preload_libraries";
/// The `session_preload_libraries` value of the roles that earlier releases created.
pub(crate) const LEGACY_ROLE_PRELOAD_LIBRARY: &str = "plpgsql";
/// PostgreSQL's error messages for a missing or incompatible library. Other errors may be caused by
/// the trial start itself.
const LOAD_ERROR_MESSAGES: [&str; 3] =
    ["could not access file", "could not load library", "incompatible library"];

/// Finds `$libdir`, trying the layouts of the common packages and of a source build.
pub(crate) fn find_libdir(programs: &PostgresPrograms) -> Option<std::path::PathBuf> {
    let root = programs.bin.canonicalize().ok()?.parent()?.to_owned();
    let places = ["lib", "lib/postgresql", "lib64/pgsql", "lib/pgsql"].map(|it| root.join(it));
    places.into_iter().find(|dir| dir.join("plpgsql.so").is_file())
}

/// Returns the reason why PostgreSQL cannot load `list`, the value of the setting `key`, or `None`
/// if it can. `asked` holds the operator's settings.
pub(crate) async fn load_error(
    (options, programs): (&PostgresOptions, &PostgresPrograms),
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

/// Returns the reason why the configured `shared_preload_libraries` would make a start fail, if
/// any.
pub(crate) async fn startup_load_error(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<Option<String>, DiskError> {
    let own = options.clone();
    let asked = crate::postgres::task::run_blocking(move || {
        crate::postgres::config::alter_system::requested_settings(&own)
    })
    .await?;
    let list = asked.get(STARTUP_LIBRARIES_SETTING).map_or("", String::as_str);
    load_error((options, programs), &asked, (STARTUP_LIBRARIES_SETTING, list)).await
}
