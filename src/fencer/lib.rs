//! The fencer: a small process that kills PostgreSQL when the primary's lease expires, even if the
//! agent hangs or dies.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! The fencer is process 1 of a PID namespace in which PostgreSQL runs, so PostgreSQL cannot
//! outlive it. It keeps running while the agent restarts. See the process containment (E1) and
//! agent takeover (E2) rules.
//!
//! ```text
//!  agent ──starts──> launch ──starts──> supervisor ──unshare(CLONE_NEWPID), fork──> init
//!    │                                                                            (pid 1)
//!    └───────────── Unix socket: status, arm, start, stop ─────────────────────────>│
//!                                                                 postgres <── exec ┘
//! ```
//!
//! One program runs in four stages ([`options::FencerStage`]):
//!
//! - *launch* detaches from the agent, reports the pid of init, and exits.
//! - *keep* is the supervisor. It uses `CAP_SYS_ADMIN` once, to create the namespace, and holds a
//!   kernel timer whose expiry kills init and the namespace.
//! - *init* is the fencer proper.
//! - *exec* drops all privileges and executes the server.
//!
//! In a Kubernetes pod, the stages *container* and *trace* replace the first three (see
//! `container`). The agent talks to the fencer through [`FencerClient`], a small blocking client.
//!
//! # Guarantees
//!
//! - Fencer deadline (F1): as soon as either of its two clocks reaches the deadline, init kills all
//!   its processes, without the agent. If init is stalled, the kernel does so later, by half of the
//!   time reserved for the kill.
//! - Monotonic deadline (F2): within an epoch the deadline only moves later, and an expired
//!   deadline is never revived ([`lease`]).
//! - Durable fencer record (F3): the record that a server has stopped is fsynced before any agent
//!   learns of it ([`receipt`]).
//! - Fate sharing (F4): when init exits, the kernel kills every process in its namespace. Without a
//!   namespace this guarantee is missing, which is reported as [`wire::ProcessContainment::Weak`].
//! - Fencer access control (F5): the fencer obeys only the newest agent, and never a process inside
//!   the namespace ([`wire`]).
//! - Verified process termination (F6): init reports that no process remains only when `kill(-1)`
//!   finds no process and `waitpid` finds no child ([`receipt::TerminationProof`]). In a container, the
//!   supervisor makes that `kill` call.
//! - Inherited fencer lock (F7): in a container, the release of an inherited lock proves that the
//!   previous fencer has ended (`container::predecessor`).
//!
//! On a host, only the PID namespace is new. The IPC, mount, network and user namespaces are
//! shared, so that a second server on the same data directory still detects the shared memory of
//! the first. `/proc` is also the host's, so a pid from inside the namespace must never be looked
//! up there.
//!
//! # Packaging
//!
//! The agent may run as the owner of the data directory, with `CAP_SYS_ADMIN` as its only ambient
//! capability. Its systemd unit needs `KillMode=process`, because by default stopping the agent
//! would also kill PostgreSQL. Any process of the fencer's user can write to the fencer's state
//! directory, just as it can to the data directory. The fencer's records therefore protect against
//! failures, not against that user.
//!
//! # Deliberate omissions
//!
//! The fencer does not use tokio, because it must keep working when everything else is stuck, and a
//! runtime adds threads and allocations. It does not kill by cgroup, because the namespace already
//! contains every forked process. It knows nothing about PostgreSQL beyond three signals.

pub mod capability;
pub mod client;
pub mod clock;
mod facts;
pub mod lease;
pub mod options;
pub mod receipt;
pub mod two_slot;
pub mod wire;

mod cgroup;
mod container;
mod descendants;
mod disk;
mod exec;
#[cfg(test)]
mod formats_tests;
mod init;
mod launch;
mod privileges;
mod supervisor;
mod watchdog;

use std::process::ExitCode;
use std::sync::OnceLock;

pub use client::{FencerClient, FencerClientError, FencerEventStream, LaunchOptions};
pub use container::access::FencerContainer;
pub use disk::replace_file;
pub use exec::ExecError;
pub use facts::short_boot_id;
pub use init::InitError;
pub use launch::LaunchError;
pub use options::{FencerOptions, FencerOptionsError, FencerStage};
pub use receipt::{StopRecord, read_stop_record};
pub use wire::{
    AgentRunId, FencerDeadline, FencerStatus, KernelDeadline, ProcessContainment, StartCommand,
};

/// The reason why a stage of the fencer program failed.
#[derive(Debug, thiserror::Error)]
pub enum FencerStageError {
    /// The fencer's init process could not be started, or did not report that it is ready.
    #[error("the fencer cannot be launched")]
    Launch(#[from] LaunchError),
    /// The fencer's init process failed during setup or in its main loop.
    #[error("the fencer cannot run")]
    Init(#[from] InitError),
    /// The server program could not be executed.
    #[error("the program cannot be started")]
    Exec(#[from] ExecError),
    /// The fencer's supervisor process in a container could not start, or failed later.
    #[error("the fencer's supervisor process cannot run")]
    Supervisor(#[source] std::io::Error),
}

static VERSION: OnceLock<&'static str> = OnceLock::new();

/// Sets the version that the fencer reports to agents. The executable must supply it, because this
/// library does not know the release.
pub fn set_version(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// Runs the stage of the fencer that `options` selects.
///
/// The *launch* stage returns once init has reported that it is ready, and *keep* once init has
/// exited. *init* returns when it is asked to quit while no server is running. *exec* returns only
/// on failure.
///
/// # Errors
/// Returns [`FencerStageError`] if the stage fails. The launch and exec stages have then already
/// written the error to stdout for the process that started them.
pub fn run(options: &FencerOptions) -> Result<ExitCode, FencerStageError> {
    match options.stage {
        FencerStage::Launch => launch::run(options)?,
        FencerStage::Keep => supervisor::run(options)?,
        FencerStage::Init => init::run(options)?,
        FencerStage::Exec => exec::run(options)?,
        FencerStage::Container => init::container::run(options)?,
        FencerStage::Trace => {
            container::supervisor::run(options).map_err(FencerStageError::Supervisor)?
        }
    }
    Ok(ExitCode::SUCCESS)
}
