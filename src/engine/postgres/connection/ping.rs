//! Whether a server answers at an address, asked without a line in its log.
//!
//! A connection alone proves nothing: a host accepts it in its kernel, even if its processes are
//! frozen. So the agent asks whether the server encrypts with GSSAPI, and waits for the one byte of the
//! answer. The server sends it before any login, and logs nothing if the client hangs up then.
//!
//! The question for TLS would do too, but the server logs a failure unless a whole handshake follows. That
//! handshake doubles the cost of a knock for both sides.
//!
//! Each knock costs the server a process. A ping uses a session that stays open instead.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::link::SqlSession;
use crate::capability::Ping;
use crate::error::SqlError;
use crate::orders::SourceServer;
use crate::postgres::instance::Postgres;
use crate::postgres::names::REWIND_ROLE;

/// The message `GSSENCRequest`: its length, and the code 80877104.
const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];

/// Returns at the server's first byte.
pub(crate) async fn check_responds(address: &str) -> io::Result<()> {
    let mut stream = regent_names::connect(address).await?;
    stream.write_all(&GSSENC_REQUEST).await?;
    stream.read_u8().await.map(drop)
}

impl Postgres {
    /// See [`crate::Probes::open_ping`].
    pub async fn open_ping(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<Box<dyn Ping>, SqlError> {
        // Otherwise the session of a lost host would keep its connection slot for two hours.
        const KEEPALIVE_SQL: &str = "SELECT set_config('tcp_keepalives_idle', '5', false), \
            set_config('tcp_keepalives_interval', '1', false), \
            set_config('tcp_user_timeout', '10000', false)";
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let source = SourceServer {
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
impl Ping for SqlSession {
    /// Sends the protocol's `Sync`, which is no statement.
    async fn responds(&self) -> bool {
        self.client().check_connection().await.is_ok()
    }
}
