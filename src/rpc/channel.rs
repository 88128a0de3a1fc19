//! A channel to one node: dials when first used, again when the connection broke, with whatever
//! certificates are in force at that moment.
//!
//! The URI says `http://` because TLS is done in the connector ([`Tls::dial`]); tonic refuses
//! `https://` when its own TLS is compiled out.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::limits::{CONNECT_TIMEOUT, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use crate::tls::{ExpectPeer, Tls};

/// How to dial.
#[derive(Clone, Copy, Debug)]
pub struct ChannelOptions {
    /// Longest wait for TCP and TLS.
    pub connect_timeout: Duration,
    /// After this long without a frame the peer is asked for a sign of life.
    pub keepalive_interval: Duration,
    /// Without one for this long the connection is given up.
    pub keepalive_timeout: Duration,
    /// HTTP/2 windows of stream and connection, in bytes; `None`: 64 KiB. Snapshots and append
    /// streams among nodes want more.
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

/// Not `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{address:?} is not a valid address; use <host>:<port>")]
pub struct BadAddress {
    /// What was given.
    pub address: String,
}

/// The `host:port` of an address. Other tools write it as `https://host:port`.
///
/// # Errors
/// It has no host or no port, another scheme, or a path.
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

/// A lazy channel to `address` (`host:port`), at which `expect` must answer.
///
/// # Errors
/// [`BadAddress`]; nothing is dialled here.
pub fn connect_lazy(
    address: &str,
    tls: Arc<Tls>,
    expect: ExpectPeer,
    options: ChannelOptions,
) -> Result<Channel, BadAddress> {
    connect_with(address, tls, expect, options, None)
}

/// As [`connect_lazy`]. A connection ends when its data stays unacknowledged for `patience`.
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
        // Tonic's own timeout is not reported as a failure to connect. A caller could then not tell that
        // its request was never sent, and would not try another coordinator.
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
