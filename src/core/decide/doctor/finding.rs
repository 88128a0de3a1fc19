//! The findings of `regent doctor`, with their codes and severities. Scripts depend on both, so a
//! code never changes.
#![allow(missing_docs, reason = "advice.rs has the sentence of each variant")]

use super::{AuditLogUsage, FailureDomain};
use crate::agent::clone_space::CloneFit;
use crate::decide::summary::{self, Code, HealthProblem};
use crate::id::{InstanceName, NodeId, Revision};
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::spec;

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

/// One issue reported by `regent doctor`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DoctorFinding {
    Cluster(ClusterRisk),
    /// A problem from the service's health summary.
    Listed(HealthProblem),
    /// Automatic failover is paused, according to one coordinator's local state. Used when the
    /// cluster has no Raft leader.
    Paused {
        by: String,
        why: String,
    },
    Frozen(Revision, String),
    SinglePoint {
        domain: FailureDomain,
        lost: Vec<InstanceName>,
        then: FailureConsequence,
        severity: FindingSeverity,
    },
    PolicyCannotHold(PolicyShortfall),
    PolicyRisky(spec::SpecError),
    /// A plain `regent approve` can waive the proof that the old primary has stopped.
    FenceWaiverImplicit,
    FailoverUnchecked(Reason),
    ZonesUnchecked(Vec<InstanceName>),
    BaselineUnchecked(Vec<InstanceName>),
    Instance(InstanceName, InstanceFinding),
    Recovery(RecoveryFinding),
}

/// A finding about the coordinators or the cluster as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterRisk {
    NoLeader { up_count: usize, voter_count: usize },
    NoSpareNode { up_count: usize, voter_count: usize },
    NodesTogether(FailureDomain, FindingSeverity),
    NodeDown(NodeId),
    NodeImpaired(NodeId, String),
    NodeUnchecked(NodeId),
    HistoryLarge(NodeId, AuditLogUsage),
    CertificateExpires(String),
    AuthorityExpires(String),
    ServicesUnchecked { why: String, is_old_release: bool },
}

/// The reason why writes would stop after a simulated failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureConsequence {
    NoInstance,
    NoMajority,
    NoFailover(String),
    NeedsApproval,
    CommitsHang,
}

/// A recovery target or policy limit that the service cannot meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyShortfall {
    Rto { wait_ms: u64, target_ms: u64 },
    Rpo { loss_ms: Option<u64>, target_ms: u64 },
    LossBound { max_ms: u64, usual_ms: u64 },
    HoldLimit,
}

/// A finding about one instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InstanceFinding {
    Silent,
    DiskUnchecked,
    /// The disk has too little free space for a new clone next to the current data.
    CloneLacksSpace(CloneFit),
    CommitsSlow {
        now_us: u64,
        usual_us: u64,
    },
    LagUnusual {
        now_ms: u64,
        usual_ms: u64,
    },
}

/// A finding about backups or drills.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryFinding {
    BackupsUnchecked,
    PastGaps,
    DrillOld { age_ms: Option<u64> },
    RestoreUntested { within_ms: u64 },
}

/// Returns the finding code for a problem from the health summary. Lesser problems share
/// `service_degraded`, because release 0.2.0 reported them that way and scripts depend on it.
const fn finding_code(code: Code) -> &'static str {
    use ConditionKind as Kind;
    match code {
        Code::WritesDown
        | Code::WritesUnknown
        | Code::FenceWaived
        | Code::CommitsLost
        | Code::Paused
        | Code::CommitsUnprotected
        | Code::RpoExceeded
        | Code::FencerWeak
        | Code::FencerSlow
        | Code::FencerNoDeadline
        | Code::DiskLow
        | Code::DrillFailed
        | Code::DrillDue
        | Code::BackupMissing
        | Code::BackupOld
        | Code::ArchiveBehind
        | Code::Condition(
            Kind::DiskFull
            | Kind::ArchiveFails
            | Kind::ArchiveGap
            | Kind::BackupDamaged
            | Kind::ArchiveUnreadable
            | Kind::ArchiveForeign
            | Kind::CertificateExpires,
        ) => code.as_str(),
        _ => "service_degraded",
    }
}

impl DoctorFinding {
    pub const fn code_and_severity(&self) -> (&'static str, FindingSeverity) {
        use FindingSeverity::{Critical, Note, Unchecked, Warning};
        match self {
            Self::Cluster(risk) => match risk {
                ClusterRisk::NoLeader { .. } => ("no_leader", Critical),
                ClusterRisk::NoSpareNode { .. } => ("no_spare_node", Warning),
                ClusterRisk::NodesTogether(_, severity) => ("nodes_colocated", *severity),
                ClusterRisk::NodeDown(_) => ("node_down", Warning),
                ClusterRisk::NodeImpaired(..) => ("node_impaired", Warning),
                ClusterRisk::NodeUnchecked(_) => ("node_unchecked", Unchecked),
                ClusterRisk::HistoryLarge(..) => ("audit_history_large", Warning),
                ClusterRisk::CertificateExpires(_) => ("certificate_expires", Warning),
                ClusterRisk::AuthorityExpires(_) => ("authority_expires", Warning),
                ClusterRisk::ServicesUnchecked { .. } => ("services_unchecked", Unchecked),
            },
            Self::Listed(problem) => {
                let severity = match problem.severity {
                    summary::Severity::Critical => Critical,
                    summary::Severity::Ok => Note,
                    summary::Severity::Warning | summary::Severity::Unknown => Warning,
                };
                (finding_code(problem.code), severity)
            }
            Self::Paused { .. } => ("paused", Warning),
            Self::Frozen(..) => ("frozen", Warning),
            Self::SinglePoint { domain, severity, .. } => match domain {
                FailureDomain::Instance(_) => ("single_point_instance", *severity),
                FailureDomain::Host(_) => ("single_point_host", *severity),
                FailureDomain::Zone(_) => ("single_point_zone", *severity),
                FailureDomain::Region(_) => ("single_point_region", *severity),
            },
            Self::PolicyCannotHold(_) => ("policy_cannot_hold", Warning),
            Self::PolicyRisky(_) => ("policy_risky", Note),
            Self::FenceWaiverImplicit => ("fence_waiver_implicit", Note),
            Self::FailoverUnchecked(_) => ("failover_unchecked", Unchecked),
            Self::ZonesUnchecked(_) => ("zones_unchecked", Unchecked),
            Self::BaselineUnchecked(_) => ("baseline_unchecked", Unchecked),
            Self::Instance(_, finding) => match finding {
                InstanceFinding::Silent => ("instance_unchecked", Unchecked),
                InstanceFinding::DiskUnchecked => ("disk_unchecked", Unchecked),
                InstanceFinding::CloneLacksSpace(CloneFit::ForBoth | CloneFit::ForOne) => {
                    ("clone_replaces_data", Note)
                }
                InstanceFinding::CloneLacksSpace(CloneFit::Ask | CloneFit::Short(_)) => {
                    ("clone_lacks_room", Warning)
                }
                InstanceFinding::CommitsSlow { .. } => ("commit_latency_unusual", Warning),
                InstanceFinding::LagUnusual { .. } => ("lag_unusual", Warning),
            },
            Self::Recovery(readiness) => match readiness {
                RecoveryFinding::BackupsUnchecked => ("backups_unchecked", Unchecked),
                RecoveryFinding::PastGaps => ("archive_past_gap", Note),
                RecoveryFinding::DrillOld { .. } => ("drill_old", Note),
                RecoveryFinding::RestoreUntested { .. } => ("restore_untested", Note),
            },
        }
    }
}

#[cfg(test)]
#[path = "finding_tests.rs"]
mod tests;
