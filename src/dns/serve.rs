//! Runs the UDP and TCP listeners of the DNS server. Senders are untrusted, so the cost of each
//! message and connection is limited, and no input can terminate a listener.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::answer::{DnsTransport, QueryOutcome, answer_query};
use crate::{RouteSource, Zone};

/// Maximum size of a query, in bytes. This is ample, because a name has at most 255 bytes and
/// queries carry few options.
const MAX_QUERY_BYTES: usize = 4_096;
/// Pause after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);
/// Number of attempts to find a port that is free for both UDP and TCP, when the kernel chooses the
/// port.
const PORT_ATTEMPTS: usize = 16;

/// Resource limits for DNS clients that connect over TCP.
#[derive(Clone, Copy, Debug)]
pub struct TcpLimits {
    /// Maximum number of concurrent connections. Further connections are closed immediately.
    pub max_connections: usize,
    /// Maximum number of concurrent connections from one IP address.
    pub max_per_address: usize,
    /// Timeout for receiving the next complete query, and separately for sending its response.
    pub idle_timeout: Duration,
    /// Maximum lifetime of a connection, after which the resolver has to reconnect.
    pub max_lifetime: Duration,
}

impl Default for TcpLimits {
    fn default() -> Self {
        Self {
            max_connections: 128,
            max_per_address: 16,
            idle_timeout: Duration::from_secs(5),
            max_lifetime: Duration::from_secs(60),
        }
    }
}

/// The UDP and TCP sockets of the DNS server, both bound to the same address.
#[derive(Debug)]
pub struct DnsSockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl DnsSockets {
    /// Binds both sockets to `address`. With port 0, it chooses a port that is free for both UDP
    /// and TCP.
    ///
    /// # Errors
    /// Returns the I/O error if a socket cannot be bound.
    pub async fn open(address: SocketAddr) -> io::Result<Self> {
        let mut attempts = if address.port() == 0 { PORT_ATTEMPTS } else { 1 };
        loop {
            let tcp = TcpListener::bind(address).await?;
            attempts -= 1;
            match UdpSocket::bind(tcp.local_addr()?).await {
                Ok(udp) => return Ok(Self { udp, tcp }),
                Err(error) if attempts == 0 => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// Returns the local address of both sockets.
    ///
    /// # Errors
    /// Returns the I/O error if the address cannot be read.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }
}

/// Answers DNS queries on both sockets until the future is dropped.
pub async fn serve<S: RouteSource>(
    ports: DnsSockets,
    zone: Zone,
    source: Arc<S>,
    bounds: TcpLimits,
) {
    let DnsSockets { udp, tcp } = ports;
    let zone = Arc::new(zone);
    tokio::join!(serve_udp(udp, &zone, source.as_ref()), serve_tcp(tcp, &zone, &source, bounds));
}

/// Answers a query and catches any panic. A third-party library decodes the untrusted bytes, and a
/// panic there must not terminate the coordinator.
fn answer_catching_panics<S: RouteSource>(
    zone: &Zone,
    source: &S,
    bytes: &[u8],
    over: DnsTransport,
) -> Option<Vec<u8>> {
    let answered = catch_unwind(AssertUnwindSafe(|| answer_query(zone, source, bytes, over)));
    let (reply, outcome) = answered.unwrap_or_else(|_| {
        tracing::error!(
            length = bytes.len(),
            "bug: answering a DNS query panicked; dropping the query"
        );
        (None, QueryOutcome::Dropped)
    });
    source.record_outcome(outcome);
    reply
}

/// Answers UDP queries sequentially, since each takes only microseconds. The kernel drops datagrams
/// when the receive buffer is full.
async fn serve_udp<S: RouteSource>(udp: UdpSocket, zone: &Zone, source: &S) {
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        let (length, from) = match udp.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "cannot receive a DNS query over UDP");
                sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        if let Some(reply) =
            answer_catching_panics(zone, source, &buffer[..length], DnsTransport::Udp)
            && let Err(error) = udp.send_to(&reply, from).await
        {
            tracing::debug!(%from, %error, "cannot send a DNS answer");
        }
    }
}

async fn serve_tcp<S: RouteSource>(
    tcp: TcpListener,
    zone: &Arc<Zone>,
    source: &Arc<S>,
    bounds: TcpLimits,
) {
    let mut open = JoinSet::new();
    let mut whose: HashMap<Id, IpAddr> = HashMap::new();
    loop {
        let accepted = tokio::select! {
            accepted = tcp.accept() => accepted,
            Some(ended) = open.join_next_with_id() => {
                let id = ended.map_or_else(|error| error.id(), |(id, ())| id);
                whose.remove(&id);
                continue;
            }
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a DNS connection");
                sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        let of_it = whose.values().filter(|ip| **ip == from.ip()).count();
        if open.len() >= bounds.max_connections || of_it >= bounds.max_per_address {
            continue;
        }
        let (zone, source) = (zone.clone(), source.clone());
        let task = open.spawn(async move {
            // Ignore the error: it closes the connection, so it cannot be reported to the client.
            let _ = serve_connection(stream, &zone, source.as_ref(), bounds).await;
        });
        whose.insert(task.id(), from.ip());
    }
}

/// Answers the queries of one TCP connection in order, each before reading the next. If the client
/// stops reading responses, the server stops reading its queries.
async fn serve_connection<S: RouteSource>(
    mut stream: TcpStream,
    zone: &Zone,
    source: &S,
    bounds: TcpLimits,
) -> io::Result<()> {
    let _ = stream.set_nodelay(true);
    let until = Instant::now() + bounds.max_lifetime;
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        let soon = until.min(Instant::now() + bounds.idle_timeout);
        let length = timeout_at(soon, read_query(&mut stream, &mut buffer)).await??;
        let Some(reply) =
            answer_catching_panics(zone, source, &buffer[..length], DnsTransport::Tcp)
        else {
            return Ok(());
        };
        let Ok(prefix) = u16::try_from(reply.len()) else { return Ok(()) };
        let mut framed = prefix.to_be_bytes().to_vec();
        framed.extend(reply);
        timeout(bounds.idle_timeout, stream.write_all(&framed)).await??;
    }
}

/// Reads the next length-prefixed query into `buffer`, and returns its length.
async fn read_query(stream: &mut TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    let length = usize::from(stream.read_u16().await?);
    let Some(query_bytes) = buffer.get_mut(..length) else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "too long"));
    };
    stream.read_exact(query_bytes).await?;
    Ok(length)
}
