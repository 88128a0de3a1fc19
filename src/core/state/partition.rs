//! The partitions of active-active services without sites: which instance owns which partition, under which
//! epoch. The caller does the hand-over itself. [`super::pair`] has the partitions that Regent runs.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::journal::Transaction;
use super::service;
use crate::id::{Epoch, InstanceName, PartitionName, Revision, ServiceName};
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::spec::TopologyKind;
use crate::state::legacy::sentences::reason_at_level;

/// One partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Partition {
    /// Epoch of the last assignment, to an owner or to none (S3: only rises).
    #[n(0)]
    pub epoch: Epoch,
    /// The present owner.
    #[n(1)]
    pub owner: Option<InstanceName>,
    /// Revision of the last change.
    #[n(2)]
    pub changed: Revision,
}

/// Gives a partition to `to` under a new epoch, if `seen` is still its epoch. Taking it from its
/// owner without a new owner is an assignment too, and has an epoch of its own. So a caller that
/// saw only the owner's epoch cannot assign over it.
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
    let epoch = tx.epoch();
    let none = reason_at_level(tx.feature_level(), reason!(none));
    let named = |instance: Option<&InstanceName>| {
        instance.map_or(none.clone(), |instance| reason!(instance, instance))
    };
    let (owner, from) = (named(to.as_ref()), named(row.owner.as_ref()));
    let outcome = reason!(partition_assigned, from, to = owner, epoch);
    tx.set_partition(&key, Some(Partition { epoch, owner: to, changed: tx.revision }));
    tx.audit("partition.assigned", &format!("{name}/{partition}"), "", &outcome);
    // The owner acts under the epoch, so the answer names it.
    Ok(Reply::Granted { epoch, revision: tx.revision })
}

fn not_found(what: &str, name: String) -> Rejection {
    Rejection::NotFound { what: what.to_owned(), name }
}
