//! Shows base backups and the progress of taking one, for `regent database backup` and
//! `regent agent backup`.

use regent_core::backup::BackupType;
use regent_rpc::pb::v1::backup_job::State;
use regent_rpc::pb::v1::{BackupJob, DatabaseBackup};
use serde_json::{Value, json};

use crate::context::CommandContext;
use crate::render::health::format_bytes;
use crate::render::text;

/// Parses the value of `--type`. pgBackRest's abbreviations are accepted too.
pub fn parse_type(word: &str) -> Result<BackupType, String> {
    match word {
        "diff" => Ok(BackupType::Differential),
        "incr" => Ok(BackupType::Incremental),
        _ => BackupType::parse(word).ok_or("use full, differential or incremental".to_owned()),
    }
}

pub fn as_json(it: &DatabaseBackup, warnings: &[String]) -> Value {
    json!({
        "id": it.id, "ended": text::timestamp(it.ended_ms), "version": it.version, "bytes": it.bytes,
        "damage": it.damage, "warnings": warnings, "type": it.r#type,
        "parent": (!it.parent.is_empty()).then_some(&it.parent), "stored_bytes": it.stored_bytes,
    })
}

pub fn summary(it: &DatabaseBackup) -> String {
    let ended = text::timestamp_to_second(it.ended_ms);
    let (id, version, mib) = (&it.id, it.version, it.bytes >> 20);
    let mut line =
        format!("{id} (finished {ended}): PostgreSQL {version}, {mib} MiB, {}", it.r#type);
    if !it.parent.is_empty() {
        line += &format!(" based on {}", it.parent);
    }
    if let Some(bytes) = it.stored_bytes {
        line += &format!(", {} stored", format_bytes(bytes));
    }
    if let Some(damage) = &it.damage {
        line += &format!(", DAMAGED: {damage}");
    }
    line
}

fn print_each(context: &CommandContext, warnings: &[String]) {
    for warning in warnings {
        // Some lines already have a prefix, such as pgBackRest's `WARN:` and `HINT:`.
        let has_prefix = ["warning", "WARN", "HINT"].iter().any(|it| warning.starts_with(it));
        context.out.note(&format!("{}{warning}", if has_prefix { "" } else { "warning: " }));
    }
}

/// Prints the warnings of a backup that was taken or skipped, and a warning if it is damaged.
pub fn print_warnings(context: &CommandContext, backup: &DatabaseBackup, warnings: &[String]) {
    print_each(context, warnings);
    if let Some(damage) = &backup.damage {
        context.out.note(&format!(
            "warning: backup {} is damaged: {damage}; restores use an undamaged backup instead. \
             See `regent doctor`",
            backup.id
        ));
    }
}

pub fn print_list(context: &CommandContext, all: &[DatabaseBackup], warnings: &[String]) {
    print_each(context, warnings);
    let one =
        |it: &DatabaseBackup| json!({ "backup": as_json(it, &[]), "is_current": it.is_current });
    let line = |it: &DatabaseBackup| {
        summary(it)
            + if it.is_current {
                ""
            } else {
                " (WAL replay from it does not reach the current data)"
            }
    };
    let page = || match all {
        [] => "there are no backups".to_owned(),
        _ => Vec::from_iter(all.iter().map(line)).join("\n"),
    };
    context.out.print(|| all.iter().map(one).collect(), page);
}

/// Describes what a running job is doing.
pub fn progress_text(job: &BackupJob) -> String {
    match (job.state(), job.percent) {
        (State::Waiting, _) => "waiting for another backup on the same host to finish".to_owned(),
        (State::Listing, _) => "listing the backups".to_owned(),
        (State::Copying, None) => format!("taking the {} backup", job.r#type),
        (State::Copying, Some(percent)) => format!("taking the {} backup: {percent} %", job.r#type),
        (State::Checking, _) => "checking that the archive has the backup".to_owned(),
        _ => "preparing the backup".to_owned(),
    }
}
