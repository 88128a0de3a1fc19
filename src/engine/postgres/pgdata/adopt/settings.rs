//! Compares an adopted server's settings with those that Regent manages, and moves its configuration
//! into the data directory without the lines that Regent overrides.

use std::path::Path;

use regent_core::spec::{Parameters, SettingQuotingContext, UnsafeSetting};

use super::{AdoptionReport, OLD_CONFIG_SUFFIX};
use crate::error::DiskError;
use crate::postgres::config::alter_system::AUTO_CONF_FILE;
use crate::postgres::config::conf_files;
use crate::postgres::config::managed::ManagedSettings;
use crate::postgres::config::required::ManagedValueRequirement;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;
use crate::postgres::programs::PostgresPrograms;

impl AdoptionReport {
    /// Records the current settings that Regent would replace, and those that prevent the adoption.
    /// Returns all current settings.
    pub(super) fn check_settings(
        &mut self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
    ) -> Result<Parameters, DiskError> {
        let mut theirs = conf_files::read_settings_with_includes(&self.files.config)?;
        let auto = durable::read(&options.data_dir.join("postgresql.auto.conf"))?;
        theirs.extend(conf_files::parse_settings([auto.unwrap_or_default().as_str()]));
        for UnsafeSetting { name, effect, .. } in UnsafeSetting::role_changing_settings_in(&theirs)
        {
            self.obstacles.push(format!("{name} is set: {effect}"));
        }
        let ours = managed_settings(options, programs);
        // Regent overrides the others only during a role change, or not at all.
        let is_permanent =
            |key: &str| ours.requirement(key) != ManagedValueRequirement::ForNow(None);
        for (key, found) in theirs.iter().filter(|(key, _)| is_permanent(key)) {
            if is_different(&ours, key, found) {
                self.replaced.push(format!("{key} = '{}'", redacted_value(key, found)));
            }
        }
        if !self.files.config.starts_with(&options.data_dir) {
            let (from, dir) = (self.files.config.display(), options.data_dir.display());
            self.replaced.push(format!(
                "{from}: moves to {dir}; the original is kept as {from}{OLD_CONFIG_SUFFIX}"
            ));
        }
        for file in rewrite_config(&self.files.config, &ours)?.inlined {
            self.replaced.push(format!(
                "{}: its settings are copied into postgresql.conf, which no longer includes it",
                file.display()
            ));
        }
        Ok(theirs)
    }
}

/// Returns the settings that Regent gives a newly adopted server.
fn managed_settings(options: &PostgresOptions, programs: &PostgresPrograms) -> ManagedSettings {
    let mut ours = ManagedSettings::empty(&options.data_dir, programs.owner);
    ours.apply_base_settings(options);
    ours.clear_upstream(options);
    ours.reset_sync_standbys();
    ours
}

/// Returns true if Regent sets `key` to something other than `value`. It keeps `remote_apply`, but
/// `ours` does not show that until the configuration is in the data directory.
fn is_different(ours: &ManagedSettings, key: &str, value: &str) -> bool {
    ours.all().any(|(name, own)| name == key && own != value)
        && !(key == "synchronous_commit" && value.eq_ignore_ascii_case("remote_apply"))
}

/// Comments out the lines that Regent will always override, because the agent would otherwise report
/// each of them for as long as it manages the server. That includes an equal `port`, because a clone
/// copies this file to hosts that may use another one.
fn rewrite_config(
    file: &Path,
    ours: &ManagedSettings,
) -> Result<conf_files::RewrittenConfig, DiskError> {
    conf_files::rewrite_for_data_dir(file, &|key, value| {
        matches!(ours.requirement(key), ManagedValueRequirement::Always(_))
            && (key == "port" || is_different(ours, key, value))
    })
}

/// Returns a setting's value for display, hiding secrets such as a password in a connection string.
fn redacted_value(key: &str, value: &str) -> String {
    match key {
        crate::postgres::config::managed::PRIMARY_CONNINFO => "...".to_owned(),
        key => SettingQuotingContext::Parameter(key).hide_secrets(value),
    }
}

/// Writes the data directory's `postgresql.conf` from `config`, and rewrites `postgresql.auto.conf`.
pub(super) fn move_into_data_dir(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    config: &Path,
) -> Result<(), DiskError> {
    let (ours, auto) = (managed_settings(options, programs), options.data_dir.join(AUTO_CONF_FILE));
    for (from, to) in [(config, &options.data_dir.join("postgresql.conf")), (auto.as_path(), &auto)]
    {
        durable::write_if_changed(to, &rewrite_config(from, &ours)?.text, programs.owner)?;
    }
    Ok(())
}
