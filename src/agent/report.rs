//! What the tasks beside the agent's loop report to it.

use std::time::Duration;

use regent_core::agent::machine::{ProbeOutcome, StepId};
use regent_core::agent::{DataDirContents, HealthProbeResult, StepResult};
use regent_core::id::Revision;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::RestorableRanges;
use regent_core::time::ClockReading;
use regent_core::verify::VerifyReport;
use regent_engine as engine;

/// What the tasks beside the loop report.
pub enum TaskReport {
    /// The logins to the other instances have been tried.
    Tried,
    /// The beginning of the SHA-256 of the loaded bundle of authorities.
    Bundle(Option<u64>),
    /// When the agent's own certificate expires.
    CertificateEnd(regent_core::time::WallMs),
    /// The size of the data directory.
    DataBytes(Option<u64>),
    /// Whether the primary has logical slots of which the standbys keep copies.
    FailoverSlots(bool),
    /// The database's facts, or why there are none, and when they were asked for.
    Seen(ClockReading, Result<Box<engine::ServerObservation>, String>),
    /// The hosts of an outside primary were probed, or this host can have no copy of it.
    Source(Result<regent_core::agent::outside::SourceProbeRound, String>),
    /// Whether the record before this end of the copy's WAL is a shutdown checkpoint.
    LastRecord(regent_core::role::Position, bool),
    /// A fresh connection.
    Probed(Result<Duration, LoginFailure>),
    /// An own commit: when it was begun, under which set, whether it returned.
    Canary(ClockReading, Option<Revision>, bool),
    /// A commit that waits for no standby has returned. It began then.
    Nudged(ClockReading),
    /// What a stop would have to write is written, for this switchover.
    Prepared(Revision),
    /// Sessions of clients whose commits wait for less than they should.
    Sessions(engine::LoweredSessionScan),
    /// A condition began, has another sentence, or is over.
    Condition(ConditionKind, Option<String>),
    /// Whether a standby replays nothing more until it is started with higher settings.
    SettingsTooLow(bool),
    /// Other access rules are declared: the list in use is written anew.
    AccessChanged,
    /// Settings that wait for a restart.
    Pending(Vec<engine::PendingRestartSetting>),
    /// The server could not be told to reload for this work.
    NotReloaded(Revision),
    /// What logins, own commits and the disk are like: conditions are judged by it.
    Felt(HealthProbeResult),
    /// The loops of a site know something new.
    Site,
    /// The worker of cutovers has something to say.
    Cutover,
    /// The worker of verifications has come further.
    Verified(Box<VerifyReport>),
    /// The times to which the archive can restore the service; `None`: they are not known here.
    Restorable(Option<RestorableRanges>),
    /// A step is over.
    Done(StepId, Result<StepResult, String>),
    /// What lies on disk after a step that was aborted or failed.
    Inspected(DataDirContents),
    /// A result that is in the words of the core already.
    CoreProbeResult(ProbeOutcome),
}

/// A fresh connection that was not made.
#[derive(Debug)]
pub struct LoginFailure {
    /// Why.
    pub reason: String,
    /// The server's first process, which makes the others, did something meanwhile.
    pub is_server_active: bool,
    /// For how long it was tried; no longer than is usual, for this process may have stood still itself.
    pub attempt_duration: Duration,
}
