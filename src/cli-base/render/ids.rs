//! Epochs and localities as JSON.

use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::text;

/// An epoch: both parts, and the text that people and programs compare by eye.
pub fn epoch(epoch: &Option<v1::Epoch>) -> Value {
    epoch.as_ref().map_or(Value::Null, |epoch| {
        json!({
            "incarnation": epoch.incarnation,
            "revision": epoch.revision,
            "text": text::epoch(epoch),
        })
    })
}

/// Where something runs.
pub fn locality(locality: &Option<v1::Locality>) -> Value {
    let part = locality.clone().unwrap_or_default();
    json!({ "region": part.region, "zone": part.zone, "host": part.host })
}
