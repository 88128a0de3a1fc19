//! Connects the agent to a fencer that runs as process 1 of another container in the same pod (ADR
//! 0039). In this mode the agent never launches a fencer.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use regent_core::role::condition::ConditionKind;
use regent_fencer::{FencerClient, FencerClientError, FencerContainer, ProcessContainment, clock};
use regent_rpc::convert::legacy_text::WEAK_FENCER_PREFIX;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use serde::Deserialize;

use crate::guard::fencer_timeout::FencerRequestTracker;
use crate::guard::{
    FencerHandle, FencerHandleOptions, FencerRequestError, kill_unresponsive_fencer,
};
use crate::report::TaskReport;

/// How long to wait for the fencer's container, because the containers of a pod start in any order.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
const ATTACH_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How an agent gets its fencer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FencerMode {
    /// The agent launches a fencer if none is running.
    #[default]
    Launch,
    /// Another container of the pod runs `regent fencer container`.
    Container,
}

/// Waits for the fencer and attaches to it. From then on, the server's processes are looked up in
/// the `/proc` of the fencer's container.
pub(crate) fn attach(
    options: &FencerHandleOptions,
    silence: &FencerRequestTracker,
) -> Result<FencerClient, FencerRequestError> {
    let until = Instant::now() + ATTACH_TIMEOUT;
    let mut fencer = loop {
        match FencerClient::attach_container(&options.state_dir, options.agent) {
            Ok(fencer) => break fencer,
            Err(_) if Instant::now() < until => std::thread::sleep(ATTACH_RETRY_INTERVAL),
            Err(error) => return Err(FencerRequestError::NoContainer(error)),
        }
    };
    fencer.set_timeout_extension(silence.wait_policy());
    let asked = clock::now();
    let answered = match fencer.status() {
        Err(FencerClientError::Silent(_)) => return Err(kill_unresponsive_fencer(&mut fencer)),
        status => status?.now,
    };
    // Deadlines are absolute times, so refuse a container whose time namespace shifts the clock.
    if !(asked.boottime_us..=clock::now().boottime_us).contains(&answered.boottime_us) {
        return Err(
            FencerClientError::Strange("its container uses a different clock".to_owned()).into()
        );
    }
    if let Some(container) = fencer.container() {
        let step = "cannot read /proc of the fencer's container";
        let proc =
            container.open_proc_dir().map_err(|source| FencerClientError::Step { step, source })?;
        regent_engine::procfs::use_container_proc_dir(proc);
    }
    Ok(fencer)
}

/// Returns the condition to report if the fencer's container cannot guarantee a kill at the
/// deadline. The Kubernetes operator recognises the condition by its prefix.
pub(crate) fn weak_fencer_condition(guard: &FencerHandle) -> Option<TaskReport> {
    guard.pid_namespace().0?;
    let ProcessContainment::Weak { reason } = guard.status().protection else { return None };
    Some(TaskReport::Condition(ConditionKind::Other, Some(format!("{WEAK_FENCER_PREFIX}{reason}"))))
}

/// The PID namespace in which [`regent_engine::procfs`] resolves pids: the agent's own, or that of
/// the fencer's container. Every system call that takes a server pid goes through this type, and
/// may block for a second.
#[derive(Clone, Debug, Default)]
pub struct PidNamespace(pub(crate) Option<FencerContainer>);

impl PidNamespace {
    pub(crate) fn pidfd(&self, pid: i32) -> io::Result<OwnedFd> {
        match &self.0 {
            Some(container) => container.open_pidfd(pid),
            None => Ok(pidfd_open(local_pid(pid)?, PidfdFlags::empty())?),
        }
    }

    pub(crate) fn kill(&self, pid: i32) -> io::Result<()> {
        match &self.0 {
            Some(container) => container.kill(pid),
            None => Ok(kill_process(local_pid(pid)?, Signal::KILL)?),
        }
    }
}

fn local_pid(pid: i32) -> io::Result<Pid> {
    Pid::from_raw(pid).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}
