//! The errors that prevent an agent from starting, or make it exit.

use regent_engine::DiskError;

use crate::guard::FencerRequestError;

/// The reason why the agent failed to start, or exited.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A problem with PostgreSQL's binaries or the data directory.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The fencer could not be reached or launched, or refused a request.
    #[error(transparent)]
    Guard(#[from] FencerRequestError),
    /// The agent state file is inaccessible, so the agent does not know its durable promises.
    #[error("cannot read or write the agent's files in state_dir")]
    Notes(#[source] std::io::Error),
    /// A problem with the TLS certificates or the coordinators' addresses.
    #[error("{0}")]
    Client(String),
    /// A problem with the driver, or with the configuration table `driver` or `program`.
    #[error("{0}")]
    Engine(String),
    /// The fencer has exited, and the server with it. The agent must be restarted.
    #[error(
        "Regent's watchdog process (the fencer) has exited; when the agent restarts, it will \
         check what happened to PostgreSQL"
    )]
    FencerGone,
    /// A cutover has replaced the data directory. The caller restarts the agent immediately.
    #[error(
        "a restore or upgrade has replaced the data directory; the agent must restart to use it"
    )]
    DataReplaced,
    /// The server has stopped for a restart, so its outdated fencer can be replaced. The caller
    /// restarts the agent immediately.
    #[error(
        "Regent's watchdog process (the fencer) is outdated; the agent replaces it when it \
        restarts"
    )]
    FencerOutdated,
    /// A server that Regent did not start is running. The agent does not touch the data directory
    /// while it runs.
    #[error(
        "PostgreSQL is already running here as process {pid}, and Regent did not start it: run \
         `regent agent adopt` to let Regent manage it"
    )]
    Foreign {
        /// The pid of the postmaster.
        pid: i32,
    },
    /// The agent cannot listen on the port for health checks.
    #[error("cannot listen on {address}")]
    Http {
        /// The configured listen address.
        address: String,
        #[source]
        source: std::io::Error,
    },
}
