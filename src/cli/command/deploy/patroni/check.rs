//! Asks a local PostgreSQL of the cluster's major version which parameters it rejects. Another
//! version is never asked, because its answer would say nothing about the cluster.

use std::path::Path;

use regent_core::spec::{Parameters, TESTED_POSTGRES_VERSIONS};
use regent_engine::postgres::{PostgresPrograms, rejected_parameters};

use super::values::string_value;
use super::yaml::PatroniSettings;

/// The keys whose paths usually contain the major version, with the most reliable first.
const VERSIONED_PATHS: [&str; 3] =
    ["postgresql.bin_dir", "postgresql.data_dir", "postgresql.config_dir"];

/// The means to check the cluster's parameters on this machine.
pub struct ParameterCheck {
    /// The cluster's major version, or `None` if nothing reveals it.
    pub version: Option<u32>,
    programs: Option<PostgresPrograms>,
}

/// Returns the major version in a path such as `/usr/lib/postgresql/15/bin` or `/usr/pgsql-16/bin`.
fn version_in(path: &str) -> Option<u32> {
    let words = path.split(['/', '-']);
    words.clone().zip(words.skip(1)).find_map(|(before, word)| {
        let is_version = ["postgresql", "pgsql"].contains(&before);
        word.parse().ok().filter(|it| is_version && it >= TESTED_POSTGRES_VERSIONS.start())
    })
}

impl ParameterCheck {
    /// Uses the programs in `chosen`, or else searches for the version in the paths of `files`.
    /// Fails only if the chosen programs cannot be used.
    pub fn find<'a>(
        chosen: Option<&Path>,
        files: impl Iterator<Item = &'a PatroniSettings> + Clone,
    ) -> Result<Self, String> {
        let version = VERSIONED_PATHS
            .iter()
            .find_map(|key| files.clone().find_map(|keys| version_in(string_value(keys, key)?)));
        let Some(dir) = chosen else {
            let find = |version| PostgresPrograms::find(None, Some(version), None).ok();
            return Ok(Self { version, programs: version.and_then(find) });
        };
        let programs = PostgresPrograms::find(Some(dir), version, None)
            .map_err(|error| format!("--postgres-bin: {error}"))?;
        Ok(Self { version: Some(programs.version), programs: Some(programs) })
    }

    /// Returns the rejected parameters with PostgreSQL's messages. The error tells the user why
    /// nothing was checked, and what to do about it.
    pub fn rejections(&self, parameters: &Parameters) -> Result<Parameters, String> {
        let programs = self.programs.as_ref().ok_or_else(|| match self.version {
            Some(version) => format!(
                "PostgreSQL {version} is not installed here. Install it, or pass --postgres-bin"
            ),
            None => "Patroni's files do not show the version of PostgreSQL. Pass --postgres-bin"
                .to_owned(),
        })?;
        let ask = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| error.to_string())?;
            runtime.block_on(rejected_parameters(programs, parameters)).map_err(|it| it.to_string())
        };
        // The caller is synchronous, and its thread may already belong to a runtime.
        let answer = std::thread::scope(|scope| scope.spawn(ask).join());
        answer.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(|why| {
            format!("PostgreSQL did not run here ({why}). Pass other programs with --postgres-bin")
        })
    }
}
