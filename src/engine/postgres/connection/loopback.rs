//! Checks that no other program holds the instance's port on 127.0.0.1, where the agent connects.
//!
//! PostgreSQL starts with only a warning if it cannot bind some of its addresses. The agent would
//! then mistake another server for its own.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;

/// Time limit for the test connection. The kernel refuses a connection to a free port immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a server that listens on `address` listens on 127.0.0.1.
pub(crate) fn includes_loopback(address: &str) -> bool {
    matches!(address.trim(), "*" | "0.0.0.0" | "127.0.0.1" | "localhost")
}

/// Fails if a program listens at the instance's port. It connects, because a trial bind could take the port
/// from a server that starts.
pub(crate) async fn check_port_free(options: &PostgresOptions) -> Result<(), DiskError> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(("127.0.0.1", options.port))).await {
        // Without a listener, a socket whose ephemeral port happens to be this port connects to
        // itself.
        Ok(Ok(stream)) if stream.local_addr().is_ok_and(|it| it.port() != options.port) => {
            Err(DiskError::PortInUse(options.port))
        }
        _ => Ok(()),
    }
}

pub(super) fn is_same_directory(one: &Path, other: &Path) -> bool {
    let identity = |dir: &Path| dir.metadata().ok().map(|it| (it.dev(), it.ino()));
    one == other || identity(one).is_some_and(|it| Some(it) == identity(other))
}
