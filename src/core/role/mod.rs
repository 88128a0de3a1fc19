//! The data types that agents and coordinators exchange to change a service's primary.
//!
//! They include WAL positions, sets of synchronous standbys, desired roles, fence acknowledgements,
//! agent starts, and the proofs that a promotion needs. This module contains only values. The state
//! machine that acts on them is in [`crate::state::role`].

pub mod condition;
pub mod lineage;
pub mod logical_slots;
pub mod maintenance;
pub mod observe;
pub mod order;
pub mod outside;
pub mod plan;
pub mod position;
pub mod promises;
pub mod receipt;
pub mod renewal;
pub mod set;
pub mod start;

pub use maintenance::{MaintenanceKind, RollingRestartTurn};
pub use order::{DesiredRole, Directive, DirectiveNumber};
pub use plan::{
    CompletenessProof, DataLoss, FenceKind, FencingProof, PromotionConsent, RoleChangePhase,
};
pub use position::{Lsn, Position};
pub use promises::{FailsafeGuarantee, RpoGuarantee, WitnessGuarantees};
pub use receipt::{FenceAckKind, Receipt};
pub use renewal::{
    LeaseHolderInstant, MachineBoot, PrimaryRenewalReport, PrimaryStopInstant, WalFlushWatermark,
};
pub use set::SyncSet;
pub use start::{AgentStartReport, DataDirectoryIdentity, FencerGuarantee};
