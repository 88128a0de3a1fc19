//! Database operations other than role changes. Each capability is a separate trait, so that each
//! of the agent's tasks depends only on what it needs. Every call is safe to repeat.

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

/// An engine with all the capabilities that operate on its own server.
pub trait DatabaseCapabilities:
    Engine + Probes + ServerSettings + ReplicationSlots + Rebuilds + Archiver + ExternalFollower
{
}

impl<
    T: Engine + Probes + ServerSettings + ReplicationSlots + Rebuilds + Archiver + ExternalFollower,
> DatabaseCapabilities for T
{
}
