//! Starts and stops a server that is not PostgreSQL, through the fencer.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::User;
use regent_core::agent::machine::Job;
use regent_core::agent::{Done, Found, Step};
use regent_core::role::condition::ConditionKind;
use regent_fencer::wire::{Bound, StartCommand, StopMode};
use regent_rpc::hook::can_run;
use tokio::sync::mpsc;

use crate::config::Host;
use crate::frame::Frame;
use crate::guard::{Guard, GuardError};
use crate::report::Report;
use crate::step_error::{StepError, failed};

/// The time for an orderly stop. Under a fence the deadline comes earlier.
pub(super) const STOP_WITHIN: Duration = Duration::from_secs(30);
/// The variables of the agent that a server inherits. Others may hold the agent's secrets.
const INHERITED: [&str; 5] = ["PATH", "HOME", "LANG", "LC_ALL", "TZ"];

/// The whole path of a program. `regent` is this program, wherever it is installed.
pub(super) fn find(name: &str) -> Result<PathBuf, String> {
    let own = std::env::current_exe().ok().filter(|_| name == "regent");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = own.into_iter().chain(std::env::split_paths(&path).map(|dir| dir.join(name)));
    places
        .find(|it| can_run(it))
        .ok_or_else(|| format!("{name:?} is not an executable file on this host"))
}

/// The user of the server, if it is not the agent's.
pub(super) fn user(host: &Host) -> Result<Option<User>, String> {
    let found = |name: &String| {
        User::from_name(name).ok().flatten().ok_or(format!("run_as: there is no user {name:?}"))
    };
    host.user.as_ref().map(found).transpose()
}

/// The server's process.
#[derive(Clone)]
pub(super) struct Process {
    pub guard: Guard,
    pub reports: mpsc::UnboundedSender<Report>,
    dir: PathBuf,
    log: PathBuf,
    variables: BTreeMap<String, String>,
    disk: u64,
}

impl Process {
    pub fn new(frame: &Frame, dir: &Path, log: PathBuf) -> Result<Self, String> {
        let config = &frame.host.config;
        let inherited =
            INHERITED.into_iter().filter_map(|name| Some((name, std::env::var(name).ok()?)));
        let home = user(&frame.host)?.map(|it| ("HOME", it.dir.display().to_string()));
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
            disk: frame.notes.book.disk,
        })
    }

    /// No file makes such a server a primary, and the engine's name stands for its database system.
    pub fn found(&self, system: u64) -> Found {
        Found::Cluster { system, generation: self.disk, is_standby: true }
    }

    pub fn report(&self, report: Report) {
        // Without the loop the agent ends.
        let _ = self.reports.send(report);
    }

    /// Returns the fencer's last receipt before the start.
    pub async fn start(
        &self,
        job: &Job,
        command: &[String],
        variables: BTreeMap<String, String>,
        bound: Bound,
    ) -> Result<u64, StepError> {
        let doing = "starting";
        if job.input.starts_fail {
            let why = format!(
                "the server exits soon after every start; its output is in {}",
                self.log.display()
            );
            self.report(Report::Condition(ConditionKind::StartsFail, Some(why)));
        }
        let program = find(command.first().map_or("", String::as_str));
        let word = |text: &String| OsString::from(text).into();
        let command = StartCommand {
            program: program.map_err(|why| StepError { doing, why })?.into(),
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
            let _ = self.guard.look().await;
        }
        started.map_err(failed(doing))
    }

    /// Sends SIGTERM, and kills all processes after `within`. Returns whether their end is proven.
    pub async fn stop(&self, within: Duration) -> Result<bool, GuardError> {
        let mode = if within.is_zero() { StopMode::Kill } else { StopMode::Terminate };
        self.guard.stop(mode, within).await
    }

    /// The steps that are the same for all such servers.
    pub async fn take(&self, step: &Step) -> Result<Done, StepError> {
        let within = match step {
            Step::Kill => Duration::ZERO,
            Step::Restart(_) | Step::RestartPrimary => STOP_WITHIN,
            _ => {
                return Err(StepError {
                    doing: step.name(),
                    why: "this database engine does not support this step".to_owned(),
                });
            }
        };
        Ok(Done::Ended { is_proven: self.stop(within).await.map_err(failed("stopping"))? })
    }
}
