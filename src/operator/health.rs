//! Serves the operator's health probes and metrics over HTTP, and waits for the shutdown signal.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::routing::get;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{Error, Result};
use crate::metrics::Metrics;

/// Serves probes and metrics in the background. The probes ignore the state of the API server,
/// because restarting the operator would not fix it.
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
pub async fn wait_for_stop_signal() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::other)?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Error::other),
    }
}
