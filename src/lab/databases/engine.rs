//! The engine of a lab's service.

use serde::{Deserialize, Serialize};

use crate::network::port;

/// The servers that a lab's agents run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LabEngine {
    /// PostgreSQL.
    #[default]
    Postgres,
    /// Valkey or Redis, with users, and with Sentinel's port on each node.
    Valkey,
    /// The servers of any other driver.
    Driver {
        /// The driver's program and its arguments.
        command: Vec<String>,
        /// Its settings, the same for all instances.
        settings: serde_json::Value,
    },
}

impl LabEngine {
    /// Whether it needs no driver.
    pub fn is_postgres(&self) -> bool {
        *self == Self::Postgres
    }

    /// The name of the instance at this place, counted from 0.
    pub fn instance_name(&self, at: usize) -> String {
        format!("{}{}", if self.is_postgres() { "pg" } else { "db" }, at + 1)
    }

    /// The port of a server that has a machine of its own.
    pub(super) fn port(&self) -> u16 {
        if self.is_postgres() { port::POSTGRES } else { port::DRIVER_SERVER }
    }
}
