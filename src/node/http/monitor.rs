//! The `listen.monitor` port, which serves metrics and health checks without TLS, for probes that
//! have no certificate.

use std::io;
use std::net::SocketAddr;

use futures::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::server::{HttpHandshake, serve_with_limit};
use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::runtime::run::{CoordinatorRunError, listen};

/// Maximum number of concurrent connections: enough for a kubelet, an operator and a few scrapers.
const CONNECTIONS: usize = 32;

/// Accepts every peer without TLS.
struct AcceptAll;

impl HttpHandshake for AcceptAll {
    type Io = TcpStream;
    fn handshake(
        &self,
        stream: TcpStream,
        _: SocketAddr,
    ) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(std::future::ready(Ok(stream)))
    }
}

/// Returns the number of file descriptors that this port may use.
pub(crate) fn file_budget(config: &NodeConfig) -> usize {
    if config.listen.monitor.is_some() { CONNECTIONS } else { 0 }
}

/// Opens the port, if the configuration has one.
pub(crate) async fn open(config: &NodeConfig) -> Result<Option<TcpListener>, CoordinatorRunError> {
    match &config.listen.monitor {
        Some(address) => listen(address).await.map(Some),
        None => Ok(None),
    }
}

/// Spawns a task that serves the port until `stop` is signalled.
pub(crate) fn spawn_server(
    context: &NodeContext,
    port: Option<TcpListener>,
    stop: watch::Receiver<bool>,
) {
    let Some(port) = port else { return };
    let (metrics, health) = (context.metrics.clone(), context.health.clone());
    regent_tasks::spawn(async move {
        if let Err(error) =
            serve_with_limit(CONNECTIONS, port, AcceptAll, metrics, health, stop).await
        {
            tracing::error!(%error, "the monitoring port has failed; health probes get no answer");
        }
    });
}
