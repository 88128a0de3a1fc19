//! The sidecar's logic: what an instance does next, as a pure function of what it was told, what lies
//! on its disk and what runs. Tested without PostgreSQL, run under the simulator and the real agent
//! alike.
//!
//! It must never act as a primary on its own authority, only stop (protocol.md C, E, K).
//!
//! - [`machine`]: the loop, which turns events into effects. It calls the modules below.
//! - [`messages`], [`instruct`]: the words between agent and node, and how a node makes an instruction.
//! - [`notebook`]: what the agent itself keeps on disk, and which directives it takes (B, S4).
//! - [`local`]: what it knows of its database between looks; [`deeds`]: what its own steps change in that;
//!   [`lowered`]: commits that wait for less than they should.
//! - [`world`]: what it knows at one instant.
//! - [`step`]: the next step. Level-triggered: whatever happened before, the same world gives the
//!   same step, so that a crash between two steps costs nothing but time.
//! - `engines`: the next step of a program, and of a database behind a driver (N).
//! - `backoff`: longer timeouts and later kills after repeated failovers.
//! - `starved`: when a standby without a stream is stopped and compared.
//! - [`pause`]: how the fencer loses its deadline under a pause, and gets it back (E5).
//! - [`reports`]: what renewals say of it, and which of that is known to be in the log (C4).
//! - `flushes`: until when each standby has the commits of this primary (K7, H7).
//! - [`calm`]: how seldom it speaks while nothing happens.
//! - [`slots`]: which replication slots it is to have. [`retention`]: how much WAL they may keep.
//! - [`rest`]: when a primary whose disk stalls lets its lease grow old (C1).
//! - [`outside`]: which host of an outside primary it follows (O).
//! - [`room`]: whether a new copy fits on the disk, and what may go for it.
//! - [`right`]: until when it may serve writes, lease (C1) or certificate (K), and be named (S8).
//! - [`terms`]: the part of an instruction that this right depends on. [`hold_record`]: how it survives a
//!   restart (K10).

pub mod agent_state;
mod backoff;
pub mod clone_space;
pub mod conditions;
pub mod disk_stall;
mod engines;
pub mod fencer_timeout;
mod flushes;
pub mod hold;
pub mod hold_record;
pub mod host_shutdown;
pub mod idle_polling;
pub mod instruct;
pub mod local_state;
pub mod lowered_commits;
pub mod machine;
pub mod messages;
mod missing_stream;
pub mod outside;
pub mod ownership;
pub mod pause;
pub mod read_grace;
pub mod relay;
pub mod reports;
pub mod retention;
pub mod right;
mod server_state;
pub mod slots;
pub mod snapshot;
pub mod step;
mod step_display;
pub mod step_effects;
mod step_result;
pub mod streams;
pub mod terms;
#[cfg(test)]
pub(crate) mod tests;

pub use agent_state::{AgentState, FencePromise};
pub use conditions::{CommitWaitCause, HealthProbeResult, InstanceConditions};
pub use disk_stall::renewal_schedule_for_stall;
pub use hold::FailsafeLimitTracker;
pub use local_state::{
    DataDirContents, LocalInstanceState, LogView, STREAM_SILENT_MS, ServerSnapshot,
    WalReceiverSnapshot,
};
pub use lowered_commits::{
    LoweredSession, LoweredSessionScan, RequiredLockout, SyncCommitOverride,
};
pub use pause::PauseState;
pub use reports::RenewalReports;
pub use right::{PrimaryValidity, WritePermission, may_run_locked_out};
pub use snapshot::{
    DataDirState, ExternalFollowAction, HaltLevel, InstanceSnapshot, RpoLag, StartupRole,
};
pub use step::{AgentStep, next_step};
pub use step_result::StepResult;
pub use terms::PrimaryTerms;
