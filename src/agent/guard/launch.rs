//! Attaches to the fencer of an earlier agent process, or launches a new one. Only an idle fencer
//! is replaced, because under the agent takeover rule (E2) a lease is inherited only through a
//! fencer that never stopped.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use regent_fencer::client::await_fencer_exit;
use regent_fencer::options::WatchdogOptions;
use regent_fencer::wire::FencerPhase;
use regent_fencer::{
    AgentRunId, FencerClient, FencerClientError, FencerOptions, FencerStage, FencerStatus,
    LaunchOptions, ProcessContainment,
};

use super::{EXIT_TIMEOUT, FencerRequestError, kill_unresponsive_fencer};
use crate::config::HostConfig;
use crate::guard::container::FencerMode;
use crate::guard::fencer_timeout::FencerRequestTracker;

/// How to find or launch a fencer.
#[derive(Clone, Debug)]
pub struct FencerHandleOptions {
    /// Whether the agent launches the fencer, or attaches to one in another container.
    pub mode: FencerMode,
    /// Path of the `regent` binary.
    pub program: PathBuf,
    /// The directory for the fencer's socket and fence acknowledgements.
    pub state_dir: PathBuf,
    /// The user that PostgreSQL runs as, if the agent is root.
    pub user: Option<String>,
    /// Identifies this agent process to the fencer.
    pub agent: AgentRunId,
    /// The time within which the fencer must answer a request that a kill or a deadline depends on.
    pub fence_budget: Duration,
    /// The watchdog device that resets the host unless the fencer feeds it. It backs the fencer
    /// liveness assumption (A3).
    pub watchdog: Option<WatchdogOptions>,
}

/// Builds the options for finding or launching the fencer from the agent's configuration.
pub(crate) fn fencer_options(
    HostConfig { config, user, .. }: &HostConfig,
    program: PathBuf,
    agent: AgentRunId,
) -> FencerHandleOptions {
    FencerHandleOptions {
        mode: config.fencer,
        program,
        state_dir: config.state_dir.join("fencer"),
        user: user.clone(),
        agent,
        fence_budget: Duration::from_millis(config.fence_budget_ms),
        watchdog: config.watchdog.as_ref().map(|watchdog| WatchdogOptions {
            path: watchdog.device.clone(),
            timeout_ms: watchdog.timeout_ms,
        }),
    }
}

pub(super) fn find_or_launch(
    options: &FencerHandleOptions,
    silence: &FencerRequestTracker,
) -> Result<FencerClient, FencerRequestError> {
    let mut attached = FencerClient::attach(&options.state_dir, options.agent);
    if let Ok(fencer) = &mut attached {
        fencer.set_timeout_extension(silence.wait_policy());
    }
    match attached {
        Ok(mut fencer) => match fencer.status() {
            Ok(status) => {
                let ends = status.phase == FencerPhase::Idle
                    && is_outdated_fencer(&status, fencer.pid(), options)
                    && fencer.quit().is_ok();
                if !ends {
                    return Ok(fencer);
                }
            }
            Err(FencerClientError::Silent(_)) => drop(kill_unresponsive_fencer(&mut fencer)),
            Err(error) => return Err(error.into()),
        },
        Err(FencerClientError::Absent { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    // Wait for the previous fencer, which may still be exiting. Its fence acknowledgement counts
    // only after it has exited.
    match await_fencer_exit(&options.state_dir, EXIT_TIMEOUT) {
        Ok(_) | Err(regent_fencer::client::TerminationError::NoRecord) => {}
        Err(error) => return Err(FencerRequestError::Ended(error.to_string())),
    }
    let launch = LaunchOptions {
        program: options.program.clone(),
        options: FencerOptions {
            stage: FencerStage::Launch,
            state_dir: options.state_dir.clone(),
            subcommand: vec!["fencer".into()],
            user: options.user.clone(),
            weak_reason: None,
            log_file: None,
            watchdog: options.watchdog.clone(),
        },
        agent: options.agent,
    };
    Ok(FencerClient::launch(&launch)?)
}

pub(super) fn warn_of_differences(status: &FencerStatus, pid: i32, options: &FencerHandleOptions) {
    if lacks_kernel_timer(status) {
        tracing::warn!(
            "if Regent's watchdog process (the fencer) hangs, the kernel will not kill the server \
             when its lease expires; run `regent restart` to replace the fencer"
        );
    }
    let watchdog = watchdog_of(pid);
    if watchdog != options.watchdog {
        tracing::warn!(
            fed = watchdog_text(watchdog.as_ref()),
            configured = watchdog_text(options.watchdog.as_ref()),
            "the watchdog device settings have changed, but the fencer (Regent's process that \
             supervises the server) still uses the old ones; run `regent restart` to apply the \
             change"
        );
    }
    if has_other_user(pid, options) {
        tracing::warn!(
            "run_as has changed, but Regent's watchdog process (the fencer) still uses the old \
             user; run `regent restart` to replace the fencer"
        );
    }
}

/// True if the fencer has no kernel timer, because its release predates that feature or the kernel
/// refused the timer.
fn lacks_kernel_timer(status: &FencerStatus) -> bool {
    status.protection == ProcessContainment::Namespace && status.kernel.is_none()
}

/// True if the running fencer differs from the one that this agent would launch.
pub(super) fn is_outdated_fencer(
    status: &FencerStatus,
    pid: i32,
    options: &FencerHandleOptions,
) -> bool {
    status.version != regent_rpc::release::version()
        || lacks_kernel_timer(status)
        || watchdog_of(pid) != options.watchdog
        || has_other_user(pid, options)
}

/// Parses the running fencer's command line, which may predate the current configuration.
fn options_of(pid: i32) -> Option<FencerOptions> {
    let words = std::fs::read(regent_engine::procfs::process_file_path(pid, "cmdline")).ok()?;
    let words = words.split(|byte| *byte == 0).filter(|word| !word.is_empty());
    let words = words.map(|word| OsString::from_vec(word.to_vec()));
    // Skip the binary and the subcommand.
    FencerOptions::parse(words.skip(2)).ok()
}

pub(super) fn watchdog_of(pid: i32) -> Option<WatchdogOptions> {
    options_of(pid)?.watchdog
}

fn has_other_user(pid: i32, options: &FencerHandleOptions) -> bool {
    options.mode == FencerMode::Launch && options_of(pid).is_some_and(|it| it.user != options.user)
}

fn watchdog_text(watchdog: Option<&WatchdogOptions>) -> String {
    match watchdog {
        Some(it) => format!("{} ({} ms)", it.path.display(), it.timeout_ms),
        None => "none".to_owned(),
    }
}
