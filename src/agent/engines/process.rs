//! Starts and stops a server other than PostgreSQL, through the fencer.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::User;
use regent_core::agent::machine::StepJob;
use regent_core::agent::{AgentStep, DataDirContents, StepResult};
use regent_core::role::condition::ConditionKind;
use regent_fencer::wire::{InitialLeaseDeadline, StartCommand, StopMode};
use regent_rpc::hook::is_absolute_executable;
use tokio::sync::mpsc;

use crate::config::HostConfig;
use crate::guard::{FencerHandle, FencerRequestError};
use crate::report::TaskReport;
use crate::runtime::context::AgentRuntime;
use crate::step_error::{StepError, failed};

/// Timeout of a clean shutdown. During fencing, the fencer's deadline comes earlier.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The only environment variables that the server inherits from the agent. Others may contain the
/// agent's secrets.
const INHERITED_VARIABLES: [&str; 5] = ["PATH", "HOME", "LANG", "LC_ALL", "TZ"];

/// Returns the full path of an executable. The name `regent` resolves to the running binary,
/// wherever it is installed.
pub(super) fn find_executable(name: &str) -> Result<PathBuf, String> {
    let own = std::env::current_exe().ok().filter(|_| name == "regent");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = own.into_iter().chain(std::env::split_paths(&path).map(|dir| dir.join(name)));
    places
        .find(|it| is_absolute_executable(it))
        .ok_or_else(|| format!("{name:?} is not an executable file on this host"))
}

/// Looks up the user that runs the server. `None` if the server runs as the agent's user.
pub(super) fn server_user(host: &HostConfig) -> Result<Option<User>, String> {
    let found = |name: &String| {
        User::from_name(name).ok().flatten().ok_or(format!("run_as: there is no user {name:?}"))
    };
    host.user.as_ref().map(found).transpose()
}

/// Starts and stops the server's process through the fencer.
#[derive(Clone)]
pub(super) struct FencedProcess {
    pub guard: FencerHandle,
    pub reports: mpsc::UnboundedSender<TaskReport>,
    dir: PathBuf,
    log: PathBuf,
    variables: BTreeMap<String, String>,
    disk_id: u64,
}

impl FencedProcess {
    pub fn new(frame: &AgentRuntime, dir: &Path, log: PathBuf) -> Result<Self, String> {
        let config = &frame.host.config;
        let inherited = INHERITED_VARIABLES
            .into_iter()
            .filter_map(|name| Some((name, std::env::var(name).ok()?)));
        let home = server_user(&frame.host)?.map(|it| ("HOME", it.dir.display().to_string()));
        let own = [
            ("REGENT_SERVICE", config.service.to_string()),
            ("REGENT_INSTANCE", config.instance.to_string()),
        ];
        Ok(Self {
            guard: frame.guard.clone(),
            reports: frame.reports.clone(),
            dir: dir.to_owned(),
            log,
            variables: inherited
                .chain(home)
                .chain(own)
                .map(|(name, it)| (name.to_owned(), it))
                .collect(),
            disk_id: frame.notes.state.disk,
        })
    }

    /// Describes the server's data for the state machine. It always counts as a standby's, because
    /// no file makes such a server a primary. `system_id` is derived from the engine's name.
    pub fn data_state(&self, system_id: u64) -> DataDirContents {
        DataDirContents::Cluster { system_id, generation: self.disk_id, is_standby: true }
    }

    pub fn report(&self, report: TaskReport) {
        // Sending fails only if the main loop has ended, and then the agent is exiting.
        let _ = self.reports.send(report);
    }

    /// Starts the server. Returns the sequence number of the fencer's last fence acknowledgement
    /// before this start.
    pub async fn start(
        &self,
        job: &StepJob,
        command: &[String],
        variables: BTreeMap<String, String>,
        bound: InitialLeaseDeadline,
    ) -> Result<u64, StepError> {
        let action = "starting";
        if job.input.are_starts_failing {
            let reason = format!(
                "the server exits soon after every start; its output is in {}",
                self.log.display()
            );
            self.report(TaskReport::Condition(ConditionKind::StartsFail, Some(reason)));
        }
        let program = find_executable(command.first().map_or("", String::as_str));
        let word = |text: &String| OsString::from(text).into();
        let command = StartCommand {
            program: program.map_err(|reason| StepError { action, reason })?.into(),
            args: command.iter().skip(1).map(word).collect(),
            env: self
                .variables
                .iter()
                .chain(&variables)
                .map(|(name, it)| (word(name), word(it)))
                .collect(),
            dir: self.dir.clone().into(),
            log: self.log.clone().into(),
            bound,
            acknowledges: 0,
        };
        let started = self.guard.start_server(command).await;
        if started.is_err() {
            // Refresh the fencer's status, from which the state machine learns whether the server
            // is running despite the error.
            let _ = self.guard.refresh_status().await;
        }
        started.map_err(failed(action))
    }

    /// Sends SIGTERM, and kills all processes after `within`. Returns true if they are proven to
    /// have exited.
    pub async fn stop(&self, within: Duration) -> Result<bool, FencerRequestError> {
        let mode = if within.is_zero() { StopMode::Kill } else { StopMode::Terminate };
        self.guard.stop_server(mode, within).await
    }

    /// Executes the kill and restart steps, which are the same for drivers and programs.
    pub async fn run_kill_or_restart_step(
        &self,
        step: &AgentStep,
    ) -> Result<StepResult, StepError> {
        let within = match step {
            AgentStep::Kill => Duration::ZERO,
            AgentStep::Restart(_) | AgentStep::RestartPrimary => STOP_TIMEOUT,
            _ => {
                return Err(StepError {
                    action: step.name(),
                    reason: "this database engine does not support this step".to_owned(),
                });
            }
        };
        Ok(StepResult::Ended { is_proven: self.stop(within).await.map_err(failed("stopping"))? })
    }
}
