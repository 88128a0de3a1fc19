//! Client connections to a lab's Valkey servers, and to the coordinators' Sentinel-compatible
//! ports.

use std::time::{Duration, Instant};

pub use regent_driver::valkey::Error;
use regent_driver::valkey::RespConnection;
use tokio::task::spawn_blocking;

use super::DatabaseAccess;
use crate::network;

/// A connection that speaks the Valkey protocol. It is unusable after a timeout, or after a
/// command's future was dropped.
pub struct Session(Option<RespConnection>);

impl Session {
    async fn open(address: String, from: Option<String>, within: Duration) -> Result<Self, Error> {
        let deadline = Instant::now() + within;
        let dial = move || {
            network::in_namespace(from.as_deref(), || {
                RespConnection::connect_tcp(&address, deadline)
            })
        };
        Ok(Self(Some(spawn_blocking(dial).await.map_err(|_| Error::Closed)???)))
    }

    /// Logs in to one host, whatever its role is.
    pub async fn log_in(
        access: &DatabaseAccess,
        at: usize,
        within: Duration,
    ) -> Result<Self, Error> {
        let (host, port) = access.hosts.get(at).ok_or(Error::Down)?;
        let mut session =
            Self::open(format!("{host}:{port}"), access.source_namespace.clone(), within).await?;
        session.run(&["AUTH", &access.user, &access.password], within).await?;
        Ok(session)
    }

    /// Runs a command, and returns the elements of its reply as one flat list.
    pub async fn run(&mut self, words: &[&str], within: Duration) -> Result<Vec<String>, Error> {
        let mut connection = self.0.take().ok_or(Error::Closed)?;
        connection.set_deadline(Instant::now() + within);
        let words = Vec::from_iter(words.iter().copied().map(str::to_owned));
        let ask =
            move || (connection.run(&Vec::from_iter(words.iter().map(String::as_str))), connection);
        let (reply, connection) = spawn_blocking(ask).await.map_err(|_| Error::Closed)?;
        self.0 = Some(connection);
        reply
    }
}

/// Looks up the primary through a coordinator's Sentinel port. Returns the primary's index in
/// `access.hosts`, or `None` if no such host is reported.
pub async fn find_primary(
    sentinel: &str,
    service: &str,
    access: &DatabaseAccess,
    within: Duration,
) -> Result<Option<usize>, Error> {
    let mut session =
        Session::open(sentinel.to_owned(), access.source_namespace.clone(), within).await?;
    let named = session.run(&["SENTINEL", "get-master-addr-by-name", service], within).await?;
    Ok(access.hosts.iter().position(|(host, port)| named == [host.clone(), port.to_string()]))
}
