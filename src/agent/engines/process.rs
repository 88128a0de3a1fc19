//! Starts and stops a server that is not PostgreSQL, through the fencer.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::User;
use regent_core::agent::machine::StepJob;
use regent_core::agent::{AgentStep, DataDirContents, StepResult};
use regent_core::role::condition::ConditionKind;
use regent_fencer::wire::{StartCommand, StartDeadline, StopMode};
use regent_rpc::hook::can_run;
use tokio::sync::mpsc;

use crate::config::HostConfig;
use crate::guard::{FencerHandle, GuardError};
use crate::report::TaskReport;
use crate::runtime::AgentRuntime;
use crate::step_error::{StepError, failed};

/// The time for an orderly stop. Under a fence the deadline comes earlier.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The variables of the agent that a server inherits. Others may hold the agent's secrets.
const INHERITED_VARIABLES: [&str; 5] = ["PATH", "HOME", "LANG", "LC_ALL", "TZ"];

/// The whole path of a program. `regent` is this program, wherever it is installed.
pub(super) fn find_executable(name: &str) -> Result<PathBuf, String> {
    let own = std::env::current_exe().ok().filter(|_| name == "regent");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = own.into_iter().chain(std::env::split_paths(&path).map(|dir| dir.join(name)));
    places
        .find(|it| can_run(it))
        .ok_or_else(|| format!("{name:?} is not an executable file on this host"))
}

/// The user of the server, if it is not the agent's.
pub(super) fn server_user(host: &HostConfig) -> Result<Option<User>, String> {
    let found = |name: &String| {
        User::from_name(name).ok().flatten().ok_or(format!("run_as: there is no user {name:?}"))
    };
    host.user.as_ref().map(found).transpose()
}

/// The server's process.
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

    /// No file makes such a server a primary, and the engine's name stands for its database system.
    pub fn data_state(&self, system_id: u64) -> DataDirContents {
        DataDirContents::Cluster { system_id, generation: self.disk_id, is_standby: true }
    }

    pub fn report(&self, report: TaskReport) {
        // Without the loop the agent ends.
        let _ = self.reports.send(report);
    }

    /// Returns the fencer's last receipt before the start.
    pub async fn start(
        &self,
        job: &StepJob,
        command: &[String],
        variables: BTreeMap<String, String>,
        bound: StartDeadline,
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
        let started = self.guard.start(command).await;
        if started.is_err() {
            // The machine reads from the fencer's last answer whether the server runs all the same.
            let _ = self.guard.refresh_status().await;
        }
        started.map_err(failed(action))
    }

    /// Sends SIGTERM, and kills all processes after `within`. Returns whether their end is proven.
    pub async fn stop(&self, within: Duration) -> Result<bool, GuardError> {
        let mode = if within.is_zero() { StopMode::Kill } else { StopMode::Terminate };
        self.guard.stop(mode, within).await
    }

    /// The steps that are the same for all such servers.
    pub async fn run_common_step(&self, step: &AgentStep) -> Result<StepResult, StepError> {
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
