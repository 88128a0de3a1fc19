//! The findings of `regent doctor`. Each one maps to a row of the catalog, which defines its code
//! and its usual severity.
#![allow(missing_docs, reason = "advice.rs has the sentence of each variant")]

use super::{AuditLogUsage, FailureDomain};
use crate::agent::clone_space::CloneFit;
use crate::decide::catalog::{Code, FindingCode, FindingSeverity};
use crate::decide::summary::HealthProblem;
use crate::id::{InstanceName, NodeId, Revision};
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::spec;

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
        then: WriteOutageCause,
        severity: FindingSeverity,
    },
    PolicyCannotHold(PolicyShortfall),
    PolicyRisky(spec::SpecError),
    /// A plain `regent approve` can waive the proof that the old primary has stopped.
    FenceWaiverImplicit,
    FailoverUnchecked(Reason),
    ZonesUnchecked(Vec<InstanceName>),
    BaselineUnchecked(Vec<InstanceName>),
    PausesUnchecked,
    PauseHistoryShort {
        observed_ms: u64,
    },
    Instance(InstanceName, InstanceFinding),
    Recovery(BackupOrDrillFinding),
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
pub enum WriteOutageCause {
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
    LongPause(LongPause),
    /// The agent's session still has the TTL from before `policy.ttl_ms` was changed.
    LeaseOutdated {
        session_ms: u64,
        policy_ms: u64,
    },
}

/// What stopped during a pause, which determines the timeout that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseKind {
    /// The host answered neither the coordinators nor the standbys.
    Host,
    /// PostgreSQL showed no sign of life, although its agent kept reporting.
    Server,
    /// The disk completed no write.
    Disk,
    /// PostgreSQL completed no login.
    Logins,
}

/// A pause that lasted for at least half of its timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongPause {
    /// What stopped.
    pub kind: PauseKind,
    /// The instance's declared host, or its address if it has none.
    pub host: String,
    /// The pause lasted at least this long.
    pub length_ms: u64,
    /// Time since the pause ended.
    pub age_ms: u64,
    /// The key of the timeout in the table `[policy]`, and its current value.
    pub timeout: (&'static str, u64),
    /// The keys of `[policy]` to raise, with values that leave a margin for this pause.
    pub changes: Vec<(&'static str, u64)>,
}

/// A finding about backups or drills.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupOrDrillFinding {
    BackupsUnchecked,
    PastGaps,
    DrillOld { age_ms: Option<u64> },
    RestoreUntested { within_ms: u64 },
}

impl DoctorFinding {
    /// Returns the code's stable string, and the severity of this finding.
    pub fn code_and_severity(&self) -> (&'static str, FindingSeverity) {
        let code = self.code();
        let severity = match self {
            Self::Listed(problem) => problem.severity.into(),
            Self::SinglePoint { severity, .. }
            | Self::Cluster(ClusterRisk::NodesTogether(_, severity)) => *severity,
            // A freeze is normal in the problem list, but it makes a failover wait for approval.
            Self::Frozen(..) => FindingSeverity::Warning,
            // This is only advice, because the service's tier sets no limit on the age of a drill.
            Self::Recovery(BackupOrDrillFinding::DrillOld { .. }) => FindingSeverity::Note,
            _ => code.severity(),
        };
        (code.as_str(), severity)
    }

    const fn code(&self) -> FindingCode {
        match self {
            Self::Cluster(risk) => match risk {
                ClusterRisk::NoLeader { .. } => FindingCode::NoLeader,
                ClusterRisk::NoSpareNode { .. } => FindingCode::NoSpareNode,
                ClusterRisk::NodesTogether(..) => FindingCode::NodesColocated,
                ClusterRisk::NodeDown(_) => FindingCode::NodeDown,
                ClusterRisk::NodeImpaired(..) => FindingCode::NodeImpaired,
                ClusterRisk::NodeUnchecked(_) => FindingCode::NodeUnchecked,
                ClusterRisk::HistoryLarge(..) => FindingCode::AuditHistoryLarge,
                ClusterRisk::CertificateExpires(_) => {
                    FindingCode::Problem(Code::Condition(ConditionKind::CertificateExpires))
                }
                ClusterRisk::AuthorityExpires(_) => FindingCode::AuthorityExpires,
                ClusterRisk::ServicesUnchecked { .. } => FindingCode::ServicesUnchecked,
            },
            Self::Listed(problem) => problem.code.finding_code(),
            Self::Paused { .. } => FindingCode::Problem(Code::Paused),
            Self::Frozen(..) => FindingCode::Problem(Code::Frozen),
            Self::SinglePoint { domain, .. } => match domain {
                FailureDomain::Instance(_) => FindingCode::SinglePointInstance,
                FailureDomain::Host(_) => FindingCode::SinglePointHost,
                FailureDomain::Zone(_) => FindingCode::SinglePointZone,
                FailureDomain::Region(_) => FindingCode::SinglePointRegion,
            },
            Self::PolicyCannotHold(_) => FindingCode::PolicyCannotHold,
            Self::PolicyRisky(_) => FindingCode::PolicyRisky,
            Self::FenceWaiverImplicit => FindingCode::FenceWaiverImplicit,
            Self::FailoverUnchecked(_) => FindingCode::FailoverUnchecked,
            Self::ZonesUnchecked(_) => FindingCode::ZonesUnchecked,
            Self::BaselineUnchecked(_) => FindingCode::BaselineUnchecked,
            Self::PausesUnchecked => FindingCode::PausesUnchecked,
            Self::PauseHistoryShort { .. } => FindingCode::PauseHistoryShort,
            Self::Instance(_, finding) => match finding {
                InstanceFinding::Silent => FindingCode::InstanceUnchecked,
                InstanceFinding::DiskUnchecked => FindingCode::DiskUnchecked,
                InstanceFinding::CloneLacksSpace(CloneFit::ForBoth | CloneFit::ForOne) => {
                    FindingCode::CloneReplacesData
                }
                InstanceFinding::CloneLacksSpace(CloneFit::Ask | CloneFit::Short(_)) => {
                    FindingCode::CloneLacksSpace
                }
                InstanceFinding::CommitsSlow { .. } => FindingCode::CommitLatencyUnusual,
                InstanceFinding::LagUnusual { .. } => FindingCode::LagUnusual,
                InstanceFinding::LongPause(_) => FindingCode::TimeoutTooShort,
                InstanceFinding::LeaseOutdated { .. } => FindingCode::LeaseOutdated,
            },
            Self::Recovery(readiness) => match readiness {
                BackupOrDrillFinding::BackupsUnchecked => FindingCode::BackupsUnchecked,
                BackupOrDrillFinding::PastGaps => FindingCode::ArchivePastGap,
                BackupOrDrillFinding::DrillOld { .. } => FindingCode::Problem(Code::DrillDue),
                BackupOrDrillFinding::RestoreUntested { .. } => FindingCode::RestoreUntested,
            },
        }
    }
}

#[cfg(test)]
#[path = "finding_tests.rs"]
mod tests;
