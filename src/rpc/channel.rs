//! Creates a gRPC channel to one coordinator. The channel connects on first use and after each
//! disconnection, with the TLS certificates that are current at that time.
//!
//! The URI uses `http://` because the connector ([`Tls::dial`]) performs TLS, and tonic refuses
//! `https://` when it is built without its own TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::limits::{CONNECT_TIMEOUT, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use crate::tls::{ExpectPeer, Tls};

/// Timeouts and flow control settings of a connection to a coordinator.
#[derive(Clone, Copy, Debug)]
pub struct ChannelOptions {
    /// Time limit for the TCP connection and the TLS handshake together.
    pub connect_timeout: Duration,
    /// Idle time after which an HTTP/2 ping is sent.
    pub keepalive_interval: Duration,
    /// The connection is closed if a ping stays unanswered for this long.
    pub keepalive_timeout: Duration,
    /// HTTP/2 stream and connection window size in bytes, or `None` for 64 KiB. Snapshots and
    /// replication between coordinators need more.
    pub window: Option<u32>,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            connect_timeout: CONNECT_TIMEOUT,
            keepalive_interval: KEEPALIVE_INTERVAL,
            keepalive_timeout: KEEPALIVE_TIMEOUT,
            window: None,
        }
    }
}

/// An address that does not have the form `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{address:?} is not a valid address; use <host>:<port>")]
pub struct BadAddress {
    /// The rejected address.
    pub address: String,
}

/// Returns the `host:port` part of an address, which may also be written as `https://host:port`.
///
/// # Errors
/// Fails if the address lacks a host or port, or has another scheme or a path.
pub fn host_port(address: &str) -> Result<&str, BadAddress> {
    let plain = address.strip_prefix("https://").map_or(address, |it| it.trim_end_matches('/'));
    let is_whole = |(host, port): (&str, &str)| {
        !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok()
    };
    match plain.rsplit_once(':').is_some_and(is_whole) {
        true => Ok(plain),
        false => Err(BadAddress { address: address.to_owned() }),
    }
}

/// Creates a channel to `address` (`host:port`) that connects on first use, and verifies that the
/// peer is `expect`.
///
/// # Errors
/// [`BadAddress`] if the address is malformed.
pub fn connect_lazy(
    address: &str,
    tls: Arc<Tls>,
    expect: ExpectPeer,
    options: ChannelOptions,
) -> Result<Channel, BadAddress> {
    connect_with(address, tls, expect, options, None)
}

/// Like [`connect_lazy`], but also closes a connection whose sent data stays unacknowledged for
/// `ack_timeout`.
pub(crate) fn connect_with(
    address: &str,
    tls: Arc<Tls>,
    expect: ExpectPeer,
    options: ChannelOptions,
    ack_timeout: Option<Duration>,
) -> Result<Channel, BadAddress> {
    let address = host_port(address)?;
    let bad = || BadAddress { address: address.to_owned() };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| bad())?
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(options.window)
        .initial_connection_window_size(options.window)
        .tcp_nodelay(true);
    regent_names::prefetch(address);
    let address: Arc<str> = Arc::from(address);
    let dial = move |_: http::Uri| {
        let (tls, expect, address) = (Arc::clone(&tls), expect.clone(), Arc::clone(&address));
        // Apply the timeout here, because tonic does not report its own timeout as a connection
        // failure. The caller could then not tell that its request was never sent, and would not
        // try another coordinator.
        async move {
            let limit = options.connect_timeout;
            match timeout(limit, tls.dial_with(&address, &expect, ack_timeout)).await {
                Ok(connection) => connection.map(TokioIo::new),
                Err(_) => {
                    let why = format!("could not connect within {} ms", limit.as_millis());
                    Err(io::Error::new(io::ErrorKind::TimedOut, why))
                }
            }
        }
    };
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(dial)))
}

#[cfg(test)]
mod tests {
    use super::host_port;

    #[test]
    fn an_address_has_a_host_and_a_port_and_may_be_a_url() {
        for written in ["[::1]:7400", "https://[::1]:7400", "https://[::1]:7400/"] {
            assert_eq!(host_port(written), Ok("[::1]:7400"));
        }
        for wrong in
            ["db1", ":7400", "https://db1", "http://db1:7400", "https://db1:7400/v1", "db1:99999"]
        {
            assert!(host_port(wrong).is_err(), "{wrong}");
        }
    }
}
