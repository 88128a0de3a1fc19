//! Command-line options that choose the database engine of a lab.

use regent_cli_base::driver;
use regent_lab::databases::LabEngine;

use crate::error::{CliError, CliResult};

/// An engine that Regent includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum EngineName {
    /// PostgreSQL
    #[default]
    Postgres,
    /// Valkey or Redis, in lease mode. The coordinators serve the Sentinel protocol
    #[value(alias = "redis")]
    Valkey,
}

/// The engine of `lab up`.
#[derive(Debug, clap::Args)]
pub struct EngineArgs {
    /// Database engine
    #[arg(long, value_enum, default_value_t, conflicts_with = "nodes_only")]
    engine: EngineName,
    /// Adapter program for another database engine; uses lease mode
    ///
    /// Regent's agents call this program (a driver) to manage the database. In lease mode,
    /// replication is asynchronous.
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["nodes_only", "engine"])]
    driver: Option<String>,
    /// Settings for --driver, as a JSON object
    #[arg(long, value_name = "JSON", default_value = "{}", requires = "driver",
          value_parser = driver::parse_settings)]
    driver_settings: serde_json::Value,
}

impl EngineArgs {
    /// Returns the selected engine, or a usage error if another engine is combined with a
    /// PostgreSQL-only option. The argument lists those options, each with whether it was given.
    pub(super) fn engine(self, postgres_options: &[(&str, bool)]) -> CliResult<LabEngine> {
        let engine = match (self.driver, self.engine) {
            (Some(command), _) => LabEngine::Driver {
                command: driver::split_command(&command),
                settings: self.driver_settings,
            },
            (None, EngineName::Valkey) => LabEngine::Valkey,
            (None, EngineName::Postgres) => return Ok(LabEngine::Postgres),
        };
        match postgres_options.iter().find(|(_, is_given)| *is_given) {
            Some((option, _)) => {
                Err(CliError::usage(format!("{option} needs a lab with PostgreSQL")))
            }
            None => Ok(engine),
        }
    }
}
