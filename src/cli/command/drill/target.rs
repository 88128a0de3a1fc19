//! The writes of a probe, for each engine.
//!
//! A database behind a driver gets one key, whose value lists the numbers that it has: `[[0,120],[125,300]]`.
//! Each write extends the value that the server has, so lost writes leave a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_driver::Client;
use regent_engine::postgres::probe_table::{self, Login};
use serde_json::{Value, json};

/// A read and a write fit into the time of one write of the probe.
const CALL_WITHIN: Duration = Duration::from_secs(2);

/// The way into a service.
pub enum Target {
    Postgres(Box<Login>),
    Driver(Drivers),
    /// A program has no data, so an accepted connection counts as a write.
    Port,
}

/// One driver process for each address, so that a frozen server holds up no write to its successor.
pub struct Drivers {
    pub command: Vec<String>,
    pub settings: Value,
    pub service: String,
    pub started: Mutex<BTreeMap<String, Arc<Client>>>,
}

/// A session with one instance.
pub enum Session {
    Table(probe_table::Session),
    Key(Arc<Client>, String),
    Port(String),
}

impl Target {
    /// Whether the probe ignores the routes.
    pub fn names_hosts(&self) -> bool {
        matches!(self, Self::Postgres(login) if login.names_hosts())
    }

    pub async fn open(&self, address: String, run: u32) -> Result<Session, String> {
        match self {
            Self::Postgres(login) => {
                login.open(&address, run).await.map(Session::Table).map_err(|error| error.words())
            }
            Self::Driver(Drivers { command, settings, service, started }) => {
                let mut started = started.lock();
                if !started.contains_key(&address) {
                    let new = Client::new(command.clone(), settings.clone(), service, &address);
                    started.insert(address.clone(), Arc::new(new.map_err(|it| it.to_string())?));
                }
                Ok(Session::Key(started[&address].clone(), format!("regent_drill_{run}")))
            }
            Self::Port => Ok(Session::Port(address)),
        }
    }
}

impl Session {
    pub async fn prepare(&self) -> Result<(), String> {
        match self {
            Self::Table(table) => table.prepare().await.map_err(|error| error.words()),
            Self::Key(client, key) => read(client, key)
                .await
                .map(drop)
                .map_err(|why| format!("{why}; check --driver and the login in --driver-settings")),
            Self::Port(_) => Ok(()),
        }
    }

    pub async fn write(&self, number: u64) -> Result<(), String> {
        match self {
            Self::Table(table) => table.write(number).await.map_err(|error| error.words()),
            Self::Key(client, key) => {
                let value = json!(extended(read(client, key).await?, number)).to_string();
                client.write(key, Some(value), CALL_WITHIN).await.map_err(|it| it.to_string())
            }
            Self::Port(address) => {
                let connected = tokio::net::TcpStream::connect(address).await;
                connected.map(drop).map_err(|error| format!("cannot connect to {address}: {error}"))
            }
        }
    }

    /// The numbers that the service has, after the probe's writes up to `last`.
    pub async fn numbers(&self, last: u64) -> Option<BTreeSet<u64>> {
        let spans = match self {
            Self::Table(table) => return table.numbers().await.ok(),
            Self::Key(client, key) => read(client, key).await.ok()?,
            Self::Port(_) => vec![(0, last)],
        };
        Some(spans.into_iter().flat_map(|(from, to)| from..=to.min(last)).collect())
    }

    pub async fn clean(&self) -> Option<()> {
        match self {
            Self::Table(table) => table.clean().await.ok(),
            Self::Key(client, key) => client.write(key, None, CALL_WITHIN).await.ok(),
            Self::Port(_) => Some(()),
        }
    }
}

async fn read(client: &Client, key: &str) -> Result<Vec<(u64, u64)>, String> {
    let value = client.read(key, CALL_WITHIN).await.map_err(|error| error.to_string())?;
    serde_json::from_str(value.as_deref().unwrap_or("[]")).map_err(|_| {
        format!(
            "the key {key} has a value that the drill's test client did not \
            write"
        )
    })
}

fn extended(mut spans: Vec<(u64, u64)>, number: u64) -> Vec<(u64, u64)> {
    match spans.last_mut() {
        Some((_, to)) if number.checked_sub(1) == Some(*to) => *to = number,
        _ => spans.push((number, number)),
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_that_the_next_primary_lacks_leave_a_gap() {
        let replicated = (0..=2).fold(Vec::new(), extended);
        assert_eq!((5..=6).fold(replicated, extended), [(0, 2), (5, 6)]);
    }
}
