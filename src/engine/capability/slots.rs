//! Replication slots.

use std::time::Duration;

use async_trait::async_trait;
use regent_core::agent::retention::{DiskSpace, WalRetention};

use crate::error::{ChangeError, DiskError, SqlError};
use crate::orders::SourceServer;

/// Replication slots, which keep the log for standbys and subscribers.
#[async_trait]
pub trait ReplicationSlots: Send + Sync {
    /// Keeps one usable slot for each of `instances`, and drops those that Regent made for others, once
    /// they are not used. On a standby they keep no WAL.
    ///
    /// # Errors
    /// When the server refuses.
    async fn ensure_slots(&self, instances: &[String], within: Duration)
    -> Result<(), ChangeError>;

    /// Standby: gives `upstream`, a primary, the slots that people made here while this was the primary,
    /// each at its position, and drops here what is there. Returns those that still keep WAL here.
    ///
    /// # Errors
    /// When one of the two does not answer, or `upstream` is no primary yet.
    async fn hand_over_slots(
        &self,
        upstream: &SourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError>;

    /// Standby: takes the copies of the logical slots of `upstream`, a primary, one step further, where
    /// PostgreSQL does not do that itself. Returns those that have no copy yet.
    ///
    /// # Errors
    /// When one of the two does not answer, or refuses.
    async fn copy_logical_slots(
        &self,
        upstream: &SourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError>;

    /// The disk of the WAL, and the disk of the data. They may be the same.
    ///
    /// # Errors
    /// When there is no data directory.
    async fn disk_space(&self) -> Result<(DiskSpace, DiskSpace), DiskError>;

    /// The slots that keep WAL, and the WAL that would stay without them.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn retention(&self, within: Duration) -> Result<WalRetention, ChangeError>;

    /// Drops a slot unless it is in use, and returns whether it did. The next checkpoint removes its WAL.
    ///
    /// # Errors
    /// When the server refuses.
    async fn drop_inactive_slot(&self, name: &str, within: Duration) -> Result<bool, ChangeError>;

    /// Standby: why the slot that `upstream` has for the instance `me` is of no use; `None`: it is.
    ///
    /// # Errors
    /// When `upstream` does not answer.
    async fn slot_defect(
        &self,
        upstream: &SourceServer,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ChangeError>;

    /// Of a primary: advances the unused slot of `instance` to the WAL that this standby has from its relay.
    ///
    /// # Errors
    /// When one of the two servers does not answer.
    async fn advance_slot(&self, _instance: &str, _standby: &SourceServer) -> Result<(), SqlError> {
        Ok(())
    }

    /// Of a primary: whether it has logical slots of which the standbys keep copies.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn has_failover_slots(&self) -> Result<bool, SqlError> {
        Ok(false)
    }
}
