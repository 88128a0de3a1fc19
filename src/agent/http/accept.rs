//! Accepts connections on the health check port, and detects the protocol from the first byte.
//! Agent-check begins with a lowercase letter, HTTP with an uppercase letter, and a TLS handshake
//! with neither.
//!
//! All connections share one limit ([`ConnectionLimiter`]), under which the newest connection
//! always gets a slot. Silent connections must never block a load balancer, because it removes an
//! instance that does not answer.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use regent_engine::is_local_resource_error;
use regent_rpc::connection_limiter::{ConnectionLimiter, ConnectionSlot};
use regent_rpc::tls::PublicTls;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::io::{AsyncWriteExt as _, BufReader, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use super::{SharedPage, check};

/// Maximum number of concurrent connections. Each load balancer keeps one open, or opens one per
/// check.
const MAX_CONNECTIONS: usize = 512;
/// A connection that sends nothing for this long is closed.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a whole agent-check exchange.
const AGENT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Every connection is closed after this time, which removes idle ones. Load balancers reconnect
/// transparently.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(300);
/// Interval between log lines about a persistent accept error.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of an agent-check request: `read` or `write`, and a partition name.
const MAX_LINE_BYTES: u64 = 16 + regent_core::limits::MAX_NAME_BYTES as u64;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// A connection with or without TLS.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// A listener for axum that yields only the connections that speak HTTP or HTTPS.
pub struct HttpConnections {
    http: mpsc::Receiver<(Box<dyn Duplex>, SocketAddr)>,
    address: SocketAddr,
}

/// A TCP stream whose reads fail once it reaches its maximum age or loses its connection slot.
struct LimitedStream {
    stream: TcpStream,
    expiry: Pin<Box<Sleep>>,
    slot: ConnectionSlot,
}

impl HttpConnections {
    /// Starts accepting connections from `listener`, and answers agent-checks from `page`.
    ///
    /// # Errors
    /// The listener's local address cannot be read.
    pub fn new(
        listener: TcpListener,
        page: SharedPage,
        tls: Option<Arc<PublicTls>>,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let (tx, http) = mpsc::channel(16);
        regent_tasks::spawn(accept_forever(listener, page, tls, tx));
        Ok(Self { http, address })
    }
}

async fn accept_forever(
    listener: TcpListener,
    page: SharedPage,
    tls: Option<Arc<PublicTls>>,
    http: mpsc::Sender<(Box<dyn Duplex>, SocketAddr)>,
) {
    let connection_limit = ConnectionLimiter::new(MAX_CONNECTIONS);
    let mut quiet_until = None;
    let mut spare = None;
    while !http.is_closed() {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            // Free the spare file descriptor, so that one connection at a time is served even when
            // no others are left.
            Err(error) if is_local_resource_error(&error) && spare.take().is_some() => continue,
            Err(error) => {
                // The usual cause is a lack of file descriptors. Retrying immediately would spin.
                if quiet_until.is_none_or(|at| Instant::now() >= at) {
                    tracing::warn!(
                        %error,
                        "cannot accept a connection on the health check port; trying again"
                    );
                    quiet_until = Some(Instant::now() + LOG_INTERVAL);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        spare = spare.or_else(|| std::fs::File::open("/dev/null").ok());
        let slot = connection_limit.acquire(from.ip()).await;
        let (page, http, tls) = (page.clone(), http.clone(), tls.clone());
        regent_tasks::spawn(async move {
            let mut first = [0];
            let peeked = tokio::select! {
                peeked = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)) => peeked,
                () = slot.wait_for_eviction() => return,
            };
            let Ok(Ok(1)) = peeked else { return };
            if first[0].is_ascii_lowercase() {
                let _ =
                    tokio::time::timeout(AGENT_CHECK_TIMEOUT, answer_agent_check(stream, &page))
                        .await;
                return;
            }
            let expiry = Box::pin(tokio::time::sleep(MAX_CONNECTION_AGE));
            let stream = LimitedStream { stream, expiry, slot };
            let stream: Box<dyn Duplex> = match tls.filter(|_| first[0] == TLS_HANDSHAKE_BYTE) {
                Some(tls) => match tls.accept(stream).await {
                    Ok(stream) => Box::new(stream),
                    Err(error) => return tracing::debug!(%error, %from, "a TLS handshake failed"),
                },
                None => Box::new(stream),
            };
            // Sending fails only when the agent is exiting.
            let _ = http.send((stream, from)).await;
        });
    }
}

async fn answer_agent_check(stream: TcpStream, page: &SharedPage) -> io::Result<()> {
    let mut reader = BufReader::new(stream.take(MAX_LINE_BYTES));
    let mut line = String::new();
    reader.read_line(&mut line).await?;
    // An unknown request gets no answer, so the load balancer changes nothing.
    let (side, partition) =
        line.trim().split_once(' ').map_or((&*line, None), |(side, it)| (side, Some(it)));
    let Some(side) = check::TrafficKind::parse(side) else { return Ok(()) };
    // Read the status last, so that the answer is still true when it is sent.
    let mut stream = reader.into_inner().into_inner();
    let now = page.lock().partition_status_at(regent_fencer::clock::now(), partition);
    stream.write_all(check::agent_check_response(side, &now).as_bytes()).await?;
    stream.shutdown().await
}

impl axum::serve::Listener for HttpConnections {
    type Io = Box<dyn Duplex>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        match self.http.recv().await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.expiry.as_mut().poll(cx).is_ready() || self.slot.poll_evicted(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        // A client that never reads must also give up its slot.
        if self.slot.poll_evicted(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
