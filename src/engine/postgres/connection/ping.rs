//! Whether a server answers at an address, asked without a session and without a line in its log.
//!
//! A connection alone proves nothing: a host accepts it in its kernel, even if its processes are
//! frozen. So the agent asks whether the server encrypts with GSSAPI, and waits for the one byte of the
//! answer. The server sends it before any login, and logs nothing if the client hangs up then.
//!
//! The question for TLS would do too, but the server logs a failure unless a whole handshake follows. That
//! handshake doubles the cost of a knock for both sides.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The message `GSSENCRequest`: its length, and the code 80877104.
const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];

/// Returns at the server's first byte.
pub(crate) async fn knock(address: &str) -> io::Result<()> {
    let mut stream = regent_names::connect(address).await?;
    stream.write_all(&GSSENC_REQUEST).await?;
    stream.read_u8().await.map(drop)
}
