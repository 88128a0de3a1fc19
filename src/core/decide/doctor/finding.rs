//! All findings, with their codes and severities. Scripts compare both, so a code never changes.
#![allow(missing_docs, reason = "advice.rs has the sentence of each variant")]

use super::{Domain, HistorySize};
use crate::decide::summary::Problem;
use crate::id::{InstanceName, NodeId, Revision};
use crate::reason::Reason;
use crate::spec;

/// How urgent a finding is, the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// A risk that the declaration accepts, or advice.
    Note,
    /// A check had no evidence.
    Unchecked,
    /// Recovery would need an operator, or a margin is small.
    Warning,
    /// A failover or a restore would fail now, or lose commits.
    Critical,
}

// The most urgent first.
worded!(Severity {
    Critical = "critical",
    Warning = "warning",
    Unchecked = "unchecked",
    Note = "note",
});

impl Severity {
    /// A word of a later release counts as a warning.
    pub fn parse(word: &str) -> Self {
        Self::ALL.into_iter().find(|it| it.as_str() == word).unwrap_or(Self::Warning)
    }
}

/// One result of an examination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    Cluster(ClusterRisk),
    WritesDown(Problem),
    WritesUnknown(Problem),
    Unprotected(Problem),
    RpoExceeded(Problem),
    Degraded(Problem),
    Paused { by: String, why: String },
    Frozen(Revision, String),
    SinglePoint { domain: Domain, lost: Vec<InstanceName>, then: Consequence, severity: Severity },
    PolicyCannotHold(Shortfall),
    PolicyRisky(spec::Problem),
    FailoverUnchecked(Reason),
    ZonesUnchecked(Vec<InstanceName>),
    BaselineUnchecked(Vec<InstanceName>),
    Instance(InstanceName, Flaw),
    Recovery(Readiness),
}

/// A finding about no single service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterRisk {
    NoLeader { up_count: usize, voter_count: usize },
    NoSpareNode { up_count: usize, voter_count: usize },
    NodesTogether(Domain, Severity),
    NodeDown(NodeId),
    NodeImpaired(NodeId, String),
    NodeUnchecked(NodeId),
    HistoryLarge(NodeId, HistorySize),
    CertificateExpires(String),
    AuthorityExpires(String),
    ServicesUnchecked { why: String, is_old_release: bool },
}

/// Why writes would not go on after a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Consequence {
    NoInstance,
    NoMajority,
    NoFailover(String),
    NeedsApproval,
    CommitsHang,
}

/// A promise that the service cannot keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortfall {
    Rto { wait_ms: u64, target_ms: u64 },
    Rpo { loss_ms: Option<u64>, target_ms: u64 },
    LossBound { max_ms: u64, usual_ms: u64 },
    HoldLimit,
}

/// A finding about one instance. Texts are the agent's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Flaw {
    Silent,
    FencerWeak,
    FencerSlow { took_ms: u64, budget_ms: u64 },
    NoDeadline,
    DiskFull,
    DiskLow { free_bytes: u64 },
    DiskUnchecked,
    ArchiveFails(String),
    ArchiveGap(String),
    BackupDamaged(String),
    ArchiveUnreadable(String),
    CertificateExpires(String),
    CommitsSlow { now_us: u64, usual_us: u64 },
    LagUnusual { now_ms: u64, usual_ms: u64 },
}

/// A finding about backups or drills.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    BackupsUnchecked,
    BackupMissing,
    BackupOld { age_ms: u64 },
    ArchiveBehind { age_ms: u64 },
    PastGaps,
    DrillOld { age_ms: Option<u64>, target_ms: Option<u64> },
    DrillFailed { id: Revision, why: Reason },
    RestoreUntested { within_ms: u64 },
}

impl Finding {
    /// Its code and its severity.
    pub const fn class(&self) -> (&'static str, Severity) {
        use Severity::{Critical, Note, Unchecked, Warning};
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
            Self::WritesDown(_) => ("writes_down", Critical),
            Self::WritesUnknown(problem) => match problem.severity {
                crate::decide::summary::Severity::Critical => ("writes_unknown", Critical),
                _ => ("writes_unknown", Warning),
            },
            Self::Unprotected(_) => ("commits_unprotected", Critical),
            Self::RpoExceeded(_) => ("rpo_exceeded", Warning),
            Self::Degraded(_) => ("service_degraded", Warning),
            Self::Paused { .. } => ("paused", Critical),
            Self::Frozen(..) => ("frozen", Warning),
            Self::SinglePoint { domain, severity, .. } => match domain {
                Domain::Instance(_) => ("single_point_instance", *severity),
                Domain::Host(_) => ("single_point_host", *severity),
                Domain::Zone(_) => ("single_point_zone", *severity),
                Domain::Region(_) => ("single_point_region", *severity),
            },
            Self::PolicyCannotHold(_) => ("policy_cannot_hold", Warning),
            Self::PolicyRisky(_) => ("policy_risky", Note),
            Self::FailoverUnchecked(_) => ("failover_unchecked", Unchecked),
            Self::ZonesUnchecked(_) => ("zones_unchecked", Unchecked),
            Self::BaselineUnchecked(_) => ("baseline_unchecked", Unchecked),
            Self::Instance(_, flaw) => match flaw {
                Flaw::Silent => ("instance_unchecked", Unchecked),
                Flaw::FencerWeak => ("fencer_weak", Warning),
                Flaw::FencerSlow { .. } => ("fencer_slow", Warning),
                Flaw::NoDeadline => ("fencer_no_deadline", Warning),
                Flaw::DiskFull => ("disk_full", Critical),
                Flaw::DiskLow { .. } => ("disk_low", Warning),
                Flaw::DiskUnchecked => ("disk_unchecked", Unchecked),
                Flaw::ArchiveFails(_) => ("archive_fails", Critical),
                Flaw::ArchiveGap(_) => ("archive_gap", Critical),
                Flaw::BackupDamaged(_) => ("backup_damaged", Critical),
                Flaw::ArchiveUnreadable(_) => ("archive_unreadable", Critical),
                Flaw::CertificateExpires(_) => ("certificate_expires", Warning),
                Flaw::CommitsSlow { .. } => ("commit_latency_unusual", Warning),
                Flaw::LagUnusual { .. } => ("lag_unusual", Warning),
            },
            Self::Recovery(readiness) => match readiness {
                Readiness::BackupsUnchecked => ("backups_unchecked", Unchecked),
                Readiness::BackupMissing => ("backup_missing", Critical),
                Readiness::BackupOld { .. } => ("backup_old", Warning),
                Readiness::ArchiveBehind { .. } => ("archive_behind", Warning),
                Readiness::PastGaps => ("archive_past_gap", Note),
                Readiness::DrillOld { target_ms: Some(_), .. } => ("drill_old", Warning),
                Readiness::DrillOld { .. } => ("drill_old", Note),
                Readiness::DrillFailed { .. } => ("drill_failed", Warning),
                Readiness::RestoreUntested { .. } => ("restore_untested", Note),
            },
        }
    }
}
