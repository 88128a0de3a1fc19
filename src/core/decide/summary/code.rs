//! The catalog of problems (docs/problems.md). This file alone says how urgent a problem is, and which
//! alert tells of it. Each surface only shows that.

use crate::alert::AlertKind;
use crate::role::condition::ConditionKind;

/// The agent repairs a gap in the archive by a backup. A gap that lasts longer is critical.
pub const ARCHIVE_GAP_CRITICAL_MS: u64 = 3_600_000;

/// How urgent a problem is, the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// A remark, such as a drill that runs.
    Ok,
    /// Redundancy is reduced, or an operator has work to do.
    Warning,
    /// Regent cannot tell whether the service takes writes.
    Unknown,
    /// The service takes no writes, or its data is at risk.
    Critical,
}

// The words of Nagios.
worded!(Severity { Ok = "ok", Warning = "warning", Unknown = "unknown", Critical = "critical" });

macro_rules! codes {
    ($($code:ident $word:literal $severity:ident $alert:expr;)+) => {
        /// The kind of a problem. Its word is an interface: scripts, metrics and alert rules compare it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[allow(missing_docs, reason = "docs/problems.md describes each one")]
        pub enum Code {
            $($code,)+
            /// An agent reports this condition. The word is that of the condition.
            Condition(ConditionKind),
        }

        impl Code {
            /// Each code.
            pub fn all() -> impl Iterator<Item = Self> {
                [$(Self::$code),+].into_iter().chain(ConditionKind::ALL.map(Self::Condition))
            }

            const fn row(self) -> (&'static str, Severity, Option<AlertKind>) {
                use AlertKind as Alert;
                match self {
                    $(Self::$code => ($word, Severity::$severity, $alert),)+
                    Self::Condition(kind) => {
                        let (severity, alert) = classify_condition(kind);
                        (kind.as_str(), severity, alert)
                    }
                }
            }
        }
    };
}

codes! {
    WritesDown "writes_down" Critical Some(Alert::Outage);
    WritesUnknown "writes_unknown" Unknown Some(Alert::WritesUnknown);
    FenceWaived "fence_waived" Critical Some(Alert::Failover);
    CommitsLost "commits_lost" Critical Some(Alert::Failover);
    FailedOver "failed_over" Ok None;
    FailuresRepeated "failures_repeated" Critical Some(Alert::RepeatedFailure);
    ApprovalWaits "approval_waits" Warning Some(Alert::Approval);
    RoleChange "role_change" Ok None;
    RoleChangeWaits "role_change_waits" Warning Some(Alert::Degraded);
    ProposalRefused "proposal_refused" Warning Some(Alert::Degraded);
    WorkWaits "work_waits" Warning Some(Alert::Degraded);
    FollowsSource "follows_source" Ok None;
    PassfilesDiffer "passfiles_differ" Warning Some(Alert::Degraded);
    Drill "drill_runs" Ok None;
    ServiceQuarantined "service_quarantined" Critical Some(Alert::Degraded);
    Paused "paused" Warning Some(Alert::Degraded);
    Frozen "frozen" Ok None;
    Evacuated "evacuated" Ok None;
    CommitsUnprotected "commits_unprotected" Critical Some(Alert::Unprotected);
    RpoExceeded "rpo_exceeded" Warning Some(Alert::Lag);
    RpoUnknown "rpo_unknown" Warning Some(Alert::Lag);
    RpoUnproven "rpo_unproven" Warning Some(Alert::Lag);
    StandbySilent "standby_silent" Warning Some(Alert::Degraded);
    AgentSilent "agent_silent" Warning Some(Alert::Degraded);
    AgentRefused "agent_refused" Warning Some(Alert::Degraded);
    InstanceQuarantined "instance_quarantined" Warning Some(Alert::Degraded);
    StandbyIdle "standby_idle" Warning Some(Alert::Degraded);
    StandbyLagging "standby_lagging" Warning Some(Alert::Degraded);
    ReplayStuck "replay_stuck" Warning Some(Alert::Degraded);
    FencerWeak "fencer_weak" Warning Some(Alert::Degraded);
    FencerSlow "fencer_slow" Warning Some(Alert::Degraded);
    FencerNoDeadline "fencer_no_deadline" Warning Some(Alert::Degraded);
    FencerOld "fencer_old" Ok None;
    DiskLow "disk_low" Warning Some(Alert::Degraded);
    DrillFailed "drill_failed" Warning Some(Alert::DrillFailed);
    DrillMissed "drill_missed" Warning Some(Alert::DrillFailed);
    DrillDue "drill_old" Warning Some(Alert::Degraded);
    BackupMissing "backup_missing" Critical Some(Alert::Backup);
    BackupOld "backup_old" Warning Some(Alert::Backup);
    ArchiveBehind "archive_behind" Warning Some(Alert::Backup);
}

const fn classify_condition(kind: ConditionKind) -> (Severity, Option<AlertKind>) {
    use ConditionKind as Kind;
    use Severity::{Critical, Warning};
    let (severity, alert) = match kind {
        // These describe a declared or a passing state.
        Kind::ReplayDelayed | Kind::SettingOverridden | Kind::Copying => {
            return (Severity::Ok, None);
        }
        Kind::DatabaseReadOnly | Kind::ConnectionsFull => (Critical, AlertKind::ClientsRefused),
        Kind::ArchiveFails
        | Kind::BackupDamaged
        | Kind::ArchiveUnreadable
        | Kind::ArchiveForeign => (Critical, AlertKind::Archive),
        Kind::ArchiveGap => (Warning, AlertKind::Archive),
        Kind::CertificateExpires => (Warning, AlertKind::Certificate),
        Kind::DiskFull => (Critical, AlertKind::Degraded),
        _ => (Warning, AlertKind::Degraded),
    };
    (severity, Some(alert))
}

impl Code {
    /// Its word.
    pub const fn as_str(self) -> &'static str {
        self.row().0
    }

    /// Its usual severity. docs/problems.md names the cases with another one.
    pub const fn severity(self) -> Severity {
        self.row().1
    }

    /// The alert that tells of it; `None`: it is a remark.
    pub const fn alert(self) -> Option<AlertKind> {
        self.row().2
    }

    /// The page of the manual that says what to do.
    pub const fn runbook(self) -> &'static str {
        match self {
            Self::Condition(_) => "runbooks.md#conditions",
            _ => "problems.md#the-codes",
        }
    }

    /// Whether it can cause an outage, or keep a failover from ending one.
    pub(super) const fn can_prolong_outage(self) -> bool {
        use ConditionKind as Kind;
        match self {
            Self::Condition(kind) => !matches!(
                kind,
                Kind::ArchiveGap
                    | Kind::CatalogDiffers
                    | Kind::DiscardedData
                    | Kind::ReadsArchive
                    | Kind::ReplayDelayed
                    | Kind::RestartPending
                    | Kind::SettingIgnored
                    | Kind::SettingOverridden
                    | Kind::SettingsDiffer
            ),
            code => matches!(
                code,
                Self::AgentRefused
                    | Self::AgentSilent
                    | Self::ApprovalWaits
                    | Self::FencerWeak
                    | Self::InstanceQuarantined
                    | Self::Paused
                    | Self::ProposalRefused
                    | Self::ReplayStuck
                    | Self::RoleChangeWaits
                    | Self::StandbyIdle
                    | Self::StandbyLagging
                    | Self::StandbySilent
                    | Self::WorkWaits
            ),
        }
    }

    /// Whether planned work on the service's hosts explains it. No maintenance excuses a second primary, lost
    /// commits, or a fault of the backups.
    pub const fn is_excused_by_maintenance(self) -> bool {
        use AlertKind::{
            Approval, Archive, Backup, Certificate, DrillFailed, Failover, RepeatedFailure,
        };
        !matches!(
            self.alert(),
            None | Some(
                Approval
                    | Archive
                    | Backup
                    | Certificate
                    | DrillFailed
                    | Failover
                    | RepeatedFailure
            )
        )
    }
}

#[cfg(test)]
#[path = "code_tests.rs"]
mod tests;
