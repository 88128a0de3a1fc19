//! Renders the time ranges to which each service can be restored from its backups and WAL archive.

use std::collections::BTreeMap;

use regent_core::backup::DEFAULT_AGE_LIMIT_MS;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::duration;
use crate::render::table::TextTable;
use crate::render::text;

pub fn as_json(all: &BTreeMap<&String, &v1::Restorable>) -> Value {
    let window = |it: &v1::restorable::Window| {
        let [from, to] = [it.from_ms, it.to_ms].map(text::timestamp);
        json!({ "from": from, "to": to })
    };
    let one = |(service, it): (&&String, &&v1::Restorable)| {
        json!({
            "service": service,
            "windows": it.windows.iter().map(window).collect::<Vec<_>>(),
            "newest_backup": it.newest_backup_ms.map(text::timestamp),
            "backup_age_limit_ms": it.backup_age_limit_ms.unwrap_or(DEFAULT_AGE_LIMIT_MS),
        })
    };
    all.iter().map(one).collect()
}

/// Returns a table with one row per restorable time range.
pub fn restorable_ranges_table(all: &BTreeMap<&String, &v1::Restorable>) -> TextTable {
    let mut table =
        TextTable::new(["service", "restorable from", "to", "newest backup"]).fit_to_screen();
    // Show whole seconds, because backup programs report times with that precision.
    let age = |at: u64| match crate::instant::now_ms().saturating_sub(at) {
        ms @ ..10_000 => format!("{}s", ms / 1_000),
        ms => duration::format_rounded(ms),
    };
    for (service, it) in all {
        let Some(backup) = it.newest_backup_ms else {
            let none = "none: run `regent database backup`";
            table.row([service.as_str(), "-", "-", none].map(str::to_owned));
            continue;
        };
        if it.windows.is_empty() {
            let unusable = format!("{} ago: damaged, or has tablespaces", age(backup));
            table.row([service.as_str(), "-", "-", &unusable].map(str::to_owned));
        }
        for window in &it.windows {
            let (from, to) = (
                text::timestamp_to_second(window.from_ms),
                text::timestamp_to_second(window.to_ms),
            );
            table.row([(*service).clone(), from, to, format!("{} ago", age(backup))]);
        }
    }
    table
}
