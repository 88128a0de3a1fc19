//! What a database can do beside a role change. Each capability is a trait of its own, so that a task of the
//! agent names only the one that it needs. Every call may be repeated.

mod archiver;
mod followers;
mod probes;
mod rebuilds;
mod settings;
mod sites;
mod slots;
mod stager;
mod verifier;

pub use self::archiver::{ArchiveScan, Archiver};
pub use self::followers::ExternalFollower;
pub use self::probes::{Ping, Probes, ServedCertificate};
pub use self::rebuilds::{CloneRequest, CloneSource, Rebuilds};
pub use self::settings::ServerSettings;
pub use self::sites::{
    ReceivedHeartbeats, SiteError, SiteSession, SiteSessionPurpose, Sites, WriteGateOutcome,
};
pub use self::slots::ReplicationSlots;
pub use self::stager::{KnownDifferences, ProgressCallback, StageError, StagedBuildResult, Stager};
pub use self::verifier::{ComparisonOutcome, Verifier, VerifyTargets};
use crate::engine::Engine;

/// An engine with each capability that belongs to its one server.
pub trait DatabaseCapabilities:
    Engine + Probes + ServerSettings + ReplicationSlots + Rebuilds + Archiver + ExternalFollower
{
}

impl<
    T: Engine + Probes + ServerSettings + ReplicationSlots + Rebuilds + Archiver + ExternalFollower,
> DatabaseCapabilities for T
{
}
