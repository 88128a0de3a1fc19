//! Converts the engine's observations of the data directory and the server to the types that the
//! agent's state machine uses ([`regent_core::agent::local_state`]).

use regent_core::agent::{DataDirContents, ServerSnapshot, WalReceiverSnapshot};
use regent_core::role::Lsn;
use regent_core::role::observe::WalSenderStatus;
use regent_core::time::Micros;
use regent_engine::DataDirInspection;

/// Converts the result of inspecting the data directory to the state machine's type.
pub fn discovery_to_core(found: &DataDirInspection) -> DataDirContents {
    match found {
        DataDirInspection::Empty => DataDirContents::Empty,
        DataDirInspection::Cluster(cluster) => DataDirContents::Cluster {
            system_id: cluster.system_identifier,
            generation: cluster.generation.map_or(0, |generation| generation.0),
            is_standby: cluster.is_standby(),
        },
        DataDirInspection::Quarantined { interrupted } => {
            DataDirContents::Broken(format!("{interrupted} was interrupted"))
        }
        DataDirInspection::Foreign { found, expected } => DataDirContents::Broken(format!(
            "the data directory has the system identifier {found} instead of {expected}"
        )),
        DataDirInspection::Unsafe { why } => DataDirContents::Broken(why.clone()),
    }
}

/// Converts an observation of the server to the state machine's type. `senders` lists only the
/// walsenders that stream to instances of the service.
pub fn observation_to_core(
    it: regent_engine::ServerObservation,
    senders: Vec<WalSenderStatus>,
) -> ServerSnapshot {
    let replayed = it.replayed;
    let receiver = |it: regent_engine::WalReceiverProcess| WalReceiverSnapshot {
        address: format_address(&it.host, it.port),
        is_streaming: is_streaming(&it, replayed),
        silent_ms: it.last_message_age.map_or(u64::MAX, millis),
        upstream_end_lsn: it.head.unwrap_or_default(),
    };
    ServerSnapshot {
        in_recovery: it.in_recovery,
        position: it.position,
        replay_lag_bytes: it.replay_lag_bytes(),
        receiver: it.receiver.map(receiver),
        senders,
        sync_names: it.sync_names,
        is_sync_commit_lowered: it.lowers_commits,
        overrides: it.overrides,
        disk_free_bytes: it.disk_free_bytes,
    }
}

/// True if the standby is really streaming. The status alone is not enough, because a diverged
/// standby also reports "streaming" while it repeatedly streams up to the fork point.
fn is_streaming(receiver: &regent_engine::WalReceiverProcess, replayed: Lsn) -> bool {
    receiver.status == "streaming" && receiver.head >= Some(replayed)
}

/// Formats a host and port as the declaration does. PostgreSQL reports an IPv6 address without
/// brackets, so they are added here.
fn format_address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Splits `HOST:PORT`, and removes the brackets around an IPv6 address.
pub fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

/// Converts a duration to whole microseconds, saturating on overflow.
pub fn micros(time: std::time::Duration) -> Micros {
    Micros(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}

/// Converts a duration to whole milliseconds, saturating on overflow.
pub fn millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_that_has_replayed_more_than_its_sender_has_does_not_stream() {
        let receiver = |status: &str, head: Option<u64>| regent_engine::WalReceiverProcess {
            pid: 1,
            status: status.to_owned(),
            host: "a".to_owned(),
            port: 5432,
            last_message_age: None,
            timeline: 1,
            head: head.map(Lsn),
        };
        assert!(is_streaming(&receiver("streaming", Some(200)), Lsn(200)));
        assert!(!is_streaming(&receiver("streaming", Some(199)), Lsn(200)));
        assert!(!is_streaming(&receiver("streaming", None), Lsn(200)));
        assert!(!is_streaming(&receiver("waiting", Some(200)), Lsn(200)));
    }

    /// A standby knows its upstream by an address. The declared address must read the same.
    #[test]
    fn an_address_reads_as_it_is_declared() {
        assert_eq!(format_address("2001:db8::2", 5432), "[2001:db8::2]:5432");
        assert_eq!(format_address("db-2.example.org", 5433), "db-2.example.org:5433");
        assert_eq!(format_address("10.0.2.1", 5432), "10.0.2.1:5432");
    }
}
