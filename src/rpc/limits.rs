//! Size limits and timeouts of the gRPC protocol, each with its reason. Servers and clients apply
//! the size limits to every generated service.

use std::time::Duration;

use regent_core::limits::MAX_ENTRY_BYTES;

/// Maximum size of a client request. The largest are service declarations and renewal batches,
/// which must fit into a log entry of [`MAX_ENTRY_BYTES`].
pub const MAX_REQUEST_BYTES: usize = MAX_ENTRY_BYTES;
/// Maximum size of a response to a client. A page of a list has up to 4 MiB plus one row; the
/// higher limit is for coordinators that do not paginate.
pub const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum size of a message between coordinators, such as a batch of log entries or a snapshot
/// chunk.
pub const MAX_PEER_MESSAGE_BYTES: usize = 32 * 1024 * 1024;
/// Size of a snapshot or backup chunk. It keeps the number of chunks low without delaying a
/// heartbeat on the same connection.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of renewals in one keep-alive message, because a message is decoded and validated
/// without yielding.
pub const MAX_RENEWALS_PER_MESSAGE: usize = 1_000;
/// Maximum size of a message that multiplexes many small calls. Filled with the smallest calls, it
/// takes a few MiB when decoded.
pub const MAX_CALL_BATCH_BYTES: usize = 128 * 1024;
/// Maximum size of a message from an agent. An observation for a service with the maximum number of
/// instances needs less than half of this.
pub const MAX_AGENT_MESSAGE_BYTES: usize = 64 * 1024;
/// Maximum number of concurrent HTTP/2 streams per connection. A client that multiplexes its calls
/// needs only a few.
pub const MAX_STREAMS_PER_CONNECTION: u32 = 1_024;
/// Maximum size of a request's headers, which contain only names and a deadline.
pub const MAX_HEADER_BYTES: u32 = 16 * 1024;

/// Idle time after which a server or client sends an HTTP/2 ping.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A connection is closed if a ping stays unanswered for this long. Otherwise a vanished peer would
/// keep its streams for minutes, until the kernel's timeout.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The [`KEEPALIVE_INTERVAL`] of an agent's connections. Clock probes are more frequent, so a
/// healthy connection gets no pings. No failover waits for this interval: the leader uses the age
/// of reports, and the agent uses unanswered renewals and unacknowledged packets.
pub const AGENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(12);
/// Time limit for establishing a TCP connection and its TLS handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
