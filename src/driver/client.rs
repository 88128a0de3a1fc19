//! A driver as an ordinary client of a server on any host, for the probe of a drill.
//!
//! It must send no call that changes a server's role: that server belongs to its agent.

use std::io;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::handle::{CallError, Driver};
use crate::valkey::split_address;
use crate::wire::{CheckReadResponse, DriverCall, Hello, VERSION};

/// Reads and writes keys at one address.
#[derive(Debug)]
pub struct DriverClient {
    driver: Driver,
    _dir: TempDir,
}

impl DriverClient {
    /// The driver starts with the first call. `address` is `host:port`.
    pub fn new(
        command: Vec<String>,
        settings: Value,
        service: &str,
        address: &str,
    ) -> io::Result<Self> {
        let (host, port) = split_address(address).map_err(io::Error::other)?;
        let dir = tempfile::tempdir()?;
        let hello = Hello {
            versions: vec![VERSION],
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

    /// `None`: the key is missing.
    pub async fn read(&self, key: &str, within: Duration) -> Result<Option<String>, CallError> {
        let call = DriverCall::CheckRead { key: key.to_owned() };
        self.driver.call(call, within).await.map(|it: CheckReadResponse| it.value)
    }

    /// Returns when the server has acknowledged the write. `None` deletes the key.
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
