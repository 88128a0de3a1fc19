//! Checks whether a PostgreSQL server responds, without causing a line in its log.
//!
//! A TCP connection alone proves nothing, because the kernel accepts it even if the server is
//! frozen. So the agent sends a GSSAPI encryption request and waits for the one-byte reply, which
//! comes before authentication. A TLS request would make the server log a failure unless a full
//! handshake followed, which would double the cost for both sides.
//!
//! Each such check costs the server a new process. A ping avoids that by using a session that stays
//! open.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::link::SqlSession;
use crate::capability::PeerPingSession;
use crate::error::SqlError;
use crate::orders::CopySourceServer;
use crate::postgres::instance::Postgres;
use crate::postgres::names::REWIND_ROLE;

/// The message `GSSENCRequest`: its length, and the code 80877104.
const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];

/// Sends a `GSSENCRequest` to `address` and returns when the server sends its first byte.
pub(crate) async fn check_responds(address: &str) -> io::Result<()> {
    let mut stream = regent_names::connect(address).await?;
    stream.write_all(&GSSENC_REQUEST).await?;
    stream.read_u8().await.map(drop)
}

impl Postgres {
    /// See [`crate::HealthProbes::open_ping`].
    pub async fn open_ping(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<Box<dyn PeerPingSession>, SqlError> {
        // Otherwise the session of a lost host would keep its connection slot for two hours.
        const KEEPALIVE_SQL: &str = "SELECT set_config('tcp_keepalives_idle', '5', false), \
            set_config('tcp_keepalives_interval', '1', false), \
            set_config('tcp_user_timeout', '10000', false)";
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let source = CopySourceServer {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().unwrap_or_default(),
        };
        let by = Instant::now() + within;
        let link = SqlSession::connect_remote(&self.options, &source, within, by).await;
        self.refusals.record_login(REWIND_ROLE, link.as_ref().err());
        let link = link?;
        link.row("set limits on the session for pings", KEEPALIVE_SQL, by).await?;
        Ok(Box::new(link))
    }
}

#[regent_boxed::boxed]
impl PeerPingSession for SqlSession {
    /// Sends the protocol's `Sync` message, so that the server replies without running a statement.
    async fn responds(&self) -> bool {
        self.client().check_connection().await.is_ok()
    }
}
