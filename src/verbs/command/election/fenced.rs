//! `election campaign --exec` under a fencer: the kernel kills the command at the end of its lease, also when
//! this process is killed or frozen (protocol.md F).

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_core::id::{Epoch, Nonce};
use regent_fencer::receipt::{self, Reason};
use regent_fencer::wire::{Bound, Phase, StopMode};
use regent_fencer::{
    AgentId, Arm, ClientError, Fencer, LaunchOptions, Options, Protection, Stage, StartCommand,
};
use regent_rpc::client::SessionLease;
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::error::{CliError, Context as _, Outcome};

/// The time between two looks at the lease and the command.
const LOOK: Duration = Duration::from_millis(25);
const END_WITHIN: Duration = Duration::from_secs(10);

/// A fencer of this process's own. Dropping it kills the command.
pub(super) struct Fenced {
    fencer: Fencer,
    /// The command writes into this pipe, because the fencer passes no descriptor on.
    output: PathBuf,
    _lock: File,
}

/// A command, and the lease that it runs under.
pub(super) struct Run {
    pub words: Vec<String>,
    pub variables: Vec<(&'static str, String)>,
    pub hold: SessionLease,
    pub epoch: Epoch,
    /// Asks for an orderly stop, which may take `grace`.
    pub stops: Arc<AtomicBool>,
    pub grace: Duration,
}

impl Fenced {
    /// Launches a fencer in `dir`, after killing the one that a killed campaign has left there.
    pub fn open(dir: &Path, fence_budget: Duration) -> Outcome<Self> {
        let unusable = || format!("cannot use {} for the fencer", dir.display());
        DirBuilder::new().recursive(true).mode(0o700).create(dir).or_usage(unusable)?;
        let (dir, lock) =
            (dir.canonicalize().or_usage(unusable)?, File::open(dir).or_usage(unusable)?);
        if lock.try_lock().is_err() {
            return Err(CliError::refused(unusable())
                .because("another `regent election campaign` is using this directory"));
        }
        let (state_dir, agent) =
            (dir.join("campaign-fencer"), AgentId { boot_count: 1, nonce: Nonce(1) });
        if let Ok(mut left) = Fencer::attach(&state_dir, agent) {
            left.kill(END_WITHIN).or_internal(unusable)?;
        }
        // Its receipt could name a later epoch, of another election or cluster.
        let _ = std::fs::remove_dir_all(&state_dir);
        let (stage, verb, output) =
            (Stage::Launch, vec!["fencer".into()], state_dir.join("output"));
        let options =
            Options { stage, state_dir, verb, user: None, weak: None, log: None, watchdog: None };
        let program = std::env::current_exe()
            .or_internal(|| "cannot find the path of the regent executable".to_owned())?;
        let fencer =
            Fencer::launch(&LaunchOptions { program, options, agent }).or_usage(unusable)?;
        let mut fenced = Self { fencer, output, _lock: lock };
        fenced.fencer.set_fence_budget(fence_budget);
        // The kernel keeps the deadline while the fencer is slow.
        fenced.fencer.set_answer_within(END_WITHIN);
        let status = fenced.fencer.status().or_internal(unusable)?;
        if status.protection != Protection::Namespace || status.kernel.is_none() {
            return Err(CliError::refused(
                "cannot guarantee that the command is killed when the lease expires",
            )
            .because(
                "the fencer (the watchdog process that kills the command) could not set up a PID \
                 namespace with a deadline that the kernel enforces",
            )
            .hint("run as root, or with the ambient capability CAP_SYS_ADMIN"));
        }
        mkfifoat(CWD, &fenced.output, Mode::RUSR | Mode::WUSR).or_internal(unusable)?;
        Ok(fenced)
    }

    /// Blocks until no process of the command is left. `None`: the lease has ended first.
    pub fn run(mut self, run: &Run) -> Outcome<Option<ExitStatus>> {
        let failed = || format!("cannot run {:?}", run.words[0]);
        // The reader finds the end of the pipe only when this writer has gone too.
        let writer =
            File::options().read(true).write(true).open(&self.output).or_internal(failed)?;
        let mut reader = File::open(&self.output).or_internal(failed)?;
        let copier = std::thread::spawn(move || io::copy(&mut reader, &mut io::stdout()));
        let ended = self.supervise(run);
        drop((self, writer));
        let _ = (copier.join(), io::stdout().flush());
        ended.or_usage(failed)
    }

    fn supervise(&mut self, run: &Run) -> Result<Option<ExitStatus>, ClientError> {
        let deadline = || {
            let held = run.hold.deadline().filter(|_| run.hold.is_held(run.epoch.revision));
            held.map(|it| Arm { epoch: run.epoch, number: it.number, until: it.until })
        };
        let Some(mut armed) = deadline() else { return Ok(None) };
        let word = |text: &str| std::ffi::OsString::from(text).into();
        let own = run.variables.iter().map(|(name, value)| (word(name), word(value)));
        self.fencer.start(&StartCommand {
            program: word(&run.words[0]),
            args: run.words[1..].iter().map(|it| word(it)).collect(),
            env: std::env::vars_os()
                .map(|(name, it)| (name.into(), it.into()))
                .chain(own)
                .collect(),
            dir: std::env::current_dir().unwrap_or_else(|_| "/".into()).into(),
            log: self.output.clone().into(),
            bound: Bound::Until(armed),
            acknowledges: 0,
        })?;
        let mut is_stopping = false;
        loop {
            let Some(arm) = deadline() else { return Ok(None) };
            // The fencer refuses the next two requests only for a command that has ended.
            if std::mem::replace(&mut armed, arm).number < arm.number {
                let _ = self.fencer.arm(&arm);
            }
            if !is_stopping && run.stops.load(Ordering::Relaxed) {
                is_stopping = self.fencer.request_stop(StopMode::Terminate, run.grace).is_ok();
            }
            let status = self.fencer.status()?;
            if let Some(receipt) = status.receipt.filter(|_| status.phase == Phase::Idle) {
                return Ok(match (receipt.reason, receipt.exit) {
                    (Reason::Deadline, _) | (_, None) => None,
                    _ if is_stopping => Some(ExitStatus::default()),
                    (_, Some(receipt::ExitStatus::Code(code))) => {
                        Some(ExitStatus::from_raw(code << 8))
                    }
                    (_, Some(receipt::ExitStatus::Signal(signal))) => {
                        Some(ExitStatus::from_raw(signal))
                    }
                });
            }
            std::thread::sleep(LOOK);
        }
    }
}

impl Drop for Fenced {
    fn drop(&mut self) {
        // The caller resigns next, so it must not go on beside a process that is left.
        let mut has_warned = false;
        while !self.fencer.has_ended()
            && let Err(error) = self.fencer.kill(END_WITHIN)
        {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "the killed command has not exited; waiting for it before resigning");
            }
            std::thread::sleep(LOOK);
        }
    }
}
