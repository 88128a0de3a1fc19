//! Classifies this server's walsenders for the replication stream identity rule (D18).
//! [`regent_core::agent::streams`] decides who owns each stream.

use regent_core::agent::streams::{ReplicationConnection, ReplicationStreamNames, StreamOwner};
use regent_core::id::InstanceName;
use regent_core::role::observe::WalSenderStatus;
use regent_core::spec::InstanceSpec;

/// The walsenders of one observation, grouped by owner.
#[derive(Default)]
pub(crate) struct ClassifiedStreams {
    /// The genuine streams of the service's instances.
    pub genuine: Vec<WalSenderStatus>,
    /// Streams that wrongly use the name or the slot of an instance, each with that instance.
    pub foreign: Vec<(ReplicationConnection, InstanceName)>,
}

/// Separates the genuine streams of the service's instances from streams that use their name or
/// slot.
pub(crate) fn classify(
    senders: &[regent_engine::WalSenderProcess],
    names: &ReplicationStreamNames,
    declared: &[InstanceSpec],
) -> ClassifiedStreams {
    let known = declared.iter().map(|one| &one.name).chain(names.instances());
    let instances: Vec<InstanceName> = known.cloned().collect();
    let mut streams = ClassifiedStreams::default();
    // Skip walsenders that have not begun streaming, because they acknowledge nothing and hold no
    // slot yet.
    for sender in senders.iter().filter(|it| !matches!(it.state.as_str(), "startup" | "backup")) {
        // Before its first instruction the agent may know an instance only by the name of its stream.
        let mut candidates = instances.iter().cloned().chain(sender.name.parse().ok());
        let address = sender.address.as_deref().unwrap_or("the socket");
        let stream = ReplicationConnection {
            pid: sender.pid,
            name: sender.name.clone(),
            has_own_role: sender.uses_replication_role(),
            slot_owner: candidates.find(|it| sender.uses_slot_of(it.as_str())),
            origin: format!("role {} from {address}", sender.user),
        };
        match names.owner(&stream, &instances) {
            StreamOwner::Instance(standby) => streams.genuine.push(WalSenderStatus {
                standby,
                is_streaming: sender.state == "streaming",
                is_sync: matches!(sender.sync_state.as_str(), "sync" | "quorum"),
                flush_lsn: sender.flushed.unwrap_or_default(),
            }),
            StreamOwner::Foreign(of) if instances.contains(&of) => {
                streams.foreign.push((stream, of))
            }
            StreamOwner::Foreign(_) | StreamOwner::Other => {}
        }
    }
    streams
}
