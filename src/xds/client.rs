//! Parses the description of an xDS client from the `node` field of a stream's first request.
//!
//! An Envoy lists its services and their listen addresses in the metadata of its bootstrap:
//!
//! ```yaml
//! node:
//!   id: web-17
//!   locality: { region: eu, zone: eu-a }
//!   metadata:
//!     regent:
//!       services:
//!         orders: { write: "127.0.0.1:6432", read: "127.0.0.1:6433" }
//!       round_trip_ms: 120   # to the farthest agent; health checks allow for it
//! ```

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::google::protobuf::{Struct, Value, value::Kind as Is};
use regent_core::id::{Locality, ServiceName};
use regent_core::route::distance::RouterRoundTripTime;

use crate::names::{ResourceName, RouteSide};
use crate::tuning::{MAX_NAME_BYTES, MAX_RESOURCE_NAMES};

/// The type of xDS client, which determines the form of the resources that it receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientKind {
    /// An Envoy TCP proxy, which gets socket listeners and active health checks.
    Envoy,
    /// A gRPC client library. Any client that does not identify itself as Envoy is treated as one.
    #[default]
    Grpc,
}

impl ClientKind {
    /// Returns the value to use in metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Envoy => "envoy",
            Self::Grpc => "grpc",
        }
    }
}

/// An xDS client, as described by its first request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct XdsClient {
    /// The id that the client reports. It is used only for display.
    pub id: String,
    pub kind: ClientKind,
    /// Location of the client, used to prefer nearby endpoints.
    pub locality: Locality,
    /// An Envoy's listen address for each resource name. A wildcard subscription covers exactly
    /// these names.
    pub listen_addresses: BTreeMap<ResourceName, SocketAddr>,
    /// Round-trip time from an Envoy to the farthest agent.
    pub round_trip: RouterRoundTripTime,
}

/// Error for an invalid field in the `node` message of an xDS request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {why}")]
pub struct InvalidClientField {
    /// Path of the field, starting with `node`.
    pub path: String,
    /// Description of the problem.
    pub why: String,
}

/// Replaces control characters in client-supplied text with spaces, so that it is safe to print.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|one| if one.is_control() { ' ' } else { one }).collect()
}

const METADATA_PATH: &str = "node.metadata.regent";
const ROUND_TRIP_KEY: &str = "round_trip_ms";
/// Largest accepted round-trip time. A larger value would let an unresponsive host keep its
/// sessions for many seconds.
const MAX_ROUND_TRIP_MS: f64 = 1_000.0;

impl XdsClient {
    /// Parses the client's description of itself.
    ///
    /// # Errors
    /// Returns [`InvalidClientField`] for the first invalid field. Rejecting an Envoy at startup is
    /// better than silently omitting a listener whose name is misspelled.
    pub fn from_node(node: &Node) -> Result<Self, InvalidClientField> {
        if node.id.len() > MAX_NAME_BYTES {
            return Err(invalid_field("node.id", format!("longer than {MAX_NAME_BYTES} bytes")));
        }
        let place = node.locality.clone().unwrap_or_default();
        let locality = Locality { region: place.region, zone: place.zone, host: place.sub_zone };
        let kind = match node.user_agent_name.as_str() {
            "envoy" => ClientKind::Envoy,
            _ => ClientKind::Grpc,
        };
        let metadata = node.metadata.as_ref().and_then(|all| all.fields.get("regent"));
        let (listen_addresses, round_trip) = match (kind, metadata) {
            (ClientKind::Envoy, Some(metadata)) => {
                let fields = fields(METADATA_PATH, metadata)?;
                reject_unknown_fields(METADATA_PATH, fields, &["services", ROUND_TRIP_KEY])?;
                (listens(fields)?, round_trip(fields)?)
            }
            _ => Default::default(),
        };
        Ok(Self { id: printable(&node.id), kind, locality, listen_addresses, round_trip })
    }
}

fn round_trip(metadata: &Fields) -> Result<RouterRoundTripTime, InvalidClientField> {
    let Some(value) = metadata.get(ROUND_TRIP_KEY) else {
        return Ok(RouterRoundTripTime::default());
    };
    match value.kind {
        // Within this range, the cast loses only the fractional part.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        Some(Is::NumberValue(ms)) if (0.0..=MAX_ROUND_TRIP_MS).contains(&ms) => {
            Ok(RouterRoundTripTime(ms as u32))
        }
        _ => {
            let path = format!("{METADATA_PATH}.{ROUND_TRIP_KEY}");
            Err(invalid_field(path, format!("it must be a number from 0 to {MAX_ROUND_TRIP_MS}")))
        }
    }
}

fn listens(fields: &Fields) -> Result<BTreeMap<ResourceName, SocketAddr>, InvalidClientField> {
    let Some(services) = fields.get("services") else { return Ok(BTreeMap::new()) };
    let path = format!("{METADATA_PATH}.services");
    let services = self::fields(&path, services)?;
    if services.len() > MAX_RESOURCE_NAMES {
        let why = format!(
            "{} services are listed, and the maximum is {MAX_RESOURCE_NAMES}",
            services.len()
        );
        return Err(invalid_field(path, why));
    }
    let (mut listens, mut taken) = (BTreeMap::new(), BTreeMap::new());
    // Iterate in sorted order, so that the same error is reported every time if there are several.
    for (service, sides) in services.iter().collect::<BTreeMap<_, _>>() {
        let path = format!("{path}.{service}");
        let name = ServiceName::parse(service);
        let service = name.map_err(|error| invalid_field(&path, error.to_string()))?;
        let sides = self::fields(&path, sides)?;
        reject_unknown_fields(&path, sides, &RouteSide::ALL.map(RouteSide::as_str))?;
        for side in RouteSide::ALL {
            let Some(address) = sides.get(side.as_str()) else { continue };
            let path = format!("{path}.{}", side.as_str());
            let address = self::address(&path, address)?;
            let name = ResourceName { service: service.clone(), side };
            if let Some(other) = taken.insert(address, name.clone()) {
                return Err(invalid_field(path, format!("{other} already listens on {address}")));
            }
            listens.insert(name, address);
        }
    }
    Ok(listens)
}

fn address(path: &str, value: &Value) -> Result<SocketAddr, InvalidClientField> {
    let Some(Is::StringValue(text)) = &value.kind else {
        return Err(invalid_field(path, "it must be a string, such as \"127.0.0.1:6432\""));
    };
    let wrong = |_| invalid_field(path, format!("{text:?} is not an IP address and a port"));
    text.parse().map_err(wrong)
}

type Fields = HashMap<String, Value>;

fn fields<'a>(path: &str, value: &'a Value) -> Result<&'a Fields, InvalidClientField> {
    match &value.kind {
        Some(Is::StructValue(Struct { fields, .. })) => Ok(fields),
        _ => Err(invalid_field(path, "it must be a map")),
    }
}

fn reject_unknown_fields(
    path: &str,
    fields: &Fields,
    known: &[&str],
) -> Result<(), InvalidClientField> {
    match fields.keys().filter(|key| !known.contains(&key.as_str())).min() {
        None => Ok(()),
        Some(key) => {
            let why = format!("unknown field; the valid fields are: {}", known.join(", "));
            Err(invalid_field(format!("{path}.{key}"), why))
        }
    }
}

fn invalid_field(path: impl Into<String>, why: impl Into<String>) -> InvalidClientField {
    InvalidClientField { path: path.into(), why: why.into() }
}

#[cfg(test)]
#[path = "client_tests.rs"]
mod tests;
