//! Finds the fencer of a former start of the agent, or launches one. It replaces only an idle fencer (E2).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use regent_fencer::client::await_end;
use regent_fencer::options::WatchdogOptions;
use regent_fencer::wire::Phase;
use regent_fencer::{
    AgentId, ClientError, Fencer, LaunchOptions, Options, Protection, Stage, Status,
};

use super::{END_WITHIN, GuardError, end};
use crate::config::Host;
use crate::pod_fencer::FencerMode;
use crate::silence::Silence;

/// How to find or launch a fencer.
#[derive(Clone, Debug)]
pub struct GuardOptions {
    /// Whether the agent may launch one.
    pub mode: FencerMode,
    /// The product's own binary.
    pub program: PathBuf,
    /// Where it keeps socket and receipts.
    pub state_dir: PathBuf,
    /// The user that PostgreSQL runs as, if the agent is root.
    pub user: Option<String>,
    /// Which start of the agent commands.
    pub agent: AgentId,
    /// The fence budget. An answer that a kill or a deadline depends on must come within it.
    pub answer_within: Duration,
    /// What resets the machine unless the fencer feeds it (A3).
    pub watchdog: Option<WatchdogOptions>,
}

/// How the fencer of a configuration is found or launched.
pub(crate) fn guard_options(
    Host { config, user, .. }: &Host,
    program: PathBuf,
    agent: AgentId,
) -> GuardOptions {
    GuardOptions {
        mode: config.fencer,
        program,
        state_dir: config.state_dir.join("fencer"),
        user: user.clone(),
        agent,
        answer_within: Duration::from_millis(config.fence_budget_ms),
        watchdog: config.watchdog.as_ref().map(|watchdog| WatchdogOptions {
            path: watchdog.device.clone(),
            timeout_ms: watchdog.timeout_ms,
        }),
    }
}

pub(super) fn find_or_launch(
    options: &GuardOptions,
    silence: &Silence,
) -> Result<Fencer, GuardError> {
    let mut attached = Fencer::attach(&options.state_dir, options.agent);
    if let Ok(fencer) = &mut attached {
        fencer.set_patience(silence.patience());
    }
    match attached {
        Ok(mut fencer) => match fencer.status() {
            Ok(status) => {
                let ends = status.phase == Phase::Idle
                    && differs(&status, fencer.pid(), options)
                    && fencer.quit().is_ok();
                if !ends {
                    return Ok(fencer);
                }
            }
            Err(ClientError::Silent(_)) => drop(end(&mut fencer)),
            Err(error) => return Err(error.into()),
        },
        Err(ClientError::Absent { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    // One that is gone may still be ending: its receipt counts only after that.
    match await_end(&options.state_dir, END_WITHIN) {
        Ok(_) | Err(regent_fencer::client::EndError::NoRecord) => {}
        Err(error) => return Err(GuardError::Ended(error.to_string())),
    }
    let launch = LaunchOptions {
        program: options.program.clone(),
        options: Options {
            stage: Stage::Launch,
            state_dir: options.state_dir.clone(),
            verb: vec!["fencer".into()],
            user: options.user.clone(),
            weak: None,
            log: None,
            watchdog: options.watchdog.clone(),
        },
        agent: options.agent,
    };
    Ok(Fencer::launch(&launch)?)
}

pub(super) fn warn_of_differences(status: &Status, pid: i32, options: &GuardOptions) {
    if is_without_keeper(status) {
        tracing::warn!(
            "if Regent's watchdog process (the fencer) hangs, the kernel will not kill the server \
             when its lease expires; run `regent restart` to replace the fencer"
        );
    }
    let watchdog = fed_by(pid);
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

/// Of a release without one, or the kernel refused it the timer.
fn is_without_keeper(status: &Status) -> bool {
    status.protection == Protection::Namespace && status.kernel.is_none()
}

/// Whether a running fencer is another one than this agent would launch.
pub(super) fn differs(status: &Status, pid: i32, options: &GuardOptions) -> bool {
    status.version != regent_rpc::release::version()
        || is_without_keeper(status)
        || fed_by(pid) != options.watchdog
        || has_other_user(pid, options)
}

/// What the fencer was told on its command line; the one that runs may be older than the configuration.
fn options_of(pid: i32) -> Option<Options> {
    let words = std::fs::read(regent_engine::procfs::path(pid, "cmdline")).ok()?;
    let words = words.split(|byte| *byte == 0).filter(|word| !word.is_empty());
    let words = words.map(|word| OsString::from_vec(word.to_vec()));
    // The program and the verb come first.
    Options::parse(words.skip(2)).ok()
}

pub(super) fn fed_by(pid: i32) -> Option<WatchdogOptions> {
    options_of(pid)?.watchdog
}

fn has_other_user(pid: i32, options: &GuardOptions) -> bool {
    options.mode == FencerMode::Launch && options_of(pid).is_some_and(|it| it.user != options.user)
}

fn watchdog_text(watchdog: Option<&WatchdogOptions>) -> String {
    match watchdog {
        Some(it) => format!("{} ({} ms)", it.path.display(), it.timeout_ms),
        None => "none".to_owned(),
    }
}
