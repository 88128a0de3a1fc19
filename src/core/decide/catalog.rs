//! The catalog of every code that the problem list (docs/problems.md) and `regent doctor`
//! (docs/doctor.md) report, so that screens, alerts and metrics agree. Scripts depend on the codes,
//! so a code never changes.
//!
//! To add a finding, add one row to the table below. A row under `problems` becomes a [`Code`],
//! which a check in `summary` reports, and which `regent doctor` repeats unless its severity is
//! `Ok`. A row under `doctor_only` becomes a [`FindingCode`], which `DoctorFinding::code` returns,
//! and which never reaches the metrics or the alerts. CONTRIBUTING.md lists the other steps.

use crate::alert::AlertKind;
use crate::role::condition::ConditionKind;

/// Urgency of a problem, ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemSeverity {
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
worded!(ProblemSeverity { Ok = "ok", Warning = "warning", Unknown = "unknown", Critical = "critical" });

/// Urgency of a finding, ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingSeverity {
    /// A risk that the declaration accepts, or advice.
    Note,
    /// The check could not run, because evidence was missing.
    Unchecked,
    /// Recovery would need an operator, or a margin is small.
    Warning,
    /// A failover or a restore would fail now, or lose commits.
    Critical,
}

// The most urgent first.
worded!(FindingSeverity {
    Critical = "critical",
    Warning = "warning",
    Unchecked = "unchecked",
    Note = "note",
});

impl FindingSeverity {
    /// Parses a severity. An unknown string, such as one from a later release, counts as a warning.
    pub fn parse(word: &str) -> Self {
        Self::ALL.into_iter().find(|it| it.as_str() == word).unwrap_or(Self::Warning)
    }
}

impl From<ProblemSeverity> for FindingSeverity {
    fn from(severity: ProblemSeverity) -> Self {
        match severity {
            ProblemSeverity::Ok => Self::Note,
            ProblemSeverity::Warning | ProblemSeverity::Unknown => Self::Warning,
            ProblemSeverity::Critical => Self::Critical,
        }
    }
}

/// The catalog's entry for one problem.
struct Row {
    word: &'static str,
    severity: ProblemSeverity,
    alert: Option<AlertKind>,
    /// `regent doctor` shows the problem under its own code. The other problems share
    /// `service_degraded`, because release 0.2.0 reported them that way and scripts depend on it.
    own_code: bool,
    /// The problem can cause an outage, or prevent a failover from ending one.
    prolongs_outage: bool,
}

/// Builds a [`Row`]. Each flag is the name of a boolean field to set.
macro_rules! row {
    ($word:expr, $severity:ident $alert:expr $(, $flag:ident)*) => {{
        let (word, severity, alert) = ($word, ProblemSeverity::$severity, $alert);
        Row { $($flag: true,)* ..Row { word, severity, alert, own_code: false, prolongs_outage: false } }
    }};
}

macro_rules! catalog {
    (
        problems { $($code:ident $word:literal $severity:ident $alert:expr $(, $flag:ident)*;)+ }
        conditions { $($kind:pat => $kind_severity:ident $kind_alert:expr $(, $kind_flag:ident)*;)+ }
        doctor_only { $($finding:ident $finding_word:literal $finding_severity:ident;)+ }
    ) => {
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

            const fn row(self) -> Row {
                use AlertKind::*;
                use ConditionKind as Kind;
                match self {
                    $(Self::$code => row!($word, $severity $alert $(, $flag)*),)+
                    Self::Condition(kind) => match kind {
                        $($kind => row!(kind.as_str(), $kind_severity $kind_alert $(, $kind_flag)*),)+
                    },
                }
            }
        }

        /// The code under which `regent doctor` shows a finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "docs/doctor.md describes each one")]
        pub enum FindingCode {
            $($finding,)+
            /// A code that the problem list also uses.
            Problem(Code),
        }

        impl FindingCode {
            #[cfg(test)]
            const DOCTOR_ONLY: &[Self] = &[$(Self::$finding),+];

            /// Returns the code's stable string, such as `no_leader`.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$finding => $finding_word,)+
                    Self::Problem(code) => code.as_str(),
                }
            }

            /// Returns the usual severity of a finding with this code.
            pub fn severity(self) -> FindingSeverity {
                match self {
                    $(Self::$finding => FindingSeverity::$finding_severity,)+
                    Self::Problem(code) => code.severity().into(),
                }
            }
        }
    };
}

catalog! {
    // Variant, word, usual `ProblemSeverity`, alert, and the flags of `Row` that apply.
    problems {
        WritesDown "writes_down" Critical Some(Outage), own_code;
        WritesUnknown "writes_unknown" Unknown Some(WritesUnknown), own_code;
        FenceWaived "fence_waived" Critical Some(Failover), own_code;
        CommitsLost "commits_lost" Critical Some(Failover), own_code;
        FailedOver "failed_over" Ok None;
        FailuresRepeated "failures_repeated" Critical Some(RepeatedFailure);
        ApprovalWaits "approval_waits" Warning Some(Approval), prolongs_outage;
        RoleChange "role_change" Ok None;
        RoleChangeWaits "role_change_waits" Warning Some(Degraded), prolongs_outage;
        ProposalRefused "proposal_refused" Warning Some(Degraded), prolongs_outage;
        WorkWaits "work_waits" Warning Some(Degraded), prolongs_outage;
        FollowsSource "follows_source" Ok None;
        PassfilesDiffer "passfiles_differ" Warning Some(Degraded);
        Drill "drill_runs" Ok None;
        ServiceQuarantined "service_quarantined" Critical Some(Degraded);
        Paused "paused" Warning Some(Degraded), own_code, prolongs_outage;
        Frozen "frozen" Ok None;
        Evacuated "evacuated" Ok None;
        CommitsUnprotected "commits_unprotected" Critical Some(Unprotected), own_code;
        RpoExceeded "rpo_exceeded" Warning Some(Lag), own_code;
        RpoUnknown "rpo_unknown" Warning Some(Lag);
        RpoUnproven "rpo_unproven" Warning Some(Lag);
        StandbySilent "standby_silent" Warning Some(Degraded), prolongs_outage;
        AgentSilent "agent_silent" Warning Some(Degraded), prolongs_outage;
        AgentRefused "agent_refused" Warning Some(Degraded), prolongs_outage;
        InstanceQuarantined "instance_quarantined" Warning Some(Degraded), prolongs_outage;
        StandbyIdle "standby_idle" Warning Some(Degraded), prolongs_outage;
        StandbyLagging "standby_lagging" Warning Some(Degraded), prolongs_outage;
        ReplayStuck "replay_stuck" Warning Some(Degraded), prolongs_outage;
        FencerWeak "fencer_weak" Warning Some(Degraded), own_code, prolongs_outage;
        FencerSlow "fencer_slow" Warning Some(Degraded), own_code;
        FencerNoDeadline "fencer_no_deadline" Warning Some(Degraded), own_code;
        FencerOld "fencer_old" Ok None;
        DiskLow "disk_low" Warning Some(Degraded), own_code;
        DrillFailed "drill_failed" Warning Some(DrillFailed), own_code;
        DrillMissed "drill_missed" Warning Some(DrillFailed);
        DrillDue "drill_old" Warning Some(Degraded), own_code;
        BackupMissing "backup_missing" Critical Some(Backup), own_code;
        BackupOld "backup_old" Warning Some(Backup), own_code;
        ArchiveBehind "archive_behind" Warning Some(Backup), own_code;
        LogicalSlotLost "logical_slot_lost" Warning Some(Degraded), own_code;
        LogicalSlotNotReady "logical_slot_not_ready" Warning Some(Degraded), own_code;
        LogicalSlotUnprotected "logical_slot_unprotected" Ok None;
    }
    // The same for the conditions that agents report. `ConditionKind` defines their words.
    conditions {
        // These three conditions describe an intended or temporary state.
        Kind::ReplayDelayed | Kind::SettingOverridden => Ok None;
        Kind::Copying => Ok None, prolongs_outage;

        Kind::DatabaseReadOnly | Kind::ConnectionsFull => Critical Some(ClientsRefused), prolongs_outage;
        Kind::ArchiveFails | Kind::BackupDamaged | Kind::ArchiveUnreadable | Kind::ArchiveForeign
            => Critical Some(Archive), own_code, prolongs_outage;
        Kind::ArchiveGap => Warning Some(Archive), own_code;
        Kind::CertificateExpires => Warning Some(Certificate), own_code, prolongs_outage;
        Kind::DiskFull => Critical Some(Degraded), own_code, prolongs_outage;
        Kind::CatalogDiffers | Kind::DiscardedData | Kind::ReadsArchive | Kind::RestartPending
            | Kind::SettingIgnored | Kind::SettingsDiffer | Kind::SlotLeftBehind
            => Warning Some(Degraded);
        _ => Warning Some(Degraded), prolongs_outage;
    }
    // Variant, word and usual `FindingSeverity`.
    doctor_only {
        ServiceDegraded "service_degraded" Warning;
        NoLeader "no_leader" Critical;
        NoSpareNode "no_spare_node" Warning;
        NodesColocated "nodes_colocated" Warning;
        NodeDown "node_down" Warning;
        NodeImpaired "node_impaired" Warning;
        NodeUnchecked "node_unchecked" Unchecked;
        AuditHistoryLarge "audit_history_large" Warning;
        AuthorityExpires "authority_expires" Warning;
        ServicesUnchecked "services_unchecked" Unchecked;
        SinglePointInstance "single_point_instance" Critical;
        SinglePointHost "single_point_host" Critical;
        SinglePointZone "single_point_zone" Critical;
        SinglePointRegion "single_point_region" Critical;
        PolicyCannotHold "policy_cannot_hold" Warning;
        PolicyRisky "policy_risky" Note;
        FenceWaiverImplicit "fence_waiver_implicit" Note;
        FailoverUnchecked "failover_unchecked" Unchecked;
        ZonesUnchecked "zones_unchecked" Unchecked;
        BaselineUnchecked "baseline_unchecked" Unchecked;
        InstanceUnchecked "instance_unchecked" Unchecked;
        DiskUnchecked "disk_unchecked" Unchecked;
        CloneReplacesData "clone_replaces_data" Note;
        CloneLacksSpace "clone_lacks_room" Warning;
        CommitLatencyUnusual "commit_latency_unusual" Warning;
        LagUnusual "lag_unusual" Warning;
        TimeoutTooShort "timeout_too_short" Warning;
        LeaseOutdated "lease_outdated" Warning;
        PausesUnchecked "pauses_unchecked" Unchecked;
        PauseHistoryShort "pause_history_short" Note;
        BackupsUnchecked "backups_unchecked" Unchecked;
        ArchivePastGap "archive_past_gap" Note;
        RestoreUntested "restore_untested" Note;
    }
}

impl Code {
    /// Returns the code's stable string, such as `writes_down`.
    pub const fn as_str(self) -> &'static str {
        self.row().word
    }

    /// Returns the usual severity of this problem. docs/problems.md lists the exceptions.
    pub const fn severity(self) -> ProblemSeverity {
        self.row().severity
    }

    /// Returns the kind of alert that reports this problem, or `None` if the problem is for
    /// information only.
    pub const fn alert_kind(self) -> Option<AlertKind> {
        self.row().alert
    }

    /// Returns the section of the manual that explains how to fix this problem.
    pub const fn runbook_section(self) -> &'static str {
        match self {
            Self::Condition(_) => "runbooks.md#conditions",
            _ => "problems.md#the-codes",
        }
    }

    /// Returns the code under which `regent doctor` repeats this problem.
    pub(super) const fn finding_code(self) -> FindingCode {
        if self.row().own_code { FindingCode::Problem(self) } else { FindingCode::ServiceDegraded }
    }

    /// True if this problem can cause an outage, or prevent a failover from ending one.
    pub(super) const fn can_prolong_outage(self) -> bool {
        self.row().prolongs_outage
    }

    /// True if planned maintenance on the service's hosts can explain this problem. Maintenance
    /// never excuses a possible second primary, lost commits or a backup fault.
    pub const fn is_excused_by_maintenance(self) -> bool {
        use AlertKind::{
            Approval, Archive, Backup, Certificate, DrillFailed, Failover, RepeatedFailure,
        };
        !matches!(
            self.alert_kind(),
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
#[path = "catalog_tests.rs"]
mod tests;
