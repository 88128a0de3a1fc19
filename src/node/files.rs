//! How many files this process may have open, and how many of them connections get.
//!
//! A socket is a file. Without a share of its own, the log would find none when a thousand clients come,
//! and many systems still start programs with a limit of 1,024.

use regent_rpc::tls::seats_of;

/// More than any configured number of connections takes.
pub const ENOUGH: u64 = 1 << 20;
/// Files that are no client's: log, snapshots and history, connections to the other nodes, ports.
const OWN: usize = 96;
/// Connections of the HTTP port: scrapers and probes, and as many more as strangers may hold.
const HTTP: usize = 256;
/// Below this no cluster works; the limit is then wrong, and the log says so.
const LEAST_CONNECTIONS: usize = 16;

/// What the ports may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Places of the gRPC port.
    pub connections: usize,
    /// Connections of the HTTP port.
    pub http: usize,
}

/// Shares out `limit` files: what the node needs for itself comes first, `dns` among it.
pub fn budget(limit: usize, connections: usize, dns: usize) -> Budget {
    let http = HTTP.min(limit / 8);
    let left = limit.saturating_sub(OWN + dns + http);
    // A port lets connections without an identity wait beside those that have a place.
    let most = if connections.saturating_add(seats_of(connections)) <= left {
        connections
    } else {
        (left / 5 * 4).min(left.saturating_sub(seats_of(0)))
    };
    Budget { connections: most.min(connections).max(LEAST_CONNECTIONS), http }
}

/// Tells an operator that the configured number of connections is out of reach.
pub fn warn_if_low(limit: usize, wanted: usize, got: Budget) {
    if got.connections < wanted {
        tracing::warn!(
            limit,
            wanted,
            connections = got.connections,
            "accepting fewer connections than limits.max_connections, because the limit on open \
             files is too low; raise it with LimitNOFILE= in the systemd unit, or `ulimit -n` in \
             a shell"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_never_take_the_files_of_the_log() {
        for limit in [256, 512, 1_024, 4_096, 65_536, usize::MAX] {
            for dns in [0, 130] {
                let got = budget(limit, 4_096, dns);
                let all = got.connections + seats_of(got.connections) + got.http + dns;
                assert!(
                    limit - all >= OWN || got.connections == LEAST_CONNECTIONS,
                    "{limit} {got:?}"
                );
            }
        }
        assert_eq!(budget(65_536, 4_096, 0), Budget { connections: 4_096, http: HTTP });
        assert_eq!(budget(1_024, 4_096, 0).connections, 640);
        assert_eq!(budget(100, 4_096, 0).connections, LEAST_CONNECTIONS);
    }
}
