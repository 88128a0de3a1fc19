//! Builds an Envoy bootstrap file from the CLI's own coordinator endpoints and certificate.

use regent_xds::bootstrap::{self, CoordinatorAccess, ListenAddresses, XdsClientIdentity};
use serde_json::Value;

use crate::connect::{ConnectionSettings, CoordinatorDialer};
use crate::error::{CliError, CliResult};

/// Returns an Envoy bootstrap that uses the certificate in `settings`. The certificate needs a role
/// that may read services, such as `router`.
///
/// # Errors
/// Fails if a coordinator address is invalid or the certificate cannot be used.
pub fn envoy_bootstrap(
    settings: &ConnectionSettings,
    who: &XdsClientIdentity<'_>,
    listens: &ListenAddresses<'_>,
) -> CliResult<Value> {
    let trust_domain = CoordinatorDialer::new(settings)?.trust_domain();
    let nodes = CoordinatorAccess {
        endpoints: &settings.endpoints,
        trust_domain: &trust_domain,
        cert: &settings.cert,
        key: &settings.key,
        ca: &settings.ca,
    };
    bootstrap::envoy_bootstrap_json(&nodes, who, listens).map_err(CliError::usage)
}
