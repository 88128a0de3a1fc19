//! regent-fencer: the small process that PostgreSQL cannot outlive (protocol.md E1, E2).
//!
//! ```text
//!  agent ──starts──> launch ──starts──> keeper ──unshare(CLONE_NEWPID), fork──> init = pid 1
//!    │                 └ reports the       └ a timer whose end is the end          │ unix socket,
//!    │                   init's pid, ends    of the init and of the namespace      │ receipt
//!    └──────────── Fencer: status, arm, start, stop ──────────────────────────────>│
//!                                                                                  └─> exec ──> postgres
//! ```
//!
//! Four stages of one program ([`options::Stage`]): *launch* detaches from the agent, *keep* uses the
//! capability once and holds the deadline in the kernel, *init* is the fencer proper, *exec* gives away
//! every right and becomes the program. The agent's side is [`Fencer`], a small blocking client.
//!
//! In a pod the stages *container* and *trace* take the place of the first three (`container`).
//!
//! What holds, and where it is checked:
//! - F1 At the earlier of its two clocks' deadlines the init kills everything, with no agent needed.
//!   If it does not run itself, the kernel does, half a fence budget later (`keeper`).
//! - F2 A deadline only rises inside an epoch and never revives one that fired ([`lease`]).
//! - F3 A receipt is on disk, fsynced, before any agent is told of it ([`receipt`]).
//! - F4 The end of init is the end of all it started: the kernel ends a PID namespace with its
//!   pid 1. Without the namespace this does not hold: [`wire::Protection::Weak`] says so.
//! - F5 Only the newest agent commands; nothing that runs inside the namespace may ([`wire`]).
//! - F6 "No process" is a proof, not a guess: as pid 1, `kill(-1)` finds no process and `waitpid`
//!   says that there is no child ([`receipt::Proof`]). In a container the keeper makes that kill.
//! - F7 In a container an inherited lock proves the end of the fencer before (`container::succession`).
//!
//! On a host only the PID namespace is new: IPC, mount, network and user namespaces stay, so that a
//! second start of the same directory still meets the shared memory of the first. `/proc` is the
//! host's too: a pid known inside must never be looked up there.
//!
//! What packaging must do: the agent may run as the owner of the data directory with the one ambient
//! capability CAP_SYS_ADMIN, and its unit must not end what it left behind (`KillMode=process`): with
//! systemd's default the stop of the agent's unit would be the end of PostgreSQL. Whatever runs as
//! the fencer's own user can write its state directory, as it can the data directory: a receipt is a
//! proof against failures, not against that user.
//!
//! Absent on purpose: tokio (a runtime's threads and allocations have no place in the process that
//! must run when all else is stuck), kills by a cgroup (the namespace already ends what forks away),
//! and any knowledge of PostgreSQL beyond three signals.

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
pub use facts::machine_boot;
pub use init::InitError;
pub use launch::LaunchError;
pub use options::{FencerOptions, FencerOptionsError, FencerStage};
pub use receipt::{StopRecord, read_stop_record};
pub use wire::{AgentId, Containment, FencerDeadline, FencerStatus, KernelDeadline, StartCommand};

/// Why a stage of the fencer could not do its work.
#[derive(Debug, thiserror::Error)]
pub enum FencerStageError {
    /// The init could not be started, or did not report that it is ready.
    #[error("the fencer cannot be launched")]
    Launch(#[from] LaunchError),
    /// The init could not begin, or its loop ended.
    #[error("the fencer cannot run")]
    Init(#[from] InitError),
    /// The program could not be started.
    #[error("the program cannot be started")]
    Exec(#[from] ExecError),
    /// The keeper of a container could not begin, or failed.
    #[error("the fencer's supervisor process cannot run")]
    Supervisor(#[source] std::io::Error),
}

static VERSION: OnceLock<&'static str> = OnceLock::new();

/// Names the version that the fencer tells its agents. Only the program knows it.
pub fn set_version(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// Runs one stage. `launch` returns when the init reported; `keep` when that has ended; `init` when it
/// was told to quit with nothing running; `exec` only if it failed.
///
/// # Errors
/// [`RunError`]; the launch and exec stages have then already told their reader on stdout.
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
