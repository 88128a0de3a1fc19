//! Divides the process's limit on open files between the coordinator's own files and client
//! connections.
//!
//! Many systems still default to a limit of 1,024. Without a reserved share, a thousand client
//! sockets would leave no file descriptor for the Raft log.

use regent_rpc::tls::max_pending_handshakes;

/// A limit on open files that exceeds what any configured number of connections needs.
pub const AMPLE_FILE_LIMIT: u64 = 1 << 20;
/// File descriptors reserved for the Raft log, snapshots, the audit history, peer connections and
/// listening ports.
const RESERVED_FILES: usize = 96;
/// Connection limit of the HTTP port. It covers scrapers and probes, plus a margin for unknown
/// clients.
const MAX_HTTP_CONNECTIONS: usize = 256;
/// Minimum number of gRPC connections, below which no cluster works. It applies even if the file
/// limit is too low, which is logged.
const MIN_CONNECTIONS: usize = 16;

/// The connection limits of the coordinator's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionBudget {
    /// Maximum number of connections on the gRPC port.
    pub connections: usize,
    /// Maximum number of connections on the HTTP port.
    pub http: usize,
}

/// Computes the connection limits for `limit` open files, after reserving the coordinator's own
/// files and `dns` for the DNS server.
pub fn connection_budget(limit: usize, connections: usize, dns: usize) -> ConnectionBudget {
    let http = MAX_HTTP_CONNECTIONS.min(limit / 8);
    let left = limit.saturating_sub(RESERVED_FILES + dns + http);
    // Connections that have not authenticated yet need file descriptors in addition to the admitted
    // ones.
    let most = if connections.saturating_add(max_pending_handshakes(connections)) <= left {
        connections
    } else {
        (left / 5 * 4).min(left.saturating_sub(max_pending_handshakes(0)))
    };
    ConnectionBudget { connections: most.min(connections).max(MIN_CONNECTIONS), http }
}

/// Logs a warning if the limit on open files allows fewer connections than configured.
pub fn warn_if_file_limit_low(limit: usize, configured: usize, got: ConnectionBudget) {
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
