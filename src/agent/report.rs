//! The messages that background tasks send to the agent's main loop.

use std::time::Duration;

use regent_core::agent::machine::{ProbeOutcome, StepId};
use regent_core::agent::{DataDirContents, HealthProbeResult, StepResult};
use regent_core::id::Revision;
use regent_core::role::condition::ConditionKind;
use regent_core::role::logical_slots::LogicalSlotSample;
use regent_core::role::observe::RestorableRanges;
use regent_core::time::ClockReading;
use regent_core::verify::VerifyReport;
use regent_engine as engine;

/// A message from a background task to the agent's main loop.
pub enum TaskReport {
    /// A round of test logins to the other instances has finished.
    Tried,
    /// A prefix of the SHA-256 of the loaded CA bundle.
    Bundle(Option<u64>),
    /// The expiry time of the agent's own TLS certificate.
    CertificateEnd(regent_core::time::WallMs),
    /// The size of the data directory.
    DataBytes(Option<u64>),
    /// Whether the primary has logical slots that are synchronized to the standbys.
    FailoverSlots(bool),
    /// The start time and the result of a query of the server's logical slots.
    LogicalSlots(ClockReading, LogicalSlotSample),
    /// The start time and the result of a query of the server's state.
    Seen(ClockReading, Result<Box<engine::ServerObservation>, String>),
    /// The result of probing an external primary's hosts, or the reason why this host cannot
    /// replicate from it.
    Source(Result<regent_core::agent::outside::ExternalProbeRound, String>),
    /// Whether the last WAL record before this position is a shutdown checkpoint.
    LastRecord(regent_core::role::Position, bool),
    /// The result of a login probe: its duration, or the failure.
    Probed(Result<Duration, LoginFailure>),
    /// A synchronous test commit: its start time, the revision of the set of synchronous standbys,
    /// and whether it succeeded.
    Canary(ClockReading, Option<Revision>, bool),
    /// An asynchronous commit that began at this time has completed.
    Nudged(ClockReading),
    /// The checkpoints that prepare this switchover have finished.
    Prepared(Revision),
    /// The client sessions that lower `synchronous_commit`.
    Sessions(engine::SyncCommitBypassScan),
    /// A condition was raised or its detail changed (`Some`), or it has cleared (`None`).
    Condition(ConditionKind, Option<String>),
    /// Whether this standby has stopped replaying WAL until it is restarted with higher settings.
    SettingsTooLow(bool),
    /// The declared access rules have changed, so the rules in use must be rewritten.
    AccessChanged,
    /// The settings that take effect only after a restart.
    Pending(Vec<engine::PendingRestartSetting>),
    /// The reload that this maintenance request asked for could not be sent to the server.
    NotReloaded(Revision),
    /// An observation about logins, test commits or the disk, from which conditions are derived.
    Felt(HealthProbeResult),
    /// The tasks that manage this half of an active-active pair have new findings.
    Site,
    /// The cutover worker has updated its outcome.
    Cutover,
    /// The progress or result of a data verification.
    Verified(Box<VerifyReport>),
    /// The points in time to which the archive can restore the service. `None` if this instance
    /// does not know them.
    Restorable(Option<RestorableRanges>),
    /// A step has finished, successfully or not.
    Done(StepId, Result<StepResult, String>),
    /// The state of the data directory after a step was aborted or failed.
    Inspected(DataDirContents),
    /// A probe result that already has the state machine's type.
    CoreProbeResult(ProbeOutcome),
}

/// Describes a login probe that failed or has not completed.
#[derive(Debug)]
pub struct LoginFailure {
    pub reason: String,
    /// True if the server's main process showed activity during the attempt.
    pub is_server_active: bool,
    /// Duration of the attempt. It is capped at the usual timeout, because the agent itself may
    /// have been stalled.
    pub attempt_duration: Duration,
}
