//! Services that a measurement declares on a lab, and the client that declares them.

use regent_core::id::{Locality, ServiceName};
use regent_core::spec::{Engine, InstanceSpec, Mode, Policy, ServiceSpec, TopologyKind};
use regent_lab::Lab;
use regent_rpc::client::{Client, ClientOptions};
use regent_rpc::tls::{Tls, TlsFiles};

use super::load::PATIENCE;
use super::target::settings_of;
use crate::context::Context;
use crate::error::{Context as _, Outcome};

/// Service number `at` of a measurement: three instances, each in its zone. Another `version` has other
/// addresses.
pub fn spec(what: &str, at: usize, version: u64) -> Outcome<ServiceSpec> {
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
        engine: Engine::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: instances.into_iter().collect::<Outcome<_>>()?,
        partitions: Vec::new(),
        policy: Policy::default_for(Mode::Quorum),
    })
}

/// A client with the lab's admin identity.
pub fn client(context: &Context, lab: &Lab) -> Outcome<Client> {
    let settings = settings_of(lab, context);
    let files = TlsFiles {
        cert: settings.cert,
        key: settings.key,
        ca: settings.ca,
        revoked: None,
        trust: settings.trust_domain,
    };
    let tls = Tls::load(files).or_internal(|| "cannot use the lab's certificates".to_owned())?;
    let options = ClientOptions { timeout: PATIENCE, ..ClientOptions::default() };
    Client::new(&lab.endpoints(), tls, options)
        .or_internal(|| "cannot use the lab's endpoints".to_owned())
}
