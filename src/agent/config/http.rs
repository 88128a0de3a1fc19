//! The `http` table of `agent.toml`, which configures the endpoint for health checks and metrics.

use std::path::PathBuf;

use serde::Deserialize;

/// The agent's HTTP endpoint for health checks and metrics.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpConfig {
    /// The `host:port` to listen on.
    pub address: String,
    /// `host:port` as routers reach it, if that is not `address`.
    #[serde(default)]
    pub advertise: Option<String>,
    /// Tags of this instance, by which the health paths can filter.
    #[serde(default)]
    pub tags: std::collections::BTreeMap<String, String>,
    /// True if `/metrics` also exposes the `patroni_*` metrics.
    #[serde(default)]
    pub patroni_metrics: bool,
    /// If set, the port also accepts TLS connections.
    #[serde(default)]
    pub tls: Option<HttpTls>,
}

/// The certificate of the port for health checks.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpTls {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
}

impl HttpConfig {
    /// Returns the health check address that is advertised to routers. The host is omitted if the
    /// agent listens on all addresses.
    pub fn advertised_address(&self) -> String {
        let advertised = self.advertise.as_ref().unwrap_or(&self.address);
        match advertised.parse::<std::net::SocketAddr>() {
            Ok(address) if address.ip().is_unspecified() => format!(":{}", address.port()),
            _ => advertised.clone(),
        }
    }

    /// Returns the advertised address for a listener that is bound to the port `bound`. This
    /// matters when `address` has port 0, which lets the kernel choose.
    pub fn advertised_address_for_port(&self, bound: u16) -> String {
        match self.address.strip_suffix(":0").filter(|_| self.advertise.is_none()) {
            Some(host) => {
                Self { address: format!("{host}:{bound}"), ..Self::default() }.advertised_address()
            }
            None => self.advertised_address(),
        }
    }
}
