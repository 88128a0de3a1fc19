//! Uses a driver as an ordinary client of a server on any host, to send the test writes of a
//! failover drill.
//!
//! The client must never send a call that changes the server's role, because only the server's own
//! agent may do that.

use std::io;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::handle::{CallError, Driver};
use crate::valkey::split_address;
use crate::wire::{CheckReadResponse, DriverCall, DriverHelloRequest, PROTOCOL_VERSION};

/// Reads and writes keys on one server, through a dedicated driver process.
#[derive(Debug)]
pub struct DriverClient {
    driver: Driver,
    _dir: TempDir,
}

impl DriverClient {
    /// Creates a client for the server at `address` (`host:port`). The driver process starts on the
    /// first call.
    pub fn new(
        command: Vec<String>,
        settings: Value,
        service: &str,
        address: &str,
    ) -> io::Result<Self> {
        let (host, port) = split_address(address).map_err(io::Error::other)?;
        let dir = tempfile::tempdir()?;
        let hello = DriverHelloRequest {
            versions: vec![PROTOCOL_VERSION],
            service: service.to_owned(),
            instance: "probe".to_owned(),
            data_dir: dir.path().join("data"),
            run_dir: dir.path().to_owned(),
            listen_host: host.to_owned(),
            port: port.parse().map_err(io::Error::other)?,
            settings,
        };
        Ok(Self { driver: Driver::new(command, hello, None), _dir: dir })
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub async fn read(&self, key: &str, within: Duration) -> Result<Option<String>, CallError> {
        let call = DriverCall::CheckRead { key: key.to_owned() };
        self.driver.call(call, within).await.map(|it: CheckReadResponse| it.value)
    }

    /// Writes `key` and waits for the server's acknowledgement. A `value` of `None` deletes the
    /// key.
    pub async fn write(
        &self,
        key: &str,
        value: Option<String>,
        within: Duration,
    ) -> Result<(), CallError> {
        let call = DriverCall::CheckWrite { key: key.to_owned(), value };
        self.driver.call::<Value>(call, within).await.map(drop)
    }
}
