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

pub use self::archiver::{ArchiveSurvey, Archiver};
pub use self::followers::Followers;
pub use self::probes::{Ping, Probes, Served};
pub use self::rebuilds::{CloneOrder, CloneSource, Rebuilds};
pub use self::settings::Settings;
pub use self::sites::{Gates, Lane, Pulse, SiteError, SiteSession, Sites};
pub use self::slots::Slots;
pub use self::stager::{Built, Differences, Progress, StageError, Stager};
pub use self::verifier::{Against, Verified, Verifier};
use crate::engine::Engine;

/// An engine with each capability that belongs to its one server.
pub trait Database: Engine + Probes + Settings + Slots + Rebuilds + Archiver + Followers {}

impl<T: Engine + Probes + Settings + Slots + Rebuilds + Archiver + Followers> Database for T {}
