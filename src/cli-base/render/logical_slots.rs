//! Renders the readiness of a service's logical replication slots as text and JSON.

use regent_rpc::pb::v1::{ServiceHealth, SlotCheck};
use serde_json::{Value, json};

use super::json;
use super::table::TextTable;

/// Returns the readiness of each slot as JSON, or null if the slots were not checked.
pub fn as_json(check: Option<&SlotCheck>) -> Value {
    check.map_or(Value::Null, |check| {
        let slots =
            check.slots.iter().map(|it| json!({ "name": it.name, "readiness": it.readiness }));
        json!({
            "slots": Value::from_iter(slots),
            "complete": check.complete,
            "warning": check.warning.as_ref().map(json::reason),
        })
    })
}

/// Adds a line with the warning about the slots, or with their names if all are ready. Adds nothing
/// for a service without logical slots.
pub fn add_pair(table: &mut TextTable, check: Option<&SlotCheck>) {
    let Some(check) = check else { return };
    let names = Vec::from_iter(check.slots.iter().map(|it| it.name.as_str()));
    match &check.warning {
        Some(warning) => table.pair("logical slots", format!("WARNING: {}", warning.text)),
        None if names.is_empty() => {}
        None => table.pair("logical slots", format!("ready: {}", names.join(", "))),
    }
}

/// Renders the readiness of each slot on each standby, or returns `None` if there is nothing to
/// show.
pub(super) fn readiness_table(health: &ServiceHealth) -> Option<String> {
    let (mut rows, mut is_complete) = (Vec::new(), true);
    for standby in &health.instances {
        let Some(check) = &standby.logical_slots else { continue };
        is_complete &= check.complete;
        let slots = check.slots.iter();
        rows.extend(slots.map(|it| [it.name.clone(), standby.name.clone(), it.readiness.clone()]));
    }
    rows.sort();
    let mut text = String::new();
    if !rows.is_empty() {
        let mut table = TextTable::new(["logical slot", "standby", "readiness"]);
        rows.into_iter().for_each(|row| table.row(row));
        text = table.to_string();
    }
    if !is_complete {
        text += "The primary may have logical slots that Regent could not check.\n";
    }
    Some(text).filter(|text| !text.is_empty())
}
