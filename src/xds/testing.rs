//! Builders of routes, endpoints and clients for the xDS tests.

use std::collections::HashMap;

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::google::protobuf::{Struct, Value, value::Kind as Is};
use regent_core::id::{Epoch, Incarnation, Locality, Revision};
use regent_core::route::table::{RouteEndpoint, Routes, WriteRoute};

use crate::client::{ClientKind, XdsClient};
use crate::names::ResourceName;

pub fn at(region: &str, zone: &str) -> Locality {
    Locality { region: region.into(), zone: zone.into(), host: String::new() }
}

/// An instance at `10.0.0.<last>`.
pub fn one(name: &str, last: u8, locality: Locality) -> RouteEndpoint {
    RouteEndpoint {
        instance: name.parse().expect("a name"),
        address: format!("10.0.0.{last}:5432"),
        check: String::new(),
        locality,
        lag_bytes: 0,
        weight: 100,
    }
}

pub fn to(name: &str, last: u8) -> WriteRoute {
    WriteRoute::To(one(name, last, at("eu", "a")))
}

/// The routes of a service without standbys.
pub fn routes(service: &str, epoch: u64, write: WriteRoute) -> Routes {
    Routes {
        service: service.parse().expect("a name"),
        epoch: Epoch { incarnation: 1, revision: Revision(epoch) },
        at: (Incarnation::default(), Revision(epoch)),
        write,
        former: None,
        reads: Vec::new(),
        reads_unknown: false,
        partition: None,
        all: Vec::new(),
    }
}

/// A gRPC client that says nothing of itself.
pub fn client() -> XdsClient {
    XdsClient::default()
}

/// An Envoy that listens for `names` on the ports from 6000 on.
pub fn envoy(names: &[&str]) -> XdsClient {
    let name = |text: &str| ResourceName::parse(text).expect("a name");
    let port = |at: usize| 6000 + u16::try_from(at).expect("a few");
    let listens = names.iter().enumerate();
    let listens = listens.map(|(at, text)| (name(text), ([127, 0, 0, 1], port(at)).into()));
    XdsClient {
        kind: ClientKind::Envoy,
        listen_addresses: listens.collect(),
        ..XdsClient::default()
    }
}

/// What that Envoy says of itself.
pub fn envoy_node(names: &[&str]) -> Node {
    let mut services: HashMap<String, Value> = HashMap::new();
    for (name, address) in envoy(names).listen_addresses {
        let service = services.entry(name.service.to_string()).or_insert_with(|| map([]));
        if let Some(Is::StructValue(sides)) = &mut service.kind {
            let address = message!(Value { kind: Some(Is::StringValue(address.to_string())) });
            sides.fields.insert(name.side.as_str().into(), address);
        }
    }
    let services = map(services);
    let regent = map([("services".to_owned(), services)]);
    message!(Node {
        user_agent_name: "envoy".into(),
        metadata: Some(message!(Struct { fields: [("regent".to_owned(), regent)].into() }))
    })
}

fn map(fields: impl IntoIterator<Item = (String, Value)>) -> Value {
    message!(Value {
        kind: Some(Is::StructValue(message!(Struct { fields: fields.into_iter().collect() })))
    })
}
