//! The agent reaches its server at 127.0.0.1, where another program may hold the port.
//!
//! PostgreSQL starts with a warning if it gets only some of its addresses. The agent would then take the
//! answers of another server for those of its own.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;

/// The kernel refuses a connection to a free port at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a server that listens on `address` listens on 127.0.0.1.
pub(crate) fn includes_loopback(address: &str) -> bool {
    matches!(address.trim(), "*" | "0.0.0.0" | "127.0.0.1" | "localhost")
}

/// Fails if a program listens at the instance's port. It connects, because a trial bind could take the port
/// from a server that starts.
pub(crate) async fn check_port_free(options: &PostgresOptions) -> Result<(), DiskError> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(("127.0.0.1", options.port))).await {
        // Without a listener, a socket that gets this port as its own connects to itself.
        Ok(Ok(stream)) if stream.local_addr().is_ok_and(|it| it.port() != options.port) => {
            Err(DiskError::PortInUse(options.port))
        }
        _ => Ok(()),
    }
}

/// Whether two paths name one directory.
pub(super) fn is_same_directory(one: &Path, other: &Path) -> bool {
    let identity = |dir: &Path| dir.metadata().ok().map(|it| (it.dev(), it.ino()));
    one == other || identity(one).is_some_and(|it| Some(it) == identity(other))
}
