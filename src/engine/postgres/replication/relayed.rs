//! Maintains the primary's slots for standbys that use cascading replication (D20).
//!
//! No stream advances such a slot, so the agent does. The slot then retains only the WAL that its
//! standby needs to return to the primary.

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::types::PgLsn;

use crate::error::SqlError;
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::slot_name;

const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

impl Postgres {
    /// See [`crate::ReplicationSlots::advance_slot`].
    pub async fn advance_slot(
        &self,
        instance: &str,
        standby: &CopySourceServer,
    ) -> Result<(), SqlError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        let there = SqlSession::connect_remote(&self.options, standby, QUERY_TIMEOUT, by).await?;
        let sql = "SELECT pg_last_wal_receive_lsn() AS at";
        let row = there.row("read a standby's LSN", sql, by).await?;
        let Some(at) = get::<Option<PgLsn>>(&row, "at")? else { return Ok(()) };
        let unused = format!(
            "FROM pg_replication_slots WHERE slot_name = '{}' AND slot_type = 'physical' AND NOT active
             AND NOT pg_is_in_recovery()",
            slot_name(instance)
        );
        // Recreate a slot that has an `xmin`, because the last hot standby feedback of the direct
        // stream would hold back vacuum forever.
        let renew = format!(
            "SELECT pg_drop_replication_slot(slot_name)::text,
               pg_create_physical_replication_slot(slot_name, true)::text
             {unused} AND (xmin IS NOT NULL OR catalog_xmin IS NOT NULL)"
        );
        // A standby that missed a failover may have diverged WAL at that LSN. Its slot has no
        // `restart_lsn` yet, so it is not advanced.
        let advance = format!(
            "SELECT pg_replication_slot_advance(slot_name, '{at}')::text {unused} AND restart_lsn < '{at}'"
        );
        let link = self.slots.link(&self.options, by).await?;
        link.rows("renew a slot", &renew, by).await?;
        link.rows("advance a slot", &advance, by).await.map(drop)
    }

    /// See [`crate::ReplicationSlots::has_failover_slots`].
    pub async fn has_failover_slots(&self) -> Result<bool, SqlError> {
        let kept = match self.programs().version {
            ..16 => return Ok(false),
            16 => "slot_name NOT LIKE 'regent\\_upgrade\\_%'",
            _ => "failover",
        };
        let sql = format!(
            "SELECT count(*) > 0 AS has FROM pg_replication_slots
             WHERE slot_type = 'logical' AND NOT temporary AND {kept}"
        );
        let by = Instant::now() + QUERY_TIMEOUT;
        get(&self.monitor(by).await?.row("look for logical slots", &sql, by).await?, "has")
    }
}
