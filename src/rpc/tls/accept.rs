//! Accepting: bounded in every direction, so that no stranger can make a node slow for others.
//!
//! ```text
//! accept -> a seat in the room -> first byte -> a turn to compute the handshake -> identity
//!   -> a place for its role -> tonic
//! ```
//! Connections without an identity share a room of their own ([`crate::room`]), so silent ones push out
//! each other and take no place from a known peer. All steps together have a deadline.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::Stream;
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

/// A handshake keeps its place among those that are computed for so long: a round trip to another
/// continent. It may go on without, and makes room: a first byte costs a stranger nothing.
const HANDSHAKE_PERMIT_TIME: Duration = Duration::from_millis(200);
/// Connections whose handshake is not finished: a quarter of the port's, within these bounds.
const PENDING_HANDSHAKE_BOUNDS: std::ops::RangeInclusive<usize> = 16..=1_024;
/// How often a lasting trouble is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Bounds of one port.
#[derive(Clone, Copy, Debug)]
pub struct AcceptLimits {
    /// Connections with an identity; the last ones are for agents, operators and nodes (see [`Shares`]).
    pub connections: usize,
    /// Handshakes computed at the same time; others wait within their deadline.
    pub handshakes: usize,
    /// From the TCP connection to the end of the handshake.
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
    /// Connections let in.
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }
    /// Of those, the ones that are open now.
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
    /// Looks at files that were not usable; the old ones stayed in force.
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

/// Connections without an identity that a port with `connections` places lets wait.
pub fn max_pending_handshakes(connections: usize) -> usize {
    (connections / 4).clamp(*PENDING_HANDSHAKE_BOUNDS.start(), *PENDING_HANDSHAKE_BOUNDS.end())
}

impl Tls {
    /// Accepts on `listener` until the stream is dropped: what tonic's `serve_with_incoming` takes.
    /// The stream never ends and never yields an error by itself.
    pub fn incoming(
        self: &Arc<Self>,
        listener: TcpListener,
        limits: AcceptLimits,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        self.incoming_shared(listener, limits, Shares::of(limits.connections))
    }

    /// As [`Self::incoming`], with places shared out as `shares` says.
    pub fn incoming_shared(
        self: &Arc<Self>,
        listener: TcpListener,
        limits: AcceptLimits,
        shares: Shares,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + use<> {
        // A short queue: tonic takes connections at once; the places are what bounds.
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

    /// Dials `address` (`host:port`) and makes sure that `expect` answers.
    ///
    /// # Errors
    /// Resolution, TCP, TLS, or a peer that is not `expect`.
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
        // The newest list, not the one of the handshake: a reload in between must not be missed,
        // and one after this line finds the connection in the registry.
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
                // No file is left, mostly: trying again at once would only burn the processor.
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
                Some(Err(problem)) => {
                    tls.stats.failed.fetch_add(1, Ordering::Relaxed);
                    if problem.kind() != PORT_PROBE_ERROR {
                        tracing::info!(%addr, %problem, "a connection was refused");
                    }
                }
                // There may be thousands a second of these.
                None => {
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

/// The error of a connection that only tests the port, as other nodes and load balancers do.
const PORT_PROBE_ERROR: io::ErrorKind = io::ErrorKind::NotConnected;

async fn handshake(
    tls: &Tls,
    handshakes: &Semaphore,
    tcp: TcpStream,
    addr: SocketAddr,
    places: &Arc<PortConnectionSlots>,
    pending_slot: &ConnectionSlot,
) -> io::Result<Connection> {
    tcp.set_nodelay(true)?;
    // `readable` may say yes to a socket that has nothing; a byte that can be seen cannot lie.
    if tcp.peek(&mut [0]).await? == 0 {
        return Err(io::Error::new(
            PORT_PROBE_ERROR,
            "the client closed the connection without sending anything",
        ));
    }
    pending_slot.set_protected(true);
    let turn = handshakes.acquire().await.map_err(io::Error::other)?;
    let acceptor = TlsAcceptor::from(Arc::clone(&tls.current().server));
    let mut shaking = std::pin::pin!(acceptor.accept(tcp));
    let stream = match timeout(HANDSHAKE_PERMIT_TIME, &mut shaking).await {
        Ok(shaken) => shaken?,
        Err(_) => {
            drop(turn);
            pending_slot.set_protected(false);
            shaking.await?
        }
    };
    tls.admit(TlsStream::from(stream), addr, Some(places))
}
