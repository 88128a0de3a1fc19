//! What a stage of the fencer is told on its command line. The fencer writes these arguments itself
//! (agent to launch, launch to keep, keep to init, init to exec), so there is one parser and one printer,
//! and the command line of the product only passes them through.

use std::ffi::OsString;
use std::path::PathBuf;

/// Which part of the work this process does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencerStage {
    /// Starts the keeper, reports, ends.
    Launch,
    /// Makes the namespace, starts the init, and holds its deadline in the kernel.
    Keep,
    /// The fencer proper.
    Init,
    /// Gives its rights away and becomes the program.
    Exec,
    /// The fencer proper, as process 1 of a container that is its own.
    Container,
    /// The keeper of that fencer.
    Trace,
}

/// A watchdog that resets the machine (or ends whatever reads the file) unless it is fed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogOptions {
    /// The device, or in tests a FIFO or file.
    pub path: PathBuf,
    /// Time in milliseconds after the last feeding at which it acts. Must match the device.
    pub timeout_ms: u64,
}

/// The arguments of one stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FencerOptions {
    /// Which part of the work.
    pub stage: FencerStage,
    /// Where socket, receipt and lock live: a directory of this fencer alone, on a disk that keeps
    /// what fsync acknowledged.
    pub state_dir: PathBuf,
    /// Words before the stage's name that lead this program to the fencer: `["fencer"]`.
    pub subcommand: Vec<OsString>,
    /// User to start the program as, by name; needs root.
    pub user: Option<String>,
    /// Launch: make no namespace although it could. Init: why there is none.
    pub weak_reason: Option<String>,
    /// Optional watchdog (protocol.md A3).
    pub watchdog: Option<WatchdogOptions>,
    /// Container: the log file that is copied to standard output.
    pub log_file: Option<PathBuf>,
}

/// What is wrong with the arguments.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FencerOptionsError {
    /// The name of a stage did not come first.
    #[error("the first argument must be container, launch, keep, trace, init or exec, not {0:?}")]
    Stage(Option<OsString>),
    /// An argument that the fencer does not know.
    #[error("unknown argument {0:?}")]
    Unknown(OsString),
    /// An argument came last that needs a value after it, or its value is not readable.
    #[error("{0} needs a value")]
    Value(&'static str),
    /// No `--state-dir`.
    #[error("--state-dir is missing")]
    StateDir,
}

impl FencerOptions {
    /// Options of a launch below `state_dir`, with everything else left out.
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

    /// The same for another stage.
    #[must_use]
    pub(crate) fn with_stage(&self, stage: FencerStage) -> Self {
        Self { stage, ..self.clone() }
    }

    /// All words after the program's name, such that [`Options::parse`] of what follows the verb
    /// gives these options again.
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

    /// Reads the words after the verb.
    ///
    /// # Errors
    /// [`OptionsError`] names the first word that does not fit.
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
            // People write this command line, and the later stages need the verb.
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
