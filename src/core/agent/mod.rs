//! The decision logic of the agent, the process that runs beside each database instance and carries
//! out the role that the coordinators assign to it.
//!
//! The next action is a pure function of the coordinators' instructions, the state on disk and the
//! running processes. The same code therefore runs in the real agent, in the simulator, and in
//! tests without PostgreSQL. An agent may stop a primary on its own, but it never makes its
//! instance a primary without the coordinators, because a partitioned agent could otherwise create
//! a second primary (protocol.md, sections C, E and K).
//!
//! - [`machine`]: the event loop, which turns events into effects by calling the modules below.
//! - [`messages`], [`instruct`]: the messages between agent and coordinator, and how a coordinator
//!   builds an instruction.
//! - [`agent_state`]: the agent state file, and the rejection of outdated instructions (the stale
//!   command rule, S4).
//! - [`local_state`]: what the agent knows about its database between polls. [`step_effects`]: how
//!   the agent's own steps change that knowledge.
//! - [`lowered_commits`]: commits that do not wait for the synchronous standbys as configured.
//! - [`snapshot`]: a snapshot of the agent's knowledge at one instant.
//! - [`step`]: chooses the next step. The choice depends only on the current state, so a crash
//!   between two steps costs only time.
//! - `engines`: chooses the next step for an arbitrary program, or for a database that is managed
//!   through a driver.
//! - `backoff`: longer timeouts and later kills after repeated failovers.
//! - `missing_stream`: when a standby that cannot stream is stopped, so that its WAL can be
//!   compared with its upstream's.
//! - [`pause`]: how the fencer's deadline is removed during a pause, and restored afterwards (the
//!   maintenance pause rule, E5).
//! - [`reports`]: what lease renewals report about the instance, and which reports are known to be
//!   in the Raft log (the logged lease expiry rule, C4).
//! - `flushes`: up to which instant each standby has this primary's commits (the witness
//!   confirmation rule, K7, and the recovery point deadline, H7).
//! - [`idle_polling`]: how rarely an idle agent probes and reports.
//! - [`slots`]: which replication slots the instance needs. [`retention`]: how much WAL the slots
//!   may retain. [`inherited_slots`]: what becomes of the slots that an adopted server had.
//! - [`disk_stall`]: when a primary whose disk stalls delays its lease renewals (the early holder
//!   expiry rule, C1).
//! - [`outside`]: which host of an external primary, not managed by Regent, the instance follows.
//! - [`release`]: whether a data directory may leave Regent as a primary.
//! - [`clone_space`]: whether a new copy of the data fits on the disk, and what may be deleted to
//!   free space.
//! - [`right`]: until when the primary may accept writes, under its lease or in failsafe mode, and
//!   may be advertised to clients (the route freshness rule, S8).
//! - [`terms`]: the part of an instruction on which that permission depends. [`hold_record`]: how
//!   the permission survives an agent restart (the failsafe state persistence rule, K10).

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
pub mod inherited_slots;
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
pub mod release;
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
    AgentClusterView, DataDirContents, LocalInstanceState, STREAM_SILENT_MS, ServerSnapshot,
    WalReceiverSnapshot,
};
pub use lowered_commits::{
    RequiredClientLockout, SyncCommitBypassScan, SyncCommitBypassSession, SyncCommitOverride,
};
pub use pause::PauseState;
pub use reports::RenewalReports;
pub use right::{PrimaryRouteValidity, WritePermission, may_run_locked_out};
pub use snapshot::{
    DataDirState, ExternalFollowAction, HaltLevel, InstanceSnapshot, RpoLag, StartupRole,
};
pub use step::{AgentStep, next_step};
pub use step_result::StepResult;
pub use terms::PrimaryWriteLimits;
