//! The HTTP server: axum behind a pluggable handshake that authenticates each TCP connection.
//!
//! When the connection limit is reached, a new connection evicts an older one, so that idle
//! unauthenticated peers cannot block a scrape. Each handshake runs in its own task with a timeout,
//! and each connection has a maximum lifetime.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Sleep};

use regent_rpc::connection_limiter::{ConnectionLimiter, ConnectionSlot};
use regent_rpc::metrics::{PROMETHEUS_CONTENT_TYPE, apply_renames, scrape_includes_deprecated};
use regent_rpc::tls::{Connection, Tls};

use super::health::CoordinatorHealth;
use super::metrics::{KindLabel, Metrics, successor};

/// Maximum number of open connections, including unauthenticated ones.
const MAX_CONNECTIONS: usize = 256;
/// A handshake takes two round trips, so this timeout is generous even between continents.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between log lines about a persistent accept error.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed accept.
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(100);
/// Maximum lifetime of a connection, which also removes idle ones. Scrapers reconnect
/// automatically.
const MAX_CONNECTION_LIFETIME: Duration = Duration::from_secs(300);

/// Turns an accepted connection into a stream of a verified peer (`regent_rpc::tls`), or fails.
pub trait HttpHandshake: Send + Sync + 'static {
    /// The stream type that carries HTTP after the handshake.
    type Io: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// Performs the handshake on one connection.
    fn handshake(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Self::Io>>;
}

/// Handshake without TLS, for scrapers that do not support it (kubelets, old Prometheus).
/// [`refuse_non_loopback_plaintext`] allows it only on loopback, so remote access needs a sidecar proxy or
/// `ssh -L`.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlaintextHandshake;

impl HttpHandshake for PlaintextHandshake {
    type Io = TcpStream;
    fn handshake(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(async move {
            if from.ip().is_loopback() {
                Ok(stream)
            } else {
                Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "plaintext HTTP is allowed only on a loopback address",
                ))
            }
        })
    }
}

/// Mutual TLS, as on the gRPC port. Every identity of the trust domain may look at health and
/// metrics (every role has `status.read`).
#[derive(Clone, Debug)]
pub struct MutualTlsHandshake(pub Arc<Tls>);

impl HttpHandshake for MutualTlsHandshake {
    type Io = Connection;
    fn handshake(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Connection>> {
        let tls = Arc::clone(&self.0);
        Box::pin(async move {
            let connection = tls.accept_http(stream, from).await?;
            match &connection.peer().principal {
                Ok(_) => Ok(connection),
                Err(problem) => {
                    Err(io::Error::new(io::ErrorKind::PermissionDenied, problem.to_string()))
                }
            }
        })
    }
}

/// Error for `http_plaintext` on an address other than loopback.
#[derive(Debug, thiserror::Error)]
#[error("http_plaintext is allowed only on a loopback address, and {0} is not one")]
pub struct PlaintextExposedError(pub SocketAddr);

/// Refuses plaintext elsewhere than on loopback.
///
/// # Errors
/// [`PlaintextExposedError`].
pub fn refuse_non_loopback_plaintext(
    addr: SocketAddr,
    plaintext: bool,
) -> Result<(), PlaintextExposedError> {
    if plaintext && !addr.ip().is_loopback() {
        return Err(PlaintextExposedError(addr));
    }
    Ok(())
}

#[derive(Clone)]
struct HttpState {
    metrics: Arc<Metrics>,
    health: CoordinatorHealth,
}

/// Builds the HTTP routes. Tests call them without a socket.
pub fn router(metrics: Arc<Metrics>, health: CoordinatorHealth) -> Router {
    Router::new()
        .route("/metrics", get(scrape))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .with_state(HttpState { metrics, health })
}

async fn scrape(State(shared): State<HttpState>, RawQuery(query): RawQuery) -> impl IntoResponse {
    let deprecated = scrape_includes_deprecated(query.as_deref());
    let content = match deprecated {
        true => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        false => PROMETHEUS_CONTENT_TYPE,
    };
    (
        [(header::CONTENT_TYPE, content)],
        apply_renames(&shared.metrics.render(), deprecated, successor),
    )
}

async fn livez(State(shared): State<HttpState>) -> impl IntoResponse {
    match shared.health.readiness().fatal_reason {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("dead: {reason}\n")),
    }
}

async fn readyz(State(shared): State<HttpState>) -> impl IntoResponse {
    let readiness = shared.health.readiness();
    let code = if readiness.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, readiness.readyz_body())
}

/// Serves until `stop` becomes true or its sender is dropped.
///
/// # Errors
/// Fails only if the listener is lost. Failed handshakes are only counted.
pub async fn serve<S: HttpHandshake>(
    listener: TcpListener,
    secure: S,
    metrics: Arc<Metrics>,
    health: CoordinatorHealth,
    stop: watch::Receiver<bool>,
) -> io::Result<()> {
    serve_with_limit(MAX_CONNECTIONS, listener, secure, metrics, health, stop).await
}

/// Like [`serve`], with at most `most` open connections.
///
/// # Errors
/// Same as [`serve`].
pub async fn serve_with_limit<S: HttpHandshake>(
    most: usize,
    listener: TcpListener,
    secure: S,
    metrics: Arc<Metrics>,
    health: CoordinatorHealth,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let addr = listener.local_addr()?;
    let (ready_tx, ready) = mpsc::channel(1);
    let limiter = ConnectionLimiter::new(most);
    let accepting =
        regent_tasks::spawn(accept_loop(listener, secure, limiter, metrics.clone(), ready_tx));
    let serving = axum::serve(HandshakeListener { ready, addr }, router(metrics, health))
        .with_graceful_shutdown(async move {
            let _ = stop.wait_for(|stop| *stop).await;
        })
        .into_future();
    let outcome = serving.await;
    accepting.abort();
    outcome
}

async fn accept_loop<S: HttpHandshake>(
    listener: TcpListener,
    secure: S,
    limiter: Arc<ConnectionLimiter>,
    metrics: Arc<Metrics>,
    ready: mpsc::Sender<(EvictableStream<S::Io>, SocketAddr)>,
) {
    let mut quiet_until = None;
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // File descriptors are usually exhausted here, so retrying immediately would spin.
                if quiet_until.is_none_or(|at| Instant::now() >= at) {
                    tracing::warn!(
                        %error,
                        "cannot accept a connection on the HTTP port; trying again"
                    );
                    quiet_until = Some(Instant::now() + LOG_INTERVAL);
                }
                tokio::time::sleep(ACCEPT_ERROR_DELAY).await;
                continue;
            }
        };
        let slot = limiter.acquire(from.ip()).await;
        let secured = secure.handshake(stream, from);
        let open_gauge = metrics.connections.get_or_create_owned(&KindLabel { kind: "http" });
        let failed = metrics.tls_handshakes_failed.get_or_create_owned(&KindLabel { kind: "http" });
        let ready = ready.clone();
        regent_tasks::spawn(async move {
            let secured = tokio::select! {
                secured = tokio::time::timeout(HANDSHAKE_TIMEOUT, secured) => secured.ok(),
                () = slot.wait_for_eviction() => None,
            };
            let stream = match secured {
                Some(Ok(stream)) => stream,
                Some(Err(error)) => {
                    failed.inc();
                    tracing::debug!(%from, %error, "a TLS handshake on the HTTP port failed");
                    return;
                }
                None => {
                    failed.inc();
                    tracing::debug!(%from, "a TLS handshake on the HTTP port timed out");
                    return;
                }
            };
            open_gauge.inc();
            let lifetime = Box::pin(tokio::time::sleep(MAX_CONNECTION_LIFETIME));
            let _ =
                ready.send((EvictableStream { stream, lifetime, slot, open_gauge }, from)).await;
        });
    }
}

/// Hands finished handshakes to axum.
struct HandshakeListener<Io> {
    ready: mpsc::Receiver<(Io, SocketAddr)>,
    addr: SocketAddr,
}

impl<Io: AsyncRead + AsyncWrite + Unpin + Send + 'static> axum::serve::Listener
    for HandshakeListener<Io>
{
    type Io = Io;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Io, SocketAddr) {
        match self.ready.recv().await {
            Some(accepted) => accepted,
            // The accept loop ended; only the shutdown signal can end the server now.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}

/// A stream that occupies a connection slot, and fails once it reaches its maximum lifetime or is
/// evicted.
struct EvictableStream<Io> {
    stream: Io,
    lifetime: Pin<Box<Sleep>>,
    slot: ConnectionSlot,
    open_gauge: super::metrics::Gauge,
}

impl<Io> Drop for EvictableStream<Io> {
    fn drop(&mut self) {
        self.open_gauge.dec();
    }
}

impl<Io: AsyncRead + Unpin> AsyncRead for EvictableStream<Io> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.lifetime.as_mut().poll(cx).is_ready() || self.slot.poll_evicted(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<Io: AsyncWrite + Unpin> AsyncWrite for EvictableStream<Io> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.lifetime.as_mut().poll(cx).is_ready() || self.slot.poll_evicted(cx).is_ready() {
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn get_page(addr: SocketAddr, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(addr).await.expect("connects");
        let ask = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
        stream.write_all(ask.as_bytes()).await.expect("writes");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("reads");
        let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        let body = answer.split_once("\r\n\r\n").expect("a body").1.to_owned();
        (code, body)
    }

    /// Never finishes a handshake for the first `stuck` connections.
    struct Stuck(std::sync::atomic::AtomicUsize);
    impl HttpHandshake for Stuck {
        type Io = TcpStream;
        fn handshake(
            &self,
            stream: TcpStream,
            _: SocketAddr,
        ) -> BoxFuture<'static, io::Result<TcpStream>> {
            let left = self.0.try_update(
                std::sync::atomic::Ordering::SeqCst,
                std::sync::atomic::Ordering::SeqCst,
                |left| left.checked_sub(1),
            );
            Box::pin(async move {
                if left.is_ok() {
                    std::future::pending::<()>().await;
                }
                Ok(stream)
            })
        }
    }

    async fn start<S: HttpHandshake>(
        secure: S,
        health: &CoordinatorHealth,
    ) -> (SocketAddr, watch::Sender<bool>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let addr = listener.local_addr().expect("an address");
        let (stop, stopped) = watch::channel(false);
        let metrics = Arc::new(Metrics::new());
        tokio::spawn(serve(listener, secure, metrics, health.clone(), stopped));
        (addr, stop)
    }

    #[tokio::test]
    async fn readiness_names_every_reason_and_liveness_does_not_depend_on_them() {
        let health = CoordinatorHealth::starting();
        let (addr, _stop) = start(PlaintextHandshake, &health).await;
        assert_eq!(get_page(addr, "/livez").await, (200, "ok\n".to_owned()));
        health.set_unready_reason("leader", Some("none known for 900 ms"));
        let (code, body) = get_page(addr, "/readyz").await;
        assert_eq!(code, 503);
        assert_eq!(body, "leader: none known for 900 ms\nstart: the coordinator is starting\n");
        health.set_unready_reason("start", None);
        health.set_unready_reason("leader", None);
        assert_eq!(get_page(addr, "/readyz").await, (200, "ok\n".to_owned()));
        health.set_dead("the state differs from the majority's");
        assert_eq!(get_page(addr, "/livez").await.0, 503);
        assert_eq!(get_page(addr, "/readyz").await.0, 503);
    }

    #[tokio::test]
    async fn metrics_are_open_metrics_and_other_pages_do_not_exist() {
        let (addr, _stop) = start(PlaintextHandshake, &CoordinatorHealth::starting()).await;
        let (code, body) = get_page(addr, "/metrics").await;
        assert_eq!(code, 200);
        assert!(body.contains("regent_process_build_info{version="));
        assert!(body.contains("regent_rpc_connections_count{kind=\"http\"} 1"));
        assert!(body.contains("regent_rpc_connections{kind=\"http\"} 1"));
        let (_, body) = get_page(addr, "/metrics?deprecated=false").await;
        assert!(body.contains("# TYPE regent_raft_log_appends_total counter\n"), "{body}");
        assert!(!body.contains("regent_wal_"), "{body}");
        assert_eq!(get_page(addr, "/secrets").await.0, 404);
    }

    #[tokio::test]
    async fn a_peer_that_never_finishes_its_handshake_does_not_keep_others_out() {
        let many = 3 * MAX_CONNECTIONS;
        let (addr, _stop) = start(Stuck(many.into()), &CoordinatorHealth::starting()).await;
        let mut stuck = Vec::new();
        for _ in 0..many {
            stuck.push(TcpStream::connect(addr).await.expect("connects"));
        }
        let soon = tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, get_page(addr, "/livez"));
        assert_eq!(soon.await.expect("before they are given up").0, 200);
    }

    /// Without TLS there is no handshake that a silent connection fails.
    #[tokio::test]
    async fn silent_connections_without_tls_do_not_keep_others_out() {
        let (addr, _stop) = start(PlaintextHandshake, &CoordinatorHealth::starting()).await;
        let mut silent = Vec::new();
        for _ in 0..3 * MAX_CONNECTIONS {
            silent.push(TcpStream::connect(addr).await.expect("connects"));
        }
        let soon = tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, get_page(addr, "/livez"));
        assert_eq!(soon.await.expect("before they are given up").0, 200);
    }

    #[test]
    fn plaintext_is_refused_on_an_address_others_can_reach() {
        for (addr, plaintext, fine) in [
            ("0.0.0.0:80", true, false),
            ("10.0.0.1:80", true, false),
            ("0.0.0.0:80", false, true),
            ("127.0.0.1:80", true, true),
        ] {
            let got = refuse_non_loopback_plaintext(addr.parse().expect("an address"), plaintext);
            assert_eq!(got.is_ok(), fine, "{addr} {plaintext}");
        }
    }
}
