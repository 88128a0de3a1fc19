//! Builds the service declarations that benchmarks apply to a lab, and the client that applies
//! them.

use regent_core::id::{Locality, ServiceName};
use regent_core::spec::{
    EngineKind, InstanceSpec, Policy, ReplicationMode, ServiceSpec, TopologyKind,
};
use regent_lab::Lab;
use regent_rpc::client::{Client, ClientOptions};
use regent_rpc::tls::{Tls, TlsFiles};

use super::load::REQUEST_TIMEOUT;
use super::target::lab_admin_settings;
use crate::context::CommandContext;
use crate::error::{CliResult, ErrorContext as _};

/// Builds the declaration of benchmark service number `at`, with three instances in separate zones.
/// Changing `version` changes the instances' addresses.
pub fn bench_service_spec(what: &str, at: usize, version: u64) -> CliResult<ServiceSpec> {
    let name = ServiceName::parse(&format!("{what}-{at}"))
        .or_internal(|| "cannot build a valid name for a benchmark service".to_owned())?;
    let instances = ["a", "b", "c"].map(|zone| {
        let one = InstanceSpec {
            name: zone
                .parse()
                .or_internal(|| "cannot build a valid name for a benchmark service".to_owned())?,
            locality: Locality { region: "r".into(), zone: zone.into(), host: zone.into() },
            address: format!("{zone}.example.org:{}", 1_024 + version % 60_000),
            priority: 100,
        };
        Ok(one)
    });
    Ok(ServiceSpec {
        name,
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: instances.into_iter().collect::<CliResult<_>>()?,
        partitions: Vec::new(),
        policy: Policy::default_for(ReplicationMode::Quorum),
    })
}

/// A client with the lab's admin identity.
pub fn lab_admin_client(context: &CommandContext, lab: &Lab) -> CliResult<Client> {
    let settings = lab_admin_settings(lab, context);
    let files = TlsFiles {
        cert: settings.cert,
        key: settings.key,
        ca: settings.ca,
        revoked: None,
        trust: settings.trust_domain,
    };
    let tls = Tls::load(files).or_internal(|| "cannot use the lab's certificates".to_owned())?;
    let options = ClientOptions { timeout: REQUEST_TIMEOUT, ..ClientOptions::default() };
    Client::new(&lab.endpoints(), tls, options)
        .or_internal(|| "cannot use the lab's endpoints".to_owned())
}
