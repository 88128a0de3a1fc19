//! What the engine finds and sees, in the words of the core, which keeps what the agent knows of its
//! database ([`regent_core::agent::local`]).

use regent_core::agent::{Found, Seen, SeenReceiver};
use regent_core::role::Lsn;
use regent_core::role::observe::Sender;
use regent_core::time::Micros;
use regent_engine::Discovery;

/// What lies in the data directory.
pub fn found(found: &Discovery) -> Found {
    match found {
        Discovery::Empty => Found::Empty,
        Discovery::Cluster(cluster) => Found::Cluster {
            system: cluster.system_identifier,
            generation: cluster.generation.map_or(0, |generation| generation.0),
            is_standby: cluster.is_standby(),
        },
        Discovery::Quarantined { interrupted } => {
            Found::Broken(format!("{interrupted} was interrupted"))
        }
        Discovery::Foreign { found, wanted } => Found::Broken(format!(
            "the data directory has the system identifier {found} instead of {wanted}"
        )),
        Discovery::Unsafe { why } => Found::Broken(why.clone()),
    }
}

/// What a look at the server shows. `senders` are the streams of instances among those of the look.
pub fn seen(it: regent_engine::Observation, senders: Vec<Sender>) -> Seen {
    let replayed = it.replayed;
    let receiver = |it: regent_engine::Receiver| SeenReceiver {
        address: address(&it.host, it.port),
        streams: streams(&it, replayed),
        silent_ms: it.last_message_age.map_or(u64::MAX, millis),
        head: it.head.unwrap_or_default(),
    };
    Seen {
        in_recovery: it.in_recovery,
        position: it.position,
        replay_lag_bytes: it.replay_lag_bytes(),
        receiver: it.receiver.map(receiver),
        senders,
        sync_names: it.sync_names,
        lowers_commits: it.lowers_commits,
        overrides: it.overrides,
        disk_free_bytes: it.disk_free_bytes,
    }
}

/// A standby that has left its upstream's history says "streaming" too, up to the fork and again.
fn streams(receiver: &regent_engine::Receiver, replayed: Lsn) -> bool {
    receiver.status == "streaming" && receiver.head >= Some(replayed)
}

/// As it is declared: the server knows an address of IPv6 without its brackets.
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The parts of `HOST:PORT`. The host of IPv6 loses its brackets.
pub fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

/// Whole microseconds of a duration.
pub fn micros(time: std::time::Duration) -> Micros {
    Micros(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}

/// Whole milliseconds of it.
pub fn millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_that_has_replayed_more_than_its_sender_has_does_not_stream() {
        let receiver = |status: &str, head: Option<u64>| regent_engine::Receiver {
            pid: 1,
            status: status.to_owned(),
            host: "a".to_owned(),
            port: 5432,
            last_message_age: None,
            timeline: 1,
            head: head.map(Lsn),
        };
        assert!(streams(&receiver("streaming", Some(200)), Lsn(200)));
        assert!(!streams(&receiver("streaming", Some(199)), Lsn(200)));
        assert!(!streams(&receiver("streaming", None), Lsn(200)));
        assert!(!streams(&receiver("waiting", Some(200)), Lsn(200)));
    }

    /// A standby knows its upstream by an address. The declared address must read the same.
    #[test]
    fn an_address_reads_as_it_is_declared() {
        assert_eq!(address("2001:db8::2", 5432), "[2001:db8::2]:5432");
        assert_eq!(address("db-2.example.org", 5433), "db-2.example.org:5433");
        assert_eq!(address("10.0.2.1", 5432), "10.0.2.1:5432");
    }
}
