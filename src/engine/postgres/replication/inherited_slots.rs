//! Records the replication slots that a server had when it was adopted, until each has been used
//! again or dropped.
//!
//! A file in `state_dir` lists these slots. A listed slot is never moved to the primary, because
//! that would bring back a slot that an operator or the adoption has dropped there.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};

/// Marks the slot of a member of Patroni in the record.
const MEMBER_SUFFIX: &str = " member";

/// The names of the inherited slots, each with whether it belongs to a member of Patroni.
pub(crate) type SlotRecord = BTreeMap<String, bool>;

fn record_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("inherited-slots")
}

pub(crate) fn read_record(options: &PostgresOptions) -> Result<SlotRecord, DiskError> {
    let text = durable::read(&record_path(options))?.unwrap_or_default();
    let entry = |line: &str| match line.strip_suffix(MEMBER_SUFFIX) {
        Some(name) => (name.to_owned(), true),
        None => (line.to_owned(), false),
    };
    Ok(text.lines().map(entry).collect())
}

pub(crate) fn write_record(
    options: &PostgresOptions,
    record: &SlotRecord,
    owner: FileOwner,
) -> Result<(), DiskError> {
    if record.is_empty() {
        return durable::remove(&record_path(options));
    }
    let line = |(name, is_members): (&String, &bool)| {
        format!("{name}{}\n", if *is_members { MEMBER_SUFFIX } else { "" })
    };
    durable::make_dir(&options.state_dir, owner)?;
    durable::write(&record_path(options), &String::from_iter(record.iter().map(line)), owner)
}
