//! The life of the process in its pod: the port for probes and metrics, and the signal to stop.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::routing::get;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{Error, Result};
use crate::metrics::Metrics;

/// Answers probes in the background. They do not depend on the API server, because a restart would not help.
pub async fn serve(address: SocketAddr, metrics: Arc<Metrics>) -> Result<()> {
    let listener = TcpListener::bind(address)
        .await
        .map_err(|error| Error::other(format!("cannot listen at {address}: {error}")))?;
    let ok = get(|| async { "ok\n" });
    let routes = axum::Router::new().route("/healthz", ok.clone()).route("/readyz", ok);
    let routes = routes.route("/metrics", get(move || std::future::ready(metrics.render())));
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(())
}

/// Returns at SIGTERM or SIGINT.
pub async fn stop_signal() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::other)?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Error::other),
    }
}
