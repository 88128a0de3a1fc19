//! Measures free disk space and the WAL that each replication slot retains.
//! [`regent_core::agent::retention`] decides what to do about them.

use std::path::Path;

use regent_core::agent::retention::{DiskSpace, RetainingSlot, SlotPurpose, WalRetention};
use tokio::time::Instant;

use super::slots::recorded_slots;
use crate::error::{DiskError, ServerChangeError};
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::pgdata::durable;

const RETAINED_WAL_SQL: &str = "SELECT r.*, slot_name::text AS name, \
    slot_type = 'physical' AS is_physical, active,
    greatest(r.wal_end - restart_lsn, 0)::int8 AS bytes
  FROM (SELECT pg_is_in_recovery() AS in_recovery,
      CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
        ELSE pg_current_wal_lsn() END AS wal_end,
      pg_size_bytes(current_setting('wal_keep_size')) AS keep_bytes,
      CASE current_setting('archive_mode') WHEN 'off' THEN 0
        ELSE pg_size_bytes(current_setting('wal_segment_size')) END AS bytes_of_unarchived_file) r
  LEFT JOIN pg_replication_slots ON restart_lsn IS NOT NULL AND wal_status <> 'lost'";

fn disk_space(path: &Path) -> Result<DiskSpace, DiskError> {
    let failed = |errno: rustix::io::Errno| DiskError::Io {
        what: "measure the disk space of",
        path: path.to_owned(),
        source: errno.into(),
    };
    let it = rustix::fs::statvfs(path).map_err(failed)?;
    let bytes = |blocks: u64| blocks.saturating_mul(it.f_frsize);
    Ok(DiskSpace { total: bytes(it.f_blocks), free: bytes(it.f_bavail) })
}

/// Returns the total and free space of the WAL disk and of the data disk, in that order.
pub(crate) async fn wal_and_data_space(pg: &Postgres) -> Result<(DiskSpace, DiskSpace), DiskError> {
    pg.run_file_io(|options, _| {
        Ok((disk_space(&options.data_dir.join("pg_wal"))?, disk_space(&options.data_dir)?))
    })
    .await
}

pub(crate) async fn read_retention(
    pg: &Postgres,
    by: Instant,
) -> Result<WalRetention, ServerChangeError> {
    let link = pg.slots.link(&pg.options, by).await?;
    let rows = link.rows("read how much WAL the slots retain", RETAINED_WAL_SQL, by).await?;
    let (made, statuses) = pg
        .run_file_io(|options, _| {
            let statuses = durable::list_dir(&options.data_dir.join("pg_wal/archive_status"))?;
            Ok((recorded_slots(options)?.unwrap_or_default(), statuses))
        })
        .await?;
    let unarchived_count = statuses.iter().filter(|name| name.ends_with(".ready")).count() as u64;
    let mut found = WalRetention::default();
    for row in &rows {
        let retained_bytes = |column| get::<i64>(row, column).map(i64::unsigned_abs);
        found.baseline_bytes = retained_bytes("keep_bytes")?
            .max(unarchived_count * retained_bytes("bytes_of_unarchived_file")?);
        let Some(name) = get::<Option<String>>(row, "name")? else { continue };
        let purpose = match get(row, "is_physical")? {
            _ if get(row, "in_recovery")? => SlotPurpose::Other,
            true if made.contains(&name) => SlotPurpose::Standby,
            true => SlotPurpose::Other,
            false => logical_slot_purpose(&name),
        };
        let (is_active, retained_bytes) = (get(row, "active")?, retained_bytes("bytes")?);
        found.slots.push(RetainingSlot { name, purpose, is_active, retained_bytes });
    }
    Ok(found)
}

pub(super) fn logical_slot_purpose(name: &str) -> SlotPurpose {
    let is_numbered = |prefix| {
        name.strip_prefix(prefix)
            .is_some_and(|rest: &str| rest.split('_').all(|it| it.parse::<u64>().is_ok()))
    };
    if name == "regent_site_trailing" || is_numbered("regent_site_") {
        SlotPurpose::Site
    } else if is_numbered("regent_upgrade_") {
        SlotPurpose::Upgrade
    } else {
        SlotPurpose::Other
    }
}

/// Drops a slot unless it is in use again, and returns whether it did.
pub(crate) async fn drop_unused_slot(
    pg: &Postgres,
    name: &str,
    by: Instant,
) -> Result<bool, ServerChangeError> {
    let link = pg.slots.link(&pg.options, by).await?;
    let sql = format!(
        "SELECT pg_drop_replication_slot(slot_name)::text FROM pg_replication_slots
          WHERE slot_name = {} AND NOT active",
        postgres_protocol::escape::escape_literal(name)
    );
    Ok(!link.rows("drop an unused slot", &sql, by).await?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_names_of_sites_and_upgrades_are_regents() {
        for (name, purpose) in [
            ("regent_site_trailing", SlotPurpose::Site),
            ("regent_site_1_20_3", SlotPurpose::Site),
            ("regent_upgrade_16384", SlotPurpose::Upgrade),
            ("regent_site_cdc", SlotPurpose::Other),
            ("regent_upgrade_", SlotPurpose::Other),
        ] {
            assert_eq!(logical_slot_purpose(name), purpose, "{name}");
        }
    }
}
