//! The commands of the replicated state machine, which are the only way to change its state.
//!
//! A command includes the state that its proposer saw (a revision, a renewal number or an epoch),
//! so that `apply` can validate it from the Raft log alone. No command carries a reading of a local
//! monotonic clock.

mod alert;
mod approval;
mod cluster;
mod election;
mod entry;
mod operations;
mod role;
mod service;
mod session;
#[cfg(test)]
mod tests;
mod verify;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub use self::alert::AlertCommand;
pub use self::approval::ApprovalCommand;
pub use self::cluster::{ClusterCommand, RefusedAttempt};
pub use self::election::ElectionCommand;
pub use self::entry::{CommandEntry, ENTRY_VERSION, EntryScope, IdempotencyKey};
pub use self::operations::{DrillCommand, MaintenanceCommand, PrimaryMoveCommand, WindowCommand};
pub use self::role::RoleCommand;
pub use self::service::{ServiceCommand, ServiceSpecCommand};
pub use self::session::{
    ExpiredSession, IndexedRenewalPromises, IndexedRenewalReports, Renewal, RenewalWithReport,
    SessionCommand, UnconfirmedLeaseGrant,
};
pub use self::verify::DataVerificationCommand;
use crate::id::{ElectionName, Revision, ServiceName};
use crate::role::FencerGuarantee;
use crate::state::cutover::CutoverTransition;
use crate::state::pair::PairChange;
use crate::state::version::{
    DATA_VERIFICATION_LEVEL, DISASTER_RECOVERY_LEVEL, PAIRS_LEVEL, REGIONS_LEVEL,
    RENEWAL_REPORTS_LEVEL,
};

/// A compare-and-set precondition on the row that a command changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Expect {
    /// Any state will do.
    #[default]
    #[n(0)]
    Any,
    /// The row must not exist.
    #[n(1)]
    Absent,
    /// The row must exist, and must have been last changed at this revision.
    #[n(2)]
    Revision(#[n(0)] Revision),
}

/// Everything that can change the state, with one variant for each family of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum StateCommand {
    /// Changes cluster-wide settings or the coordinators' records, or adds an audit record.
    #[n(0)]
    Cluster(#[n(0)] ClusterCommand),
    /// Sessions, and through them the leases that they hold.
    #[n(1)]
    Session(#[n(0)] SessionCommand),
    /// Changes one leader election among clients.
    #[n(2)]
    Election(#[n(0)] ElectionName, #[n(1)] ElectionCommand),
    /// Declares or changes a service. The service's name is part of the declaration.
    #[n(3)]
    Spec(#[n(0)] ServiceSpecCommand),
    /// Changes a declared service in ways other than its instances' roles.
    #[n(4)]
    Service(#[n(0)] ServiceName, #[n(1)] ServiceCommand),
    /// Changes which instance is primary, or takes a step in a failover or switchover.
    #[n(5)]
    Role(#[n(0)] ServiceName, #[n(1)] RoleCommand),
    /// A restart, reload or reinit of the instances of one service.
    #[n(6)]
    Work(#[n(0)] ServiceName, #[n(1)] MaintenanceCommand),
    /// Evacuations and failbacks.
    #[n(7)]
    Move(#[n(0)] PrimaryMoveCommand),
    /// Freeze windows, maintenance windows and scheduled switchovers.
    #[n(8)]
    Window(#[n(0)] WindowCommand),
    #[n(9)]
    Drill(#[n(0)] DrillCommand),
    /// Changes an active-active pair.
    #[n(10)]
    Pair(#[n(0)] ServiceName, #[n(1)] Box<PairChange>),
    /// A restore or an upgrade of a service.
    #[n(11)]
    Cutover(#[n(0)] ServiceName, #[n(1)] Box<CutoverTransition>),
    /// A command about one of the service's approval requests, such as a vote.
    #[n(12)]
    Approval(#[n(0)] ServiceName, #[n(1)] ApprovalCommand),
    /// The data verification of a service or an active-active pair.
    #[n(13)]
    Verify(#[n(0)] ServiceName, #[n(1)] DataVerificationCommand),
    /// Alerts, and the outbox of their notifications.
    #[n(14)]
    Alert(#[n(0)] AlertCommand),
}

impl StateCommand {
    /// Builds the command for a batch of renewals. The primaries' reports are included only as far
    /// as every coordinator can read them at `feature_level`.
    pub fn from_renewals(batch: &[RenewalWithReport], feature_level: u32) -> Self {
        let (renewals, mut reports) = RenewalWithReport::split_batch(batch);
        if feature_level < RENEWAL_REPORTS_LEVEL {
            reports.clear();
        }
        // Drop the whole report, because without its promises it would wrongly imply that the
        // primary stops when its lease expires (witness confirmation rule, K7).
        reports.retain(|(_, report)| {
            report.promises.is_none() || feature_level >= DISASTER_RECOVERY_LEVEL
        });
        for (_, report) in &mut reports {
            // A fencer that is not guaranteed to kill PostgreSQL cannot enforce the failsafe time
            // limit (K5).
            if feature_level < REGIONS_LEVEL || report.armed == FencerGuarantee::Weak {
                report.hold_limit_ms = 0;
            }
        }
        Self::Session(SessionCommand::Renew { renewals, reports })
    }

    /// Returns the feature level that the cluster must have before this command may enter the Raft
    /// log. Each family of commands lists every command explicitly, without a default.
    pub fn required_feature_level(&self) -> u16 {
        let level = match self {
            Self::Cluster(command) => command.level(),
            Self::Session(command) => command.level(),
            Self::Election(_, command) => command.level(),
            Self::Spec(command) => command.level(),
            Self::Service(_, command) => command.level(),
            Self::Role(_, command) => command.level(),
            Self::Work(_, command) => command.level(),
            Self::Move(command) => command.level(),
            Self::Window(command) => command.level(),
            Self::Drill(command) => command.level(),
            Self::Pair(..) => PAIRS_LEVEL,
            Self::Cutover(_, change) => change.level(),
            Self::Approval(_, command) => command.level(),
            Self::Verify(..) => DATA_VERIFICATION_LEVEL,
            Self::Alert(command) => command.level(),
        };
        u16::try_from(level).expect("feature levels are small")
    }

    /// Returns the action name for the audit record that is written if the command is refused.
    pub(crate) fn audit_action(&self) -> &'static str {
        match self {
            Self::Cluster(command) => command.audit_action(),
            Self::Session(command) => command.audit_action(),
            Self::Election(_, command) => command.audit_action(),
            Self::Spec(command) => command.audit_action(),
            Self::Service(_, command) => command.audit_action(),
            Self::Role(_, command) => command.audit_action(),
            Self::Work(_, command) => command.audit_action(),
            Self::Move(command) => command.audit_action(),
            Self::Window(command) => command.audit_action(),
            Self::Drill(command) => command.audit_action(),
            Self::Pair(_, change) => change.attempt(),
            Self::Cutover(_, change) => change.attempt(),
            Self::Approval(_, command) => command.audit_action(),
            Self::Verify(_, command) => command.audit_action(),
            Self::Alert(_) => "alert",
        }
    }

    /// Returns the part of the state that this command may change.
    pub fn scope(&self) -> EntryScope {
        match self {
            Self::Spec(command) => EntryScope::Service(command.spec().name.clone()),
            Self::Service(service, _)
            | Self::Role(service, _)
            | Self::Work(service, _)
            | Self::Move(PrimaryMoveCommand::Step { service, .. })
            | Self::Pair(service, _)
            | Self::Approval(service, _)
            | Self::Verify(service, _)
            | Self::Cutover(service, _) => EntryScope::Service(service.clone()),
            Self::Election(election, _) => EntryScope::Election(election.clone()),
            Self::Session(_) => EntryScope::Sessions,
            Self::Cluster(_)
            | Self::Move(PrimaryMoveCommand::Begin { .. } | PrimaryMoveCommand::Steer { .. })
            | Self::Alert(_)
            | Self::Window(_)
            | Self::Drill(_) => EntryScope::Cluster,
        }
    }
}
