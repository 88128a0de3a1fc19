//! All findings, with their codes and severities. Scripts compare both, so a code never changes.
#![allow(missing_docs, reason = "advice.rs has the sentence of each variant")]

use super::{Domain, HistorySize};
use crate::agent::room::Room;
use crate::decide::summary::{self, Code, Problem};
use crate::id::{InstanceName, NodeId, Revision};
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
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
    /// A problem of the leader's list.
    Listed(Problem),
    /// A pause in the log of one node, for a cluster without a leader.
    Paused {
        by: String,
        why: String,
    },
    Frozen(Revision, String),
    SinglePoint {
        domain: Domain,
        lost: Vec<InstanceName>,
        then: Consequence,
        severity: Severity,
    },
    PolicyCannotHold(Shortfall),
    PolicyRisky(spec::Problem),
    /// A plain `regent approve` can waive the proof that the old primary has stopped.
    FenceWaiverImplicit,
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
    DiskUnchecked,
    /// The disk has no room for a clone beside the present data.
    CloneLacksRoom(Room),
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
pub enum Readiness {
    BackupsUnchecked,
    PastGaps,
    DrillOld { age_ms: Option<u64> },
    RestoreUntested { within_ms: u64 },
}

/// The doctor's code for a problem. Release 0.2.0 had one code for the lesser ones, and scripts compare it.
const fn code_of(code: Code) -> &'static str {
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
            Self::Listed(problem) => {
                let severity = match problem.severity {
                    summary::Severity::Critical => Critical,
                    summary::Severity::Ok => Note,
                    summary::Severity::Warning | summary::Severity::Unknown => Warning,
                };
                (code_of(problem.code), severity)
            }
            Self::Paused { .. } => ("paused", Warning),
            Self::Frozen(..) => ("frozen", Warning),
            Self::SinglePoint { domain, severity, .. } => match domain {
                Domain::Instance(_) => ("single_point_instance", *severity),
                Domain::Host(_) => ("single_point_host", *severity),
                Domain::Zone(_) => ("single_point_zone", *severity),
                Domain::Region(_) => ("single_point_region", *severity),
            },
            Self::PolicyCannotHold(_) => ("policy_cannot_hold", Warning),
            Self::PolicyRisky(_) => ("policy_risky", Note),
            Self::FenceWaiverImplicit => ("fence_waiver_implicit", Note),
            Self::FailoverUnchecked(_) => ("failover_unchecked", Unchecked),
            Self::ZonesUnchecked(_) => ("zones_unchecked", Unchecked),
            Self::BaselineUnchecked(_) => ("baseline_unchecked", Unchecked),
            Self::Instance(_, flaw) => match flaw {
                Flaw::Silent => ("instance_unchecked", Unchecked),
                Flaw::DiskUnchecked => ("disk_unchecked", Unchecked),
                Flaw::CloneLacksRoom(Room::ForBoth | Room::ForOne) => ("clone_replaces_data", Note),
                Flaw::CloneLacksRoom(Room::Ask | Room::Short(_)) => ("clone_lacks_room", Warning),
                Flaw::CommitsSlow { .. } => ("commit_latency_unusual", Warning),
                Flaw::LagUnusual { .. } => ("lag_unusual", Warning),
            },
            Self::Recovery(readiness) => match readiness {
                Readiness::BackupsUnchecked => ("backups_unchecked", Unchecked),
                Readiness::PastGaps => ("archive_past_gap", Note),
                Readiness::DrillOld { .. } => ("drill_old", Note),
                Readiness::RestoreUntested { .. } => ("restore_untested", Note),
            },
        }
    }
}
