//! The database engines that a lab can run, with their instance names and ports.

use serde::{Deserialize, Serialize};

use crate::network::port;

/// The kind of database server that a lab's agents manage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LabEngine {
    #[default]
    Postgres,
    /// Valkey or Redis, with ACL users. Each coordinator serves the Sentinel protocol.
    Valkey,
    /// Any other database, managed through a driver (an adapter program).
    Driver {
        /// The driver's program and its arguments.
        command: Vec<String>,
        /// Settings for the driver, which are the same for all instances.
        settings: serde_json::Value,
    },
}

impl LabEngine {
    /// True for PostgreSQL, the only engine that needs no driver.
    pub fn is_postgres(&self) -> bool {
        *self == Self::Postgres
    }

    /// Returns the name of the instance with the zero-based index `at`, such as `pg1` or `db1`.
    pub fn instance_name(&self, at: usize) -> String {
        format!("{}{}", if self.is_postgres() { "pg" } else { "db" }, at + 1)
    }

    /// Returns the port that a server uses when it has its own machine in the lab's network.
    pub(super) fn port(&self) -> u16 {
        if self.is_postgres() { port::POSTGRES_PORT } else { port::DRIVER_SERVER_PORT }
    }
}
