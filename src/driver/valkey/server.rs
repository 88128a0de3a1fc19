//! Access to this instance's Valkey server: the driver's settings, its logins, and the state files
//! (notes) that survive a restart of the driver.
//!
//! A password is read from its file for each login, and is never written to a command line or
//! another file. A running server keeps the passwords that it started with, so the driver falls
//! back to the last accepted password if the file has changed.

use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use serde::Deserialize;

use super::error::{Error, Result};
use super::resp::RespConnection;
use crate::wire::{DriverHelloRequest, PROTOCOL_VERSION};

/// Linux's limit for the path of a Unix socket.
const MAX_SOCKET_BYTES: usize = 107;
pub const DEFAULT_USER: &str = "default";

/// The Valkey driver's settings, from the `[driver.settings]` table of the agent's configuration.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValkeySettings {
    pub server: Option<String>,
    pub config_file: Option<PathBuf>,
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
    pub replication_user: Option<String>,
    pub replication_password_file: Option<PathBuf>,
    pub kept_copies: Option<NonZeroUsize>,
}

pub struct ValkeyServer {
    pub hello: DriverHelloRequest,
    pub settings: ValkeySettings,
    pub socket: PathBuf,
    /// The last password that this instance's server has accepted.
    accepted_password: Mutex<Option<String>>,
}

impl ValkeyServer {
    pub fn new(hello: DriverHelloRequest) -> Result<Self> {
        if !hello.versions.contains(&PROTOCOL_VERSION) {
            return Err(Error::other(format!(
                "this driver supports only protocol version {PROTOCOL_VERSION}"
            )));
        }
        if hello.settings.as_object().is_some_and(|it| it.keys().any(|key| key.starts_with("tls")))
        {
            return Err(Error::other("this driver does not support TLS"));
        }
        let settings = Option::<ValkeySettings>::deserialize(&hello.settings)
            .map_err(|error| Error::other(format!("[driver.settings]: {error}")))?
            .unwrap_or_default();
        for (prefix, user, file) in [
            ("", &settings.user, &settings.password_file),
            ("replication_", &settings.replication_user, &settings.replication_password_file),
        ] {
            match file {
                Some(file) => drop(read_password(file)?),
                None if user.is_none() => {}
                None => {
                    return Err(Error::other(format!("{prefix}user needs {prefix}password_file")));
                }
            }
        }
        // Require absolute paths, because the server changes its working directory while it reads
        // its configuration.
        let paths = [Some(&hello.data_dir), Some(&hello.run_dir), settings.config_file.as_ref()];
        if let Some(path) = paths.into_iter().flatten().find(|it| it.is_relative()) {
            return Err(Error::other(format!("{} must be an absolute path", path.display())));
        }
        let socket = hello.run_dir.join("valkey.sock");
        if socket.as_os_str().len() > MAX_SOCKET_BYTES {
            return Err(Error::other(format!(
                "{} is too long for a Unix socket path",
                socket.display()
            )));
        }
        Ok(Self { hello, settings, socket, accepted_password: Mutex::default() })
    }

    /// Connects and logs in over the private Unix socket, which works even while the server rejects
    /// client connections.
    pub fn connect(&self, deadline: Instant) -> Result<RespConnection> {
        let mut connection = RespConnection::connect_unix(&self.socket, deadline)?;
        let Some((user, file)) = self.credentials() else { return Ok(connection) };
        match authenticate(&mut connection, user, file) {
            Ok(password) => *self.accepted_password.lock() = Some(password),
            Err(error @ (Error::Reply { .. } | Error::Other(_))) => {
                let former = self.accepted_password.lock().clone();
                match former.map(|it| connection.run(&["AUTH", user, &it])) {
                    Some(Ok(_)) => {}
                    None | Some(Err(Error::Reply { .. })) => return Err(error),
                    // Blocking clients also kills this session. That is not a rejected password, so
                    // the caller should reconnect.
                    Some(Err(broken)) => return Err(broken),
                }
            }
            Err(error) => return Err(error),
        }
        Ok(connection)
    }

    /// Returns the driver's user name and password file, or `None` if no password file is
    /// configured.
    pub fn credentials(&self) -> Option<(&str, &Path)> {
        let ValkeySettings { user, password_file, .. } = &self.settings;
        Some((user.as_deref().unwrap_or(DEFAULT_USER), password_file.as_deref()?))
    }

    /// Returns the user name and password file for replicating from an upstream. Defaults to the
    /// driver's own credentials.
    pub fn replication_credentials(&self) -> Option<(&str, &Path)> {
        let ValkeySettings { replication_user: user, replication_password_file: file, .. } =
            &self.settings;
        let own = file.as_deref().map(|it| (user.as_deref().unwrap_or(DEFAULT_USER), it));
        own.or(self.credentials())
    }

    pub fn log_in(&self, mut connection: RespConnection) -> Result<RespConnection> {
        if let Some((user, file)) = self.credentials() {
            authenticate(&mut connection, user, file)?;
        }
        Ok(connection)
    }

    /// Configures the credentials with which the server logs in to its upstream, if the settings
    /// specify any.
    pub fn set_replication_login(&self, connection: &mut RespConnection) -> Result {
        let Some((user, file)) = self.replication_credentials() else { return Ok(()) };
        connection.config_set("masteruser", user)?;
        connection.config_set("masterauth", &read_password(file)?).map_err(Error::redacted)
    }

    /// Reads the state file `name` from the run directory. Returns an empty string if the file
    /// cannot be read.
    pub fn read_state_file(&self, name: &str) -> String {
        fs::read_to_string(self.hello.run_dir.join(name)).unwrap_or_default()
    }

    /// Writes the state file `name` to the run directory. No fsync is needed, because the file
    /// describes only the current server process.
    pub fn write_state_file(&self, name: &str, text: &str) -> Result {
        let path = self.hello.run_dir.join(name);
        fs::write(&path, text).map_err(|error| Error::file("write", &path, &error))
    }
}

/// Logs in with the password of a file, and returns that password.
pub fn authenticate(connection: &mut RespConnection, user: &str, file: &Path) -> Result<String> {
    let password = read_password(file)?;
    connection.run(&["AUTH", user, &password]).map_err(Error::redacted)?;
    Ok(password)
}

fn read_password(file: &Path) -> Result<String> {
    let text = fs::read_to_string(file).map_err(|error| Error::file("read", file, &error))?;
    let password = text.lines().next().filter(|it| !it.is_empty()).map(str::to_owned);
    password.ok_or_else(|| Error::other(format!("{} contains no password", file.display())))
}
