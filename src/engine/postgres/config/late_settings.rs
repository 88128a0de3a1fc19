//! Validates the declared settings that a plain trial start does not exercise: TLS settings, and
//! libraries that are loaded at login.
//!
//! Earlier releases accepted these unchecked, so only new values are rejected, and a stored value
//! stays in effect.

use regent_core::spec::Parameters;

use super::{alter_system, libraries, trial_start};
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::task::run_blocking;

/// Returns each new setting that would make a start or a login fail, with the cause.
pub(crate) async fn validate(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    desired: &Parameters,
) -> Result<Vec<(String, String)>, DiskError> {
    let (present, mut problems) = (options.declared.current().parameters, Vec::new());
    for (key, value) in desired.iter().filter(|(key, value)| present.get(*key) != Some(value)) {
        let why = if libraries::LOGIN_LIBRARY_SETTINGS.contains(&key.as_str()) {
            let own = options.clone();
            let mut asked = run_blocking(move || alter_system::requested_settings(&own))
                .await
                .unwrap_or_default();
            asked.extend(desired.clone());
            libraries::load_error((options, programs), &asked, (key, value)).await?
        } else if key.starts_with("ssl_") {
            tls_fault(options, programs, desired).await?
        } else {
            None
        };
        // The TLS settings are tested together, so report their common cause only once.
        let why = why.filter(|why| problems.iter().all(|(_, known)| known != why));
        problems.extend(why.map(|why| (format!("parameters.{key}"), why)));
    }
    Ok(problems)
}

async fn tls_fault(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    desired: &Parameters,
) -> Result<Option<String>, DiskError> {
    let Some(files) = &options.tls else { return Ok(None) };
    // Skip `ssl_passphrase_command`, because validation must not run a declared program.
    let is_tried = |key: &str| key.starts_with("ssl_") && !key.starts_with("ssl_passphrase");
    let mut tried = Parameters::from([("ssl".to_owned(), "on".to_owned())]);
    for (key, value) in desired.iter().filter(|(key, _)| is_tried(key)) {
        // Make relative paths absolute, because the trial start runs outside the data directory.
        let is_path = !value.is_empty() && (key.ends_with("_file") || key.ends_with("_dir"));
        let value = if is_path {
            options.data_dir.join(value).display().to_string()
        } else {
            value.clone()
        };
        tried.insert(key.clone(), value);
    }
    let own = [("ssl_cert_file", &files.cert), ("ssl_key_file", &files.key)];
    tried.extend(own.map(|(key, path)| (key.to_owned(), path.display().to_string())));
    Ok(trial_start::validate_parameters(options, programs, &tried).await?.err())
}
