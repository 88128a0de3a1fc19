//! Reads the state of a server's logical replication slots for the agent's status report.

use std::time::Duration;

use regent_core::agent::retention::SlotPurpose;
use regent_core::role::logical_slots::{LogicalSlot, LogicalSlotSample, MAX_LOGICAL_SLOTS};
use tokio::time::Instant;

use super::logical_slots::SLOT_COPY_VERSION;
use super::retention::logical_slot_purpose;
use crate::error::SqlError;
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;

/// Returns one row for each logical slot, or a single row without a name if there is none. Columns
/// that older versions lack are read through JSON, where they are null.
const SAMPLE_SQL: &str = "SELECT pg_is_in_recovery() AS in_recovery,
    current_setting('wal_level') = 'logical' AS has_logical_wal,
    coalesce(current_setting('synchronized_standby_slots', true), '') <> '' AS lists_standbys,
    slot_name::text, plugin::text, database::text, temporary,
    (wal_status = 'lost' OR j->>'conflicting' = 'true' OR j->>'invalidation_reason' IS NOT NULL)
      IS TRUE AS is_invalidated,
    (j->>'failover' = 'true') IS TRUE AS failover,
    (j->>'synced' = 'true') IS TRUE AS synced,
    (j->>'two_phase' = 'true' OR slot_name ~ '^pg_[0-9]+_sync_') IS TRUE AS is_skipped_by_agents
  FROM (SELECT) server
  LEFT JOIN (SELECT *, to_jsonb(s) AS j FROM pg_replication_slots s) slots
    ON slot_type = 'logical' AND slot_name !~ '^regent_draft_[0-9a-f]{16}$'
  ORDER BY slot_name";

impl Postgres {
    /// See [`crate::ReplicationSlots::sample_logical_slots`].
    pub async fn sample_logical_slots(
        &self,
        within: Duration,
    ) -> Result<LogicalSlotSample, SqlError> {
        let by = Instant::now() + within;
        let link = self.slots.link(&self.options, by).await?;
        let mut sample = LogicalSlotSample::default();
        for row in link.rows("read the state of the logical slots", SAMPLE_SQL, by).await? {
            sample.in_recovery = get(&row, "in_recovery")?;
            sample.has_logical_wal = get(&row, "has_logical_wal")?;
            let name: Option<String> = get(&row, "slot_name")?;
            let Some(name) = name.filter(|it| logical_slot_purpose(it) == SlotPurpose::Other)
            else {
                continue;
            };
            let (is_temporary, failover): (bool, bool) =
                (get(&row, "temporary")?, get(&row, "failover")?);
            let can_be_copied = self.options.logical_wal && !is_temporary;
            let is_synchronized = match (self.programs().version, sample.in_recovery) {
                (SLOT_COPY_VERSION, true) => self.verified_slot_copies.lock().contains(&name),
                (SLOT_COPY_VERSION, false) => {
                    can_be_copied && !get::<bool>(&row, "is_skipped_by_agents")?
                }
                // PostgreSQL moves a synchronized slot only to LSNs that the consumer has confirmed.
                (_, true) => get(&row, "synced")?,
                (_, false) => can_be_copied && failover,
            };
            sample.slots.push(LogicalSlot {
                name,
                plugin: get::<Option<String>>(&row, "plugin")?.unwrap_or_default(),
                database: get::<Option<String>>(&row, "database")?.unwrap_or_default(),
                is_temporary,
                is_invalidated: get(&row, "is_invalidated")?,
                is_synchronized,
                waits_for_standbys: failover
                    && (sample.in_recovery || get(&row, "lists_standbys")?),
            });
        }
        sample.is_truncated = sample.slots.len() > MAX_LOGICAL_SLOTS;
        sample.slots.truncate(MAX_LOGICAL_SLOTS);
        Ok(sample)
    }
}
