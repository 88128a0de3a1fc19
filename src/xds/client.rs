//! The client: what the `node` of a stream's first request says of it.
//!
//! An Envoy says in the metadata of its bootstrap which services it serves, and where it listens:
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
use regent_core::route::distance::RoundTrip;

use crate::names::{ResourceName, RouteSide};
use crate::tuning::{MAX_NAME_BYTES, MAX_NAMES};

/// Which kind of client, as far as answers differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientKind {
    /// A proxy of TCP sessions: real listeners, active health checks.
    Envoy,
    /// A library within a client. Also a client that does not say what it is.
    #[default]
    Grpc,
}

impl ClientKind {
    /// For a metric's label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Envoy => "envoy",
            Self::Grpc => "grpc",
        }
    }
}

/// A client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct XdsClient {
    /// As it calls itself; for people only.
    pub id: String,
    /// What it is.
    pub kind: ClientKind,
    /// Where it is: near endpoints come first.
    pub locality: Locality,
    /// The resources that an Envoy gets when it asks for everything, and where it listens for each.
    pub listen_addresses: BTreeMap<ResourceName, SocketAddr>,
    /// From an Envoy to the farthest agent and back.
    pub round_trip: RoundTrip,
}

/// A field of the `node` that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {why}")]
pub struct InvalidClientField {
    /// Which, from `node` on.
    pub path: String,
    /// What is wrong with it.
    pub why: String,
}

/// A client's text without what a terminal would obey.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|one| if one.is_control() { ' ' } else { one }).collect()
}

const METADATA_PATH: &str = "node.metadata.regent";
const ROUND_TRIP_KEY: &str = "round_trip_ms";
/// A greater one would let a silent host keep its sessions for many seconds.
const MAX_ROUND_TRIP_MS: f64 = 1_000.0;

impl XdsClient {
    /// Reads what a client says of itself.
    ///
    /// # Errors
    /// [`Unreadable`] names the first field that is not as it must be. It is better to refuse an
    /// Envoy at its start than to leave out a listener with a misspelt name.
    pub fn of(node: &Node) -> Result<Self, InvalidClientField> {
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

fn round_trip(metadata: &Fields) -> Result<RoundTrip, InvalidClientField> {
    let Some(value) = metadata.get(ROUND_TRIP_KEY) else { return Ok(RoundTrip::default()) };
    match value.kind {
        // Within these bounds only a fraction is lost.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        Some(Is::NumberValue(ms)) if (0.0..=MAX_ROUND_TRIP_MS).contains(&ms) => {
            Ok(RoundTrip(ms as u32))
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
    if services.len() > MAX_NAMES {
        let why = format!("{} services are listed, and the maximum is {MAX_NAMES}", services.len());
        return Err(invalid_field(path, why));
    }
    let (mut listens, mut taken) = (BTreeMap::new(), BTreeMap::new());
    // In a fixed order, so that the same one of several mistakes is reported each time.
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
        Some(Is::StructValue(Struct { fields })) => Ok(fields),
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
