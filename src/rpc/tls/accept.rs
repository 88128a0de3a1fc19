//! Accepts and dials TLS connections. Every stage of accepting has a limit, so that unauthenticated
//! peers cannot slow a coordinator down.
//!
//! ```text
//! accept -> slot for unauthenticated connections -> first byte -> handshake permit -> identity
//!   -> connection slot for the peer's role -> tonic
//! ```
//!
//! Unauthenticated connections have their own pool ([`crate::connection_limiter`]), so silent ones
//! evict each other and never displace an authenticated peer. One deadline covers the whole
//! handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::Stream;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_stream::wrappers::ReceiverStream;

use super::connection::Connection;
use super::connection_slots::{PortConnectionSlots, Shares};
use super::verify::ExpectPeer;
use super::{Tls, parse_certificate};
use crate::connection_limiter::{ConnectionLimiter, ConnectionSlot};

/// How long a handshake keeps its concurrency permit: about one intercontinental round trip. It
/// then continues without the permit, because anyone could otherwise block others by sending a
/// single byte.
const HANDSHAKE_PERMIT_TIME: Duration = Duration::from_millis(200);
/// Bounds on the number of unfinished handshakes, which is otherwise a quarter of the port's
/// connection limit.
const PENDING_HANDSHAKE_BOUNDS: std::ops::RangeInclusive<usize> = 16..=1_024;
/// How often a persistent accept error is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Connection limits of one port.
#[derive(Clone, Copy, Debug)]
pub struct AcceptLimits {
    /// Maximum number of authenticated connections. Some are reserved for agents, operators and
    /// coordinators (see [`Shares`]).
    pub connections: usize,
    /// Maximum number of concurrent handshakes. Others wait until their deadline.
    pub handshakes: usize,
    /// Time limit from the TCP connection to the end of the handshake.
    pub deadline: Duration,
}

impl Default for AcceptLimits {
    fn default() -> Self {
        Self { connections: 20_000, handshakes: 64, deadline: Duration::from_secs(5) }
    }
}

/// Counters of one process's TLS, for metrics.
#[derive(Debug, Default)]
pub struct TlsStats {
    accepted: AtomicU64,
    open: Arc<AtomicU64>,
    failed: AtomicU64,
    over_limit: AtomicU64,
    revoked: AtomicU64,
    reloads: AtomicU64,
    failed_reloads: AtomicU64,
}

impl TlsStats {
    /// Number of connections accepted.
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }
    /// Number of accepted connections that are currently open.
    pub fn open(&self) -> u64 {
        self.open.load(Ordering::Relaxed)
    }
    /// Handshakes that failed or took too long.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }
    /// Connections closed because [`AcceptLimits::connections`] were open.
    pub fn over_limit(&self) -> u64 {
        self.over_limit.load(Ordering::Relaxed)
    }
    /// Connections refused or ended because their certificate is not accepted any more.
    pub fn revoked(&self) -> u64 {
        self.revoked.load(Ordering::Relaxed)
    }
    /// Reloads that brought new certificates into force.
    pub fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Relaxed)
    }
    /// Number of reloads that found unusable files and kept the old ones.
    pub fn failed_reloads(&self) -> u64 {
        self.failed_reloads.load(Ordering::Relaxed)
    }
    pub(super) fn count_reload<E>(&self, outcome: &Result<bool, E>) {
        let counter = match outcome {
            Ok(true) => &self.reloads,
            Ok(false) => return,
            Err(_) => &self.failed_reloads,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
    fn count_over_limit(&self, who: &str, addr: SocketAddr, why: &dyn std::fmt::Display) {
        if self.over_limit.fetch_add(1, Ordering::Relaxed).is_power_of_two() {
            tracing::warn!(
                who,
                %addr,
                %why,
                "closed a connection because a connection limit was reached"
            );
        }
    }
    pub(super) fn count_revoked(&self, count: u64) {
        self.revoked.fetch_add(count, Ordering::Relaxed);
    }
}

/// Counts a connection among the open ones until it is dropped.
#[derive(Debug)]
pub(super) struct OpenConnectionGuard(Arc<AtomicU64>);

impl OpenConnectionGuard {
    fn count(stats: &TlsStats) -> Self {
        stats.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&stats.open))
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns how many unauthenticated connections may wait on a port whose connection limit is
/// `connections`.
pub fn max_pending_handshakes(connections: usize) -> usize {
    (connections / 4).clamp(*PENDING_HANDSHAKE_BOUNDS.start(), *PENDING_HANDSHAKE_BOUNDS.end())
}

impl Tls {
    /// Returns a stream of authenticated connections for tonic's `serve_with_incoming`. It accepts
    /// on `listener` until it is dropped, and never ends or yields an error by itself.
    #[doc(hidden)]
    pub fn incoming(
        self: &Arc<Self>,
        listener: TcpListener,
        limits: AcceptLimits,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.incoming_shared(listener, limits, Shares::of(limits.connections))
    }

    /// Like [`Self::incoming`], but divides the connection slots according to `shares`.
    #[doc(hidden)]
    pub fn incoming_shared(
        self: &Arc<Self>,
        listener: TcpListener,
        limits: AcceptLimits,
        shares: Shares,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        // A short queue is enough, because tonic takes connections immediately and the connection
        // slots enforce the limit.
        let (tx, rx) = mpsc::channel(64);
        tokio::spawn(accept_loop(
            Arc::clone(self),
            listener,
            limits,
            PortConnectionSlots::new(shares),
            tx,
        ));
        ReceiverStream::new(rx)
    }

    /// One handshake for HTTP/1.1, on a connection that the caller has accepted. The certificates,
    /// the rules and the registry of open connections are the same as on the gRPC port.
    ///
    /// # Errors
    /// The handshake failed, or the certificate is not accepted.
    #[doc(hidden)]
    pub async fn accept_http(
        self: Arc<Self>,
        tcp: TcpStream,
        addr: SocketAddr,
    ) -> io::Result<Connection> {
        let mut config = (*self.current().server).clone();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let stream = TlsAcceptor::from(Arc::new(config)).accept(tcp).await?;
        self.admit(TlsStream::from(stream), addr, None)
    }

    /// Connects to `address` (`host:port`) and verifies that the server is `expect`.
    ///
    /// # Errors
    /// Name resolution, TCP or TLS failed, or the server has a different identity.
    #[doc(hidden)]
    pub async fn dial(&self, address: &str, expect: &ExpectPeer) -> io::Result<Connection> {
        self.dial_with(address, expect, None).await
    }

    /// As [`Self::dial`]. The kernel ends the connection when data stays unacknowledged for `patience`.
    pub(crate) async fn dial_with(
        &self,
        address: &str,
        expect: &ExpectPeer,
        patience: Option<Duration>,
    ) -> io::Result<Connection> {
        let tcp = regent_names::connect(address).await?;
        tcp.set_nodelay(true)?;
        if let Some(patience) = patience {
            let ms = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX);
            rustix::net::sockopt::set_tcp_user_timeout(&tcp, ms)?;
        }
        let addr = tcp.peer_addr()?;
        let material = self.current();
        let name = addr.ip().into();
        let connector = TlsConnector::from(material.client(expect));
        let stream = connector.connect(name, tcp).await?;
        if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
            return Err(io::Error::other("the server does not offer HTTP/2 (ALPN h2)"));
        }
        self.admit(TlsStream::from(stream), addr, None)
    }

    /// Registers a finished handshake, unless the deny list refuses its certificate.
    fn admit(
        &self,
        stream: TlsStream<TcpStream>,
        addr: SocketAddr,
        places: Option<&Arc<PortConnectionSlots>>,
    ) -> io::Result<Connection> {
        let chain: Vec<_> = stream
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default()
            .iter()
            .map(|cert| cert.clone().into_owned())
            .collect();
        let leaf = chain.first().ok_or_else(|| io::Error::other("no certificate was presented"))?;
        let facts = parse_certificate(leaf).map_err(io::Error::other)?;
        // Register first, and then check against the newest deny list. That catches a reload during
        // the handshake, and any later reload finds the connection in the registry.
        let registered = self.registry.add(chain.clone(), facts.clone());
        let material = self.current();
        if let Err(problem) = material.accepts(&chain, &facts) {
            self.stats.count_revoked(1);
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
        }
        let peer = facts.peer(&material.trust, addr);
        let place = match places.map(|places| places.take(&peer)).transpose() {
            Ok(place) => place.map(|place| (place, OpenConnectionGuard::count(&self.stats))),
            Err(why) => {
                self.stats.count_over_limit(&peer.spiffe, addr, &why);
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, why));
            }
        };
        Ok(Connection::new(stream, peer, registered, place))
    }
}

async fn accept_loop(
    tls: Arc<Tls>,
    listener: TcpListener,
    limits: AcceptLimits,
    places: Arc<PortConnectionSlots>,
    tx: mpsc::Sender<io::Result<Connection>>,
) {
    let pending_pool = ConnectionLimiter::new(max_pending_handshakes(limits.connections));
    let handshakes = Arc::new(Semaphore::new(limits.handshakes));
    let mut quiet_until = Instant::now();
    loop {
        let accepted = tokio::select! {
            () = tx.closed() => return,
            accepted = listener.accept() => accepted,
        };
        let (tcp, addr) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Usually the process is out of file descriptors, so an immediate retry would only
                // waste CPU.
                if Instant::now() >= quiet_until {
                    tracing::error!(%error, "cannot accept a connection; trying again");
                    quiet_until = Instant::now() + LOG_INTERVAL;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        if places.are_all_taken() {
            tls.stats.count_over_limit("", addr, &"all connection slots are in use");
            continue;
        }
        let pending_slot = tokio::select! {
            () = tx.closed() => return,
            pending_slot = pending_pool.acquire(addr.ip()) => pending_slot,
        };
        let (tls, tx, handshakes) = (Arc::clone(&tls), tx.clone(), Arc::clone(&handshakes));
        let places = Arc::clone(&places);
        tokio::spawn(async move {
            let shaking = handshake(&tls, &handshakes, tcp, addr, &places, &pending_slot);
            let shaken = tokio::select! {
                shaken = timeout(limits.deadline, shaking) => shaken.ok(),
                () = pending_slot.wait_for_eviction() => None,
            };
            drop(pending_slot);
            match shaken {
                Some(Ok(connection)) => {
                    tls.stats.accepted.fetch_add(1, Ordering::Relaxed);
                    // The only way this fails is that the server has stopped.
                    let _ = tx.send(Ok(connection)).await;
                }
                Some(Err(problem)) if problem.kind() != io::ErrorKind::TimedOut => {
                    tls.stats.failed.fetch_add(1, Ordering::Relaxed);
                    if problem.kind() != PORT_PROBE_ERROR {
                        tracing::info!(%addr, %problem, "a connection was refused");
                    }
                }
                // This can happen thousands of times per second, so log it only occasionally.
                Some(Err(_)) | None => {
                    if tls.stats.failed.fetch_add(1, Ordering::Relaxed).is_power_of_two() {
                        tracing::info!(
                            %addr,
                            "a client did not finish its TLS handshake in time; closed the \
                             connection"
                        );
                    }
                }
            }
        });
    }
}

/// The error kind for a connection that only probes the port, as other coordinators and load
/// balancers do.
const PORT_PROBE_ERROR: io::ErrorKind = io::ErrorKind::NotConnected;

/// Returns true if the peer has closed its side of the connection. This asks the kernel, because
/// tokio does not know the state of a connection that it has only just accepted.
fn has_peer_closed(tcp: &TcpStream) -> bool {
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::new(tcp, PollFlags::RDHUP)], Some(&no_wait)).is_ok_and(|ready| ready > 0)
}

async fn handshake(
    tls: &Tls,
    handshakes: &Semaphore,
    tcp: TcpStream,
    addr: SocketAddr,
    places: &Arc<PortConnectionSlots>,
    pending_slot: &ConnectionSlot,
) -> io::Result<Connection> {
    tcp.set_nodelay(true)?;
    // Peek at a byte, because `readable` can report readiness spuriously.
    if tcp.peek(&mut [0]).await? == 0 {
        return Err(io::Error::new(
            PORT_PROBE_ERROR,
            "the client closed the connection without sending anything",
        ));
    }
    pending_slot.set_eviction_protected(true);
    let turn = handshakes.acquire().await.map_err(io::Error::other)?;
    // Clients give up sooner than the deadline. If their handshakes were still computed, a long
    // queue would consist of nothing but clients that have already left.
    if has_peer_closed(&tcp) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let acceptor = TlsAcceptor::from(Arc::clone(&tls.current().server));
    let mut shaking = std::pin::pin!(acceptor.accept(tcp));
    let stream = match timeout(HANDSHAKE_PERMIT_TIME, &mut shaking).await {
        Ok(shaken) => shaken?,
        Err(_) => {
            drop(turn);
            pending_slot.set_eviction_protected(false);
            shaking.await?
        }
    };
    tls.admit(TlsStream::from(stream), addr, Some(places))
}
