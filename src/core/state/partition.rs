//! Tracks which instance owns each partition of an active-active service, and under which epoch.
//!
//! This table is for services whose application transfers the data and the writes itself, so Regent
//! only records the assignment. For the partitions of two-site databases, whose handovers Regent
//! performs, see [`super::pair`].

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::journal::Transaction;
use super::service;
use crate::id::{Epoch, InstanceName, PartitionName, Revision, ServiceName};
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::spec::TopologyKind;
use crate::state::legacy::sentences::reason_at_level;

/// The ownership of one partition of an active-active service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Partition {
    /// Epoch of the last assignment, including one that removed the owner. Under the monotonic
    /// epoch rule (S3), it only increases.
    #[n(0)]
    pub epoch: Epoch,
    /// The instance that owns the partition, or `None` if the partition is unassigned.
    #[n(1)]
    pub owner: Option<InstanceName>,
    /// Revision of the last change.
    #[n(2)]
    pub changed: Revision,
}

/// Assigns a partition to the instance `to` under a new epoch, provided that its current epoch is
/// still `seen`. Removing the owner (`to` is `None`) also creates a new epoch, so a caller that saw
/// only the former owner's epoch cannot overwrite the removal.
pub(super) fn assign(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    partition: &PartitionName,
    to: Option<InstanceName>,
    seen: Epoch,
) -> Result<Reply, Rejection> {
    let service = service::get_unquarantined(tx, name)?;
    if service.spec.topology != TopologyKind::ActiveActive {
        return Err(Rejection::Invalid {
            field: "service".to_owned(),
            problem: reason!(not_active_active, service = name),
            fix: reason!(fix_needs_active_active),
        });
    }
    let key = (name.clone(), partition.clone());
    let Some(row) = tx.tables().partitions().get(&key) else {
        return Err(not_found("partition", format!("{name}/{partition}")));
    };
    if row.epoch != seen {
        return Err(Rejection::EpochStale { have: row.epoch, got: seen });
    }
    if let Some(to) = &to
        && !service.spec.instances.iter().any(|instance| instance.name == *to)
    {
        return Err(not_found("instance", format!("{name}/{to}")));
    }
    let epoch = tx.epoch_for_new_grant();
    let none = reason_at_level(tx.feature_level(), reason!(none));
    let named = |instance: Option<&InstanceName>| {
        instance.map_or(none.clone(), |instance| reason!(instance, instance))
    };
    let (owner, from) = (named(to.as_ref()), named(row.owner.as_ref()));
    let outcome = reason!(partition_assigned, from, to = owner, epoch);
    tx.set_partition(&key, Some(Partition { epoch, owner: to, changed: tx.revision }));
    tx.audit("partition.assigned", &format!("{name}/{partition}"), "", &outcome);
    // Include the epoch in the reply, because the new owner needs it as its fencing token.
    Ok(Reply::Granted { epoch, revision: tx.revision })
}

fn not_found(what: &str, name: String) -> Rejection {
    Rejection::NotFound { what: what.to_owned(), name }
}
