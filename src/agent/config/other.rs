//! The tables `driver` and `program` of `agent.toml`, which configure an engine other than
//! PostgreSQL.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use regent_core::spec::EngineKind;
use regent_rpc::path::normalize;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::config::{AgentConfig, AgentConfigError, HostConfig};
use crate::guard::container::FencerMode;

pub(super) const ONE_ENGINE_HINT: &str =
    "keep only one of the tables [postgres], [driver] and [program]";

/// A configuration with a table `driver` or `program`.
pub type NonPostgresConfig = AgentConfig<Option<IgnoredAny>>;

/// The configuration of an agent of any engine.
#[derive(Clone, Debug)]
pub enum AnyAgentConfig {
    /// A configuration with the table `postgres`.
    Postgres(Box<AgentConfig>),
    /// A configuration with the table `driver` or `program`.
    Other(Box<NonPostgresConfig>),
}

/// A database behind a driver (docs/drivers.md).
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DriverConfig {
    /// The driver's executable and its arguments.
    pub command: Vec<String>,
    /// The server's data directory.
    pub data_dir: PathBuf,
    /// The address on which the server listens.
    pub listen_host: String,
    /// The port on which the server listens.
    pub port: u16,
    /// The user that runs the server and the driver, if the agent is root.
    pub run_as: Option<String>,
    /// Driver-specific settings, which are passed to the driver unchanged.
    #[serde(default)]
    pub settings: serde_json::Map<String, serde_json::Value>,
}

/// A program without data (docs/singleton.md).
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProgramConfig {
    /// The program and its arguments. The program must stay in the foreground.
    pub command: Vec<String>,
    /// The program's working directory.
    pub dir: PathBuf,
    /// The file for the program's output. The default is `program.log` in `dir`.
    pub log: Option<PathBuf>,
    /// Additional environment variables for the program.
    pub environment: BTreeMap<String, String>,
    /// The user that runs the program, if the agent is root.
    pub run_as: Option<String>,
    /// A command that exits with 0 while the program is healthy. If empty, a running program counts
    /// as healthy.
    pub check: Vec<String>,
    /// The time between two checks, and the timeout of each.
    pub check_interval_ms: u64,
    /// The agent kills the program after this many consecutive failed checks.
    pub check_failures: u32,
}

impl Default for ProgramConfig {
    fn default() -> Self {
        Self {
            command: Vec::new(),
            dir: ".".into(),
            log: None,
            environment: BTreeMap::new(),
            run_as: None,
            check: Vec::new(),
            check_interval_ms: 1_000,
            check_failures: 3,
        }
    }
}

impl From<AgentConfig> for AnyAgentConfig {
    fn from(config: AgentConfig) -> Self {
        Self::Postgres(Box::new(config))
    }
}

impl AnyAgentConfig {
    /// Reads and checks the file. Relative paths are relative to it.
    ///
    /// # Errors
    /// [`AgentConfigError`] names the field and the fix.
    pub fn read(path: &Path) -> Result<Self, AgentConfigError> {
        let mut config = NonPostgresConfig::read_common(path)?;
        let base = path.parent().unwrap_or(Path::new("."));
        match (&mut config.driver, &mut config.program, config.postgres) {
            (.., Some(_)) | (None, None, _) => return AgentConfig::read(path).map(Self::from),
            (Some(_), Some(_), _) => {
                return invalid_value(
                    "driver",
                    "the file configures two database engines",
                    ONE_ENGINE_HINT,
                );
            }
            (Some(driver), ..) => driver.resolve(base)?,
            (_, Some(program), _) => program.resolve(base)?,
        }
        if config.backup.is_some() {
            return invalid_value(
                "backup",
                "backups are supported only for PostgreSQL",
                "remove the [backup] table",
            );
        }
        if config.fencer == FencerMode::Container {
            return invalid_value(
                "fencer",
                "only PostgreSQL runs in a fencer's container",
                "remove this setting",
            );
        }
        config.check_common()?;
        Ok(Self::Other(Box::new(config)))
    }
}

fn invalid_value<T>(
    field: &'static str,
    problem: &str,
    fix: &'static str,
) -> Result<T, AgentConfigError> {
    Err(AgentConfigError::Value { field, problem: problem.to_owned(), fix })
}

/// Resolves the command's executable relative to `base`. A name without a slash is left for the
/// `PATH` lookup.
fn resolve_command(base: &Path, command: &mut [String]) {
    if let Some(program) = command.first_mut().filter(|it| it.contains('/')) {
        *program = normalize(base, Path::new(program)).display().to_string();
    }
}

impl DriverConfig {
    fn resolve(&mut self, base: &Path) -> Result<(), AgentConfigError> {
        self.data_dir = normalize(base, &self.data_dir);
        resolve_command(base, &mut self.command);
        if self.command.is_empty() {
            return invalid_value(
                "driver.command",
                "the command is empty",
                "specify the driver and its arguments",
            );
        }
        if self.port == 0 {
            return invalid_value(
                "driver.port",
                "0 is not a valid port",
                "use the port of this instance's address in the declaration",
            );
        }
        Ok(())
    }
}

impl ProgramConfig {
    pub(crate) fn log(&self) -> PathBuf {
        self.log.clone().unwrap_or_else(|| self.dir.join("program.log"))
    }

    fn resolve(&mut self, base: &Path) -> Result<(), AgentConfigError> {
        self.log.iter_mut().chain([&mut self.dir]).for_each(|it| *it = normalize(base, it));
        resolve_command(base, &mut self.command);
        resolve_command(base, &mut self.check);
        if self.command.is_empty() {
            return invalid_value(
                "program.command",
                "the command is missing",
                "specify the program and its arguments",
            );
        }
        if !(50..=600_000).contains(&self.check_interval_ms) {
            return invalid_value(
                "program.check_interval_ms",
                "the value is out of range",
                "use 50 to 600000",
            );
        }
        if self.check_failures == 0 {
            return invalid_value("program.check_failures", "it must not be 0", "3 is typical");
        }
        Ok(())
    }
}

impl NonPostgresConfig {
    pub(crate) fn host(&self) -> HostConfig {
        match &self.driver {
            Some(it) => self.to_host_config(EngineKind::Driver, &it.data_dir, it.run_as.as_ref()),
            None => {
                // Two programs may share a working directory, so the service and instance names
                // take the place of a data directory.
                let name = Path::new(self.service.as_str()).join(self.instance.as_str());
                self.to_host_config(
                    EngineKind::Exec,
                    &name,
                    self.program.as_ref().and_then(|it| it.run_as.as_ref()),
                )
            }
        }
    }
}
