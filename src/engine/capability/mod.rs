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
pub use self::followers::ExternalStandbyOperations;
pub use self::probes::{HealthProbes, PeerPingSession, ServedCertificate};
pub use self::rebuilds::{CloneRequest, CloneSource, RebuildOperations};
pub use self::settings::ServerSettings;
pub use self::sites::{
    PairSiteOperations, ReceivedHeartbeats, SiteError, SiteSession, SiteSessionPurpose,
    WriteGateOutcome,
};
pub use self::slots::{LeftoverSlotQuery, ReplicationSlots};
pub use self::stager::{
    CutoverOperations, CutoverPhaseError, KnownDataDifferences, ProgressCallback, StagedBuildResult,
};
pub use self::verifier::{ComparisonOutcome, DataVerifier, VerifyTargets};
use crate::engine::Engine;

/// An engine with all the capabilities that operate on its own server.
pub trait DatabaseCapabilities:
    Engine
    + HealthProbes
    + ServerSettings
    + ReplicationSlots
    + RebuildOperations
    + Archiver
    + ExternalStandbyOperations
{
}

impl<
    T: Engine
        + HealthProbes
        + ServerSettings
        + ReplicationSlots
        + RebuildOperations
        + Archiver
        + ExternalStandbyOperations,
> DatabaseCapabilities for T
{
}
