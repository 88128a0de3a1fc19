//! Declared settings that a plain trial start does not use: those of TLS, and the libraries of a login.
//!
//! Earlier releases took them unchecked. So only a new value is refused, and a stored one stays in force.

use regent_core::spec::Parameters;

use super::{alter_system, libraries, trial_start};
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::Programs;
use crate::postgres::task::run_blocking;

/// The new values of `wanted` with which a start or a login would fail, each with the cause.
pub(crate) async fn validate(
    options: &PostgresOptions,
    programs: &Programs,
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
        // Settings of TLS are tried together, and have one cause.
        let why = why.filter(|why| problems.iter().all(|(_, known)| known != why));
        problems.extend(why.map(|why| (format!("parameters.{key}"), why)));
    }
    Ok(problems)
}

async fn tls_fault(
    options: &PostgresOptions,
    programs: &Programs,
    desired: &Parameters,
) -> Result<Option<String>, DiskError> {
    let Some(files) = &options.tls else { return Ok(None) };
    // A check runs no declared program.
    let is_tried = |key: &str| key.starts_with("ssl_") && !key.starts_with("ssl_passphrase");
    let mut tried = Parameters::from([("ssl".to_owned(), "on".to_owned())]);
    for (key, value) in desired.iter().filter(|(key, _)| is_tried(key)) {
        // A relative path starts at the data directory, and the trial runs in another one.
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
