//! How many files this process may have open, and how many of them connections get.
//!
//! A socket is a file. Without a share of its own, the log would find none when a thousand clients come,
//! and many systems still start programs with a limit of 1,024.

use regent_rpc::tls::max_pending_handshakes;

/// More than any configured number of connections takes.
pub const AMPLE_FILE_LIMIT: u64 = 1 << 20;
/// Files that are no client's: log, snapshots and history, connections to the other nodes, ports.
const RESERVED_FILES: usize = 96;
/// Connections of the HTTP port: scrapers and probes, and as many more as strangers may hold.
const MAX_HTTP_CONNECTIONS: usize = 256;
/// Below this no cluster works; the limit is then wrong, and the log says so.
const MIN_CONNECTIONS: usize = 16;

/// What the ports may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionBudget {
    /// Places of the gRPC port.
    pub connections: usize,
    /// Connections of the HTTP port.
    pub http: usize,
}

/// Shares out `limit` files: what the node needs for itself comes first, `dns` among it.
pub fn connection_budget(limit: usize, connections: usize, dns: usize) -> ConnectionBudget {
    let http = MAX_HTTP_CONNECTIONS.min(limit / 8);
    let left = limit.saturating_sub(RESERVED_FILES + dns + http);
    // A port lets connections without an identity wait beside those that have a place.
    let most = if connections.saturating_add(max_pending_handshakes(connections)) <= left {
        connections
    } else {
        (left / 5 * 4).min(left.saturating_sub(max_pending_handshakes(0)))
    };
    ConnectionBudget { connections: most.min(connections).max(MIN_CONNECTIONS), http }
}

/// Tells an operator that the configured number of connections is out of reach.
pub fn warn_if_low(limit: usize, configured: usize, got: ConnectionBudget) {
    if got.connections < configured {
        tracing::warn!(
            limit,
            wanted = configured,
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
                let got = connection_budget(limit, 4_096, dns);
                let all =
                    got.connections + max_pending_handshakes(got.connections) + got.http + dns;
                assert!(
                    limit - all >= RESERVED_FILES || got.connections == MIN_CONNECTIONS,
                    "{limit} {got:?}"
                );
            }
        }
        assert_eq!(
            connection_budget(65_536, 4_096, 0),
            ConnectionBudget { connections: 4_096, http: MAX_HTTP_CONNECTIONS }
        );
        assert_eq!(connection_budget(1_024, 4_096, 0).connections, 640);
        assert_eq!(connection_budget(100, 4_096, 0).connections, MIN_CONNECTIONS);
    }
}
