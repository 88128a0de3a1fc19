//! What Envoy is started with, by the identity that this verb is run with.

use regent_xds::bootstrap::{self, ClientIdentity, CoordinatorAccess, ListenAddresses};
use serde_json::Value;

use crate::connect::{ConnectionSettings, Dialer};
use crate::error::{CliError, CliResult};

/// The bootstrap; with the certificate of these settings, which must be of a role that may read
/// services: `router`.
///
/// # Errors
/// A node's address is none, or the certificate cannot be used.
pub fn envoy(
    settings: &ConnectionSettings,
    who: &ClientIdentity<'_>,
    listens: &ListenAddresses<'_>,
) -> CliResult<Value> {
    let trust_domain = Dialer::new(settings)?.trust_domain();
    let nodes = CoordinatorAccess {
        endpoints: &settings.endpoints,
        trust_domain: &trust_domain,
        cert: &settings.cert,
        key: &settings.key,
        ca: &settings.ca,
    };
    bootstrap::envoy(&nodes, who, listens).map_err(CliError::usage)
}
