//! Disables the settings in [`UNSAFE_SETTINGS`], which could change an instance's role, wherever
//! they are set. This implements the unsafe settings rule (D19).

use std::path::Path;

use regent_core::spec::{Parameters, UNSAFE_SETTINGS, UnsafeSetting, UnsafeSettingCountermeasure};

use super::conf_files;
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::{durable, pg_control};

/// Returns the settings that every start sets to empty on the command line. A real recovery target
/// must come after these, because PostgreSQL rejects even an empty target once another one is set.
pub(crate) fn settings_to_clear(data_dir: &Path) -> impl Iterator<Item = &'static str> + use<> {
    let version = pg_control::data_version(data_dir).ok().flatten().unwrap_or(u32::MAX);
    let counts = move |it: &&UnsafeSetting| {
        it.countermeasure == UnsafeSettingCountermeasure::Emptied && version <= it.last_version
    };
    UNSAFE_SETTINGS.iter().filter(counts).map(|it| it.name)
}

fn alter_system_settings(options: &PostgresOptions) -> Result<Parameters, DiskError> {
    let text = durable::read(&options.data_dir.join("postgresql.auto.conf"))?;
    Ok(conf_files::parse_settings([text.unwrap_or_default().as_str()]))
}

/// Returns a message for each setting in the declaration or the host's files that the agent
/// overrides.
pub(crate) fn ignored_setting_messages(
    options: &PostgresOptions,
) -> Result<Vec<String>, DiskError> {
    let declared = options.declared.current().parameters;
    let mut host =
        conf_files::read_settings_with_includes(&options.data_dir.join("postgresql.conf"))?;
    host.extend(alter_system_settings(options)?);
    let declared = declared.keys().filter_map(|name| UnsafeSetting::find_overridden(name));
    let places = declared.map(|it| (it, "the declaration")).chain(
        UnsafeSetting::role_changing_settings_in(&host)
            .map(|it| (it, "the server's configuration files")),
    );
    let sentence = |(UnsafeSetting { name, effect, .. }, place): (&UnsafeSetting, &str)| {
        format!("the agent ignores {name}, because {effect}: remove it from {place}")
    };
    Ok(places.map(sentence).collect())
}
