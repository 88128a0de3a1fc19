//! The catalog of problem codes (docs/problems.md). It defines each problem's usual severity and
//! the alert that reports it, so that screens, alerts and metrics agree.

use crate::alert::AlertKind;
use crate::role::condition::ConditionKind;

/// Age at which a gap in the WAL archive becomes critical. Before then, the agent should have
/// repaired it by taking a backup.
pub const ARCHIVE_GAP_CRITICAL_MS: u64 = 3_600_000;

/// Urgency of a problem, ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// For information only, such as a running drill.
    Ok,
    /// Redundancy is reduced, or an operator has work to do.
    Warning,
    /// Regent cannot tell whether the service takes writes.
    Unknown,
    /// The service takes no writes, or its data is at risk.
    Critical,
}

// These are the state names that Nagios uses.
worded!(Severity { Ok = "ok", Warning = "warning", Unknown = "unknown", Critical = "critical" });

macro_rules! codes {
    ($($code:ident $word:literal $severity:ident $alert:expr;)+) => {
        /// The kind of a problem. Its string form is a stable interface, because scripts, metrics
        /// and alert rules match on it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[allow(missing_docs, reason = "docs/problems.md describes each one")]
        pub enum Code {
            $($code,)+
            /// A condition reported by an agent. The code's string is the name of the condition.
            Condition(ConditionKind),
        }

        impl Code {
            /// Returns all problem codes.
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
        // These conditions describe an intended or temporary state.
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
    /// Returns the code's stable string, such as `writes_down`.
    pub const fn as_str(self) -> &'static str {
        self.row().0
    }

    /// Returns the usual severity of this problem. docs/problems.md lists the exceptions.
    pub const fn severity(self) -> Severity {
        self.row().1
    }

    /// Returns the kind of alert that reports this problem, or `None` if the problem is for
    /// information only.
    pub const fn alert(self) -> Option<AlertKind> {
        self.row().2
    }

    /// Returns the section of the manual that explains how to fix this problem.
    pub const fn runbook(self) -> &'static str {
        match self {
            Self::Condition(_) => "runbooks.md#conditions",
            _ => "problems.md#the-codes",
        }
    }

    /// True if this problem can cause an outage, or prevent a failover from ending one.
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

    /// True if planned maintenance on the service's hosts can explain this problem. Maintenance
    /// never excuses a possible second primary, lost commits or a backup fault.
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
