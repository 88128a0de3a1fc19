//! Converts epochs and localities (region, zone and host) to JSON.

use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::text;

/// Returns an epoch as JSON, with its incarnation, its revision and its text form.
pub fn epoch_json(epoch: &Option<v1::Epoch>) -> Value {
    epoch.as_ref().map_or(Value::Null, |epoch| {
        json!({
            "incarnation": epoch.incarnation,
            "revision": epoch.revision,
            "text": text::epoch(epoch),
        })
    })
}

/// Returns a locality's region, zone and host as JSON.
pub fn locality_json(locality: &Option<v1::Locality>) -> Value {
    let part = locality.clone().unwrap_or_default();
    json!({ "region": part.region, "zone": part.zone, "host": part.host })
}
