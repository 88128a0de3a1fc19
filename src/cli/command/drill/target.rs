//! Sends the numbered test writes of a failover drill to the service, in the form that its engine
//! needs.
//!
//! A driver-managed database gets one key, whose value lists the ranges of write numbers that it
//! has stored: `[[0,120],[125,300]]`. Each write extends the value that the server currently has,
//! so lost writes leave a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_driver::DriverClient;
use regent_engine::postgres::probe_table::{self, DsnLogin};
use serde_json::{Value, json};

/// Timeout of one driver call. It is short enough that a read plus a write fits into the time
/// allowed for one test write.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// How the drill's test client connects to the service under test.
pub enum ProbeTarget {
    Postgres(Box<DsnLogin>),
    Driver(DriverPool),
    /// A program that stores no data. An accepted TCP connection counts as a successful write.
    Port,
}

/// Runs one driver process per server address, so that a frozen server cannot delay writes to the
/// next primary.
pub struct DriverPool {
    pub command: Vec<String>,
    pub settings: Value,
    pub service: String,
    pub clients: Mutex<BTreeMap<String, Arc<DriverClient>>>,
}

/// The test client's session with one database instance.
pub enum DrillTargetSession {
    Table(probe_table::DrillProbeSession),
    Key(Arc<DriverClient>, String),
    Port(String),
}

impl ProbeTarget {
    /// Returns true if the connection string specifies its own hosts, so that the test client
    /// ignores Regent's routes.
    pub fn has_explicit_hosts(&self) -> bool {
        matches!(self, Self::Postgres(login) if login.has_hosts())
    }

    pub async fn open(&self, address: String, run: u32) -> Result<DrillTargetSession, String> {
        match self {
            Self::Postgres(login) => login
                .open(&address, run)
                .await
                .map(DrillTargetSession::Table)
                .map_err(|error| error.server_message()),
            Self::Driver(DriverPool { command, settings, service, clients }) => {
                let mut clients = clients.lock();
                if !clients.contains_key(&address) {
                    let new =
                        DriverClient::new(command.clone(), settings.clone(), service, &address);
                    clients.insert(address.clone(), Arc::new(new.map_err(|it| it.to_string())?));
                }
                Ok(DrillTargetSession::Key(
                    clients[&address].clone(),
                    format!("regent_drill_{run}"),
                ))
            }
            Self::Port => Ok(DrillTargetSession::Port(address)),
        }
    }
}

impl DrillTargetSession {
    pub async fn prepare(&self) -> Result<(), String> {
        match self {
            Self::Table(table) => {
                table.create_table().await.map_err(|error| error.server_message())
            }
            Self::Key(client, key) => read(client, key)
                .await
                .map(drop)
                .map_err(|why| format!("{why}; check --driver and the login in --driver-settings")),
            Self::Port(_) => Ok(()),
        }
    }

    pub async fn write(&self, number: u64) -> Result<(), String> {
        match self {
            Self::Table(table) => table.write(number).await.map_err(|error| error.server_message()),
            Self::Key(client, key) => {
                let value = json!(append_number(read(client, key).await?, number)).to_string();
                client.write(key, Some(value), CALL_TIMEOUT).await.map_err(|it| it.to_string())
            }
            Self::Port(address) => {
                let connected = tokio::net::TcpStream::connect(address).await;
                connected.map(drop).map_err(|error| format!("cannot connect to {address}: {error}"))
            }
        }
    }

    /// Returns the numbers of the test writes that the service has stored, or `None` if they cannot
    /// be read. `last` is the number of the last write sent.
    pub async fn stored_write_numbers(&self, last: u64) -> Option<BTreeSet<u64>> {
        let spans = match self {
            Self::Table(table) => return table.row_numbers().await.ok(),
            Self::Key(client, key) => read(client, key).await.ok()?,
            Self::Port(_) => vec![(0, last)],
        };
        Some(spans.into_iter().flat_map(|(from, to)| from..=to.min(last)).collect())
    }

    pub async fn delete_test_writes(&self) -> Option<()> {
        match self {
            Self::Table(table) => table.delete_rows().await.ok(),
            Self::Key(client, key) => client.write(key, None, CALL_TIMEOUT).await.ok(),
            Self::Port(_) => Some(()),
        }
    }
}

async fn read(client: &DriverClient, key: &str) -> Result<Vec<(u64, u64)>, String> {
    let value = client.read(key, CALL_TIMEOUT).await.map_err(|error| error.to_string())?;
    serde_json::from_str(value.as_deref().unwrap_or("[]")).map_err(|_| {
        format!(
            "the key {key} has a value that the drill's test client did not \
            write"
        )
    })
}

fn append_number(mut spans: Vec<(u64, u64)>, number: u64) -> Vec<(u64, u64)> {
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
        let replicated = (0..=2).fold(Vec::new(), append_number);
        assert_eq!((5..=6).fold(replicated, append_number), [(0, 2), (5, 6)]);
    }
}
