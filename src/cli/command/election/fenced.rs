//! Runs the command of `regent election campaign --exec` under a fencer, a watchdog process with
//! its own PID namespace. Under the fencer deadline rule (F1), the command is killed when its lease
//! expires, even if this process has been killed or suspended.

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
use regent_fencer::receipt::{self, TerminationReason};
use regent_fencer::wire::{FencerPhase, InitialLeaseDeadline, StopMode};
use regent_fencer::{
    AgentRunId, FencerClient, FencerClientError, FencerDeadline, FencerOptions, FencerStage,
    LaunchOptions, ProcessContainment, StartCommand,
};
use regent_rpc::client::SessionLease;
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::error::{CliError, CliResult, ErrorContext as _};

/// Interval between checks of the lease and of the command's status.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const FENCER_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a command under a fencer (watchdog process) that belongs to this campaign. Dropping it
/// kills the command.
pub(super) struct FencedRunner {
    fencer: FencerClient,
    /// Named pipe that receives the command's output, because the fencer does not pass file
    /// descriptors on.
    output_pipe: PathBuf,
    _lock: File,
}

/// A command to run under the fencer, and the lease that limits how long it may run.
pub(super) struct LeasedCommand {
    pub argv: Vec<String>,
    pub env: Vec<(&'static str, String)>,
    pub lease: SessionLease,
    pub epoch: Epoch,
    /// Set to true to request a graceful stop, which may take up to `grace`.
    pub stop_requested: Arc<AtomicBool>,
    pub grace: Duration,
}

impl FencedRunner {
    /// Launches a fencer in `dir`, after killing any fencer that an earlier campaign left running
    /// there.
    pub fn open(dir: &Path, fence_budget: Duration) -> CliResult<Self> {
        let unusable = || format!("cannot use {} for the fencer", dir.display());
        DirBuilder::new().recursive(true).mode(0o700).create(dir).or_usage(unusable)?;
        let (dir, lock) =
            (dir.canonicalize().or_usage(unusable)?, File::open(dir).or_usage(unusable)?);
        if lock.try_lock().is_err() {
            return Err(CliError::refused(unusable())
                .with_cause_text("another `regent election campaign` is using this directory"));
        }
        let (state_dir, agent) =
            (dir.join("campaign-fencer"), AgentRunId { boot_count: 1, nonce: Nonce(1) });
        if let Ok(mut left) = FencerClient::attach(&state_dir, agent) {
            left.kill(FENCER_TIMEOUT).or_internal(unusable)?;
        }
        // Remove the old fencer's state, because it could record a higher epoch from another
        // election or cluster.
        let _ = std::fs::remove_dir_all(&state_dir);
        let (stage, subcommand, output_pipe) =
            (FencerStage::Launch, vec!["fencer".into()], state_dir.join("output"));
        let options = FencerOptions {
            stage,
            state_dir,
            subcommand,
            user: None,
            weak_reason: None,
            log_file: None,
            watchdog: None,
        };
        let program = std::env::current_exe()
            .or_internal(|| "cannot find the path of the regent executable".to_owned())?;
        let fencer =
            FencerClient::launch(&LaunchOptions { program, options, agent }).or_usage(unusable)?;
        let mut fenced = Self { fencer, output_pipe, _lock: lock };
        fenced.fencer.set_fence_budget(fence_budget);
        // A long timeout is safe, because the kernel enforces the deadline even while the fencer is
        // slow.
        fenced.fencer.set_reply_timeout(FENCER_TIMEOUT);
        let status = fenced.fencer.status().or_internal(unusable)?;
        if status.protection != ProcessContainment::Namespace || status.kernel.is_none() {
            return Err(CliError::refused(
                "cannot guarantee that the command is killed when the lease expires",
            )
            .with_cause_text(
                "the fencer (the watchdog process that kills the command) could not set up a PID \
                 namespace with a deadline that the kernel enforces",
            )
            .hint("run as root, or with the ambient capability CAP_SYS_ADMIN"));
        }
        mkfifoat(CWD, &fenced.output_pipe, Mode::RUSR | Mode::WUSR).or_internal(unusable)?;
        Ok(fenced)
    }

    /// Runs the command and blocks until all its processes have exited. Returns `None` if the lease
    /// ended before the command did.
    pub fn run(mut self, run: &LeasedCommand) -> CliResult<Option<ExitStatus>> {
        let failed = || format!("cannot run {:?}", run.argv[0]);
        // Keep a write end open, so that the reader sees end of file only after it is dropped
        // below.
        let writer =
            File::options().read(true).write(true).open(&self.output_pipe).or_internal(failed)?;
        let mut reader = File::open(&self.output_pipe).or_internal(failed)?;
        let copier = std::thread::spawn(move || io::copy(&mut reader, &mut io::stdout()));
        let ended = self.supervise(run);
        drop((self, writer));
        let _ = (copier.join(), io::stdout().flush());
        ended.or_usage(failed)
    }

    fn supervise(&mut self, run: &LeasedCommand) -> Result<Option<ExitStatus>, FencerClientError> {
        let deadline = || {
            let held = run.lease.deadline().filter(|_| run.lease.is_held(run.epoch.revision));
            held.map(|it| FencerDeadline { epoch: run.epoch, number: it.number, until: it.until })
        };
        let Some(mut armed) = deadline() else { return Ok(None) };
        let word = |text: &str| std::ffi::OsString::from(text).into();
        let own = run.env.iter().map(|(name, value)| (word(name), word(value)));
        self.fencer.start_program(&StartCommand {
            program: word(&run.argv[0]),
            args: run.argv[1..].iter().map(|it| word(it)).collect(),
            env: std::env::vars_os()
                .map(|(name, it)| (name.into(), it.into()))
                .chain(own)
                .collect(),
            dir: std::env::current_dir().unwrap_or_else(|_| "/".into()).into(),
            log: self.output_pipe.clone().into(),
            bound: InitialLeaseDeadline::Until(armed),
            acknowledges: 0,
        })?;
        let mut is_stopping = false;
        loop {
            let Some(arm) = deadline() else { return Ok(None) };
            // Errors of the next two requests are ignored, because the fencer rejects them only if
            // the command has already exited.
            if std::mem::replace(&mut armed, arm).number < arm.number {
                let _ = self.fencer.arm_lease_deadline(&arm);
            }
            if !is_stopping && run.stop_requested.load(Ordering::Relaxed) {
                is_stopping = self.fencer.request_stop(StopMode::Terminate, run.grace).is_ok();
            }
            let status = self.fencer.status()?;
            if let Some(receipt) = status.receipt.filter(|_| status.phase == FencerPhase::Idle) {
                return Ok(match (receipt.reason, receipt.exit) {
                    (TerminationReason::Deadline, _) | (_, None) => None,
                    _ if is_stopping => Some(ExitStatus::default()),
                    (_, Some(receipt::ProgramExit::Code(code))) => {
                        Some(ExitStatus::from_raw(code << 8))
                    }
                    (_, Some(receipt::ProgramExit::Signal(signal))) => {
                        Some(ExitStatus::from_raw(signal))
                    }
                });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for FencedRunner {
    fn drop(&mut self) {
        // The caller resigns next, so block until every process is gone. Otherwise one could still
        // run when a new leader is elected.
        let mut has_warned = false;
        while !self.fencer.has_exited()
            && let Err(error) = self.fencer.kill(FENCER_TIMEOUT)
        {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "the killed command has not exited; waiting for it before resigning");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
