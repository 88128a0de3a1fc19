//! A fencer that is process 1 of another container (ADR 0039). The agent attaches to it, and never launches
//! one.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use regent_core::role::condition::ConditionKind;
use regent_fencer::{ClientError, Container, Fencer, Protection, clock};
use regent_rpc::convert::sentences::WEAK_FENCER;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use serde::Deserialize;

use crate::guard::{Guard, GuardError, GuardOptions, end};
use crate::report::Report;
use crate::silence::Silence;

/// The containers of a pod start in any order.
const STARTS_WITHIN: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// How an agent gets its fencer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FencerMode {
    /// The agent launches one if none runs.
    #[default]
    Launch,
    /// Another container of the pod runs `regent fencer container`.
    Container,
}

/// Waits for the fencer, and makes its container's `/proc` the one in which the server is looked up.
pub(crate) fn attach(options: &GuardOptions, silence: &Silence) -> Result<Fencer, GuardError> {
    let until = Instant::now() + STARTS_WITHIN;
    let mut fencer = loop {
        match Fencer::attach_container(&options.state_dir, options.agent) {
            Ok(fencer) => break fencer,
            Err(_) if Instant::now() < until => std::thread::sleep(LOOK_AGAIN),
            Err(error) => return Err(GuardError::NoContainer(error)),
        }
    };
    fencer.set_patience(silence.patience());
    let asked = clock::now();
    let answered = match fencer.status() {
        Err(ClientError::Silent(_)) => return Err(end(&mut fencer)),
        status => status?.now,
    };
    // Deadlines are absolute, and a time namespace could shift them.
    if !(asked.boottime_us..=clock::now().boottime_us).contains(&answered.boottime_us) {
        return Err(ClientError::Strange("its container uses a different clock".to_owned()).into());
    }
    if let Some(container) = fencer.container() {
        let step = "cannot read /proc of the fencer's container";
        let proc = container.proc().map_err(|source| ClientError::Step { step, source })?;
        regent_engine::procfs::use_container(proc);
    }
    Ok(fencer)
}

/// The condition of a container without a kernel deadline. The operator knows it by its first words.
pub(crate) fn weakness(guard: &Guard) -> Option<Report> {
    guard.namespace().0?;
    let Protection::Weak { reason } = guard.status().protection else { return None };
    Some(Report::Condition(ConditionKind::Other, Some(format!("{WEAK_FENCER}{reason}"))))
}

/// The PID namespace of [`regent_engine::procfs`]: the agent's own, or that of the fencer's container. Each
/// system call with a pid of the server goes through this type. Its calls may block for a second.
#[derive(Clone, Debug, Default)]
pub struct Namespace(pub(crate) Option<Container>);

impl Namespace {
    pub(crate) fn pidfd(&self, pid: i32) -> io::Result<OwnedFd> {
        match &self.0 {
            Some(container) => container.pidfd(pid),
            None => Ok(pidfd_open(own(pid)?, PidfdFlags::empty())?),
        }
    }

    pub(crate) fn kill(&self, pid: i32) -> io::Result<()> {
        match &self.0 {
            Some(container) => container.kill(pid),
            None => Ok(kill_process(own(pid)?, Signal::KILL)?),
        }
    }
}

fn own(pid: i32) -> io::Result<Pid> {
    Pid::from_raw(pid).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}
