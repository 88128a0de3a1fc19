//! The room on the disks, and the slots that keep WAL there. [`regent_core::agent::retention`] judges them.

use std::path::Path;

use regent_core::agent::retention::{Keeper, Purpose, Retention, Space};
use tokio::time::Instant;

use super::slots::recorded;
use crate::error::{ChangeError, DiskError};
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::pgdata::durable;

const KEEPERS: &str = "SELECT r.*, slot_name::text AS name, slot_type = 'physical' AS is_physical, active,
    greatest(r.wal_end - restart_lsn, 0)::int8 AS bytes
  FROM (SELECT pg_is_in_recovery() AS in_recovery,
      CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
        ELSE pg_current_wal_lsn() END AS wal_end,
      pg_size_bytes(current_setting('wal_keep_size')) AS keep_bytes,
      CASE current_setting('archive_mode') WHEN 'off' THEN 0
        ELSE pg_size_bytes(current_setting('wal_segment_size')) END AS bytes_of_unarchived_file) r
  LEFT JOIN pg_replication_slots ON restart_lsn IS NOT NULL AND wal_status <> 'lost'";

fn space_of(path: &Path) -> Result<Space, DiskError> {
    let failed = |errno: rustix::io::Errno| DiskError::Io {
        what: "measure the disk space of",
        path: path.to_owned(),
        source: errno.into(),
    };
    let it = rustix::fs::statvfs(path).map_err(failed)?;
    let bytes = |blocks: u64| blocks.saturating_mul(it.f_frsize);
    Ok(Space { total: bytes(it.f_blocks), free: bytes(it.f_bavail) })
}

/// The disk of the WAL, and the disk of the data.
pub(crate) async fn spaces(pg: &Postgres) -> Result<(Space, Space), DiskError> {
    pg.disk(|options, _| {
        Ok((space_of(&options.data_dir.join("pg_wal"))?, space_of(&options.data_dir)?))
    })
    .await
}

pub(crate) async fn look(pg: &Postgres, by: Instant) -> Result<Retention, ChangeError> {
    let link = pg.slots.link(&pg.options, by).await?;
    let rows = link.rows("read how much WAL the slots retain", KEEPERS, by).await?;
    let (made, statuses) = pg
        .disk(|options, _| {
            let statuses = durable::names(&options.data_dir.join("pg_wal/archive_status"))?;
            Ok((recorded(options)?.unwrap_or_default(), statuses))
        })
        .await?;
    let unarchived_count = statuses.iter().filter(|name| name.ends_with(".ready")).count() as u64;
    let mut found = Retention::default();
    for row in &rows {
        let bytes = |column| get::<i64>(row, column).map(i64::unsigned_abs);
        found.anyway_bytes =
            bytes("keep_bytes")?.max(unarchived_count * bytes("bytes_of_unarchived_file")?);
        let Some(name) = get::<Option<String>>(row, "name")? else { continue };
        let purpose = match get(row, "is_physical")? {
            _ if get(row, "in_recovery")? => Purpose::Other,
            true if made.contains(&name) => Purpose::Standby,
            true => Purpose::Other,
            false => of_logical(&name),
        };
        let (is_active, bytes) = (get(row, "active")?, bytes("bytes")?);
        found.keepers.push(Keeper { name, purpose, is_active, bytes });
    }
    Ok(found)
}

fn of_logical(name: &str) -> Purpose {
    let is_numbered = |prefix| {
        name.strip_prefix(prefix)
            .is_some_and(|rest: &str| rest.split('_').all(|it| it.parse::<u64>().is_ok()))
    };
    if name == "regent_site_trailing" || is_numbered("regent_site_") {
        Purpose::Site
    } else if is_numbered("regent_upgrade_") {
        Purpose::Upgrade
    } else {
        Purpose::Other
    }
}

/// Drops a slot unless it is in use again, and returns whether it did.
pub(crate) async fn give_up(pg: &Postgres, name: &str, by: Instant) -> Result<bool, ChangeError> {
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
            ("regent_site_trailing", Purpose::Site),
            ("regent_site_1_20_3", Purpose::Site),
            ("regent_upgrade_16384", Purpose::Upgrade),
            ("regent_site_cdc", Purpose::Other),
            ("regent_upgrade_", Purpose::Other),
        ] {
            assert_eq!(of_logical(name), purpose, "{name}");
        }
    }
}
