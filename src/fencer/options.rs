//! Command-line arguments of the fencer's processes.
//!
//! The fencer starts as a chain of stages (launch, keep, init, exec), each a separate process that
//! generates the arguments of the next. The agent generates those of the first stage. One function
//! formats the arguments and one parses them; the `regent` command line only passes them through.

use std::ffi::OsString;
use std::path::PathBuf;

/// The role of a fencer process. All roles run the same binary, and the first argument selects the
/// role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencerStage {
    /// Starts the supervisor process, reports the result to the agent, and exits.
    Launch,
    /// The supervisor process: creates the PID namespace, starts the init process in it, and owns
    /// the kernel timer that backs up the lease deadline.
    Keep,
    /// The fencer's main process on a host, normally PID 1 of its namespace. It serves the agent's
    /// requests and kills the database server at the deadline.
    Init,
    /// Drops all privileges and replaces itself with the managed program, normally PostgreSQL.
    Exec,
    /// The fencer's main process when it runs as PID 1 of a dedicated container.
    Container,
    /// The supervisor process in a container. It traces the fencer's main process with `ptrace`, so
    /// that the kernel kills that process when the supervisor dies.
    Trace,
}

/// Settings for a watchdog device, which resets the machine unless the fencer writes to it
/// regularly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogOptions {
    /// Path of the watchdog device. Tests use a FIFO or a regular file instead.
    pub path: PathBuf,
    /// Milliseconds after the last write at which the watchdog resets the machine. This must match
    /// the timeout configured on the device.
    pub timeout_ms: u64,
}

/// The command-line arguments of one fencer process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FencerOptions {
    /// The role that this fencer process performs.
    pub stage: FencerStage,
    /// Directory for the fencer's socket, lock file and stop record. No other fencer may use it,
    /// and its disk must not lose data that `fsync` has acknowledged.
    pub state_dir: PathBuf,
    /// The arguments that precede the stage name and select the fencer subcommand of the binary,
    /// normally `["fencer"]`.
    pub subcommand: Vec<OsString>,
    /// Name of the OS user that the managed program runs as. Switching users requires root. `None`
    /// keeps the fencer's user.
    pub user: Option<String>,
    /// If set, the reason why the fencer cannot guarantee that the server dies with it. Passing a
    /// reason at launch disables the PID namespace even where one could be created, and in a
    /// container it disables tracing by the supervisor. The stages also use it to pass on why no
    /// namespace was created.
    pub weak_reason: Option<String>,
    /// An optional watchdog device that resets the machine if the fencer stalls. It backs up the
    /// fencer liveness assumption (A3).
    pub watchdog: Option<WatchdogOptions>,
    /// In a container, the log file to copy to the container's standard output. `None` disables
    /// copying.
    pub log_file: Option<PathBuf>,
}

/// An error in the command-line arguments of a fencer process.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FencerOptionsError {
    /// The first argument is missing or is not the name of a stage.
    #[error("the first argument must be container, launch, keep, trace, init or exec, not {0:?}")]
    Stage(Option<OsString>),
    /// An argument is not a known option.
    #[error("unknown argument {0:?}")]
    Unknown(OsString),
    /// The value of this option is missing or cannot be parsed.
    #[error("{0} needs a value")]
    Value(&'static str),
    /// The required option `--state-dir` is missing or empty.
    #[error("--state-dir is missing")]
    StateDir,
}

impl FencerOptions {
    /// Returns options for the launch stage with the given state directory and no optional
    /// settings.
    pub fn for_launch(state_dir: PathBuf) -> Self {
        Self {
            stage: FencerStage::Launch,
            state_dir,
            subcommand: vec!["fencer".into()],
            user: None,
            weak_reason: None,
            watchdog: None,
            log_file: None,
        }
    }

    /// Returns a copy of these options with the stage replaced by `stage`.
    #[must_use]
    pub(crate) fn with_stage(&self, stage: FencerStage) -> Self {
        Self { stage, ..self.clone() }
    }

    /// Formats these options as command-line arguments, without the program name. Passing the
    /// arguments that follow the subcommand to `FencerOptions::parse` returns the same options.
    pub fn to_args(&self) -> Vec<OsString> {
        let mut args = self.subcommand.clone();
        let stage = match self.stage {
            FencerStage::Launch => "launch",
            FencerStage::Keep => "keep",
            FencerStage::Init => "init",
            FencerStage::Exec => "exec",
            FencerStage::Container => "container",
            FencerStage::Trace => "trace",
        };
        args.push(stage.into());
        let mut pair = |name: &str, value: OsString| args.extend([name.into(), value]);
        pair("--state-dir", self.state_dir.clone().into());
        for word in &self.subcommand {
            pair("--verb", word.clone());
        }
        if let Some(user) = &self.user {
            pair("--user", user.into());
        }
        if let Some(reason) = &self.weak_reason {
            pair("--weak", reason.into());
        }
        if let Some(log) = &self.log_file {
            pair("--log", log.into());
        }
        if let Some(watchdog) = &self.watchdog {
            pair("--watchdog", watchdog.path.clone().into());
            pair("--watchdog-timeout-ms", watchdog.timeout_ms.to_string().into());
        }
        args
    }

    /// Parses the command-line arguments that follow the fencer subcommand.
    ///
    /// # Errors
    /// Returns an `FencerOptionsError` for the first invalid argument, or if `--state-dir` is
    /// missing.
    pub fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Self, FencerOptionsError> {
        let mut words = words.into_iter();
        let first = words.next();
        let stage = match first.as_ref().and_then(|word| word.to_str()) {
            Some("launch") => FencerStage::Launch,
            Some("keep") => FencerStage::Keep,
            Some("init") => FencerStage::Init,
            Some("exec") => FencerStage::Exec,
            Some("container") => FencerStage::Container,
            Some("trace") => FencerStage::Trace,
            _ => return Err(FencerOptionsError::Stage(first)),
        };
        let mut options =
            Self { stage, subcommand: Vec::new(), ..Self::for_launch(PathBuf::new()) };
        let (mut path, mut timeout_ms) = (None, 10_000);
        while let Some(word) = words.next() {
            let mut value = |name| words.next().ok_or(FencerOptionsError::Value(name));
            let text = |name, value: OsString| {
                value.into_string().map_err(|_| FencerOptionsError::Value(name))
            };
            match word.to_str() {
                Some("--state-dir") => options.state_dir = value("--state-dir")?.into(),
                Some("--log") => options.log_file = Some(value("--log")?.into()),
                Some("--verb") => options.subcommand.push(value("--verb")?),
                Some("--user") => options.user = Some(text("--user", value("--user")?)?),
                Some("--weak") => options.weak_reason = Some(text("--weak", value("--weak")?)?),
                Some("--watchdog") => path = Some(PathBuf::from(value("--watchdog")?)),
                Some("--watchdog-timeout-ms") => {
                    let digits = text("--watchdog-timeout-ms", value("--watchdog-timeout-ms")?)?;
                    timeout_ms = digits
                        .parse()
                        .map_err(|_| FencerOptionsError::Value("--watchdog-timeout-ms"))?;
                }
                _ => return Err(FencerOptionsError::Unknown(word)),
            }
        }
        if options.state_dir.as_os_str().is_empty() {
            return Err(FencerOptionsError::StateDir);
        }
        if stage == FencerStage::Container && options.subcommand.is_empty() {
            // A container's command line is written by hand and normally omits `--verb`, but the
            // subcommand is needed to start the later stages.
            options.subcommand.push("fencer".into());
        }
        options.watchdog = path.map(|path| WatchdogOptions { path, timeout_ms });
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn what_is_printed_is_read_back() {
        let options = FencerOptions {
            stage: FencerStage::Init,
            log_file: Some("/data.log".into()),
            user: Some("postgres".into()),
            weak_reason: Some("no right to make one".into()),
            watchdog: Some(WatchdogOptions { path: "/dev/watchdog".into(), timeout_ms: 5_000 }),
            ..FencerOptions::for_launch("/var/lib/regent".into())
        };
        assert_eq!(FencerOptions::parse(options.to_args().into_iter().skip(1)).unwrap(), options);
    }

    #[test]
    fn a_wrong_word_is_named() {
        let parse = |words: &[&str]| FencerOptions::parse(words.iter().map(OsString::from));
        assert_eq!(parse(&["frob"]), Err(FencerOptionsError::Stage(Some("frob".into()))));
        assert_eq!(parse(&["init", "--frob"]), Err(FencerOptionsError::Unknown("--frob".into())));
        assert_eq!(parse(&["init"]), Err(FencerOptionsError::StateDir));
        assert_eq!(parse(&["init", "--state-dir"]), Err(FencerOptionsError::Value("--state-dir")));
    }
}
