//! The capability to create, move, monitor and drop replication slots.

use std::time::Duration;

use async_trait::async_trait;
use regent_core::agent::retention::{DiskSpace, WalRetention};
use regent_core::agent::slots::SlotStatus;
use regent_core::role::logical_slots::LogicalSlotSample;

use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::orders::CopySourceServer;

/// What the agent knows when it looks for slots that were left behind.
#[derive(Clone, Debug, Default)]
pub struct LeftoverSlotQuery {
    /// Names of the other instances.
    pub others: Vec<String>,
    /// True if this instance is a standby that is streaming.
    pub is_streaming: bool,
    /// The last result of [`ReplicationSlots::hand_over_slots`].
    pub stranded: Vec<String>,
    /// How long a slot must have been inactive before its consumer counts as gone.
    pub reconnects_within: Duration,
}

/// Operations on replication slots, which retain WAL for standbys and subscribers.
#[async_trait]
pub trait ReplicationSlots: Send + Sync {
    /// Ensures that each of `instances` has a usable slot, and drops the inactive slots that Regent
    /// created for other instances. On a standby, these slots retain no WAL.
    ///
    /// # Errors
    /// The server refuses.
    async fn ensure_slots(
        &self,
        instances: &[String],
        within: Duration,
    ) -> Result<(), ServerChangeError>;

    /// Moves the slots that users created while this standby was the primary to the new primary
    /// `upstream`, keeping their positions. Returns the slots that still retain WAL here.
    ///
    /// # Errors
    /// Either server does not respond, or `upstream` is not a primary yet.
    async fn hand_over_slots(
        &self,
        upstream: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ServerChangeError>;

    /// Drops the slots of Patroni's members that the adoption could not drop yet, if no server needs
    /// them any more. Returns the slots that retain WAL although they have no consumer here.
    ///
    /// # Errors
    /// The server does not respond, or refuses.
    async fn review_leftover_slots(
        &self,
        query: &LeftoverSlotQuery,
        within: Duration,
    ) -> Result<Vec<SlotStatus>, ServerChangeError>;

    /// On a standby, takes one step in synchronizing the logical slots of the primary `upstream`,
    /// where PostgreSQL does not do so itself. Returns the slots that have no copy yet.
    ///
    /// # Errors
    /// Either server does not respond, or refuses.
    async fn copy_logical_slots(
        &self,
        upstream: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ServerChangeError>;

    /// Reads the state of the server's logical slots, without those that Regent uses itself.
    ///
    /// # Errors
    /// The server does not respond.
    async fn sample_logical_slots(&self, within: Duration) -> Result<LogicalSlotSample, SqlError>;

    /// Returns the space on the WAL disk and on the data disk, which may be the same disk.
    ///
    /// # Errors
    /// There is no data directory.
    async fn disk_space(&self) -> Result<(DiskSpace, DiskSpace), DiskError>;

    /// The slots that keep WAL, and the WAL that would stay without them.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn retention(&self, within: Duration) -> Result<WalRetention, ServerChangeError>;

    /// Drops a slot unless it is in use, and returns whether it did. The next checkpoint removes its WAL.
    ///
    /// # Errors
    /// When the server refuses.
    async fn drop_inactive_slot(
        &self,
        name: &str,
        within: Duration,
    ) -> Result<bool, ServerChangeError>;

    /// Returns the reason why the slot for the standby `me` on `upstream` is unusable, or `None` if
    /// it is usable.
    ///
    /// # Errors
    /// `upstream` does not respond.
    async fn slot_defect(
        &self,
        upstream: &CopySourceServer,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ServerChangeError>;

    /// On a primary, advances the inactive slot of the cascading standby `instance` to the WAL that
    /// it has received through another standby.
    ///
    /// # Errors
    /// Either server does not respond.
    async fn advance_slot(
        &self,
        _instance: &str,
        _standby: &CopySourceServer,
    ) -> Result<(), SqlError> {
        Ok(())
    }

    /// True if this primary has logical slots that are copied to its standbys.
    ///
    /// # Errors
    /// The server does not respond.
    async fn has_failover_slots(&self) -> Result<bool, SqlError> {
        Ok(false)
    }
}
