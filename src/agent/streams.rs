//! Sorts the streams of WAL that this server sends (D18). [`regent_core::agent::streams`] judges them.

use regent_core::agent::streams::{ReplicationConnection, StreamNames, StreamOwner};
use regent_core::id::InstanceName;
use regent_core::role::observe::WalSenderStatus;
use regent_core::spec::InstanceSpec;

/// The streams of one look.
#[derive(Default)]
pub(crate) struct ClassifiedStreams {
    /// Those of instances.
    pub genuine: Vec<WalSenderStatus>,
    /// Those that use the name or the slot of an instance, with that instance.
    pub foreign: Vec<(ReplicationConnection, InstanceName)>,
}

/// Tells the streams of instances from the others.
pub(crate) fn classify(
    senders: &[regent_engine::WalSenderProcess],
    names: &StreamNames,
    declared: &[InstanceSpec],
) -> ClassifiedStreams {
    let known = declared.iter().map(|one| &one.name).chain(names.instances());
    let instances: Vec<InstanceName> = known.cloned().collect();
    let mut streams = ClassifiedStreams::default();
    // A session acknowledges nothing before its stream has begun, and holds no slot until then.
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
